//! A local-path volume's state, and the only ways in which it changes. Pure.
//!
//! ```text
//! Idle ─ begin ─▶ BackingUp, Undeleting ─ finish ─────────────────────────────▶ Idle
//! Idle ─ begin ─▶ Copying ─ hold ─▶ Held ─ allow_switch ─▶ Switching ─ switch ─▶ Idle
//! ```
//!
//! `abort` leads from any phase to Idle, with the volume where it was. Each transition is one write of the PV, so at every moment
//! the PV names the one copy that pods may use.

use anyhow::{Context as _, Result, bail, ensure};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume, VolumeNodeAffinity,
};
use pod_rules::local_path::{NODE, TRACKED_BY};
use pod_rules::volume_record::{Fate, Leftover, Operation, Owner, Phase, Place, RECORD, Record, Sibling};
use pod_rules::volume_status::{Action, Backup, Failure, Outcome};

use crate::protocol::place_of;

pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The value of [`HOSTNAME`] that a held PV asks for. No host name has an underscore.
pub const NO_NODE: &str = "none_while_its_data_is_copied";
/// Keeps a PV while it has other directories than its own, which nothing else would remove.
const FINALIZER: &str = "volume.skiff.dev/copies";
/// A server that has lost its Lease may not have noticed yet.
const TAKEN_OVER: &str = "another server has taken over";

/// A PV with its record.
pub struct LocalVolume {
    object: PersistentVolume,
    record: Record,
}

/// The end of a restore or a move.
pub struct Switch {
    /// The label [`HOSTNAME`] of the new copy's node.
    pub hostname: String,
    /// Whether that node has set a directory aside.
    pub has_kept: bool,
    /// What becomes of the old copy, if that is elsewhere.
    pub old_copy: Fate,
    pub message: String,
}

/// A job that has failed or was stopped.
pub struct Abort<'a> {
    /// Empty for a scheduled one.
    pub request: &'a str,
    pub action: Action,
    pub failure: Failure,
    /// Whether it says something about the volume's backups. A cancelled request, for one, does not.
    pub concerns_backups: bool,
}

/// What the repository has of a volume.
pub struct Listing {
    pub backups: Vec<Backup>,
    pub damage: Option<Failure>,
    /// The time of the newest backup that an earlier cluster has taken of this PV.
    pub inherited: Option<Timestamp>,
}

/// As the provisioner writes it.
fn affinity_to(hostname: &str) -> VolumeNodeAffinity {
    let requirement = NodeSelectorRequirement {
        key: HOSTNAME.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![hostname.to_owned()]),
    };
    let term = NodeSelectorTerm { match_expressions: Some(vec![requirement]), match_fields: None };
    VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: vec![term] }) }
}

pub fn is_held(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()) == Some(&affinity_to(NO_NODE))
}

/// Points a PV to a directory.
pub fn set_place(volume: &mut PersistentVolume, place: &Place, hostname: &str) {
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(NODE.to_owned(), place.node.clone());
    // The volume has data now, whatever its PVC says, so a missing directory must not be created.
    annotations.remove(TRACKED_BY);

    let spec = volume.spec.get_or_insert_default();
    spec.node_affinity = Some(affinity_to(hostname));
    if let Some(source) = &mut spec.local {
        source.path.clone_from(&place.path);
    }
    if let Some(source) = &mut spec.host_path {
        source.path.clone_from(&place.path);
    }
}

impl LocalVolume {
    pub fn new(object: PersistentVolume) -> Result<LocalVolume> {
        Ok(LocalVolume { record: Record::of(&object)?, object })
    }

    pub fn object(&self) -> &PersistentVolume {
        &self.object
    }

    pub fn record(&self) -> &Record {
        &self.record
    }

    /// The PV to write.
    pub fn encode(&self) -> PersistentVolume {
        let mut volume = self.object.clone();
        volume.metadata.annotations.get_or_insert_default().insert(RECORD.to_owned(), self.record.encode());

        let has_copies = self.record.nodes().next().is_some();
        let is_deleting = volume.metadata.deletion_timestamp.is_some();
        let finalizers = volume.metadata.finalizers.get_or_insert_default();
        if !has_copies {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        } else if !is_deleting && !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
            finalizers.push(FINALIZER.to_owned());
        }
        volume
    }

    fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }

    /// The record's operation, if it is this one, and is in one of these phases.
    fn operation(&mut self, id: &str, phases: &[Phase]) -> Result<&mut Operation> {
        let is_in_phase = phases.contains(&self.record.phase());
        self.record
            .operation
            .as_mut()
            .filter(|operation| is_in_phase && operation.id == id)
            .context(TAKEN_OVER)
    }

    /// From here on, nodes follow the operation's orders. `place` is where its job has found the volume.
    pub fn begin(&mut self, operation: &Operation, place: &Place) -> Result<()> {
        ensure!(self.record.phase() == Phase::Idle && place_of(&self.object)? == *place, TAKEN_OVER);
        self.record.operation = Some(operation.clone());
        Ok(())
    }

    /// Counts another attempt at an operation that has not stopped any pod yet.
    pub fn resume(&mut self, id: &str) -> Result<()> {
        let operation = self.operation(id, &[Phase::BackingUp, Phase::Copying])?;
        operation.resumption.as_mut().context("the operation cannot be resumed")?.count += 1;
        Ok(())
    }

    /// Keeps new pods from the volume, by a node affinity that every scheduler and kubelet obeys.
    pub fn hold(&mut self, id: &str) -> Result<()> {
        let own = self.object.spec.as_ref().and_then(|spec| spec.node_affinity.clone());
        let own = own.unwrap_or(affinity_to(&place_of(&self.object)?.node));

        self.operation(id, &[Phase::Copying])?.suspended_affinity = Some(own);
        self.object.spec.get_or_insert_default().node_affinity = Some(affinity_to(NO_NODE));
        Ok(())
    }

    /// Lets the new copy's node give it the volume's name. The copy is verified, and the pods have stopped.
    pub fn allow_switch(&mut self, id: &str) -> Result<()> {
        self.operation(id, &[Phase::Held])?.is_switching = true;
        Ok(())
    }

    /// Points the PV to the new copy, which ends the hold.
    pub fn switch(&mut self, id: &str, switch: &Switch) -> Result<()> {
        let Operation { target, request, .. } = self.operation(id, &[Phase::Switching])?.clone();
        let (old, target) = (place_of(&self.object)?, target.context("the operation has no target")?);

        // A directory that an earlier operation left under the volume's name has just been set aside.
        self.record.leftovers.retain(|leftover| leftover.place != target);
        let leftover = |place, fate| Leftover { place, operation: id.to_owned(), fate };
        if switch.has_kept {
            let path = Sibling::Replaced.path(&target.path, self.name(), id);
            self.record.leftovers.push(leftover(Place { node: target.node.clone(), path }, Fate::Keep));
        }
        if target != old {
            self.record.leftovers.push(leftover(old, switch.old_copy.clone()));
        }

        set_place(&mut self.object, &target, &switch.hostname);
        self.record.operation = None;
        self.answer(&request, true, &switch.message);
        Ok(())
    }

    /// Ends an operation that has left the volume in its place.
    pub fn finish(&mut self, id: &str, message: &str) -> Result<()> {
        let request = self.operation(id, &[Phase::BackingUp, Phase::Undeleting])?.request.clone();
        self.record.operation = None;
        self.answer(&request, true, message);
        Ok(())
    }

    /// Ends the job's operation, if it has begun one, and lets pods have the volume where it was.
    pub fn abort(&mut self, abort: &Abort<'_>) -> Result<()> {
        let Abort { request, action, failure, concerns_backups } = abort;
        // The write of a success may have been applied although its response was lost.
        let is_answered = self.record.outcome.as_ref().is_some_and(|outcome| outcome.request == *request);
        if self.record.phase() == Phase::Idle && is_answered {
            return Ok(());
        }

        let mut message = failure.message.clone();
        if let Some(operation) = self.record.operation.take_if(|operation| operation.request == *request) {
            let place = place_of(&self.object)?;
            let leftovers = leftovers_of(&operation, self.name(), &place);
            self.record.leftovers.extend(leftovers);
            if let Some(affinity) = operation.suspended_affinity {
                self.object.spec.get_or_insert_default().node_affinity = Some(affinity);
            }
            if operation.is_switching && operation.target == Some(place) {
                message +=
                    ". The volume has either its earlier files or the backup's, and the others are kept";
            }
        }

        match action {
            Action::Backup if *concerns_backups => self.record.backup_failure = Some(failure.clone()),
            Action::Check if *concerns_backups => {
                self.record.health.maintenance_failure = Some(failure.clone())
            }
            _ => {}
        }
        self.answer(request, false, &message);
        Ok(())
    }

    /// Tells a request's user how it has ended. A scheduled job has no request.
    pub fn answer(&mut self, request: &str, succeeded: bool, message: &str) {
        if !request.is_empty() {
            self.record.outcome =
                Some(Outcome { request: request.to_owned(), succeeded, message: message.to_owned() });
        }
    }

    /// A node has dealt with a leftover, and perhaps kept it under another name.
    pub fn cleaned(&mut self, leftover: &Leftover, has_kept: bool) {
        self.record.leftovers.retain(|other| other != leftover);
        if has_kept {
            let path = Sibling::Replaced.path(&leftover.place.path, self.name(), &leftover.operation);
            let place = Place { path, ..leftover.place.clone() };
            self.record.leftovers.push(Leftover { place, fate: Fate::Keep, ..leftover.clone() });
        }
    }

    /// Gives up the copies that are kept, and forgets those of nodes that no longer exist.
    pub fn discard(&mut self, node_exists: &dyn Fn(&str) -> bool) {
        self.record.leftovers.retain(|leftover| node_exists(&leftover.place.node));
        for leftover in self.record.leftovers.iter_mut().filter(|leftover| leftover.fate == Fate::Keep) {
            leftover.fate = Fate::Remove;
        }
    }

    /// The PV is being deleted, and waits only for these.
    pub fn reclaim(&mut self, remaining: Vec<Leftover>) -> Result<()> {
        if self.object.metadata.deletion_timestamp.is_none() && remaining != self.record.leftovers {
            bail!("the PersistentVolume is not being deleted");
        }
        self.record.leftovers = remaining;
        Ok(())
    }

    pub fn set_owner(&mut self, owner: Owner) {
        self.record.owner = Some(owner);
    }

    /// The repository has been read.
    pub fn listed(&mut self, listing: &Listing) {
        // If all of the volume's backups have disappeared, the next one must not wait for the schedule.
        let has_own = |backups: &[Backup]| backups.iter().any(|backup| !backup.is_of_earlier_volume);
        if has_own(&self.record.backups) && !has_own(&listing.backups) {
            self.record.backed_up = None;
        }

        self.record.backups.clone_from(&listing.backups);
        self.record.health.damage.clone_from(&listing.damage);
        self.record.backed_up = self.record.backed_up.max(listing.inherited);
        self.record.health.listing_failure = None;
        self.record.has_searched = true;
    }

    /// The repository cannot be read. The first failure's time stays.
    pub fn listing_failed(&mut self, failure: &Failure) {
        let first = self.record.health.listing_failure.get_or_insert_with(|| failure.clone());
        first.message.clone_from(&failure.message);
    }

    /// A backup and the snapshot of the cluster that it needs are in the repository.
    pub fn backed_up(&mut self, time: Timestamp) {
        self.record.backed_up = Some(time);
        self.record.backup_failure = None;
    }

    /// The cause of the last failure is gone, so a backup that is due need not wait.
    pub fn retry_backup(&mut self) {
        self.record.backup_failure = None;
    }

    /// The latest backup lacks what is mounted at these paths.
    pub fn set_left_out(&mut self, paths: &[String]) {
        self.record.health.left_out = paths.to_vec();
    }

    /// The backups have been checked and pruned.
    pub fn maintained(&mut self, time: Timestamp) {
        self.record.health.maintained = Some(time);
        self.record.health.maintenance_failure = None;
    }
}

/// The directories that an operation may have left, if it ends without moving the PV from `current`.
fn leftovers_of(operation: &Operation, volume: &str, current: &Place) -> Vec<Leftover> {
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
mod tests {
    use pod_rules::volumes::annotation;

    use super::*;

    fn moving_volume() -> LocalVolume {
        let fixture = include_str!("../../../../testing/e2e/fixtures/volumes/moving-volume.json");
        LocalVolume::new(serde_json::from_str(fixture).unwrap()).unwrap()
    }

    fn abort(volume: &mut LocalVolume) {
        let request = volume.record.operation.clone().unwrap().request;
        let failure = Failure { time: Timestamp::UNIX_EPOCH, message: "interrupted".to_owned() };
        volume
            .abort(&Abort { request: &request, action: Action::Move, failure, concerns_backups: true })
            .unwrap();
    }

    #[test]
    fn a_volume_whose_backups_have_all_disappeared_is_not_backed_up() {
        let time = Timestamp::UNIX_EPOCH;
        let backup =
            Backup { id: "1".to_owned(), time, bytes: 1, is_of_earlier_volume: false, is_damaged: false };
        let mut volume = moving_volume();
        volume.backed_up(time);

        for (backups, expected) in [(vec![backup], Some(time)), (Vec::new(), None)] {
            volume.listed(&Listing { backups, damage: None, inherited: None });
            assert_eq!(volume.record.backed_up, expected);
        }
    }

    #[test]
    fn the_finalizer_is_that_of_format_1() {
        let fixture = include_str!("../../../../testing/e2e/fixtures/volumes/tracked-volume.json");
        let volume: PersistentVolume = serde_json::from_str(fixture).unwrap();

        assert!(volume.metadata.finalizers.unwrap().iter().any(|finalizer| finalizer == FINALIZER));
    }

    #[test]
    fn an_interrupted_move_of_format_1_is_undone_and_only_its_incoming_directory_is_removed() {
        let mut volume = moving_volume();
        assert_eq!(Some(volume.record.encode().as_str()), annotation(&volume.object.metadata, RECORD));
        assert_eq!(volume.record.phase(), Phase::Switching);
        assert!(is_held(&volume.object));

        let earlier = volume.record.leftovers.len();
        abort(&mut volume);
        let found = volume.record.leftovers[earlier..].iter();
        let found = found
            .map(|leftover| (leftover.place.node.as_str(), leftover.place.path.as_str(), &leftover.fate));
        assert_eq!(
            Vec::from_iter(found),
            [
                ("b", "/storage/pvc-1_incoming-x7k2m9qd", &Fate::Remove),
                ("b", "/storage/pvc-1_replaced-x7k2m9qd", &Fate::SetAside),
                ("b", "/storage/pvc-1_shop_db", &Fate::SetAside),
            ]
        );
        assert!(!is_held(&volume.object));
    }

    #[test]
    fn no_step_of_a_move_is_skipped_repeated_or_taken_for_another_operation() {
        let mut volume = moving_volume();
        let interrupted = volume.record.operation.clone().unwrap();
        abort(&mut volume);

        let place = place_of(&volume.object).unwrap();
        let operation =
            Operation { id: "new".to_owned(), suspended_affinity: None, is_switching: false, ..interrupted };
        let switch = Switch {
            hostname: "b".to_owned(),
            has_kept: false,
            old_copy: Fate::SetAside,
            message: String::new(),
        };
        let take = |volume: &mut LocalVolume, step: usize, id: &str| match step {
            0 => volume.begin(&operation, &place),
            1 => volume.hold(id),
            2 => volume.allow_switch(id),
            _ => volume.switch(id, &switch),
        };

        for due in 0..4 {
            for other in (0..4).filter(|step| *step != due) {
                assert!(take(&mut volume, other, "new").is_err(), "step {other} in the place of {due}");
            }
            assert!(due == 0 || take(&mut volume, due, "x7k2m9qd").is_err());
            take(&mut volume, due, "new").unwrap();
        }
        assert_eq!((place_of(&volume.object).unwrap().node.as_str(), is_held(&volume.object)), ("b", false));
    }
}
