//! Explains local-path volumes, from what their nodes and the volume controller report.
//!
//! `disk` finds those that fill a disk, `backups` those that are unprotected, and `stranded` those that a pod cannot get to.
//! `destination` chooses the node that their remedies name. A PVC's users can write its status, so that puts nothing but a
//! backup's hexadecimal ID into a command.

pub mod backups;
mod destination;
pub mod disk;
pub mod stranded;

use api_machinery::shell::ShellCommand;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use pod_rules::volume_status::{self, Action};
use pod_rules::volumes;

use crate::explanation::culprit;
use crate::explanation::remedy::Effect;
use crate::explanation::{Cause, Diagnosis};
use crate::snapshot::node_state;
use crate::snapshot::{ClusterSnapshot, node_named};
use crate::text::{Quoted, Text};

/// Adds to the diagnosis of a bound PVC what concerns only the PVC. None of it keeps a pod from starting.
pub fn extend_diagnosis(
    snapshot: &ClusterSnapshot,
    claim: &PersistentVolumeClaim,
    (mut state, mut causes): Diagnosis,
) -> Diagnosis {
    if !volumes::is_bound(claim) {
        return (state, causes);
    }

    let had_problem = causes.iter().any(Cause::is_problem);
    causes.extend(disk::claim_cause(snapshot, claim));
    if let Some(status) = volume_status::status(claim) {
        causes.extend(stranded::claim_cause(snapshot, claim));
        let of_backups = backups::problems(snapshot, claim, &status);
        causes.extend(of_backups.into_iter().map(|cause| cause.topic(culprit::BACKUPS)));
        if let Some(activity) = &status.activity {
            let what = text!("a {} is in progress: {}", activity.action.name(), Quoted::new(&activity.step));
            causes.push(Cause::new(what).note());
        }
        if let (false, Some(age)) = (had_problem, backups::last_age(snapshot, &status)) {
            state = text!("{} and was last backed up {} ago", state, age);
        }
    }

    if !had_problem && causes.iter().any(Cause::is_problem) {
        state = text!("{}, but has a problem", state);
    }
    (state, causes)
}

/// Why a pod waits, if a move or a restore holds this PVC.
pub fn hold(claim: &PersistentVolumeClaim) -> Option<Cause> {
    let activity = volume_status::status(claim)?.activity.filter(|activity| activity.holds_pods)?;
    let what = text!("is held by a {}: {}", activity.action.name(), Quoted::new(&activity.step));
    let cause = Cause::new(what)
        .fix("The pod starts by itself when that has ended. To give it up instead")
        .command(Effect::MayFix, command(Action::Cancel, claim));
    // No change of the workload is to blame.
    Some(cause.pending_change())
}

fn name(claim: &PersistentVolumeClaim) -> &str {
    claim.metadata.name.as_deref().unwrap_or_default()
}

fn namespace(claim: &PersistentVolumeClaim) -> &str {
    claim.metadata.namespace.as_deref().unwrap_or_default()
}

fn label(claim: &PersistentVolumeClaim) -> Text {
    text!("PersistentVolumeClaim {}", name(claim))
}

fn command(action: Action, claim: &PersistentVolumeClaim) -> ShellCommand {
    ShellCommand::new("skiff volume")
        .operand(action.name())
        .operand(name(claim))
        .in_namespace(namespace(claim))
}

fn is_node_lost(snapshot: &ClusterSnapshot, name: &str) -> bool {
    match node_named(snapshot, name) {
        Some(node) => node_state::readiness(node) == "Unknown",
        None => !name.is_empty() && snapshot.has_listed("nodes"),
    }
}
