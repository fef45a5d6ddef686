//! Volumes on a node that is cordoned, unreachable or deleted, or on several nodes. Their pods can run nowhere.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use pod_rules::volume_status::{self, Action, Status};
use pod_rules::{status, volumes};

use super::backups::{self, Offer};
use super::{command, destination, is_node_lost, label, name, namespace};
use crate::explanation::Cause;
use crate::explanation::advice::{Name, advice};
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::{self, ObjectName};
use crate::explanation::remedy::Effect;
use crate::snapshot::node_state;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, node_named, pvc_named, uses_pvc};
use crate::text::Text;

/// The PVCs that tie a pod to a node on which it cannot run.
pub fn pod_causes(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let is_waiting = status::node_name(pod).is_empty();
    let mut causes = Vec::new();
    for used in volumes::pvcs_of(pod).iter().take(MAX_PARTS).take_while(|_| snapshot.has_time()) {
        if let Some(claim) = pvc_named(snapshot, &used.claim)
            && let Some(cause) = cause(snapshot, claim, is_waiting)
        {
            causes.push(cause.about(label(claim)));
        }
    }

    if is_waiting && causes.is_empty() { scattered_causes(snapshot, pod) } else { causes }
}

/// The PVCs that are not on the node which has most of a pod's data.
fn scattered_causes(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let mut placed = Vec::new();
    for used in volumes::pvcs_of(pod).iter().take(MAX_PARTS) {
        let claim = pvc_named(snapshot, &used.claim);
        placed.extend(claim.and_then(|claim| Some((claim, volume_status::status(claim)?))));
    }
    placed.retain(|(_, status)| !status.node.is_empty());
    let Some((largest, home)) = placed.iter().max_by_key(|(_, status)| status.used_bytes) else {
        return Vec::new();
    };

    let elsewhere = placed.iter().filter(|(_, status)| status.node != home.node);
    let explain = |(claim, status): &(&PersistentVolumeClaim, Status)| {
        let what = text!(
            "its data is on node {}, but that of PVC {} on node {}",
            status.node,
            name(largest),
            home.node
        );
        let cause = Cause::new(what)
            .fix("Move the pod's volumes to one node.")
            .command(Effect::MayFix, command(Action::Move, claim).option("--to", &home.node));
        cause.of_kind(CauseKind::StrandedVolume).about(label(claim))
    };
    elsewhere.map(explain).collect()
}

pub fn claim_cause(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Option<Cause> {
    let mut waiting =
        snapshot.pods.iter().filter(|pod| status::is_active(*pod) && status::node_name(*pod).is_empty());
    cause(snapshot, claim, waiting.any(|pod| uses_pvc(pod, name(claim))))
}

/// Only a cluster with the volume controller has statuses, and can follow this advice.
fn cause(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim, has_waiting_pod: bool) -> Option<Cause> {
    let status = volume_status::status(claim)?;
    let action = status.activity.as_ref().map(|activity| activity.action);
    let is_leaving = matches!(action, Some(Action::Move | Action::Restore));
    if !volumes::is_bound(claim) || status.node.is_empty() {
        return None;
    }

    let is_lost = is_node_lost(snapshot, &status.node);
    let state = match node_named(snapshot, &status.node) {
        None if is_lost => "no longer exists",
        Some(_) if is_lost => "is unreachable",
        Some(node) if node_state::is_cordoned(node) && has_waiting_pod => "is cordoned",
        _ => return None,
    };
    let what = text!("its data is on node {}, which {}", status.node, Text::from(state));

    let cause = if is_leaving {
        Cause::new(text!("{}; a move or a restore is in progress", what))
    } else if is_lost {
        offer_restore(snapshot, claim, &status, what)
            .blame(ObjectName::node(&status.node))
            .topic(culprit::READY)
    } else {
        offer_move(snapshot, claim, &status, what)
    };
    Some(cause.of_kind(CauseKind::StrandedVolume))
}

fn offer_move(
    snapshot: &ClusterSnapshot,
    claim: &PersistentVolumeClaim,
    status: &Status,
    what: Text,
) -> Cause {
    match destination::choose(snapshot, claim, &status.node, status.used_bytes) {
        Some(node) => Cause::new(what)
            .fix("To run the pod on another node, move the volume.")
            .command(Effect::MayFix, command(Action::Move, claim).option("--to", node)),
        None => Cause::new(what).fix(advice!(
            "No other node could take it and its pod now. Once one can, run `skiff volume move {} -n {} --to NODE`.",
            Name::new(name(claim)),
            Name::new(namespace(claim))
        )),
    }
}

fn offer_restore(
    snapshot: &ClusterSnapshot,
    claim: &PersistentVolumeClaim,
    status: &Status,
    what: Text,
) -> Cause {
    let bytes = status.newest_sound_backup().map(|backup| backup.bytes);
    let to = destination::choose(snapshot, claim, &status.node, bytes);
    let Some(Offer { what: backup, restore, is_for_all }) = backups::offer(snapshot, claim, status, to)
    else {
        let is_deleted = node_named(snapshot, &status.node).is_none();
        return Cause::new(text!("{}, and it has no backup", what)).fix(if is_deleted {
            "Bring that node back with its disk, under the same name. Only if the data is lost for good, delete the PVC and its \
             pod, and create them again to get an empty volume."
        } else {
            "Bring that node back with its disk."
        });
    };

    let cause = Cause::new(text!("{}; {}", what, backup));
    let Some(restore) = restore else {
        return cause.fix("Bring that node back. If it is lost, restic alone restores those files of a backup that are intact.");
    };
    match to {
        Some(_) if is_for_all => cause
            .fix("Bring that node back. Only if every node that is not ready is lost, restore the backups, which lack later changes, and delete those nodes' pods. Without -n, this covers all namespaces")
            .command(Effect::MayFix, restore.flag("--lost-nodes")),
        Some(_) => cause
            .fix("Bring that node back. Only if it is lost, restore the backup, which lacks later changes.")
            .command(Effect::MayFix, restore),
        None => cause.fix(advice!(
            "Bring that node back. If it is lost, add one that can run the pod, and run `skiff volume restore {} -n {} --to NODE`.",
            Name::new(name(claim)),
            Name::new(namespace(claim))
        )),
    }
}
