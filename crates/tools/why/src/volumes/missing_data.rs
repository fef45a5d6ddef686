//! Explains a volume whose data is not on its node, with the ways on. An empty volume is the last of them.

use api_machinery::clock::rfc3339;
use api_machinery::shell::ShellCommand;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use pod_rules::status;
use pod_rules::volume_data::{self, ACCEPT_EMPTY, Loss, Report};
use pod_rules::volume_status::{self, Action};

use crate::explanation::advice::Advice;
use crate::explanation::remedy::Effect;
use crate::explanation::{Cause, Diagnosis};
use crate::snapshot::{ClusterSnapshot, uses_pvc};
use crate::text::Quoted;
use crate::volumes::local_volumes::backups::{self, Offer};

pub const STATE: &str = "lacks its data";

/// The state of a bound PVC. A kubelet looks at its volume only for a pod that is to start, so without one a report may be outdated.
pub fn diagnose_bound(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Diagnosis {
    let Some(report) = volume_data::reported_loss(claim) else {
        return ("is bound".into(), Vec::new());
    };

    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let mut users = snapshot.pods.iter().filter(|pod| !status::is_terminal(pod) && uses_pvc(pod, name));
    if users.any(|pod| !status::is_ready(pod)) {
        return (STATE.into(), causes(snapshot, claim));
    }

    let earlier = text!(
        "an earlier pod waited for its data, and the next one checks again: {}",
        Quoted::new(report.message)
    );
    ("is bound".into(), vec![Cause::new(earlier).note()])
}

/// The loss that a kubelet has reported on the PVC, if any.
pub fn causes(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Vec<Cause> {
    let Some(report) = volume_data::reported_loss(claim) else { return Vec::new() };
    if volume_data::is_accepted(claim, report.loss) {
        return vec![Cause::new("an empty volume was accepted, and its next pod gets one").note()];
    }

    let loss = Cause::new(text!("{}", Quoted::new(report.message)));
    let activity = volume_status::status(claim).and_then(|status| status.activity);
    if activity.is_some_and(|activity| activity.action == Action::Restore) {
        let loss = loss.because(vec![Cause::new("a backup is being restored").note()]);
        return vec![loss.fix("The pod starts by itself when that has ended.")];
    }

    let (bring_back, accept) = remedies(report.loss);
    let Some(Offer { what, restore, is_for_all }) = backups::offer_for_loss(snapshot, claim, report.loss)
    else {
        return vec![accepting(loss.fix(accept).warn(bring_back), claim, report)];
    };

    let restoring = Advice::from(match (&restore, is_for_all) {
        (None, _) => "Otherwise restic alone restores those files of a backup that are intact.",
        (Some(_), true) => {
            "Otherwise restore the backups, which lack later changes, of all volumes whose data is missing. Without -n, this \
             covers all namespaces"
        }
        (Some(_), false) => "Otherwise restore the backup, which lacks later changes.",
    });
    let mut loss = loss.because(vec![Cause::new(what).note()]).fix(restoring.after(bring_back));
    if let Some(restore) = restore {
        loss = loss.command(Effect::MayFix, restore);
    }
    let last_resort = Cause::new("if no backup can be restored either, it can start without its data").note();
    vec![loss, accepting(last_resort.fix(accept), claim, report)]
}

/// How to bring the data back, and when to do without it.
fn remedies(loss: Loss) -> (&'static str, &'static str) {
    match loss {
        Loss::DiskNotMounted => (
            "Bring the data back by mounting that disk; the pod then starts by itself.",
            "Only if the data is lost, or you have moved it, accept the path as it is, which may be empty.",
        ),
        Loss::DirectoryMissing => (
            "Bring the data back: mount its disk, or restore it beside that path and rename it, since the pod starts once the path exists. \
             If `skiff volume list` shows it as deleted, run `skiff volume undelete`.",
            "Only if the data is lost for good, accept an empty volume.",
        ),
        Loss::FilesMissing => (
            "Bring the data back: mount the earlier disk, or complete the copy. The pod starts once the files are there and none has changed for ten seconds.",
            "Only if the data is lost for good, or the directory is as it should be, accept it as it is, which may be empty.",
        ),
        Loss::DeviceBlank => (
            "Bring the data back by attaching its disk under that name; the pod then starts by itself.",
            "Only if the data is lost for good, accept an empty volume, which formats this device.",
        ),
        Loss::PathMissing => (
            "Bring the data back: mount or attach its disk, or restore it beside that path and rename it, since the pod starts once the path exists.",
            "To accept an empty volume instead, create the directory on the node, and confirm that if it has held data.",
        ),
    }
}

/// Adds the command that accepts an empty volume, if this loss has one.
fn accepting(cause: Cause, claim: &PersistentVolumeClaim, report: Report<'_>) -> Cause {
    if !report.loss.can_be_accepted() {
        return cause;
    }

    let accept = ShellCommand::new("kubectl annotate pvc")
        .operand(claim.metadata.name.as_deref().unwrap_or_default())
        .operand(&format!("{ACCEPT_EMPTY}={}", rfc3339(report.since)))
        .flag("--overwrite")
        .in_namespace(claim.metadata.namespace.as_deref().unwrap_or_default());
    cause.command(Effect::MayFix, accept)
}
