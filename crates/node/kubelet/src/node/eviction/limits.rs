//! Local ephemeral storage limits, which the kernel does not enforce. Pure.

use api_machinery::quantity::{Notation, Quantity};
use host::files::disk_usage::DiskUsage;
use k8s_openapi::api::core::v1::{Pod, Volume};

use crate::node::stats::PodDisks;
use crate::rules::pod::{all_containers, spec};
use crate::rules::podspec::{container_limit, total_limit};

const STORAGE: &str = "ephemeral-storage";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExceededLimit {
    /// The `eviction_signal` label of the metric.
    pub signal: &'static str,
    pub message: String,
}

pub(crate) fn has_limits(pod: &Pod) -> bool {
    let has_sized_volume = spec(pod).volumes.iter().flatten().any(|volume| size_limit(volume).is_some());
    has_sized_volume || total_limit(pod, STORAGE).is_some()
}

fn size_limit(volume: &Volume) -> Option<Quantity> {
    let limit = volume.empty_dir.as_ref()?.size_limit.as_ref()?;
    Quantity::parse(&limit.0).ok().filter(|limit| limit.units() > 0)
}

fn exceeds_limit(used: DiskUsage, limit: i64) -> bool {
    i128::from(used.bytes) > i128::from(limit)
}

/// Upstream measures running containers, so what an init container has left behind does not count against the limits of the others.
fn without_completed_init_containers(pod: &Pod, disks: &PodDisks) -> PodDisks {
    let mut disks = disks.clone();
    for status in pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten()) {
        let terminated = status.state.as_ref().and_then(|state| state.terminated.as_ref());
        if terminated.is_some_and(|terminated| terminated.exit_code == 0) {
            disks.layers.remove(&status.name);
            disks.logs.remove(&status.name);
        }
    }
    disks
}

/// The first exceeded limit, in the order of upstream's `localStorageEviction`: emptyDir volumes, the pod, its containers.
pub(crate) fn exceeded_limit(pod: &Pod, disks: &PodDisks) -> Option<ExceededLimit> {
    let disks = without_completed_init_containers(pod, disks);

    for volume in spec(pod).volumes.iter().flatten() {
        let Some(limit) = size_limit(volume) else { continue };
        let found = disks.volumes.iter().find(|found| found.name == volume.name);
        if found.is_some_and(|found| exceeds_limit(found.used, limit.units())) {
            let message =
                format!("Usage of EmptyDir volume {:?} exceeds the limit \"{limit}\". ", volume.name);
            return Some(ExceededLimit { signal: "emptydirfs.limit", message });
        }
    }

    if let Some(limit) = total_limit(pod, STORAGE)
        && exceeds_limit(disks.ephemeral(), limit)
    {
        let limit = Quantity::from_units(limit, Notation::BinarySi);
        let message =
            format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. ");
        return Some(ExceededLimit { signal: "ephemeralpodfs.limit", message });
    }

    for container in all_containers(pod) {
        let Some(limit) = container_limit(container, STORAGE) else { continue };
        let name = &container.name;
        let logs = disks.logs.get(name).copied().unwrap_or_default();
        let layer = disks.layers.get(name).copied().unwrap_or_default();
        if exceeds_limit(logs + layer, limit.units()) {
            let message =
                format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". ");
            return Some(ExceededLimit { signal: "ephemeralcontainerfs.limit", message });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use host::system::Disk;
    use serde_json::{Value, json};

    use super::*;
    use crate::node::stats::VolumeUse;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).expect("a pod")
    }

    fn limited(name: &str, limit: &str) -> Value {
        json!({"name": name, "resources": {"limits": {"ephemeral-storage": limit}}})
    }

    #[test]
    fn each_limit_has_its_own_message() {
        let mib = |count: u64| DiskUsage { bytes: count << 20, inodes: 1 };
        let volume = |name: &str, used| VolumeUse {
            name: name.to_owned(),
            claim: None,
            is_local: true,
            used,
            disk: Disk::default(),
        };
        let disks = PodDisks {
            volumes: vec![volume("scratch", mib(11))],
            logs: [("a".to_owned(), mib(3))].into(),
            layers: [("a".to_owned(), mib(2)), ("b".to_owned(), mib(1))].into(),
            own: mib(4),
        };
        let scratch = |limit: &str| json!([{"name": "scratch", "emptyDir": {"sizeLimit": limit}}]);
        let cases = [
            (
                json!({"containers": [{"name": "a"}], "volumes": scratch("10Mi")}),
                Some("Usage of EmptyDir volume \"scratch\" exceeds the limit \"10Mi\". "),
            ),
            (json!({"containers": [{"name": "a"}], "volumes": scratch("11Mi")}), None),
            (
                // Logs, layers, volumes and the files that the kubelet created for the pod.
                json!({"containers": [limited("a", "10Mi"), limited("b", "10Mi")]}),
                Some("Pod ephemeral local storage usage exceeds the total limit of containers 20Mi. "),
            ),
            (
                json!({"containers": [limited("a", "4Mi"), limited("b", "1Gi")]}),
                Some("Container a exceeded its local ephemeral storage limit \"4Mi\". "),
            ),
            (json!({"containers": [limited("a", "5Mi"), limited("b", "16Mi")]}), None),
        ];
        for (spec, detail) in cases {
            let pod = pod(spec.clone());
            assert!(has_limits(&pod), "{spec}");
            assert_eq!(
                exceeded_limit(&pod, &disks).map(|exceeded_limit| exceeded_limit.message).as_deref(),
                detail,
                "{spec}"
            );
        }
        assert!(!has_limits(&pod(
            json!({"containers": [{"name": "a"}], "volumes": [{"name": "v", "emptyDir": {}}]})
        )));
    }

    #[test]
    fn a_completed_init_container_does_not_count() {
        let mut pod =
            pod(json!({"initContainers": [limited("init", "1Mi")], "containers": [limited("a", "1Mi")]}));
        let layers = [("init".to_owned(), DiskUsage { bytes: 2 << 20, inodes: 1 })].into();
        let disks = PodDisks { layers, ..PodDisks::default() };
        assert!(exceeded_limit(&pod, &disks).is_some());
        let completed = json!({"name": "init", "state": {"terminated": {"exitCode": 0}}});
        pod.status = serde_json::from_value(json!({"initContainerStatuses": [completed]})).expect("a status");
        assert_eq!(exceeded_limit(&pod, &disks), None);
    }
}
