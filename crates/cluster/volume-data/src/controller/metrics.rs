//! The metrics of volumes, on the server that runs the controller.

use std::sync::Arc;

use api_client::ObjectKey;
use api_client::informer::Informer;
use instrumentation::{API_SERVER, Collector, Counter, Kind, Page};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use pod_rules::local_path::{NODE, has_movable_data};
use pod_rules::volume_record::Record;
use pod_rules::volume_status::Action;
use pod_rules::volume_usage::Usage;
use pod_rules::volumes::annotation;

use super::plan::claim_key;

static FAILURES: Counter<1> = Counter::new(
    &API_SERVER,
    "skiff_volume_operation_failures_total",
    "Backups, checks, restores and moves of local-path volumes that failed, by action.",
    &["action"],
);

pub fn count_failure(action: Action) {
    FAILURES.with([action.name()]).inc();
}

/// The series are there for as long as the result is kept.
pub fn register(volumes: Informer<PersistentVolume>, nodes: Informer<Node>) -> Arc<dyn Collector> {
    for action in [Action::Backup, Action::Check, Action::Restore, Action::Move] {
        FAILURES.with([action.name()]).add(0);
    }

    let collector: Arc<dyn Collector> = Arc::new(Volumes { volumes, nodes });
    API_SERVER.add_collector(Arc::downgrade(&collector));
    collector
}

struct Volumes {
    volumes: Informer<PersistentVolume>,
    nodes: Informer<Node>,
}

const FAMILIES: [(&str, &str); 3] = [
    (
        "skiff_volume_backup_last_success_timestamp_seconds",
        "When a local-path volume was last backed up; 0 if never.",
    ),
    (
        "skiff_volume_backup_failing",
        "Whether the latest backup of a local-path volume failed or is damaged, or its latest check failed.",
    ),
    ("skiff_volume_used_bytes", "What a local-path volume holds."),
];

impl Collector for Volumes {
    fn collect(&self, page: &mut Page) {
        let nodes = self.nodes.list();
        let usage: Vec<_> =
            nodes.iter().filter_map(|node| Some((node.metadata.name.as_deref(), Usage::of(node)?))).collect();

        let mut rows: Vec<(ObjectKey, [Option<f64>; 3])> = Vec::new();
        for volume in self.volumes.list() {
            let is_bound =
                volume.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
            let (Some(claim), Ok(record), true) =
                (claim_key(&volume), Record::of(&volume), is_bound && has_movable_data(&volume))
            else {
                continue;
            };

            let of_node = usage.iter().find(|(node, _)| *node == annotation(&volume.metadata, NODE));
            let used =
                of_node.and_then(|(_, usage)| usage.volumes.get(volume.metadata.name.as_deref()?)?.own);
            let backed_up = record.backed_up.map_or(0, |time| time.as_second());
            let is_damaged = record.backups.last().is_some_and(|backup| backup.is_damaged);
            let has_failure = record.backup_failure.is_some() || record.health.maintenance_failure.is_some();
            let is_failing = u8::from(has_failure || is_damaged);
            rows.push((
                claim,
                [Some(backed_up as f64), Some(is_failing.into()), used.map(|used| used.bytes as f64)],
            ));
        }

        for (index, (name, help)) in FAMILIES.into_iter().enumerate() {
            page.family(name, Kind::Gauge, help);
            for (claim, values) in &rows {
                if let Some(value) = values[index] {
                    page.add(
                        &[("namespace", &claim.namespace), ("persistentvolumeclaim", &claim.name)],
                        value,
                        None,
                    );
                }
            }
        }
    }
}
