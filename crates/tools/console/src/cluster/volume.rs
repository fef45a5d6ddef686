//! The status of a local-path volume, from an annotation of its PVC.

use api_machinery::meta;
use pod_rules::volume_status::{Action, Protection, STATUS, Status};
use serde_json::Value;

const MAX_NODE_BYTES: usize = 253;

pub fn status(claim: &Value) -> Option<Status> {
    serde_json::from_str(meta::annotation(claim, STATUS)?).ok()
}

/// What the table of PVCs shows of it.
#[derive(Clone, Debug)]
pub struct VolumeSummary {
    pub node: String,
    pub used_bytes: Option<u64>,
    pub protection: Protection,
    /// In Unix seconds.
    pub last_backup: Option<i64>,
    /// Whether its scheduled backups fail.
    pub is_failing: bool,
    pub activity: Option<Action>,
}

impl VolumeSummary {
    pub fn of(status: &Status) -> VolumeSummary {
        VolumeSummary {
            node: status.node[..status.node.floor_char_boundary(MAX_NODE_BYTES)].to_owned(),
            used_bytes: status.used_bytes,
            protection: status.protection,
            last_backup: status.backups.last().map(|backup| backup.time.as_second()),
            is_failing: status.backup_failure.is_some() && status.protection == Protection::Scheduled,
            activity: status.activity.as_ref().map(|activity| activity.action),
        }
    }

    /// About how much memory it takes.
    pub fn size(&self) -> usize {
        size_of::<VolumeSummary>() + self.node.len()
    }
}
