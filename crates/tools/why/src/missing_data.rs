//! Explains a volume whose data is not on its node, with both ways on.

use api_machinery::clock::rfc3339;
use api_machinery::shell::ShellCommand;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use pod_rules::status;
use pod_rules::volume_data::{self, ACCEPT_EMPTY, Loss};

use crate::explanation::{Cause, Diagnosis};
use crate::local_volumes::backups;
use crate::remedy::Effect;
use crate::snapshot::{ClusterSnapshot, uses_pvc};
use crate::text::Quoted;

pub const STATE: &str = "lacks its data";

/// The state of a bound PVC. A kubelet looks at its volume only for a pod that is to start, so without one a report may be outdated.
pub fn diagnose_bound(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Diagnosis {
    let (Some(report), Some(cause)) = (volume_data::reported_loss(claim), cause(snapshot, claim)) else {
        return ("is bound".into(), Vec::new());
    };

    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let mut users = snapshot.pods.iter().filter(|pod| !status::is_terminal(pod) && uses_pvc(pod, name));
    if users.any(|pod| !status::is_ready(pod)) {
        return (STATE.into(), vec![cause]);
    }

    let earlier = text!(
        "an earlier pod waited for its data, and the next one checks again: {}",
        Quoted::new(report.message)
    );
    ("is bound".into(), vec![Cause::new(earlier).note()])
}

/// The loss that a kubelet has reported on the PVC.
pub fn cause(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Option<Cause> {
    let report = volume_data::reported_loss(claim)?;
    if volume_data::is_accepted(claim, report.loss) {
        return Some(Cause::new("an empty volume was accepted, and its next pod gets one").note());
    }

    // It is printed before the remedy that accepts an empty volume.
    let backup = Vec::from_iter(backups::offer_for_loss(snapshot, claim, report.loss));
    let cause = Cause::new(text!("{}", Quoted::new(report.message))).because(backup).fix(match report.loss {
        Loss::DiskNotMounted => {
            "Bring the data back by mounting that disk; the pod then starts by itself. \
             Only if the data is lost, or you have moved it, accept the path as it is, which may be empty."
        }
        Loss::DirectoryMissing => {
            "Bring the data back: mount its disk, or restore it beside that path and rename it, since the pod starts once the path exists. \
             If `skiff volume list` shows it as deleted, run `skiff volume undelete`. \
             Only if the data is lost for good, accept an empty volume."
        }
        Loss::FilesMissing => {
            "Bring the data back: mount the earlier disk, or complete the copy. The pod starts once the files are there and none has changed for ten seconds. \
             Only if the data is lost for good, or the directory is as it should be, accept it as it is, which may be empty."
        }
        Loss::DeviceBlank => {
            "Bring the data back by attaching its disk under that name; the pod then starts by itself. \
             Only if the data is lost for good, accept an empty volume, which formats this device."
        }
        Loss::PathMissing => {
            "Bring the data back: mount or attach its disk, or restore it beside that path and rename it, since the pod starts once the path exists. \
             To accept an empty volume instead, create the directory on the node, and confirm that if it has held data."
        }
    });
    if !report.loss.can_be_accepted() {
        return Some(cause);
    }

    let accept = ShellCommand::new("kubectl annotate pvc")
        .operand(claim.metadata.name.as_deref()?)
        .operand(&format!("{ACCEPT_EMPTY}={}", rfc3339(report.since)))
        .flag("--overwrite")
        .in_namespace(claim.metadata.namespace.as_deref().unwrap_or_default());
    Some(cause.command(Effect::MayFix, accept))
}
