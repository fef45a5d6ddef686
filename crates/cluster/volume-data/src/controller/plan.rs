//! Decides what is next for a volume, what its PVC shows, and how an interrupted operation is undone. Pure.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::ObjectKey;
use api_machinery::cron::Schedule;
use api_machinery::duration::parse_setting;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use pod_rules::local_path::NODE;
use pod_rules::node_status::is_ready;
use pod_rules::volume_record::{Fate, Leftover, Operation, Place, Record, Sibling};
use pod_rules::volume_status::{
    self, Action, Activity, BACKUP, Backup, MAX_PAUSE, Protection, REQUEST, Request, Status,
};
use pod_rules::volume_usage::used_bytes;
use pod_rules::volumes::{self, annotation};

/// The delay after a failed backup, unless the next one is due earlier.
const RETRY_DELAY: SignedDuration = SignedDuration::from_mins(15);
const MAX_INHERITED_AGE: SignedDuration = SignedDuration::from_mins(1);
const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(30);
const MAX_PAUSES: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_mins(10);

/// What a job does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// The record has an operation that no job is running. A backup that has reached the repository is completed instead.
    Undo,
    Request(Request),
    ScheduledBackup,
    Clean,
    /// The volume is new, but its PVC's name may have backups.
    SearchBackups,
}

impl Task {
    /// What the PVC shows until the job has begun.
    pub fn waiting(&self) -> Option<Activity> {
        let Task::Request(request) = self else { return None };
        let step = "waiting for its turn".to_owned();
        Some(Activity { request: request.id.clone(), action: request.action, step, holds_pods: false })
    }
}

pub fn claim_key(volume: &PersistentVolume) -> Option<ObjectKey> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(ObjectKey::new(claim.namespace.as_deref()?, claim.name.as_deref()?))
}

/// A user can create a PVC that names any PV, or that has the name of a deleted one. Only the UID proves it.
pub fn is_claim_of(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let bound_uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
    bound_uid.is_some() && bound_uid == claim.metadata.uid.as_ref()
}

/// Whether a request that the controller finds at its start is too old to carry out. It may have come back with a snapshot of the cluster,
/// and have been carried out before.
pub fn is_outdated(request: &Request, now: Timestamp) -> bool {
    // Neither replaces any files.
    !matches!(request.action, Action::Backup | Action::Undelete)
        && request.time.is_none_or(|time| now.duration_since(time).abs() > MAX_INHERITED_AGE)
}

pub fn max_pause(claim: &PersistentVolumeClaim) -> Result<Duration> {
    let Some(text) = annotation(&claim.metadata, MAX_PAUSE) else { return Ok(DEFAULT_MAX_PAUSE) };
    let limit = parse_setting(text).ok().filter(|limit| MAX_PAUSES.contains(limit));
    limit.with_context(|| format!("the annotation {MAX_PAUSE} must be a duration between 1s and 10m"))
}

/// A misspelt value must not quietly have the opposite effect.
pub fn check_backup_annotation(claim: &PersistentVolumeClaim) -> Result<()> {
    let is_valid = matches!(annotation(&claim.metadata, BACKUP), None | Some("true" | "false"));
    ensure!(is_valid, "the annotation {BACKUP} must be true or false");
    Ok(())
}

/// Whether this is a backup of the volume itself, since which the schedule has not wanted another.
pub fn satisfies_schedule(backup: &Backup, schedule: &Schedule, now: Timestamp) -> bool {
    let next = schedule.next(&backup.time.to_zoned(TimeZone::UTC));
    !backup.is_of_earlier_volume && backup.time <= now && next.is_some_and(|next| next.timestamp() > now)
}

/// The volume's own newest backup, if it is later than `previous`. `backups` has the oldest first.
pub fn backup_after(backups: &[Backup], previous: Timestamp) -> Option<&Backup> {
    backups.last().filter(|backup| !backup.is_of_earlier_volume && backup.time > previous)
}

/// A volume, and what concerns it.
pub struct View<'a> {
    pub volume: &'a PersistentVolume,
    pub record: &'a Record,
    /// Its own PVC, if that exists.
    pub claim: Option<&'a PersistentVolumeClaim>,
    /// Those of the nodes that it names which exist.
    pub nodes: Vec<Arc<Node>>,
    /// `None` without a repository.
    pub schedule: Option<&'a Schedule>,
    pub now: Timestamp,
}

impl View<'_> {
    pub fn node_name(&self) -> &str {
        annotation(&self.volume.metadata, NODE).unwrap_or_default()
    }

    fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().map(AsRef::as_ref).find(|node| node.metadata.name.as_deref() == Some(name))
    }

    /// The PVC's request, unless the record shows that it was taken.
    pub fn new_request(&self) -> Option<Request> {
        let request = Request::decode(annotation(&self.claim?.metadata, REQUEST)?).ok()?;
        let running = self.record.operation.as_ref().map(|operation| &operation.request);
        let finished = self.record.outcome.as_ref().map(|outcome| &outcome.request);
        (running != Some(&request.id) && finished != Some(&request.id)).then_some(request)
    }

    /// What to start while the volume has no job.
    pub fn next_task(&self, may_clean: bool) -> Option<Task> {
        if self.record.operation.is_some() {
            return Some(Task::Undo);
        }
        // The PVC of a new volume cannot show an outcome before it is bound.
        if let Some(request) = self.new_request()
            && request.action != Action::Cancel
            && self.claim.is_some_and(volumes::is_bound)
        {
            return Some(Task::Request(request));
        }
        if may_clean && self.has_cleaning() {
            return Some(Task::Clean);
        }
        if self.backup_due().is_some_and(|due| due <= self.now) {
            return Some(Task::ScheduledBackup);
        }

        let may_have_backups = self.schedule.is_some() && self.claim.is_some_and(volumes::is_bound);
        (may_have_backups && self.record.backups.is_empty() && !self.record.has_searched)
            .then_some(Task::SearchBackups)
    }

    fn protection(&self) -> Protection {
        let (Some(claim), Some(_)) = (self.claim, self.schedule) else { return Protection::Off };
        let is_ephemeral = claim.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Pod");
        match annotation(&claim.metadata, BACKUP) {
            Some("false") => Protection::Excluded,
            None if is_ephemeral => Protection::Excluded,
            _ => Protection::Scheduled,
        }
    }

    fn scheduled_after(&self, time: Timestamp) -> Option<Timestamp> {
        // A time from a clock that was ahead must not put backups off.
        let time = if time > self.now + SignedDuration::from_hours(1) { Timestamp::UNIX_EPOCH } else { time };
        Some(self.schedule?.next(&time.to_zoned(TimeZone::UTC))?.timestamp())
    }

    /// When the schedule wants the next backup, whatever has failed since.
    fn backup_wanted(&self) -> Option<Timestamp> {
        if self.protection() != Protection::Scheduled {
            return None;
        }
        let created = self.volume.metadata.creation_timestamp.as_ref().map(|time| time.0);
        self.scheduled_after(self.record.backed_up.or(created)?)
    }

    /// When the next attempt is due.
    pub fn backup_due(&self) -> Option<Timestamp> {
        let wanted = self.backup_wanted()?;
        let Some(failure) = self.record.backup_failure.as_ref().filter(|failure| failure.time >= wanted)
        else {
            return Some(wanted);
        };
        Some(self.scheduled_after(failure.time)?.min(failure.time + RETRY_DELAY))
    }

    /// Whether the PV is being deleted, and will take all of its files with it.
    pub fn is_reclaimed(&self) -> bool {
        self.volume.metadata.deletion_timestamp.is_some()
            && pod_rules::local_path::awaits_removal_from(self.volume, self.node_name())
    }

    /// The leftovers that stay on record. A PV that is being deleted waits only for those that can and must be dealt with.
    pub fn remaining_leftovers(&self) -> Vec<Leftover> {
        let mut leftovers = self.record.leftovers.clone();
        if self.volume.metadata.deletion_timestamp.is_none() || self.claim.is_some() {
            return leftovers;
        }

        let is_reclaimed = self.is_reclaimed();
        leftovers.retain(|leftover| {
            self.node(&leftover.place.node).is_some() && (is_reclaimed || leftover.fate != Fate::Keep)
        });
        if is_reclaimed {
            leftovers.iter_mut().for_each(|leftover| leftover.fate = Fate::Remove);
        }
        leftovers
    }

    pub fn is_cleanable(&self, leftover: &Leftover) -> bool {
        leftover.fate != Fate::Keep && self.node(&leftover.place.node).is_some_and(is_ready)
    }

    pub fn has_cleaning(&self) -> bool {
        let remaining = self.remaining_leftovers();
        remaining != self.record.leftovers || remaining.iter().any(|leftover| self.is_cleanable(leftover))
    }

    /// `running` is what this process is doing with the volume.
    pub fn status(&self, running: Option<Activity>) -> Status {
        let operation = self.record.operation.as_ref();
        let recorded = operation.map(|operation| Activity {
            request: operation.request.clone(),
            action: operation.action,
            step: "recovering from an interruption".to_owned(),
            holds_pods: false,
        });
        let holds_pods = operation.is_some() && is_held(self.volume);

        let name = self.volume.metadata.name.as_deref().unwrap_or_default();
        let kept = self.record.leftovers.iter().filter(|leftover| leftover.fate == Fate::Keep);
        Status {
            version: volume_status::VERSION,
            node: self.node_name().to_owned(),
            used_bytes: self.node(self.node_name()).and_then(|node| used_bytes(node, name)),
            protection: self.protection(),
            backup_due: self.backup_wanted(),
            backups: self.record.backups.clone(),
            backup_failure: self.record.backup_failure.clone(),
            activity: running.or(recorded).map(|activity| Activity { holds_pods, ..activity }),
            outcome: self.record.outcome.clone(),
            kept: kept.map(|leftover| format!("{}:{}", leftover.place.node, leftover.place.path)).collect(),
        }
    }
}

/// The value of `kubernetes.io/hostname` that a held PV asks for. No host name has an underscore.
pub const NO_NODE: &str = "none_while_its_data_is_copied";

fn is_held(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref())
        == Some(&super::record::affinity_to(NO_NODE))
}

/// The directories that an operation may have left, if it ends without moving the PV from `current`.
pub fn leftovers_of(operation: &Operation, volume: &str, current: &Place) -> Vec<Leftover> {
    let Some(target) = &operation.target else { return Vec::new() };
    let beside = |kind: Sibling, fate| Leftover {
        place: Place { node: target.node.clone(), path: kind.path(&target.path, volume, &operation.id) },
        operation: operation.id.clone(),
        fate,
    };

    let mut leftovers = vec![beside(Sibling::Incoming, Fate::Remove)];
    if operation.is_switching {
        // Nothing with another name is removed. In a cluster that was restored from a snapshot, it may be the only copy.
        leftovers.push(beside(Sibling::Replaced, Fate::SetAside));
        if target != current {
            leftovers.push(Leftover {
                place: target.clone(),
                operation: format!("{}-undone", operation.id),
                fate: Fate::SetAside,
            });
        }
    }
    leftovers
}

#[cfg(test)]
mod tests;
