//! Established CustomResourceDefinitions (CRDs), as this server serves them.
//!
//! A CRD takes effect once its `Established` condition is true, whichever server wrote it; its resources then are
//! catalog entries like built-in ones. `api_catalog::custom` interprets its schema.

use std::sync::Arc;

use api_catalog::custom::{Definition, define_stored};
use api_machinery::encode;
use api_machinery::resource::{Resource, SelectableField};
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use serde_json::Value;

use crate::storage::keys::prefix_of;
use crate::types::endpoint::{ClientConfigError, Endpoint};

/// The key prefix of CRDs.
pub const CRD_PREFIX: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// An established CRD.
#[derive(Debug)]
pub struct Crd {
    /// `PLURAL.GROUP`.
    pub name: Box<str>,
    /// Its versions and schemas.
    pub definition: Definition,
    /// The revision of its last schema change. Objects written since then need no pruning or defaulting.
    pub since: u64,
    /// Whether the CRD is being deleted; creates are then rejected.
    pub terminating: bool,
    /// Its conversion strategy.
    pub conversion: Arc<Conversion>,
    /// The resource of its watch cache: the storage version, with the selectable fields of all versions.
    pub cached: Arc<Resource>,
    /// The hash of its effective spec.
    pub(crate) digest: [u8; 32],
}

impl Crd {
    /// Parses a stored CRD; `None` if it is not established or is invalid.
    pub(crate) fn read(name: &str, text: &Bytes, revision: u64, known: Option<&Crd>) -> Option<Crd> {
        let object = &encode::parse_without_managed_fields(text, revision).ok()?;
        if !is_condition_true(object, "Established") {
            return None;
        }

        let mut effective = object["spec"].clone();
        // On a name conflict, the previously accepted names stay in effect.
        effective["names"] = object["status"]["acceptedNames"].clone();
        let digest = digest(&effective);
        let terminating = is_condition_true(object, "Terminating");

        if let Some(known) = known
            && known.digest == digest
        {
            return Some(Crd {
                name: name.into(),
                definition: known.definition.clone(),
                since: known.since,
                terminating,
                conversion: known.conversion.clone(),
                cached: known.cached.clone(),
                digest,
            });
        }

        let definition = match define_stored(&serde_json::json!({"spec": effective}), text) {
            Ok(definition) => definition,
            Err(error) => {
                tracing::error!(name, %error, "invalid stored CRD; its resource is not served");
                return None;
            }
        };
        let cached = cache_resource(&definition);
        let conversion = Arc::new(Conversion::of(&effective["conversion"]));
        Some(Crd { name: name.into(), definition, since: revision, terminating, conversion, cached, digest })
    }

    /// The key prefix of its objects, with a trailing slash.
    pub fn prefix(&self) -> String {
        prefix_of(&self.cached.group, &self.cached.plural)
    }
}

/// Whether a condition of a CRD is true.
pub fn is_condition_true(crd: &Value, condition: &str) -> bool {
    crd.array_at("/status/conditions")
        .iter()
        .any(|entry| entry["type"] == condition && entry["status"] == "True")
}

fn digest(value: &Value) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, value.to_string().as_bytes());
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest.as_ref());
    bytes
}

fn cache_resource(definition: &Definition) -> Arc<Resource> {
    let stored = &definition.storage().resource;
    let mut extra_fields: Vec<SelectableField> = Vec::new();
    for field in definition.versions.iter().flat_map(|version| &version.resource.selectable) {
        if !stored.selectable.iter().chain(&extra_fields).any(|known| known.field == field.field) {
            extra_fields.push(field.clone());
        }
    }
    if extra_fields.is_empty() {
        return stored.clone();
    }

    let mut resource = Resource::clone(stored);
    resource.selectable.extend(extra_fields);
    Arc::new(resource)
}

/// The conversion strategy of a CRD.
#[derive(Debug)]
pub enum Conversion {
    /// Only the version's name changes.
    Rename,
    /// A conversion webhook is called.
    Webhook(Box<Webhook>),
}

/// A conversion webhook.
#[derive(Debug)]
pub struct Webhook {
    /// Where it is, or why `clientConfig` is invalid.
    pub endpoint: Result<Endpoint, ClientConfigError>,
    /// The `apiVersion` of its ConversionReviews.
    pub review: Option<&'static str>,
}

impl Conversion {
    /// Reads `spec.conversion`.
    pub fn of(conversion: &Value) -> Conversion {
        if conversion["strategy"] != "Webhook" {
            return Conversion::Rename;
        }

        let webhook = &conversion["webhook"];
        let versions = webhook.array_field("conversionReviewVersions");
        let review = versions.iter().find_map(|version| match version.as_str()? {
            "v1" => Some("apiextensions.k8s.io/v1"),
            "v1beta1" => Some("apiextensions.k8s.io/v1beta1"),
            _ => None,
        });
        Conversion::Webhook(Box::new(Webhook {
            endpoint: Endpoint::from_client_config(&webhook["clientConfig"]),
            review,
        }))
    }
}
