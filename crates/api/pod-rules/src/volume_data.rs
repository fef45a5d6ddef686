//! Whether a volume on a node's own disk has held data, and whether that is missing.
//!
//! The kubelet records both as conditions of the PVC, the only storage object that it may write. So they are in every snapshot,
//! outlive the node's disks, and are visible to whoever uses the PVC.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};

use crate::volumes::annotation;

/// The condition of a PVC whose volume has been given to a pod. For a directory, its message names the node and the path, and its
/// `lastProbeTime` is the directory's birth time.
pub const INITIALIZED: &str = "skiff.dev/Initialized";
/// The condition of a PVC whose pods wait for its data. It becomes false when they no longer do.
pub const DATA_MISSING: &str = "skiff.dev/DataMissing";
/// The PVC annotation that accepts an empty volume. Its value is a time, and covers only a loss that was noticed until then, so
/// it need not be removed afterwards.
pub const ACCEPT_EMPTY: &str = "skiff.dev/accept-empty-volume";

/// Why a volume's data is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The disk that its path was on is not mounted.
    DiskNotMounted,
    /// Its directory, which the kubelet would create, is gone.
    DirectoryMissing,
    /// Its directory has been replaced by one that lacks files.
    FilesMissing,
    /// Its device, which the kubelet would format, has no file system any more.
    DeviceBlank,
    /// Its path, which only an administrator creates, does not exist.
    PathMissing,
}

impl Loss {
    const ALL: [Loss; 5] = [
        Loss::DiskNotMounted,
        Loss::DirectoryMissing,
        Loss::FilesMissing,
        Loss::DeviceBlank,
        Loss::PathMissing,
    ];

    /// The condition's reason.
    pub fn reason(self) -> &'static str {
        match self {
            Loss::DiskNotMounted => "DiskNotMounted",
            Loss::DirectoryMissing => "DirectoryMissing",
            Loss::FilesMissing => "FilesMissing",
            Loss::DeviceBlank => "DeviceBlank",
            Loss::PathMissing => "PathMissing",
        }
    }

    /// Whether [`ACCEPT_EMPTY`] applies.
    pub fn can_be_accepted(self) -> bool {
        self != Loss::PathMissing
    }
}

/// A loss as the kubelet has reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report<'a> {
    /// What is missing.
    pub loss: Loss,
    /// When that was noticed.
    pub since: Timestamp,
    /// The node and the path.
    pub message: &'a str,
}

/// A PVC's condition of this type.
pub fn condition<'a>(
    claim: &'a PersistentVolumeClaim,
    kind: &str,
) -> Option<&'a PersistentVolumeClaimCondition> {
    claim.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// The loss for which the PVC's pods wait.
pub fn reported_loss(claim: &PersistentVolumeClaim) -> Option<Report<'_>> {
    let condition = condition(claim, DATA_MISSING).filter(|condition| condition.status == "True")?;
    Some(Report {
        loss: Loss::ALL.into_iter().find(|loss| condition.reason.as_deref() == Some(loss.reason()))?,
        since: condition.last_transition_time.as_ref()?.0,
        message: condition.message.as_deref().unwrap_or_default(),
    })
}

/// Whether this loss has been reported, and then accepted.
pub fn is_accepted(claim: &PersistentVolumeClaim, loss: Loss) -> bool {
    let Some(report) = reported_loss(claim) else { return false };
    let until = annotation(&claim.metadata, ACCEPT_EMPTY).and_then(api_machinery::clock::parse);
    report.loss == loss && loss.can_be_accepted() && until.is_some_and(|until| until >= report.since)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_acceptance_covers_only_the_loss_that_was_reported_before_it() {
        let fixture = include_str!("../../../testing/e2e/fixtures/node-state/claim-with-missing-data.json");
        let accepts = |value: &str, loss| {
            let mut claim: Value = serde_json::from_str(fixture).expect("JSON");
            claim["metadata"]["annotations"][ACCEPT_EMPTY] = json!(value);
            is_accepted(&serde_json::from_value(claim).expect("a PVC"), loss)
        };

        assert!(accepts("2027-01-05T08:00:00Z", Loss::DirectoryMissing));
        assert!(accepts("2027-01-05T10:00:00+01:00", Loss::DirectoryMissing));
        assert!(!accepts("2027-01-05T07:59:59Z", Loss::DirectoryMissing), "for an earlier loss");
        assert!(!accepts("2027-01-05T08:00:00Z", Loss::DiskNotMounted));
        assert!(!accepts("true", Loss::DirectoryMissing));
    }
}
