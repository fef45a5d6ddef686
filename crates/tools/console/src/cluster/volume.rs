//! The status of a local-path volume, from an annotation of its PVC.

use pod_rules::volume_status::{Action, Protection, Status};
pub use why::backup_state::status;
use why::backup_state::{Flaw, Restorable, flaws};

const MAX_NODE_BYTES: usize = 253;

/// A word or two for a table's cell.
fn label(flaw: Flaw<'_>) -> &'static str {
    match flaw {
        Flaw::Unreadable(_) => "Unreadable",
        Flaw::LatestDamaged | Flaw::EarlierDamaged(_) => "Damaged",
        Flaw::BackupFailed(_) => "Failing",
        Flaw::CheckFailed(_) => "Check failed",
        Flaw::LeftOut(_) => "Incomplete",
        Flaw::Repaired(_) => "Repaired",
    }
}

/// What the table of PVCs shows of it.
#[derive(Clone, Debug)]
pub struct VolumeSummary {
    pub node: String,
    pub used_bytes: Option<u64>,
    pub protection: Protection,
    /// Of the last that is not damaged, in Unix seconds.
    pub last_backup: Option<i64>,
    /// Whether it may have backups although none is listed.
    pub is_unlisted: bool,
    /// The worst of its backups.
    pub problem: Option<&'static str>,
    pub activity: Option<Action>,
}

impl VolumeSummary {
    pub fn of(status: &Status) -> VolumeSummary {
        let restorable = Restorable::of(status);
        VolumeSummary {
            node: status.node[..status.node.floor_char_boundary(MAX_NODE_BYTES)].to_owned(),
            used_bytes: status.used_bytes,
            protection: status.protection,
            last_backup: restorable.backup().map(|backup| backup.time.as_second()),
            is_unlisted: restorable == Restorable::Unknown,
            problem: flaws(status).into_iter().find(|flaw| flaw.is_problem(status)).map(label),
            activity: status.activity.as_ref().map(|activity| activity.action),
        }
    }

    /// About how much memory it takes.
    pub fn size(&self) -> usize {
        size_of::<VolumeSummary>() + self.node.len()
    }
}
