//! `/metrics`: the kubelet's own metrics.

use host::disk_usage::DiskUsage;
use host::system::Disk;
use instrumentation::Component;

use super::ServerState;
use crate::lifecycle::State;
use crate::metrics::{Kind, Page};
use crate::pod::spec;
use crate::stats::{Disks, is_external};

pub(super) async fn page(source: &ServerState) -> String {
    let mut page = Component::Kubelet.page(&source.version);
    let help = "[ALPHA] Always 0 while the kubelet runs: it does not start with an invalid configuration, and reloads none.";
    page.family("kubelet_node_config_error", Kind::Gauge, help).add(&[], 0.0, None);
    let help = "[ALPHA] The node's name. The count is always 1.";
    page.family("kubelet_node_name", Kind::Gauge, help).add(&[("node", source.stats.node())], 1.0, None);
    running(source, &mut page);
    source.evictions.write(&mut page);
    source.user_namespaced.write(&mut page);
    let mut pods = source.pods.list().into_iter();
    // Measuring disk usage is expensive, so skip it unless a pod has a PVC or CSI volume.
    if pods.any(|pod| spec(&pod).volumes.iter().flatten().any(is_external)) {
        match source.stats.disks().await {
            Ok(disks) => volumes(source, &disks, &mut page),
            Err(error) => tracing::warn!(%error, "volume metrics are omitted"),
        }
    }
    page.text()
}

fn running(source: &ServerState, page: &mut Page) {
    let seen = source.workers.all_observed();
    let pods = seen.iter().filter(|pod| pod.active().is_some()).count();
    let help = "[BETA] Number of pods that have a running pod sandbox";
    page.family("kubelet_running_pods", Kind::Gauge, help).add(&[], pods as f64, None);
    let help = "[BETA] Number of containers currently running";
    let family = page.family("kubelet_running_containers", Kind::Gauge, help);
    for (word, state) in [
        ("created", State::Created),
        ("exited", State::Exited),
        ("running", State::Running),
        ("unknown", State::Unknown),
    ] {
        let containers = seen.iter().flat_map(|pod| &pod.containers);
        let count = containers.filter(|container| container.state == state).count();
        if count > 0 {
            family.add(&[("container_state", word)], count as f64, None);
        }
    }
}

type Series = (&'static str, &'static str, fn(&Disk, DiskUsage) -> u64);

const VOLUMES: [Series; 6] = [
    ("kubelet_volume_stats_available_bytes", "[ALPHA] Number of available bytes in the volume", |disk, _| {
        disk.available
    }),
    ("kubelet_volume_stats_capacity_bytes", "[ALPHA] Capacity in bytes of the volume", |disk, _| disk.total),
    ("kubelet_volume_stats_inodes", "[ALPHA] Maximum number of inodes in the volume", |disk, _| disk.inodes),
    ("kubelet_volume_stats_inodes_free", "[ALPHA] Number of free inodes in the volume", |disk, _| {
        disk.inodes_free
    }),
    ("kubelet_volume_stats_used_bytes", "[ALPHA] Number of used bytes in the volume", |_, used| used.bytes),
    ("kubelet_volume_stats_inodes_used", "[ALPHA] Number of used inodes in the volume", |_, used| {
        used.inodes
    }),
];

fn volumes(source: &ServerState, disks: &Disks, page: &mut Page) {
    let pods = source.pods.list();
    for (name, help, value) in VOLUMES {
        let family = page.family(name, Kind::Gauge, help);
        // Pods can share a PVC, and a series may appear only once.
        let mut reported = std::collections::BTreeSet::new();
        for pod in &pods {
            let found = disks.pods.get(crate::pod::uid(pod));
            for volume in found.iter().flat_map(|found| &found.volumes) {
                let Some(claim) = &volume.claim else { continue };
                let labels =
                    [("namespace", crate::pod::namespace(pod)), ("persistentvolumeclaim", claim.as_str())];
                if reported.insert(labels) {
                    family.add(&labels, value(&volume.disk, volume.used) as f64, None);
                }
            }
        }
    }
}
