//! Reads the Ingresses, with the hosts for which Traefik needs a certificate.

use std::collections::BTreeSet;

use anyhow::Result;
use api_client::path::escape;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::Value;

use super::certificates::{self, Certificates};
use super::hosts;
use crate::api::ObjectClient;

/// Traefik uses only the store of this name, from any namespace.
const DEFAULT_STORES: &str =
    "/apis/traefik.io/v1alpha1/tlsstores?fieldSelector=metadata.name%3Ddefault&limit=10";

pub struct Ingress {
    pub reference: ObjectReference,
    pub hosts: Vec<String>,
}

impl Ingress {
    fn new(ingress: &Value) -> Ingress {
        let reference = ObjectReference {
            api_version: Some("networking.k8s.io/v1".to_owned()),
            kind: Some("Ingress".to_owned()),
            namespace: Some(meta::namespace(ingress).to_owned()),
            name: Some(meta::name(ingress).to_owned()),
            uid: Some(meta::uid(ingress).to_owned()),
            ..ObjectReference::default()
        };
        Ingress { reference, hosts: hosts::of_ingress(ingress).into_iter().map(str::to_owned).collect() }
    }
}

pub async fn read(client: &ObjectClient, saved: &Certificates) -> Result<Vec<Ingress>> {
    let mut ingresses = Vec::new();
    let mut secrets = BTreeSet::new();
    let mut pages = client.pages("/apis/networking.k8s.io/v1/ingresses", "");
    while let Some(page) = pages.next().await? {
        for ingress in &page {
            ingresses.push(Ingress::new(ingress));
            if hosts::is_for_traefik(ingress) {
                secrets
                    .extend(ingress.array_at("/spec/tls").iter().filter_map(|tls| secret_path(ingress, tls)));
            }
        }
    }

    // Traefik serves a Secret's certificate for all routes, and requests none for the names that it has.
    let is_missing = |host: &String| saved.validity(host).is_none();
    if ingresses.iter().flat_map(|ingress| &ingress.hosts).any(is_missing) {
        let names = read_own_names(client, secrets).await?;
        let is_covered = |host: &str| names.iter().any(|name| hosts::is_covered_by(name, host));
        for ingress in &mut ingresses {
            ingress.hosts.retain(|host| !is_missing(host) || !is_covered(host));
        }
    }
    Ok(ingresses)
}

/// The names in the certificates of these Secrets, and of those of the default TLSStore.
async fn read_own_names(client: &ObjectClient, mut secrets: BTreeSet<String>) -> Result<Vec<String>> {
    let stores = client.get_object(DEFAULT_STORES).await?.unwrap_or_default();
    for store in stores.array_field("items") {
        let entries =
            store.array_at("/spec/certificates").iter().chain([&store["spec"]["defaultCertificate"]]);
        secrets.extend(entries.filter_map(|entry| secret_path(store, entry)));
    }

    let mut names = Vec::new();
    for path in secrets {
        let secret = client.get_object(&path).await?.unwrap_or_default();
        names.extend(certificates::dns_names(secret["data"].str_field("tls.crt")).unwrap_or_default());
    }
    Ok(names)
}

/// The Secret that an entry of an object names, if a Secret can have that name.
fn secret_path(object: &Value, entry: &Value) -> Option<String> {
    let name = entry.str_field("secretName");
    let is_valid = api_machinery::names::is_dns1123_subdomain(name).is_empty();
    is_valid.then(|| format!("/api/v1/namespaces/{}/secrets/{name}", escape(meta::namespace(object))))
}
