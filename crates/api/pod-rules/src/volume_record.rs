//! The volume controller's record of a local-path volume, in an annotation of its PV.
//!
//! It changes in the same write as the PV's node, so at every moment the PV names the one copy that pods may use. A node reads it
//! before it touches a directory, and only administrators can write it.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, VolumeNodeAffinity};
use serde::{Deserialize, Serialize};

use crate::volume_status::{Action, Backup, BackupHealth, Failure, Outcome, Request};
use crate::volumes::{self, annotation};

/// The PV annotation with a [`Record`].
pub const RECORD: &str = "volume.skiff.dev/record";
const VERSION: u32 = 1;

/// What the controller must remember about a volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    version: u32,
    /// Whose the volume is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// What is being done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,
    /// Directories that are not, or no longer, the volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<Leftover>,
    /// The newest backups in the repository, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<Backup>,
    /// Whether those have ever been read from the repository.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_searched: bool,
    /// When the latest backup of this PV succeeded, by the server's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backed_up: Option<Timestamp>,
    /// Why the latest backup failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_failure: Option<Failure>,
    /// What else is known about the backups.
    #[serde(default, skip_serializing_if = "BackupHealth::is_empty")]
    pub health: BackupHealth,
    /// How the latest request ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
}

impl Default for Record {
    fn default() -> Self {
        Self {
            version: VERSION,
            owner: None,
            operation: None,
            leftovers: Vec::new(),
            backups: Vec::new(),
            has_searched: false,
            backed_up: None,
            backup_failure: None,
            health: BackupHealth::default(),
            outcome: None,
        }
    }
}

/// What a node must know of a volume's PVC once that is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Owner {
    /// The PVC's UID. A retained volume may get another PVC.
    pub claim_uid: String,
    /// The UID of its namespace. A later one of that name may be another team's.
    pub namespace_uid: String,
    /// Whether it is a generic ephemeral volume, whose files are not kept.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ephemeral: bool,
    /// Set if it requests less than the PV's capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub smaller_request: Option<SmallerRequest>,
}

/// A PVC's request that is smaller than its PV, as after an administrator has bound the two. Quotas count only the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SmallerRequest {
    /// What the PVC requests.
    pub requested: String,
    /// The PV's capacity. The request does not hold for another, or an expansion just before the deletion would be free.
    pub capacity: String,
}

impl SmallerRequest {
    /// `None` if the PVC requests all of the PV.
    pub fn of(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<SmallerRequest> {
        if volumes::requested_size(claim) >= volumes::capacity(volume) {
            return None;
        }

        let requested = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?;
        let capacity = volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?;
        Some(SmallerRequest { requested: requested.0.clone(), capacity: capacity.0.clone() })
    }
}

impl Owner {
    /// What is recorded about the PVC that the PV has, or had last.
    pub fn of(volume: &PersistentVolume) -> Option<Owner> {
        let claim_uid = volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_ref()?;
        Record::of(volume).ok()?.owner.filter(|owner| owner.claim_uid == *claim_uid)
    }
}

/// A backup, restore or move in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    /// Random. It is a part of the names of the operation's directories. That of an undeletion is the deleted volume's.
    pub id: String,
    /// The ID of its request; empty for a scheduled backup.
    pub request: String,
    /// What is being done.
    pub action: Action,
    /// How it goes on after a restart of the server. Without this it is undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumption: Option<Resumption>,
    /// Where the volume of a restore or a move will be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Place>,
    /// The PV's own node affinity, while the PV has one that no node matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended_affinity: Option<VolumeNodeAffinity>,
    /// Whether the new copy is complete, so that its node may give it the volume's name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_switching: bool,
}

/// What a backup or a restore needs to go on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resumption {
    /// The ID of the cluster that began it. One that is restored from a snapshot has another, and must not go on with it.
    pub cluster: String,
    /// How often it has been resumed.
    #[serde(default)]
    pub count: u32,
    /// For a restore, its request, with the full ID of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Request>,
}

/// Where a volume is in its life. Only the volume controller's transitions change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It has no operation.
    Idle,
    /// A node reads it into the repository.
    BackingUp,
    /// A node gives it the files of a deleted volume.
    Undeleting,
    /// A restore or a move fills a new directory, while the pods run.
    Copying,
    /// No pod can start with it, and those that had it are stopped.
    Held,
    /// The new directory is complete, and its node may give it the volume's name.
    Switching,
}

/// A directory on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The node's name.
    pub node: String,
    /// The absolute path.
    pub path: String,
}

/// A directory that is left from an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Leftover {
    /// Where it is.
    pub place: Place,
    /// The ID of that operation.
    pub operation: String,
    /// What becomes of it.
    pub fate: Fate,
}

/// What becomes of a [`Leftover`], as soon as its node can be reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fate {
    /// It is renamed, so that nothing takes it for the volume again, and then kept.
    SetAside,
    /// It stays until a user discards it, or the volume is deleted.
    Keep,
    /// It is removed.
    Remove,
    /// It is removed if it still has this fingerprint, with which it was copied. Otherwise it is set aside.
    RemoveIfUnchanged(String),
}

/// A record that this version cannot act on.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// It does not decode.
    #[error("the annotation {RECORD} of the PersistentVolume is invalid: {0}")]
    Invalid(serde_json::Error),
    /// A later release has written it.
    #[error("the annotation {RECORD} of the PersistentVolume has version {0}, which needs a later Skiff")]
    Version(u32),
}

impl Record {
    /// A PV's record, which is empty until something is done with the volume.
    pub fn of(volume: &PersistentVolume) -> Result<Record, RecordError> {
        annotation(&volume.metadata, RECORD).map_or_else(|| Ok(Record::default()), Record::decode)
    }

    /// Decodes the annotation's value.
    pub fn decode(text: &str) -> Result<Record, RecordError> {
        let record: Record = serde_json::from_str(text).map_err(RecordError::Invalid)?;
        if record.version == VERSION { Ok(record) } else { Err(RecordError::Version(record.version)) }
    }

    /// The annotation's value.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("it has only strings as keys")
    }

    /// The volume's phase.
    pub fn phase(&self) -> Phase {
        let Some(operation) = &self.operation else { return Phase::Idle };
        match operation.action {
            Action::Backup => Phase::BackingUp,
            Action::Undelete => Phase::Undeleting,
            _ if operation.is_switching => Phase::Switching,
            _ if operation.suspended_affinity.is_some() => Phase::Held,
            _ => Phase::Copying,
        }
    }

    /// The nodes that have one of the volume's other directories, and may therefore read its PV.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        let target = self.operation.iter().filter_map(|operation| operation.target.as_ref());
        target.chain(self.leftovers.iter().map(|leftover| &leftover.place)).map(|place| place.node.as_str())
    }
}

/// A directory beside a volume's. Its name begins as the volume's does, so it is removed with the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sibling {
    /// A copy that is being restored or received.
    Incoming,
    /// A copy that another has replaced.
    Replaced,
    /// The volume at one instant, from which a backup is taken. The next backup removes one that was left.
    Instant,
}

impl Sibling {
    /// What a directory of this name is, if it is beside a volume's.
    pub fn of(directory: &str, volume: &str) -> Option<Sibling> {
        let path = format!("/{directory}");
        [Self::Incoming, Self::Replaced, Self::Instant].into_iter().find(|sibling| {
            // Only the volume's own name has a namespace and a PVC, and a namespace may be named like a sibling.
            path.strip_prefix(&sibling.path(&path, volume, ""))
                .is_some_and(|operation| !operation.contains('_'))
        })
    }

    /// Its path, for the volume at `path` and the operation with this ID.
    pub fn path(self, path: &str, volume: &str, operation: &str) -> String {
        let kind = match self {
            Self::Incoming => "incoming",
            Self::Replaced => "replaced",
            Self::Instant => "instant",
        };
        let parent = path.trim_end_matches('/').rsplit_once('/').map_or("", |(parent, _)| parent);
        format!("{parent}/{volume}_{kind}-{operation}")
    }
}
