//! Reads objects that an upstream kube-apiserver wrote to etcd, in protobuf or in JSON with another field order.
//!
//! They are translated on read and stored in our format on their next write; the upstream server reads both. Values that
//! it encrypted at rest must be decrypted first.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::decode::stored_json;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::{encode, literal_json};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value};
use small_code::CollectBTree;

use crate::call::decode::{apply_defaults, must_be_object, normalize_and_check, prune_unknown};
use crate::storage::catalog::Catalog;
use crate::storage::keys::{self, prefix_of, prefix_splits};

/// The prefix of values that an upstream API server encrypted at rest.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// Why a stored value cannot be translated.
#[derive(Debug, thiserror::Error)]
enum TranslationError {
    #[error("it is encrypted at rest; set --encryption-provider-config")]
    Encrypted,
    #[error(transparent)]
    Undecodable(#[from] ApiError),
    #[error(transparent)]
    NotUtf8(#[from] std::str::Utf8Error),
    #[error("it is not a JSON object with metadata")]
    NoMetadata,
    #[error("it is not a JSON object with a name (column {column})")]
    NoName { column: usize },
    #[error("its name or namespace does not match its key")]
    KeyMismatch,
}

/// Translates values written by an upstream API server into our stored format.
#[derive(Debug)]
pub struct Foreign {
    catalog: Catalog,
    /// The built-in resources, by key prefix.
    resources: BTreeMap<String, Arc<Resource>>,
}

impl Foreign {
    /// Translates the kinds of a catalog, and custom resources.
    pub fn new(catalog: Catalog) -> Self {
        let stored = catalog.stored().into_iter();
        let resources =
            stored.map(|(name, resource)| (prefix_of(&name.group, &name.plural), resource)).collect_btree();
        Self { catalog, resources }
    }

    /// The group and the plural name of each built-in resource, by the prefix of its keys.
    pub fn resource_names(&self) -> BTreeMap<String, (String, String)> {
        let names = |resource: &Resource| (resource.group.to_string(), resource.plural.to_string());
        self.resources.iter().map(|(prefix, resource)| (prefix.clone(), names(resource))).collect_btree()
    }

    /// Returns a value in our stored format. Values of unknown kinds are returned unchanged.
    ///
    /// # Errors
    /// The value is encrypted, or is not the object that its key names.
    pub fn read(&self, key: &str, value: Bytes) -> Result<Bytes, String> {
        self.translate(key, value).map_err(|error| error.to_string())
    }

    fn translate(&self, key: &str, value: Bytes) -> Result<Bytes, TranslationError> {
        if value.starts_with(encode::PREFIX.as_bytes()) {
            return check_identity(key, value);
        }
        if value.starts_with(ENCRYPTED) {
            return Err(TranslationError::Encrypted);
        }

        // Only the group of a custom resource puts a dot into an unknown prefix.
        let is_custom = || prefix_splits(key).next().is_some_and(|(prefix, _)| prefix.contains('.'));
        let translated = match prefix_splits(key).find_map(|(prefix, _)| self.resources.get(prefix)) {
            Some(resource) => self.translate_built_in(resource, &value)?,
            None if is_custom() => translate_custom_resource(&value).ok_or(TranslationError::NoMetadata)?,
            None => return Ok(value),
        };
        check_identity(key, translated)
    }

    fn translate_built_in(&self, stored: &Resource, bytes: &[u8]) -> Result<Bytes, ApiError> {
        let object = match api_protobuf::api_version(bytes) {
            Some(version) => self.decode_protobuf(stored, version, bytes)?,
            None => stored_json(bytes)?,
        };
        Self::encode_built_in(stored, object)
    }

    /// The stored form of an object of a built-in kind that another API server has stored or served.
    pub fn encode_built_in(stored: &Resource, mut object: Value) -> Result<Bytes, ApiError> {
        must_be_object(&object)?;
        if object["apiVersion"] == CRD_STORAGE_VERSION {
            convert_v1beta1_crd(&mut object["spec"]);
        }
        if stored.kind == "Service" {
            add_dual_stack_fields(&mut object);
        }
        object["apiVersion"] = stored.api_version().into();

        let (mut object, _) = prune_unknown(stored, object)?;
        // The upstream server also applies defaults on read.
        apply_defaults(stored, &mut object);
        encode::stored(&normalize_and_check(stored, object)?).map_err(ApiError::internal)
    }

    /// Decodes protobuf with the schema of its version, or else of the stored one.
    fn decode_protobuf(&self, stored: &Resource, version: &str, bytes: &[u8]) -> Result<Value, ApiError> {
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        let resource = self.catalog.find(group, version, &stored.plural);
        let resource = resource.map_or(stored, |resource| &**resource);

        let mut object = api_protobuf::decode_object(bytes, resource)?;
        if let Some(view) = &resource.view_of {
            (view.to_stored)(&mut object);
        }
        Ok(object)
    }
}

/// A Service that was last written before Kubernetes 1.20 has only `clusterIP`. The upstream server completes it on read.
fn add_dual_stack_fields(service: &mut Value) {
    let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let address = spec.get("clusterIP").and_then(Value::as_str).unwrap_or_default().to_owned();
    if address.is_empty() {
        return;
    }

    // A headless Service gets the cluster's families at its next update.
    if address != "None" && !spec.contains_key("ipFamilies") {
        let family = if address.contains(':') { "IPv6" } else { "IPv4" };
        spec.insert("ipFamilies".to_owned(), [family].into());
        spec.insert("ipFamilyPolicy".to_owned(), "SingleStack".into());
    }
    spec.entry("clusterIPs").or_insert([address].into());
}

/// Checks that a value is JSON and is the object that its key names: stored bytes are copied into responses unparsed.
fn check_identity(key: &str, value: Bytes) -> Result<Bytes, TranslationError> {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    struct Metadata {
        name: String,
        #[serde(default)]
        namespace: String,
    }

    let text = std::str::from_utf8(&value)?;
    // serde's own message may quote the value.
    let Object { metadata } =
        serde_json::from_str(text).map_err(|error| TranslationError::NoName { column: error.column() })?;

    let prefix = key.strip_suffix(&keys::key(&metadata.namespace, &metadata.name));
    if prefix.is_some_and(|prefix| prefix.ends_with('/')) {
        return Ok(value);
    }
    Err(TranslationError::KeyMismatch)
}

/// The version in which upstream stores CRDs, although it no longer serves it.
const CRD_STORAGE_VERSION: &str = "apiextensions.k8s.io/v1beta1";

/// Converts a `v1beta1` CRD spec to `v1`, where the shared fields are repeated in each version.
fn convert_v1beta1_crd(spec: &mut Value) {
    let Some(fields) = spec.as_object_mut() else { return };
    let common = [
        ("validation", "schema"),
        ("subresources", "subresources"),
        ("additionalPrinterColumns", "additionalPrinterColumns"),
        ("selectableFields", "selectableFields"),
    ];
    let common = common.map(|(old_name, new_name)| (new_name, fields.remove(old_name)));

    let versions = fields.get_mut("versions").and_then(Value::as_array_mut);
    for version in versions.into_iter().flatten().filter_map(Value::as_object_mut) {
        for (field, value) in &common {
            if let Some(value) = value {
                version.entry(*field).or_insert_with(|| value.clone());
            }
        }
        let columns = version.get_mut("additionalPrinterColumns").and_then(Value::as_array_mut);
        for column in columns.into_iter().flatten().filter_map(Value::as_object_mut) {
            rename_field(column, "JSONPath", "jsonPath");
        }
    }

    if let Some(Value::Object(conversion)) = fields.get_mut("conversion") {
        nest_webhook_fields(conversion);
    }

    if fields.get("preserveUnknownFields") == Some(&Value::Bool(false)) {
        fields.remove("preserveUnknownFields");
    }
}

fn nest_webhook_fields(conversion: &mut Map<String, Value>) {
    let review_versions = conversion.remove("conversionReviewVersions");
    let Some(client_config) = conversion.remove("webhookClientConfig") else { return };

    let mut webhook = Map::new();
    webhook.insert("clientConfig".to_owned(), client_config);
    if let Some(versions) = review_versions {
        webhook.insert("conversionReviewVersions".to_owned(), versions);
    }
    conversion.insert("webhook".to_owned(), webhook.into());
}

fn rename_field(fields: &mut Map<String, Value>, old_name: &str, new_name: &str) {
    if let Some(value) = fields.remove(old_name) {
        fields.insert(new_name.to_owned(), value);
    }
}

fn translate_custom_resource(bytes: &[u8]) -> Option<Bytes> {
    let object: Value = literal_json::from_slice(bytes).ok()?;
    encode::stored(&object).ok()
}

#[cfg(test)]
mod tests {
    use api_machinery::untrusted_json::RESERVED_KEY;
    use serde_json::json;

    use super::*;

    fn read(key: &str, value: &[u8]) -> Result<Value, String> {
        let foreign = Foreign::new(Catalog::built_in());
        let bytes = foreign.read(key, Bytes::copy_from_slice(value))?;
        Ok(literal_json::from_slice(&bytes).expect("JSON"))
    }

    #[test]
    fn protobuf_is_decoded_by_the_keys_resource() {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "a", "uid": "u"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {}, "volumeMode": "Filesystem"}, "status": {"phase": "Pending"}});
        let written = api_protobuf::encode_response(&claim).expect("protobuf");
        assert_eq!(read("/registry/persistentvolumeclaims/n/a", &written), Ok(claim.clone()));
        let why = read("/registry/pods/n/a", &written).expect_err("a claim is no pod");
        assert!(why.contains("invalid protobuf body"), "{why}");
        for strange in ["[1]", "7", "{", ""] {
            read("/registry/pods/n/a", strange.as_bytes()).expect_err(strange);
        }
        // Other programs may store unrelated data under this prefix.
        let foreign = Foreign::new(Catalog::built_in());
        for key in ["/registry/ranges/serviceips", "/registry/strangers/n/a", "/elsewhere"] {
            assert_eq!(foreign.read(key, written.clone()).as_deref(), Ok(&written[..]), "{key}");
        }
        let sealed = read("/registry/secrets/n/a", b"k8s:enc:aescbc:v1:key1:...").expect_err("sealed");
        assert!(sealed.contains("encrypted at rest"), "{sealed}");
    }

    #[test]
    fn top_level_crd_fields_are_copied_to_each_version() {
        let version = |name: &str, served: bool| json!({"name": name, "served": served, "storage": served});
        let written = json!({"apiVersion": CRD_STORAGE_VERSION, "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.example.com"}, "spec": {
            "group": "example.com", "names": {"plural": "boats", "kind": "Boat"}, "scope": "Cluster", "version": "v2",
            "preserveUnknownFields": false, "validation": {"openAPIV3Schema": {"type": "object"}},
            "additionalPrinterColumns": [{"name": "Masts", "type": "integer", "JSONPath": ".masts"}],
            "versions": [version("v2", true), version("v1", false)],
            "conversion": {"strategy": "Webhook", "conversionReviewVersions": ["v1"], "webhookClientConfig": {"url": "https://a"}},
        }});
        let key = "/registry/apiextensions.k8s.io/customresourcedefinitions/boats.example.com";
        let now = read(key, written.to_string().as_bytes()).expect("a definition");
        assert_eq!(now["apiVersion"], "apiextensions.k8s.io/v1");
        let spec = &now["spec"];
        for version in 0..2 {
            let version = &spec["versions"][version];
            assert_eq!(version["schema"]["openAPIV3Schema"]["type"], "object");
            assert_eq!(version["additionalPrinterColumns"][0]["jsonPath"], ".masts");
        }
        let webhook = json!({"clientConfig": {"url": "https://a"}, "conversionReviewVersions": ["v1"]});
        assert_eq!(spec["conversion"]["webhook"], webhook);
        let left = ["version", "validation", "additionalPrinterColumns", "preserveUnknownFields"];
        assert!(left.iter().all(|field| spec.get(field).is_none()), "{spec}");
    }

    #[test]
    fn the_reserved_key_is_read_as_written() {
        let data = json!({RESERVED_KEY: "[1]"});
        let revision = json!({"apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": {"name": "a"},
            "revision": 1, "data": data});
        let protobuf = api_protobuf::encode_response(&revision).expect("protobuf");

        for stored in [protobuf, Bytes::from(revision.to_string())] {
            let translated =
                read("/registry/controllerrevisions/n/a", &stored).expect("a ControllerRevision");
            assert_eq!(translated["data"], data);
        }
    }

    #[test]
    fn a_service_from_before_dual_stack_is_completed() {
        let stored =
            br#"{"kind":"Service","apiVersion":"v1","metadata":{"name":"a"},"spec":{"clusterIP":"fd00::1"}}"#;
        let service = read("/registry/services/specs/n/a", stored).expect("a Service");

        assert_eq!(service["spec"]["clusterIPs"], json!(["fd00::1"]));
        assert_eq!(service["spec"]["ipFamilies"], json!(["IPv6"]));
    }
}
