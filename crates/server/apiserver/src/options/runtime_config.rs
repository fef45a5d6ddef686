//! `--runtime-config`: which beta APIs are served. Stable ones cannot be disabled, and there are no others.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::resource::Resource;

/// Whether a key selects a resource. As upstream, a key of higher rank wins wherever it stands.
fn rank_for(key: &[&str], resource: &Resource) -> Option<u8> {
    // Upstream serves the metrics by aggregation, which this flag does not reach.
    let is_stable = !resource.version.contains("beta") || resource.group == "metrics.k8s.io";
    let is_version = |group: &str, version: &str| resource.group == group && resource.version == version;
    match *key {
        ["api", "all"] => Some(0),
        ["api", "ga"] => is_stable.then_some(1),
        ["api", "beta"] => (!is_stable).then_some(1),
        ["api", "v1"] | ["v1"] => is_version("", "v1").then_some(2),
        [group, version] => is_version(group, version).then_some(2),
        [group, version, plural] => (is_version(group, version) && resource.plural == plural).then_some(3),
        _ => None,
    }
}

fn split(key: &str) -> Vec<&str> {
    key.trim().split('/').collect()
}

/// Whether `GROUP/VERSION[/RESOURCE]` or `api/LEVEL` selects anything that can be served.
fn is_implemented(key: &str) -> bool {
    let catalog = api_catalog::catalog();
    catalog.iter().chain(catalog.beta()).any(|resource| rank_for(&split(key), resource).is_some())
}

/// Whether a key is that of an alpha or beta API that is never served. Files enable those for older versions of Kubernetes, and a
/// client that needs one gets a 404, so they are skipped with a warning.
pub fn is_absent_preview(key: &str) -> bool {
    let version = key.split('/').nth(1).unwrap_or_default();
    (version.contains("alpha") || version.contains("beta")) && !is_implemented(key)
}

/// Parses and checks `KEY[=BOOLEAN]`.
fn parse_entry(entry: &str) -> Result<(Vec<&str>, bool)> {
    let (text, value) = entry.split_once('=').unwrap_or((entry, ""));
    let is_enabled =
        value.is_empty() || field_support::flags::parse_bool(value.trim()).map_err(anyhow::Error::msg)?;
    let key = split(text);
    if key != ["v1"] && !matches!(key.len(), 2 | 3) {
        bail!("expected GROUP/VERSION=true or GROUP/VERSION=false");
    }

    if is_enabled && is_absent_preview(text) {
        tracing::warn!(
            "--runtime-config: {text} has no effect; besides stable versions, there are only \
             admissionregistration.k8s.io/v1beta1 and certificates.k8s.io/v1beta1"
        );
        return Ok((key, is_enabled));
    }

    ensure!(is_implemented(text) || !is_enabled, "this API is not implemented");
    let has_stable = api_catalog::catalog().iter().any(|resource| rank_for(&key, resource).is_some());
    ensure!(is_enabled || !has_stable, "built-in APIs cannot be disabled");

    if is_enabled && matches!(key[..], ["api", "all" | "beta"]) {
        tracing::warn!(
            "--runtime-config: of the alpha and beta APIs, {text} enables only admissionregistration.k8s.io/v1beta1 and \
             certificates.k8s.io/v1beta1"
        );
    }
    Ok((key, is_enabled))
}

/// The beta resources that the flag's entries enable.
pub(super) fn beta_resources(entries: &[String]) -> Result<Vec<Arc<Resource>>> {
    let mut parsed = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_empty()) {
        parsed.push(parse_entry(entry).with_context(|| format!("--runtime-config: {entry:?}"))?);
    }

    let is_enabled = |resource: &&Arc<Resource>| {
        let ranked =
            parsed.iter().filter_map(|(key, is_enabled)| Some((rank_for(key, resource)?, *is_enabled)));
        ranked.max_by_key(|(rank, _)| *rank).is_some_and(|(_, is_enabled)| is_enabled)
    };
    Ok(api_catalog::catalog().beta().iter().filter(is_enabled).cloned().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enabled(flag: &str) -> Vec<String> {
        let entries: Vec<String> = flag.split(',').map(str::to_owned).collect();
        beta_resources(&entries).unwrap().iter().map(|resource| resource.kind.to_string()).collect()
    }

    #[test]
    fn the_most_specific_entry_decides() {
        assert_eq!(enabled("batch/v1,resource.k8s.io/v1beta1=true,api/alpha"), [""; 0]);
        assert_eq!(enabled("certificates.k8s.io/v1beta1"), ["ClusterTrustBundle", "PodCertificateRequest"]);
        assert_eq!(enabled("api/beta=false,api/all=true"), [""; 0]);
        assert_eq!(
            enabled(
                "certificates.k8s.io/v1beta1/clustertrustbundles=false,admissionregistration.k8s.io/v1beta1=false,api/all=true"
            ),
            ["PodCertificateRequest"]
        );
    }
}
