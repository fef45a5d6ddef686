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
use pod_rules::volume_record::{Fate, Leftover, Phase, Record};
use pod_rules::volume_status::{
    self, Action, Activity, BACKUP, Backup, MAX_PAUSE, Protection, REQUEST, Request, Status,
};
use pod_rules::volume_usage::used_bytes;
use pod_rules::volumes::{self, annotation};

use super::state::is_held;
use super::turns::Queue;

/// The delay after a failed backup, unless the next one is due earlier.
const RETRY_DELAY: SignedDuration = SignedDuration::from_mins(15);
/// The operation itself may be what ends the server or the agent.
const MAX_RESUMPTIONS: u32 = 5;
/// However often the repository is full, a volume's backups are pruned for others only this often.
const MIN_PRUNING_INTERVAL: SignedDuration = SignedDuration::from_hours(1);
const MAX_INHERITED_AGE: SignedDuration = SignedDuration::from_mins(1);
const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(30);
const MAX_PAUSES: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_mins(10);

/// What a job does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// The record has an operation that no job is running, and that cannot go on.
    Undo,
    /// It has one that can.
    Resume {
        request: String,
        action: Action,
    },
    Request(Request),
    ScheduledBackup,
    Clean,
    List,
    Maintain,
}

/// The chores that may run now.
#[derive(Clone, Copy, Debug, Default)]
pub struct Chores {
    pub clean: bool,
    pub list: bool,
    pub maintain: bool,
}

impl Chores {
    /// Allows only the one that the task is, if any.
    pub fn of(task: &Task) -> Chores {
        Chores { clean: *task == Task::Clean, list: *task == Task::List, maintain: *task == Task::Maintain }
    }
}

impl Task {
    /// The ID of its request, which is empty if it is scheduled, and its action. `None` if it only keeps the record true.
    pub fn order(&self) -> Option<(&str, Action)> {
        match self {
            Task::Request(Request { id: request, action, .. }) | Task::Resume { request, action } => {
                Some((request, *action))
            }
            Task::ScheduledBackup => Some(("", Action::Backup)),
            Task::Maintain => Some(("", Action::Check)),
            Task::Undo | Task::Clean | Task::List => None,
        }
    }

    pub fn queue(&self) -> Queue {
        match (self, self.order()) {
            (Task::List, _) => Queue::Listings,
            (_, None) => Queue::Repairs,
            (_, Some(("", Action::Check))) => Queue::Maintenance,
            (_, Some(("", _))) => Queue::ScheduledBackups,
            (_, Some(_)) => Queue::Requests,
        }
    }

    /// Whether it is stopped for a request, and runs again afterwards.
    pub fn gives_way_to(&self, action: Action) -> bool {
        match self.queue() {
            Queue::Listings | Queue::Maintenance => true,
            Queue::ScheduledBackups => matches!(action, Action::Restore | Action::Move),
            Queue::Requests | Queue::Repairs => false,
        }
    }

    /// What the PVC shows until the job has begun.
    pub fn waiting(&self) -> Option<Activity> {
        let (request, action) = self.order().filter(|(request, _)| !request.is_empty())?;
        Some(Activity {
            request: request.to_owned(),
            action,
            step: "waiting for its turn".to_owned(),
            holds_pods: false,
        })
    }
}

/// Whether an operation that no job is running can go on. One that has stopped pods is undone, so that they start again.
pub fn is_resumable(record: &Record) -> bool {
    let resumption = record.operation.as_ref().and_then(|operation| operation.resumption.as_ref());
    matches!(record.phase(), Phase::BackingUp | Phase::Copying)
        && resumption.is_some_and(|resumption| resumption.count < MAX_RESUMPTIONS)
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
    // None of these replaces any files.
    !matches!(request.action, Action::Backup | Action::Check | Action::Undelete)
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
    pub check_schedule: Option<&'a Schedule>,
    /// Whether this process has tried to list its backups. The record may be that of a snapshot, and lack later ones.
    pub is_listed: bool,
    /// When the repository last refused a write.
    pub repository_full: Option<Timestamp>,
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
    pub fn next_task(&self, chores: Chores) -> Option<Task> {
        if let Some(operation) = &self.record.operation {
            if !is_resumable(self.record) || self.claim.is_none() {
                return Some(Task::Undo);
            }
            return Some(Task::Resume { request: operation.request.clone(), action: operation.action });
        }
        // The PVC of a new volume cannot show an outcome before it is bound.
        if let Some(request) = self.new_request()
            && request.action != Action::Cancel
            && self.claim.is_some_and(volumes::is_bound)
        {
            return Some(Task::Request(request));
        }
        if chores.clean && self.has_cleaning() {
            return Some(Task::Clean);
        }
        if chores.list && self.may_have_backups() {
            return Some(Task::List);
        }

        let is_due = |time: Option<Timestamp>| time.is_some_and(|time| time <= self.now);
        let backup = is_due(self.backup_due()).then_some(Task::ScheduledBackup);
        let maintenance = (chores.maintain && is_due(self.maintenance_due())).then_some(Task::Maintain);
        // Backups that take longer than their interval must not keep the maintenance from running.
        if self.maintenance_due() < self.backup_due() {
            maintenance.or(backup)
        } else {
            backup.or(maintenance)
        }
    }

    /// Even an excluded PVC has manual ones, and those of an earlier PVC of its name.
    pub fn may_have_backups(&self) -> bool {
        self.schedule.is_some() && self.claim.is_some_and(volumes::is_bound)
    }

    /// When the backups are next checked and pruned.
    pub fn maintenance_due(&self) -> Option<Timestamp> {
        // A failed backup may have left data.
        let has_data = !self.record.backups.is_empty() || self.record.backup_failure.is_some();
        if !self.may_have_backups() || !has_data {
            return None;
        }

        let last = self.record.health.maintained.or(self.created())?;
        let scheduled = self.next_time(self.check_schedule?, last)?;
        match self.repository_full.filter(|full| *full > last) {
            Some(full) if self.record.health.maintained.is_none() => Some(full.min(scheduled)),
            Some(_) => Some(scheduled.min(last + MIN_PRUNING_INTERVAL)),
            None => Some(scheduled),
        }
    }

    fn created(&self) -> Option<Timestamp> {
        self.volume.metadata.creation_timestamp.as_ref().map(|time| time.0)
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

    fn next_time(&self, schedule: &Schedule, time: Timestamp) -> Option<Timestamp> {
        // A time from a clock that was ahead must not put backups off.
        let time = if time > self.now + SignedDuration::from_hours(1) { Timestamp::UNIX_EPOCH } else { time };
        Some(schedule.next(&time.to_zoned(TimeZone::UTC))?.timestamp())
    }

    /// When the schedule wants the next backup, whatever has failed since.
    fn backup_wanted(&self) -> Option<Timestamp> {
        if self.protection() != Protection::Scheduled {
            return None;
        }
        let scheduled = self.next_time(self.schedule?, self.record.backed_up.or(self.created())?)?;

        // The volume has no backup of its present files any more.
        let is_damaged = self
            .record
            .backups
            .last()
            .is_some_and(|backup| backup.is_damaged && !backup.is_of_earlier_volume);
        match &self.record.health.damage {
            Some(damage) if is_damaged => Some(scheduled.min(damage.time)),
            _ => Some(scheduled),
        }
    }

    /// When the next attempt is due.
    pub fn backup_due(&self) -> Option<Timestamp> {
        let wanted = self.backup_wanted()?;
        let Some(failure) = self.record.backup_failure.as_ref().filter(|failure| failure.time >= wanted)
        else {
            return Some(wanted);
        };
        Some(self.next_time(self.schedule?, failure.time)?.min(failure.time + RETRY_DELAY))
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
            is_unlisted: self.may_have_backups() && !(self.is_listed && self.record.has_searched),
            backup_failure: self.record.backup_failure.clone(),
            health: self.record.health.clone(),
            activity: running.or(recorded).map(|activity| Activity { holds_pods, ..activity }),
            outcome: self.record.outcome.clone(),
            kept: kept.map(|leftover| format!("{}:{}", leftover.place.node, leftover.place.path)).collect(),
        }
    }
}

#[cfg(test)]
mod tests;
