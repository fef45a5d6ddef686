//! The labels and annotations of its Node that the kubelet keeps current.

use std::collections::BTreeMap;

use host::system::Machine;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::volumes::annotation;
use serde_json::{Value, json};

use super::cloud::{self, PROVIDED_IP_ANNOTATION};
use crate::config::{Config, NVIDIA_RUNTIME_LABEL};

/// Upstream's controller manager attaches volumes only to nodes with this annotation.
pub(super) const CONTROLLER_ATTACHES: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
pub(super) const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// The patch that gives an existing Node what a new one would be registered with, if it lacks any of that.
pub(super) fn registration_patch(labels: &BTreeMap<String, String>, stored: &ObjectMeta) -> Option<Value> {
    let stored_labels = stored.labels.clone().unwrap_or_default();
    let mut labels = labels.clone();

    // Stored data: an earlier release ignored this label in the flag, and local PersistentVolumes select their node by it.
    let node_name = stored.name.as_ref();
    if stored_labels.get(HOSTNAME_LABEL) == node_name && labels.get(HOSTNAME_LABEL) != node_name {
        tracing::warn!(
            "the Node keeps its label {HOSTNAME_LABEL}, which volumes may select; change it with kubectl label"
        );
        labels.remove(HOSTNAME_LABEL);
    }

    let has_labels = labels.iter().all(|(key, value)| stored_labels.get(key) == Some(value));
    if has_labels && annotation(stored, CONTROLLER_ATTACHES) == Some("true") {
        return None;
    }
    Some(json!({"metadata": {"labels": labels, "annotations": {CONTROLLER_ATTACHES: "true"}}}))
}

/// The patch of the Node's metadata, if one is needed.
pub(super) fn patch(config: &Config, machine: &Machine, stored: &ObjectMeta) -> Option<Value> {
    let mut patch = json!({});

    // Pods select on these, so they are restored if they are removed, and set on a Node that someone else created.
    for (key, value) in [("kubernetes.io/os", "linux"), ("kubernetes.io/arch", machine.architecture.as_str())]
    {
        let label = stored.labels.as_ref().and_then(|labels| labels.get(key));
        if !value.is_empty() && label.is_none_or(|label| label != value) {
            patch["labels"][key] = json!(value);
        }
    }

    let stored_value = stored.labels.as_ref().and_then(|labels| labels.get(NVIDIA_RUNTIME_LABEL));
    let value = config.managed.has_nvidia_runtime().then_some("true");
    if config.runtime_endpoint.is_none() && stored_value.map(String::as_str) != value {
        patch["labels"][NVIDIA_RUNTIME_LABEL] = json!(value);
    }

    // The cloud controller manager reports only these addresses, so they must follow `--node-ip`.
    let provided = cloud::annotations(config).and_then(|mut all| all.remove(PROVIDED_IP_ANNOTATION));
    if config.external_cloud && annotation(stored, PROVIDED_IP_ANNOTATION) != provided.as_deref() {
        patch["annotations"][PROVIDED_IP_ANNOTATION] = json!(provided);
    }

    (patch != json!({})).then_some(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_provided_addresses_follow_the_flag() {
        let stored = json!({"labels": {"kubernetes.io/os": "linux"}, "annotations": {PROVIDED_IP_ANNOTATION: "192.0.2.1"}});
        let stored: ObjectMeta = serde_json::from_value(stored).expect("metadata");
        let patch_for = |addresses: &[&str]| {
            let node_ips = addresses.iter().map(|address| address.parse().expect("an address")).collect();
            patch(
                &Config { external_cloud: true, node_ips, ..Config::new("n", "/d") },
                &Machine::default(),
                &stored,
            )
        };
        let annotated = |value: Value| Some(json!({"annotations": {PROVIDED_IP_ANNOTATION: value}}));
        assert_eq!(patch_for(&["192.0.2.1"]), None);
        assert_eq!(patch_for(&["192.0.2.2", "2001:db8::2"]), annotated(json!("192.0.2.2,2001:db8::2")));
        assert_eq!(patch_for(&[]), annotated(Value::Null));
    }

    #[test]
    fn the_label_of_nvidias_runtime_goes_with_the_runtime() {
        let fixture = include_str!("../../../../testing/e2e/fixtures/node-state/node.json");
        let node: serde_json::Value = serde_json::from_str(fixture).expect("JSON");
        let stored = json!({"labels": node["metadata"]["labels"]});
        let stored: ObjectMeta = serde_json::from_value(stored).expect("metadata");
        let mut config = Config::new("n", "/d");
        assert_eq!(
            patch(&config, &Machine::default(), &stored),
            Some(json!({"labels": {NVIDIA_RUNTIME_LABEL: null}}))
        );

        // Skiff does not know the handlers of an external runtime, so the label is then the administrator's.
        config.runtime_endpoint = Some("/r.sock".into());
        assert_eq!(patch(&config, &Machine::default(), &stored), None);
    }

    #[test]
    fn a_hostname_label_from_the_flag_does_not_replace_the_default_of_an_existing_node() {
        let key = "kubernetes.io/hostname";
        let config = Config { labels: [(key.to_owned(), "new".to_owned())].into(), ..Config::new("n", "/d") };
        let labels = crate::node::status::node_labels(&config, &Machine::default());
        assert_eq!(labels[key], "new");

        for (before, after) in [("n", Value::Null), ("old", json!("new"))] {
            let stored =
                serde_json::from_value(json!({"name": "n", "labels": {key: before}})).expect("metadata");
            let patch = registration_patch(&labels, &stored).expect("a patch");
            assert_eq!(patch["metadata"]["labels"][key], after);
        }
    }
}
