//! Publishes the client authentication settings for aggregated API servers in the ConfigMap
//! `extension-apiserver-authentication`.
//!
//! The servers of a cluster may have different front proxies, so each merges its settings with the existing ones.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use http::StatusCode;
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use transport::retry::Backoff;

use crate::auth::authn::certificate_ends;
use crate::server::config::{Authentication, AuthenticationUpdate};
use crate::storage::loopback::{self, ControllerContext};
use crate::storage::watch::Selection;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";
const PATH: &str = "/api/v1/namespaces/kube-system/configmaps";
/// Backoff after a failed write.
const RETRY_BACKOFF: Backoff = Backoff::from_millis(500, 5_000);
/// The pause after removing CAs, which slows the exchange with a server that still trusts them.
const REMOVAL_BACKOFF: Backoff = Backoff::from_millis(500, 30_000);

/// Keeps this server's settings in the ConfigMap.
pub async fn run(
    context: ControllerContext,
    own: Authentication,
    updates: Option<watch::Receiver<AuthenticationUpdate>>,
) {
    let Some(mut updates) = updates else { return publish(&context, own, String::new()).await };
    loop {
        let AuthenticationUpdate { settings, retired } = updates.borrow_and_update().clone();
        tokio::select! {
            () = publish(&context, settings, retired) => return,
            Ok(()) = updates.changed() => {}
        }
    }
}

/// The `retired` CAs are removed whenever they appear. A server that is a stage behind adds them again, and its last write
/// can arrive after it has caught up.
async fn publish(context: &ControllerContext, own: Authentication, retired: String) {
    let Some(cache) = context.cache.by_name("", "configmaps") else { return };
    let mut backoff = RETRY_BACKOFF;
    let mut removal_backoff = REMOVAL_BACKOFF;

    loop {
        let (found, mut changes) = cache.list_and_subscribe(&Selection::one(NAMESPACE, NAME));
        let found = found.first().and_then(|found| found.value());
        let published = found.as_deref().and_then(|found| found["data"].as_object());
        let pruned = published.and_then(|published| without_retired_cas(published, &retired));
        let removes_cas = pruned.is_some();
        let wanted = merge_settings(pruned.as_ref().or(published), &own, context.clock.now()).or(pruned);
        let Some(data) = wanted.filter(|wanted| Some(wanted) != published) else {
            changes.wait().await;
            continue;
        };

        match context.client.request::<Value>(write_request(found, data)).await {
            Ok(written) => {
                tracing::debug!(revision = meta::resource_version(&written), "{NAME} was written");
                if removes_cas {
                    removal_backoff.wait().await;
                }
            }
            // Another server was faster, or the stored object is unreadable.
            Err(kube::Error::Api(status)) if status.code == StatusCode::CONFLICT.as_u16() => {
                backoff.wait().await
            }
            Err(error) => {
                tracing::warn!(%error, "failed to write ConfigMap {NAME}; retrying");
                backoff.wait().await;
            }
        }

        if let Err(error) = context.cache.catch_up().await {
            tracing::warn!(%error, "the watch cache did not catch up after ConfigMap {NAME} was written");
        }
    }
}

fn write_request(existing: Option<Arc<Value>>, data: Map<String, Value>) -> http::Request<Vec<u8>> {
    let Some(existing) = existing else {
        let metadata = json!({"name": NAME, "namespace": NAMESPACE});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        return loopback::json_request("POST", PATH, &object);
    };

    let mut updated = Arc::unwrap_or_clone(existing);
    updated["data"] = data.into();
    loopback::json_request("PUT", &format!("{PATH}/{NAME}"), &updated)
}

/// The data without some CAs; `None` if it has none of them.
fn without_retired_cas(published: &Map<String, Value>, retired: &str) -> Option<Map<String, Value>> {
    let mut data = published.clone();
    let retired = pki::rotation::certificates(retired);
    for bundle in data.values_mut() {
        let all = pki::rotation::certificates(bundle.str_or_empty());
        if all.iter().any(|certificate| retired.contains(certificate)) {
            let kept = all.iter().filter(|certificate| !retired.contains(certificate));
            *bundle = kept.map(|der| pki::certificate_pem(der)).collect::<String>().into();
        }
    }
    (data != *published).then_some(data)
}

/// The existing data merged with this server's; `None` if that changes nothing.
fn merge_settings(
    published: Option<&Map<String, Value>>,
    own: &Authentication,
    now: Timestamp,
) -> Option<Map<String, Value>> {
    let text = |key: &str| {
        published.and_then(|published| published.get(key)).and_then(Value::as_str).unwrap_or_default()
    };
    let mut data = published.cloned().unwrap_or_default();
    let mut put = |key: &str, value: String| {
        if !value.is_empty() {
            data.insert(key.to_owned(), value.into());
        }
    };

    put("client-ca-file", merge_ca_bundles(text("client-ca-file"), &own.client_ca, now));
    if let Some(rules) = &own.request_header {
        let key = "requestheader-client-ca-file";
        put(key, merge_ca_bundles(text(key), &rules.authorities, now));
        let lists = [
            ("requestheader-allowed-names", &rules.allowed_names),
            ("requestheader-username-headers", &rules.username_headers),
            ("requestheader-group-headers", &rules.group_headers),
            ("requestheader-extra-headers-prefix", &rules.extra_prefixes),
        ];
        for (key, own) in lists {
            put(key, merge_json_lists(text(key), own));
        }
        if !rules.uid_headers.is_empty() {
            let key = "requestheader-uid-headers";
            put(key, merge_json_lists(text(key), &rules.uid_headers));
        }
    }

    (Some(&data) != published && !data.is_empty()).then_some(data)
}

/// The union of two CA bundles, without expired certificates.
fn merge_ca_bundles(published: &str, own: &str, now: Timestamp) -> String {
    let mut all: Vec<CertificateDer<'_>> = Vec::new();
    for certificate in [published, own].into_iter().flat_map(pki::rotation::certificates) {
        let is_valid = certificate_ends(&certificate).is_some_and(|ends| ends > now);
        if is_valid && !all.contains(&certificate) {
            all.push(certificate);
        }
    }
    all.iter().map(|certificate| pki::certificate_pem(certificate)).collect()
}

/// The union of two lists, as JSON.
fn merge_json_lists(published: &str, own: &[String]) -> String {
    let mut all: Vec<String> = serde_json::from_str(published).unwrap_or_default();
    for entry in own {
        if !all.contains(entry) {
            all.push(entry.clone());
        }
    }
    json!(all).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    fn authority(year: i32) -> String {
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(year, 1, 1);
        params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
            .expect("a certificate")
            .pem()
            .replace('\r', "")
    }

    #[test]
    fn entries_of_other_servers_are_kept() {
        let now: Timestamp = "2026-06-01T00:00:00Z".parse().expect("a time");
        let own = |ca: &str, front: &str, names: &[&str]| Authentication {
            client_ca: ca.to_owned(),
            request_header: Some(crate::RequestHeader::with_default_headers(front, names)),
        };
        let [ca, first, second, old] = [2030, 2031, 2032, 2025].map(authority);
        let data = merge_settings(None, &own(&ca, &first, &["a"]), now).expect("all of it");
        assert_eq!(
            (&data["client-ca-file"], &data["requestheader-client-ca-file"]),
            (&json!(ca), &json!(first))
        );
        assert_eq!(data["requestheader-extra-headers-prefix"], r#"["X-Remote-Extra-"]"#);
        assert_eq!(merge_settings(Some(&data), &own(&ca, &first, &["a"]), now), None, "it is there");
        let both = merge_settings(Some(&data), &own(&ca, &second, &["b"]), now).expect("more");
        assert_eq!(both["requestheader-client-ca-file"], format!("{first}{second}"));
        assert_eq!(both["requestheader-allowed-names"], r#"["a","b"]"#);
        assert_eq!(both["requestheader-username-headers"], r#"["X-Remote-User"]"#);
        let mut aged = data.clone();
        aged["requestheader-client-ca-file"] = format!("{old}{first}").into();
        assert_eq!(merge_settings(Some(&aged), &own(&ca, &first, &["a"]), now).expect("less"), data);
        assert_eq!(merge_settings(None, &Authentication::default(), now), None, "nothing to say");
    }
}
