//! Changes an imported object to fit the new cluster, in which nothing runs yet.

use api_machinery::value_ext::ValueExt;
use api_machinery::{clock, meta};
use jiff::Timestamp;
use pod_rules::volumes::PROVISIONED_BY;
use pod_rules::{host_ports, local_path};
use serde_json::{Value, json};

use super::distribution::{Distribution, built_in_kind, is_in_traefik_release};
use crate::copy::{Objects, describe};
use crate::{arguments, k3s_uninstall};

/// The annotation with the policy that a volume or a snapshot had in the old cluster.
const OLD_POLICY: &str = "skiff.dev/policy-before-import";

/// Returns what the user must know about the object.
pub fn adapt(object: &mut Value, distribution: &Distribution<'_>, now: Timestamp) -> Option<String> {
    if distribution.has_packaged_traefik && is_in_traefik_release(object) {
        hand_over_from_helm(object);
    }

    keep_taken_host_ports(object, distribution.objects);

    match built_in_kind(object) {
        "PersistentVolume" => return protect_volume(object),
        "Pod" => return reset_pod(object),
        "Node" => reset_node(object, now),
        "VolumeSnapshotContent" => retain(object, "deletionPolicy"),
        "Secret" if object["type"] == "kubernetes.io/service-account-token" => {
            remove_entries(object, "/data", &|key| matches!(key, "token" | "ca.crt"));
            return Some(format!(
                "{} gets a new token; update the clients that have a copy.",
                describe(object)
            ));
        }
        "Service" if distribution.has_service_lb && object["spec"]["loadBalancerClass"].is_null() => {
            // With these, the Service would look as if a cloud provided it.
            remove_finalizers(object, &|name| {
                name.ends_with("/load-balancer-cleanup") || name.contains(".k3s.cattle.io/")
            });
            object["status"] = json!({"loadBalancer": {}});
        }
        "Namespace" if meta::name(object) == "kube-system" && !distribution.has_other_load_balancer => {
            let (key, value) = cloud::service_lb::ENABLED_ANNOTATION;
            meta::set_annotation(object, key, value);
        }
        "CustomResourceDefinition" => {
            if object["spec"]["group"] == "helm.cattle.io" && !distribution.has_own_helm_controller {
                meta::set_label(object, "skiff.dev/helm-controller", "true");
            }
            if !object.array_at("/spec/versions").iter().any(|version| version["served"] == true) {
                return Some(format!(
                    "{} serves no version, so its objects cannot be read.",
                    describe(object)
                ));
            }
        }
        "APIService" => {
            return Some(format!("The objects of {} stay with its own server.", describe(object)));
        }
        "" if meta::kind(object) == "HelmChartConfig" && !distribution.has_own_helm_controller => {
            // k3s writes its default into every object, and with it a failed upgrade would uninstall the release.
            let has_default = object["spec"]["failurePolicy"] == "reinstall";
            remove_entries(object, "/spec", &|field| has_default && field == "failurePolicy");
        }
        "" if meta::kind(object) == "HelmChart" && !distribution.has_own_helm_controller => {
            return mark_unfinished_chart(object, distribution.objects);
        }
        _ => {}
    }
    None
}

/// Makes Helm's fields look like those of k3s's manifests, which the packaged Traefik's manifest then takes over.
fn hand_over_from_helm(object: &mut Value) {
    let Some(Value::Array(entries)) = object.pointer_mut("/metadata/managedFields") else { return };
    for entry in entries {
        let manager = entry.str_field("manager");
        if manager.starts_with("helm") {
            entry["manager"] = format!("{}{manager}", addons::K3S_MANAGER_PREFIX).into();
        }
    }
}

/// k3s sets `Failed` only after 1,000 retries. Until then only the Job, which is left out, shows that the spec is not installed.
fn mark_unfinished_chart(chart: &mut Value, objects: &Objects) -> Option<String> {
    let job =
        objects.get("jobs.batch", meta::namespace(chart), &format!("helm-install-{}", meta::name(chart)))?;
    if job["status"]["succeeded"].as_u64().unwrap_or(0) > 0 {
        return None;
    }

    let failed = json!({"type": "Failed", "status": "True", "reason": "Unfinished", "message": "k3s's Job had not succeeded"});
    chart["status"] = json!({"conditions": [failed]});
    Some(format!("k3s has not finished installing {}, so Skiff runs Helm for it.", describe(chart)))
}

/// The old cluster still uses the volume's data if the user goes back.
fn protect_volume(volume: &mut Value) -> Option<String> {
    retain(volume, "persistentVolumeReclaimPolicy");
    if meta::annotation(volume, PROVISIONED_BY) != Some(local_path::PROVISIONER) {
        return None;
    }

    // As a static volume, its directory is never removed. Nor is a missing one created, in which a database would start empty.
    remove_entries(volume, "/metadata/annotations", &|key| key == PROVISIONED_BY);
    remove_finalizers(volume, &|name| name.starts_with("external-provisioner."));
    let source = if volume["spec"]["hostPath"].is_object() { "hostPath" } else { "local" };
    if source == "hostPath" {
        volume["spec"][source]["type"] = "Directory".into();
    }

    let (directory, _) = volume["spec"][source].str_field("path").rsplit_once('/')?;
    if directory.strip_prefix('/') == Some(k3s_uninstall::STORAGE) {
        return Some(format!(
            "When a node starts, {directory} becomes a link to /{}. Point the host's backups there.",
            k3s_uninstall::MOVED_STORAGE
        ));
    }
    Some(format!("Volumes stay in {directory}. Keep it when you remove the old distribution."))
}

fn retain(object: &mut Value, field: &str) {
    let policy = object["spec"].str_field(field).to_owned();
    if !matches!(policy.as_str(), "" | "Retain") {
        meta::set_annotation(object, OLD_POLICY, &policy);
        object["spec"][field] = "Retain".into();
    }
}

/// In other distributions a Service takes its ports from the hosts' programs. The server later removes those that hide none.
fn keep_taken_host_ports(object: &mut Value, objects: &Objects) {
    let (key, value) = host_ports::PROTECTED;
    match built_in_kind(object) {
        "Namespace" if meta::name(object) == "kube-system" => meta::set_annotation(object, key, value),
        "Service" => {
            let system = objects.get("namespaces", "", "kube-system");
            let was_protected = system.is_some_and(|system| meta::annotation(&system, key).is_some());
            if !was_protected && let Some(ports) = host_ports::taken_before(object) {
                meta::set_annotation(object, host_ports::TAKE, &ports);
                meta::set_annotation(object, host_ports::UNCHECKED, &ports);
            }
        }
        _ => {}
    }
}

/// The pod stays on its node and starts there again. Until then it must not look ready at its old address.
fn reset_pod(pod: &mut Value) -> Option<String> {
    let was_running = pod["status"]["phase"] == "Running";
    if matches!(pod.str_at("/status/phase"), "Succeeded" | "Failed") {
        return None;
    }

    let kept = ["conditions", "extendedResourceClaimStatus", "qosClass", "resourceClaimStatuses"];
    remove_entries(pod, "/status", &|field| !kept.contains(&field));
    if let Some(Value::Array(conditions)) = pod.pointer_mut("/status/conditions") {
        conditions.retain(|condition| condition["type"] == "PodScheduled");
    }
    pod["status"]["phase"] = "Pending".into();

    let runs_once = pod["spec"]["restartPolicy"] != "Always";
    (was_running && runs_once)
        .then(|| format!("{} has not finished, and runs again from its start.", describe(pod)))
}

/// The Node keeps its labels, taints and pod CIDR. An agent may take its name only while it is known to be down.
fn reset_node(node: &mut Value, now: Timestamp) {
    if arguments::is_k3s(node) {
        meta::set_annotation(node, k3s_uninstall::IMPORTED_FROM, "k3s");
    }
    remove_finalizers(node, &|name| {
        matches!(name, "wrangler.cattle.io/node" | "wrangler.cattle.io/managed-etcd-controller")
    });
    remove_entries(node, "/metadata/annotations", &|key| {
        ["k3s.io/", "k3s.cattle.io/", "flannel.alpha.coreos.com/", "/provided-node-ip"]
            .iter()
            .any(|part| key.contains(part))
    });
    if node.str_at("/spec/providerID").starts_with("k3s://") {
        remove_entries(node, "/spec", &|field| field == "providerID");
    }

    let now = clock::rfc3339(now);
    node["status"]["conditions"] = json!([{
        "type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown",
        "message": "The node has not joined since the cluster was imported.",
        "lastHeartbeatTime": now, "lastTransitionTime": now,
    }]);
}

fn remove_entries(object: &mut Value, pointer: &str, is_removed: &dyn Fn(&str) -> bool) {
    if let Some(Value::Object(entries)) = object.pointer_mut(pointer) {
        entries.retain(|key, _| !is_removed(key));
    }
}

fn remove_finalizers(object: &mut Value, is_removed: &dyn Fn(&str) -> bool) {
    let kept = meta::finalizers(object).into_iter().filter(|name| !is_removed(name));
    let kept = Vec::from_iter(kept.map(str::to_owned));
    meta::set_finalizers(object, kept);
}
