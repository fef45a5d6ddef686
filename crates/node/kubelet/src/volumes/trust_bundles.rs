//! ClusterTrustBundle projections: selects the bundles and concatenates their certificates. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;

use crate::rules::podspec::ConfigError;

/// The selected certificates, deduplicated and sorted, so that the file changes only when they do.
pub(super) fn anchors(
    projection: &ClusterTrustBundleProjection,
    bundles: &[Arc<ClusterTrustBundle>],
) -> Result<String, ConfigError> {
    let selected = select_bundles(projection, bundles)?;
    if selected.is_empty() && !projection.optional.unwrap_or(false) {
        return Err(ConfigError::new(match &projection.name {
            Some(name) => format!(
                "while getting ClusterTrustBundle: clustertrustbundle.certificates.k8s.io {name:?} not found"
            ),
            None => "combination of signerName and labelSelector matched zero ClusterTrustBundles".to_owned(),
        }));
    }

    let mut certificates = BTreeSet::new();
    for bundle in selected {
        certificates.extend(certificates_of(&bundle.spec.trust_bundle));
    }
    Ok(certificates.iter().map(|anchor| pki::certificate_pem(anchor)).collect())
}

fn certificates_of(bundle: &str) -> Vec<Vec<u8>> {
    let found = Vec::from_iter(trust::pem::blocks(bundle.as_bytes()).map(trust::pem::Pem::into_contents));
    if !found.is_empty() {
        return found;
    }

    // Stored data: 0.5 accepted blocks that are indented or lack the line feed between them.
    let unindented = Vec::from_iter(bundle.lines().map(str::trim_start)).join("\n");
    trust::pem::blocks_of_file(unindented.as_bytes()).map(trust::pem::Pem::into_contents).collect()
}

fn select_bundles<'a>(
    projection: &ClusterTrustBundleProjection,
    bundles: &'a [Arc<ClusterTrustBundle>],
) -> Result<Vec<&'a ClusterTrustBundle>, ConfigError> {
    let all = bundles.iter().map(Arc::as_ref);
    if projection.name.is_some() {
        return Ok(all.filter(|bundle| bundle.metadata.name == projection.name).collect());
    }
    if projection.signer_name.is_none() {
        let message = "ClusterTrustBundle projection requires either name or signerName to be set";
        return Err(ConfigError::new(message));
    }

    let selector = pod_rules::labels::compile(projection.label_selector.as_ref())
        .map_err(|error| ConfigError::new(format!("while parsing label selector: {error}")))?;
    let is_selected = |bundle: &&ClusterTrustBundle| {
        bundle.spec.signer_name == projection.signer_name
            && pod_rules::labels::matches(&selector, bundle.metadata.labels.as_ref())
    };
    Ok(all.filter(is_selected).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// `AA==` and the like stand for certificates: nothing here looks into them.
    fn block(contents: &str) -> String {
        format!("-----BEGIN CERTIFICATE-----\n{contents}\n-----END CERTIFICATE-----\n")
    }

    fn bundle(name: &str, signer: Option<&str>, env: &str, text: &str) -> Arc<ClusterTrustBundle> {
        let bundle = json!({"metadata": {"name": name, "labels": {"env": env}},
            "spec": {"signerName": signer, "trustBundle": text}});
        Arc::new(serde_json::from_value(bundle).expect("a bundle"))
    }

    #[test]
    fn a_stored_bundle_that_go_cannot_read_keeps_its_certificates() {
        let both = block("AQ==") + &block("Ag==");
        for stored in [format!("  {}", both.replace('\n', "\n  ")), both.replace("-\n-", "--")] {
            assert_eq!(certificates_of(&stored), [[1], [2]], "{stored}");
        }
    }

    #[test]
    fn bundles_are_chosen_and_their_certificates_written_once() {
        let noisy = format!("a word\n{}between\n{}", block("Ag=="), block("AQ==").replace('\n', "\r\n"));
        let bundles = [
            bundle("plain", None, "live", &noisy),
            bundle("x:y:1", Some("x/y"), "live", &format!("{}{}", block("AQ=="), block("Aw=="))),
            bundle("x:y:2", Some("x/y"), "test", &block("AQ==")),
        ];
        let one = block("AQ==");
        let two = block("Ag==");
        let three = block("Aw==");
        let live = json!({"matchLabels": {"env": "live"}});
        let zero = "combination of signerName and labelSelector matched zero ClusterTrustBundles";
        let cases: [(Value, Result<String, &str>); 10] = [
            (json!({"name": "plain"}), Ok(format!("{one}{two}"))),
            (
                json!({"name": "none"}),
                Err("while getting ClusterTrustBundle: clustertrustbundle.certificates"),
            ),
            (json!({"name": "none", "optional": true}), Ok(String::new())),
            (json!({"signerName": "x/y", "labelSelector": {}}), Ok(format!("{one}{three}"))),
            (
                json!({"signerName": "x/y", "labelSelector": {"matchLabels": {"env": "test"}}}),
                Ok(one.clone()),
            ),
            (json!({"signerName": "x/y"}), Err(zero)),
            (json!({"signerName": "z/y", "labelSelector": live}), Err(zero)),
            (json!({"signerName": "z/y", "labelSelector": live, "optional": true}), Ok(String::new())),
            (
                json!({"signerName": "x/y", "labelSelector": {"matchExpressions": [{"key": "a", "operator": "Is"}]}}),
                Err("while parsing label selector: \"Is\""),
            ),
            (json!({}), Err("ClusterTrustBundle projection requires either name or signerName")),
        ];
        for (mut projection, expected) in cases {
            projection["path"] = json!("ca.pem");
            let projection: ClusterTrustBundleProjection =
                serde_json::from_value(projection).expect("a projection");
            match (anchors(&projection, &bundles), expected) {
                (Ok(certificates), Ok(expected)) => assert_eq!(certificates, expected, "{projection:?}"),
                (Err(error), Err(message)) => assert!(error.0.starts_with(message), "{}", error.0),
                (certificates, expected) => panic!("{projection:?}: {certificates:?} and not {expected:?}"),
            }
        }
    }
}
