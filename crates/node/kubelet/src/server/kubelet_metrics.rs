//! `/metrics`: the kubelet's own metrics.

use host::files::disk_usage::DiskUsage;
use host::system::Disk;
use instrumentation::Component;

use super::ServerState;
use crate::node::stats::{Disks, is_external};
use crate::rules::lifecycle::State;
use crate::rules::pod::spec;
use crate::shared::metrics::{Kind, Page};

pub(super) async fn page(server: &ServerState) -> String {
    let mut page = Component::Kubelet.page(&server.version);
    let help = "[ALPHA] Always 0 while the kubelet runs: it does not start with an invalid configuration, and reloads none.";
    page.family("kubelet_node_config_error", Kind::Gauge, help).add(&[], 0.0, None);
    let help = "[ALPHA] The node's name. The count is always 1.";
    page.family("kubelet_node_name", Kind::Gauge, help).add(&[("node", server.stats.node())], 1.0, None);

    write_running_counts(server, &mut page);
    server.evictions.write(&mut page);
    server.user_namespaced.write(&mut page);

    let mut pods = server.pods.list().into_iter();
    // Measuring disk usage is expensive, so skip it unless a pod has a PVC or CSI volume.
    if pods.any(|pod| spec(&pod).volumes.iter().flatten().any(is_external)) {
        match server.stats.disks().await {
            Ok(disks) => write_volume_stats(server, &disks, &mut page),
            Err(error) => tracing::warn!(%error, "volume metrics are omitted"),
        }
    }
    page.text()
}

fn write_running_counts(server: &ServerState, page: &mut Page) {
    let runtime_pods = server.workers.all_observed();
    let pods = runtime_pods.iter().filter(|pod| pod.ready_sandbox().is_some()).count();
    let help = "[BETA] Number of pods that have a running pod sandbox";
    page.family("kubelet_running_pods", Kind::Gauge, help).add(&[], pods as f64, None);

    let help = "[BETA] Number of containers currently running";
    let family = page.family("kubelet_running_containers", Kind::Gauge, help);
    for (label, state) in [
        ("created", State::Created),
        ("exited", State::Exited),
        ("running", State::Running),
        ("unknown", State::Unknown),
    ] {
        let containers = runtime_pods.iter().flat_map(|pod| &pod.containers);
        let count = containers.filter(|container| container.state == state).count();
        if count > 0 {
            family.add(&[("container_state", label)], count as f64, None);
        }
    }
}

struct VolumeGauge {
    name: &'static str,
    help: &'static str,
    value: fn(&Disk, DiskUsage) -> u64,
}

const VOLUMES: [VolumeGauge; 6] = [
    VolumeGauge {
        name: "kubelet_volume_stats_available_bytes",
        help: "[ALPHA] Number of available bytes in the volume",
        value: |disk, _| disk.available,
    },
    VolumeGauge {
        name: "kubelet_volume_stats_capacity_bytes",
        help: "[ALPHA] Capacity in bytes of the volume",
        value: |disk, _| disk.total,
    },
    VolumeGauge {
        name: "kubelet_volume_stats_inodes",
        help: "[ALPHA] Maximum number of inodes in the volume",
        value: |disk, _| disk.inodes,
    },
    VolumeGauge {
        name: "kubelet_volume_stats_inodes_free",
        help: "[ALPHA] Number of free inodes in the volume",
        value: |disk, _| disk.inodes_free,
    },
    VolumeGauge {
        name: "kubelet_volume_stats_used_bytes",
        help: "[ALPHA] Number of used bytes in the volume",
        value: |_, used| used.bytes,
    },
    VolumeGauge {
        name: "kubelet_volume_stats_inodes_used",
        help: "[ALPHA] Number of used inodes in the volume",
        value: |_, used| used.inodes,
    },
];

fn write_volume_stats(server: &ServerState, disks: &Disks, page: &mut Page) {
    let pods = server.workers.without_false_mirrors(server.pods.list());
    for VolumeGauge { name, help, value } in VOLUMES {
        let family = page.family(name, Kind::Gauge, help);
        // Pods can share a PVC, and a series may appear only once.
        let mut reported = std::collections::BTreeSet::new();
        for pod in &pods {
            let found = disks.pods.get(crate::rules::pod::uid(pod));
            for volume in found.iter().flat_map(|found| &found.volumes) {
                let Some(claim) = &volume.claim else { continue };
                let labels = [
                    ("namespace", crate::rules::pod::namespace(pod)),
                    ("persistentvolumeclaim", claim.as_str()),
                ];
                if reported.insert(labels) {
                    family.add(&labels, value(&volume.disk, volume.used) as f64, None);
                }
            }
        }
    }
}
