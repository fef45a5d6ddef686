//! The backups of a local-path volume: whether they work, and what they could bring back.

use api_machinery::shell::ShellCommand;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use pod_rules::volume_data::{Loss, reported_loss};
use pod_rules::volume_status::{self, Action, Failure, Protection, Status};
use pod_rules::{local_path, volumes};

use super::{command, destination, is_node_lost, name, namespace};
use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::ObjectName;
use crate::explanation::remedy::Effect;
use crate::snapshot::{ClusterSnapshot, format_seconds};
use crate::text::{Quoted, Text};
use crate::volumes::backup_state::{Flaw, Restorable, flaws};

/// A backup may wait this long for those of other volumes.
const MAX_DELAY_SECONDS: i64 = 6 * 3600;
const MAX_ID_LENGTH: usize = 64;
const CHECK_DISK: &str = "Have the repository's disk or bucket checked.";

fn seconds_since(snapshot: &ClusterSnapshot, time: Timestamp) -> i64 {
    snapshot.now.as_second() - time.as_second()
}

fn age(snapshot: &ClusterSnapshot, time: Timestamp) -> Text {
    format_seconds(seconds_since(snapshot, time))
}

/// The age of the last backup that is not damaged, if there is one.
pub fn last_age(snapshot: &ClusterSnapshot, status: &Status) -> Option<Text> {
    Some(age(snapshot, status.newest_sound_backup()?.time))
}

pub fn problems(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim, status: &Status) -> Vec<Cause> {
    let mut causes = Vec::new();
    for flaw in flaws(status) {
        let cause = explain(snapshot, claim, status, flaw);
        causes.push(if flaw.is_problem(status) { cause } else { cause.note() });
    }

    let delay = status.backup_due.map_or(0, |due| seconds_since(snapshot, due));
    let is_running = status.activity.as_ref().is_some_and(|activity| activity.action == Action::Backup);
    let is_expected = status.protection == Protection::Scheduled && status.backup_failure.is_none();
    if is_expected && delay > MAX_DELAY_SECONDS && !is_running {
        let cause = Cause::new(text!("its scheduled backup is {} overdue", format_seconds(delay)))
            .of_kind(CauseKind::MissedSchedule)
            .because(lack_of_backups(status))
            .fix("Check that its node is ready, and read the server's log. To take one now");
        causes.push(cause.command(Effect::MayFix, command(Action::Backup, claim)));
    }
    causes
}

fn lack_of_backups(status: &Status) -> Vec<Cause> {
    let has_none = Restorable::of(status) == Restorable::Nothing;
    Vec::from_iter(has_none.then(|| Cause::new("it has no backup yet").note()))
}

fn explain(
    snapshot: &ClusterSnapshot,
    claim: &PersistentVolumeClaim,
    status: &Status,
    flaw: Flaw<'_>,
) -> Cause {
    let dated = |what: &'static str, Failure { time, message }: &Failure| {
        Cause::new(text!("{} {} ago: {}", Text::from(what), age(snapshot, *time), Quoted::new(message)))
    };
    let damage =
        || Vec::from_iter(status.health.damage.iter().map(|damage| dated("damage was found", damage).note()));

    match flaw {
        Flaw::Unreadable(Failure { time, message }) => {
            let what = text!(
                "the repository of its backups has been unreadable for {}: {}",
                age(snapshot, *time),
                Quoted::new(message)
            );
            Cause::new(what).blame(ObjectName::new("Repository", "", "volume-backups")).fix(
                "Have an administrator check the servers' --volume-backup-repository. It is read again every minute, and until \
                 then it may have other backups than those that are listed.",
            )
        }
        Flaw::LatestDamaged => {
            let what = match last_age(snapshot, status) {
                Some(age) => text!("its latest backup is damaged; the newest that is not is {} old", age),
                None => "all of its backups are damaged".into(),
            };
            let cause = Cause::new(what).because(damage()).fix("A new backup stores again what the volume still has.");
            // Of a volume that lacks its data, no backup is taken.
            if reported_loss(claim).is_some() {
                return cause.fix(CHECK_DISK);
            }
            cause.warn(CHECK_DISK).command(Effect::MayFix, command(Action::Backup, claim))
        }
        Flaw::EarlierDamaged(count) => {
            let list = ShellCommand::new("skiff volume list").operand(name(claim)).in_namespace(namespace(claim));
            Cause::new(text!("the repository has lost data of {} of its earlier backups", count))
                .because(damage())
                .fix("The latest backup is sound, and the damaged ones are pruned in their turn. To see which they are")
                .warn(CHECK_DISK)
                .command(Effect::Inspects, list)
        }
        Flaw::BackupFailed(failure) if !flaw.is_problem(status) => dated("a backup failed", failure),
        // That of a restored cluster which only reads its repository says what to do, and trying again does not help.
        Flaw::BackupFailed(failure) => dated("a backup failed", failure)
            .because(lack_of_backups(status))
            .fix("Follow that message, or remove the cause that it names. The backup is then taken by itself, or at once with")
            .command(Effect::MayFix, command(Action::Backup, claim)),
        Flaw::CheckFailed(failure) => dated("the check of its backups failed", failure)
            .fix("They may be damaged, and are not pruned. Follow that message, or remove the cause that it names, and then run")
            .command(Effect::MayFix, command(Action::Check, claim)),
        Flaw::LeftOut(paths) => {
            Cause::new(text!("its backups leave out what is mounted inside it, at {}", Quoted::new(&paths.join(", "))))
                .fix("Unmount that on its node, or give its files a volume of their own.")
        }
        Flaw::Repaired(failure) => dated("damage to its backups, since repaired, was found", failure).fix(CHECK_DISK),
    }
}

/// A way to replace lost data.
pub struct Offer {
    /// What the repository has.
    pub what: Text,
    /// `None` if all backups are damaged.
    pub restore: Option<ShellCommand>,
    /// Whether that is for all volumes of the namespace whose data is missing.
    pub is_for_all: bool,
}

/// `None` only if the volume is known to have no backup. `to` is the node for a restore of this volume alone.
pub fn offer(
    snapshot: &ClusterSnapshot,
    claim: &PersistentVolumeClaim,
    status: &Status,
    to: Option<&str>,
) -> Option<Offer> {
    let restorable = Restorable::of(status);
    let mut restore = command(Action::Restore, claim);
    let what = match restorable {
        Restorable::Nothing => return None,
        Restorable::OnlyDamaged => {
            return Some(Offer {
                what: "all of its backups are damaged".into(),
                restore: None,
                is_for_all: false,
            });
        }
        Restorable::Unknown => "it may have backups, since their repository has not been read".into(),
        Restorable::Latest(backup) if backup.is_of_earlier_volume => {
            text!("an earlier volume of this name was backed up {} ago", age(snapshot, backup.time))
        }
        Restorable::Latest(backup) => text!("it was last backed up {} ago", age(snapshot, backup.time)),
        Restorable::Earlier(backup) => {
            let is_id = (1..=MAX_ID_LENGTH).contains(&backup.id.len())
                && backup.id.bytes().all(|byte| byte.is_ascii_hexdigit());
            restore = restore.option("--backup", if is_id { &backup.id } else { "ID" });
            text!(
                "its latest backup is damaged, and the newest that is not is {} old",
                age(snapshot, backup.time)
            )
        }
    };

    let mut lost = snapshot.claims.iter().filter(|other| is_restored_with_all(snapshot, other));
    let is_for_all = is_restored_with_all(snapshot, claim) && lost.nth(1).is_some();
    if is_for_all {
        restore = ShellCommand::new("skiff volume restore").flag("--all").in_namespace(namespace(claim));
    } else if let Some(node) = to {
        restore = restore.option("--to", node);
    }
    Some(Offer { what, restore: Some(restore), is_for_all })
}

/// Whether the volume's data is missing, and `restore --all` could bring it back.
fn is_restored_with_all(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> bool {
    let Some(status) = status_or_unlisted(claim) else { return false };
    let is_missing = reported_loss(claim).is_some_and(|report| report.loss != Loss::DiskNotMounted)
        || is_node_lost(snapshot, &status.node);
    match Restorable::of(&status) {
        Restorable::Latest(backup) => is_missing && !backup.is_of_earlier_volume,
        restorable => is_missing && restorable == Restorable::Unknown,
    }
}

/// Until the controller has reported on a local-path PVC, nothing says that it has no backup.
fn status_or_unlisted(claim: &PersistentVolumeClaim) -> Option<Status> {
    let is_local_path =
        volumes::annotation(&claim.metadata, volumes::PROVISIONER) == Some(local_path::PROVISIONER);
    volume_status::status(claim)
        .or_else(|| is_local_path.then(|| Status { is_unlisted: true, ..Status::default() }))
}

/// The backup that could replace data which is missing on its node.
pub fn offer_for_loss(
    snapshot: &ClusterSnapshot,
    claim: &PersistentVolumeClaim,
    loss: Loss,
) -> Option<Offer> {
    let status = status_or_unlisted(claim)?;
    // Nothing is written in the place of a disk that is not mounted.
    let to = match loss {
        Loss::DiskNotMounted => destination::choose(snapshot, claim, &status.node, status.used_bytes),
        _ => None,
    };
    offer(snapshot, claim, &status, to)
}
