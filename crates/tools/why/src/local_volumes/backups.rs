//! The backups of a local-path volume: whether they work, and what they could bring back.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use pod_rules::volume_data::Loss;
use pod_rules::volume_status::{self, Action, Protection, Status};

use super::{command, destination};
use crate::explanation::Cause;
use crate::remedy::Effect;
use crate::snapshot::{ClusterSnapshot, format_seconds};
use crate::text::{Quoted, Text};

/// A backup may wait this long for those of other volumes.
const MAX_DELAY_SECONDS: i64 = 6 * 3600;

fn seconds_since(snapshot: &ClusterSnapshot, time: Timestamp) -> i64 {
    snapshot.now.as_second() - time.as_second()
}

/// The age of the last backup, if there is one.
pub fn last_age(snapshot: &ClusterSnapshot, status: &Status) -> Option<Text> {
    Some(format_seconds(seconds_since(snapshot, status.backups.last()?.time)))
}

/// A backup that has failed or is long overdue. That is a problem only for a volume that is meant to get backups.
pub fn problem(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim, status: &Status) -> Option<Cause> {
    let is_scheduled = status.protection == Protection::Scheduled;
    let delay = status.backup_due.map_or(0, |due| seconds_since(snapshot, due));
    let is_running = status.activity.as_ref().is_some_and(|activity| activity.action == Action::Backup);

    let mut cause = match &status.backup_failure {
        Some(failure) => {
            let ago = format_seconds(seconds_since(snapshot, failure.time));
            let cause = Cause::new(text!("a backup failed {} ago: {}", ago, Quoted::new(&failure.message)));
            if !is_scheduled {
                return Some(cause.note());
            }
            cause.fix("It is tried again by itself. To try at once, when the cause is removed")
        }
        None if is_scheduled && delay > MAX_DELAY_SECONDS && !is_running => {
            Cause::new(text!("its scheduled backup is {} overdue", format_seconds(delay)))
                .fix("Check that its node is ready, and read the server's log. To take one now")
        }
        None => return None,
    };

    if status.backups.is_empty() {
        cause.because.push(Cause::new("it has no backup yet").note());
    }
    Some(cause.command(Effect::MayFix, command(Action::Backup, claim)))
}

/// The backup that could replace data which is missing on its node.
pub fn offer_for_loss(
    snapshot: &ClusterSnapshot,
    claim: &PersistentVolumeClaim,
    loss: Loss,
) -> Option<Cause> {
    let status = volume_status::status(claim)?;
    let age = last_age(snapshot, &status)?;
    if status.activity.as_ref().is_some_and(|activity| activity.action == Action::Restore) {
        return Some(Cause::new("a backup is being restored").note());
    }

    let mut restore = command(Action::Restore, claim);
    // Nothing is written in the place of a disk that is not mounted.
    if loss == Loss::DiskNotMounted
        && let Some(node) = destination::choose(snapshot, claim, &status.node, status.used_bytes)
    {
        restore = restore.option("--to", node);
    }

    let cause = Cause::new(text!("it was last backed up {} ago", age))
        .fix("If the data cannot be brought back, restore that backup, which lacks later changes.");
    Some(cause.command(Effect::MayFix, restore).note())
}
