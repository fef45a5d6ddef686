//! Parses static pod manifests.
//!
//! A pod gets the API server's defaults and validation. References to other API objects are rejected.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};

use api_client::ObjectKey;
use api_machinery::decode::{self, Decoded};
use api_machinery::names;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Toleration};
use offload::PathExt;
use sha2::{Digest, Sha256};

use crate::config::Config;
use crate::rules::pod::{MIRROR_ANNOTATION, all_containers, spec, uid};
use crate::shared::object_cache::{has_trust_bundles, referenced_objects};

const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
const SEEN_ANNOTATION: &str = "kubernetes.io/config.seen";
const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";
const MAX_MANIFEST_BYTES: u64 = 1 << 20;

pub(crate) type DesiredPods = BTreeMap<ObjectKey, Pod>;

#[derive(Debug, thiserror::Error)]
enum ManifestError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error("the manifest is too large: {0} bytes, the limit is {MAX_MANIFEST_BYTES}")]
    TooLarge(u64),
    #[error("{0}")]
    Syntax(String),
    #[error("the manifest is not a v1 Pod")]
    NotAPod,
    #[error("{}", without_position(.0))]
    Decode(#[from] serde_json::Error),
    #[error("{0}")]
    Invalid(String),
}

/// The position is one in the JSON text, which the user has never seen.
fn without_position(error: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error.to_string().trim_end_matches(&position).to_owned()
}

/// The manifests in a directory, or the one that `path` itself is. Symlinks are followed. A missing path has none: moving the
/// directory away is a common way to stop all static pods.
pub(crate) fn list(path: &Path) -> std::io::Result<Vec<(PathBuf, offload::fs::Metadata)>> {
    let mut files = vec![path.to_owned()];
    if !path.is_regular_file() {
        files = node_files::files::list(path)?;
        files.retain(|file| !file.file_name().unwrap_or_default().as_encoded_bytes().starts_with(b"."));
    }

    let mut manifests = Vec::new();
    for file in files {
        if let Ok(metadata) = offload::fs::metadata(&file)
            && metadata.is_file()
        {
            manifests.push((file, metadata));
        }
    }
    Ok(manifests)
}

/// Reads the manifests. An invalid file keeps the pod that it defined before, so a partial write or a typo stops
/// nothing.
pub(crate) fn read(
    path: &Path,
    config: &Config,
    now: Timestamp,
    before: &BTreeMap<String, Pod>,
) -> std::io::Result<BTreeMap<String, Pod>> {
    let mut pods = BTreeMap::new();
    for (file, metadata) in list(path)? {
        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let read = match metadata.len() {
            0..=MAX_MANIFEST_BYTES => offload::fs::read(&file).map_err(ManifestError::Read),
            length => Err(ManifestError::TooLarge(length)),
        };

        match read.and_then(|bytes| parse(&bytes, config, now)) {
            Ok(pod) => {
                pods.insert(name, pod);
            }
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "invalid static pod manifest");
                if let Some(pod) = before.get(&name) {
                    pods.insert(name, pod.clone());
                }
            }
        }
    }
    Ok(pods)
}

/// Indexes pods by name. Of two files with the same pod, the first wins.
pub(crate) fn by_name(files: &BTreeMap<String, Pod>) -> DesiredPods {
    let mut desired = DesiredPods::new();
    for (file, pod) in files {
        let key = ObjectKey::of(pod);
        match desired.entry(key) {
            Entry::Vacant(entry) => {
                entry.insert(pod.clone());
            }
            Entry::Occupied(entry) => {
                tracing::warn!(file, pod = %entry.key(), "skipping a manifest that duplicates another static pod");
            }
        }
    }
    desired
}

/// The pod as the manifest has it, without defaults.
fn decode_manifest(bytes: &[u8], config: &Config) -> Result<Pod, ManifestError> {
    let mut text =
        decode::yaml::text(bytes).map_err(|error| ManifestError::Syntax(error.to_string()))?.into_owned();
    // Stored data: an earlier release ended a block scalar with a newline even at the end of a file without one. The hash must
    // not change.
    if !text.ends_with('\n') {
        text.push('\n');
    }

    let Decoded { value, findings, .. } =
        decode::yaml(text.as_bytes(), None).map_err(|error| ManifestError::Syntax(error.to_string()))?;
    for finding in findings {
        tracing::warn!(pod = value["metadata"]["name"].as_str(), finding, "static pod manifest is ambiguous");
    }
    if value["kind"] != "Pod" || value["apiVersion"] != "v1" {
        return Err(ManifestError::NotAPod);
    }

    // The normal form has another hash, so it is used only for manifests that do not decode as they are.
    match decode_pod(&value) {
        Ok(pod) => Ok(pod),
        Err(_) => decode_pod(&(config.normalize_pod)(&value.to_string()).map_err(ManifestError::Invalid)?),
    }
}

fn parse(bytes: &[u8], config: &Config, now: Timestamp) -> Result<Pod, ManifestError> {
    let node = &config.node_name;
    let mut value = api_client::api::to_json_value(&decode_manifest(bytes, config)?)?;

    // The hash is the pod's identity. It is taken before defaulting, so that an upgrade with new defaults restarts nothing.
    let digest = Sha256::digest(format!("{node}\n{value}"));
    let hash = hex::encode(&digest[..16]);

    (config.default_pod)(&mut value);
    let mut pod = decode_pod(&value)?;

    // Several nodes may have the same manifest, so upstream's `generatePodName` appends the node's name too.
    let name = pod.metadata.name.take().unwrap_or_default();
    pod.metadata.name = Some(format!("{name}-{node}"));
    pod.metadata.namespace =
        pod.metadata.namespace.filter(|namespace| !namespace.is_empty()).or(Some("default".to_owned()));
    pod.metadata.uid = None;
    pod.status = None;

    let annotations = pod.metadata.annotations.get_or_insert_default();
    for (key, value) in [
        (HASH_ANNOTATION, hash.clone()),
        (MIRROR_ANNOTATION, hash),
        (SEEN_ANNOTATION, now.to_string()),
        (SOURCE_ANNOTATION, "file".to_owned()),
    ] {
        annotations.insert(key.to_owned(), value);
    }

    bind_to_node(&mut pod, node);
    validate_static_pod(&pod)?;
    (config.validate_pod)(api_client::api::to_json_value(&pod)?).map_err(ManifestError::Invalid)?;
    Ok(pod)
}

fn bind_to_node(pod: &mut Pod, node: &str) {
    let spec = pod.spec.get_or_insert_default();
    spec.node_name = Some(node.to_owned());
    // As in upstream's `applyDefaults`, static pods tolerate every NoExecute taint.
    spec.tolerations.get_or_insert_default().push(Toleration {
        effect: Some("NoExecute".to_owned()),
        operator: Some("Exists".to_owned()),
        ..Toleration::default()
    });
}

fn validate_static_pod(pod: &Pod) -> Result<(), ManifestError> {
    let key = ObjectKey::of(pod);
    let mut problems = names::is_dns1123_subdomain(&key.name);
    problems.extend(names::is_dns1123_label(&key.namespace));

    problems.extend(all_containers(pod).flat_map(|container| names::is_dns1123_label(&container.name)));
    let lacks_image = |container: &Container| container.image.as_deref().unwrap_or_default().is_empty();
    if spec(pod).containers.is_empty() || all_containers(pod).any(lacks_image) {
        problems.push("spec.containers is required, and each container needs an image".to_owned());
    }

    let account = spec(pod).service_account_name.as_deref().or(spec(pod).service_account.as_deref());
    let references_objects =
        !referenced_objects(pod).is_empty() || has_trust_bundles(pod) || has_claims_or_tokens(pod);
    if references_objects || account.is_some_and(|name| !name.is_empty()) {
        problems.push("static pods may not reference other objects of the API".to_owned());
    }

    debug_assert!(!uid(pod).is_empty(), "it was just given one");
    if problems.is_empty() { Ok(()) } else { Err(ManifestError::Invalid(problems.join("; "))) }
}

/// A mirror pod may not have these, and the Node authorizer would not let the kubelet read them.
fn has_claims_or_tokens(pod: &Pod) -> bool {
    let volumes = || spec(pod).volumes.iter().flatten();
    let mut sources = volumes().filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    spec(pod).resource_claims.as_ref().is_some_and(|claims| !claims.is_empty())
        || volumes().any(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some())
        || sources.any(|source| source.service_account_token.is_some() || source.pod_certificate.is_some())
}

fn decode_pod(value: &serde_json::Value) -> Result<Pod, ManifestError> {
    Ok(api_client::api::decode_pod_strictly(&value.to_string())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: &str =
        "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec: {containers: [{name: c, image: i}]}\n";

    fn config(node: &str) -> Config {
        Config {
            default_pod: |pod| pod["spec"]["dnsPolicy"] = "ClusterFirst".into(),
            ..Config::new(node, "/d")
        }
    }

    #[test]
    fn defaults_are_applied_and_leave_the_hash_of_earlier_releases() {
        let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec:\n containers:\n - name: c\n   image: i\n   \
                    args:\n   - |\n     x";
        let pod = parse(text.as_bytes(), &config("n1"), Timestamp::UNIX_EPOCH).expect("a pod");
        assert_eq!(spec(&pod).dns_policy.as_deref(), Some("ClusterFirst"));
        assert_eq!(uid(&pod), "7069cbf4bc3fe90e8dfa11d61b92f0b7");
    }

    #[test]
    fn a_manifest_becomes_a_pod_of_this_node() {
        let now = Timestamp::UNIX_EPOCH;
        let pod = parse(WEB.as_bytes(), &config("n1"), now).expect("a pod");
        assert_eq!(ObjectKey::of(&pod), ObjectKey::new("default", "web-n1"));
        assert_eq!((uid(&pod).len(), pod.metadata.uid.as_ref()), (32, None));
        assert_eq!(spec(&pod).node_name.as_deref(), Some("n1"));
        let again = |text: &str, node: &str| {
            uid(&parse(text.as_bytes(), &config(node), now).expect("a pod")).to_owned()
        };
        assert_eq!(again(&format!("# a remark\n{WEB}"), "n1"), uid(&pod), "the same pod");
        assert_ne!(again(&WEB.replace("image: i", "image: j"), "n1"), uid(&pod));
        assert_ne!(again(WEB, "n2"), uid(&pod));
    }

    #[test]
    fn references_to_api_objects_are_rejected() {
        let refused = [
            ("kind: Pod", "kind: Job", "not a v1 Pod"),
            ("name: web", "name: ../web", "RFC 1123"),
            ("image: i", "image: ''", "an image"),
            ("image: i", "image: i, envFrom: [{secretRef: {name: s}}]", "may not reference"),
            ("spec: {", "spec: {serviceAccountName: a, ", "may not reference"),
            (
                "spec: {",
                "spec: {volumes: [{name: v, projected: {sources: [{clusterTrustBundle: {name: b, path: p}}]}}], ",
                "may not reference",
            ),
            (
                "spec: {",
                "spec: {volumes: [{name: v, persistentVolumeClaim: {claimName: c}}], ",
                "may not reference",
            ),
            ("spec: {", "spec: {resourceClaims: [{name: c, resourceClaimName: c}], ", "may not reference"),
            ("spec: {", "spec: [", "yaml"),
        ];
        for (from, to, detail) in refused {
            let text = WEB.replace(from, to);
            let error = parse(text.as_bytes(), &config("n1"), Timestamp::UNIX_EPOCH).expect_err(to);
            assert!(error.to_string().contains(detail), "{to}: {error}");
        }
    }

    #[test]
    fn the_completed_pod_is_validated() {
        let config = Config { validate_pod: |pod| Err(pod["metadata"]["name"].to_string()), ..config("n1") };
        let error = parse(WEB.as_bytes(), &config, Timestamp::UNIX_EPOCH).expect_err("invalid");
        assert_eq!(error.to_string(), "\"web-n1\"");
    }

    #[test]
    fn a_broken_file_leaves_its_pod() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("written");
        let read = |before: &BTreeMap<String, Pod>| {
            read(dir.path(), &config("n1"), Timestamp::UNIX_EPOCH, before).expect("a folder")
        };
        write("web.yaml", WEB);
        write(".web.yaml.swp", &WEB.replace("web", "draft"));
        write("copy.yaml", WEB);
        write("notes.txt", "nothing");
        let first = read(&BTreeMap::new());
        assert_eq!((first.len(), by_name(&first).len()), (2, 1));
        write("web.yaml", "apiVersion: v1\nkind: P");
        assert_eq!(read(&first), first);
        std::fs::remove_file(dir.path().join("web.yaml")).expect("removed");
        std::fs::remove_file(dir.path().join("copy.yaml")).expect("removed");
        assert!(read(&first).is_empty());
    }
}
