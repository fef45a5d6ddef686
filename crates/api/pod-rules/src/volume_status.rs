//! What the users of a local-path PVC and the volume controller tell each other, in two annotations of the PVC.
//!
//! A user writes a [`Request`], which the controller removes once it has taken it. The controller writes a [`Status`]. That is
//! only a report: the controller acts on the PV's [`crate::volume_record`], which a PVC's users cannot write.

use api_machinery::names::is_dns1123_subdomain;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::volumes::annotation;

/// The PVC annotation with a [`Request`].
pub const REQUEST: &str = "volume.skiff.dev/request";
/// The PVC annotation with a [`Status`].
pub const STATUS: &str = "volume.skiff.dev/status";
/// The PVC annotation that leaves it out of scheduled backups, with the value `false`.
pub const BACKUP: &str = "volume.skiff.dev/backup";
/// The PVC annotation with the longest pause of its pods during a backup.
pub const MAX_PAUSE: &str = "volume.skiff.dev/max-pause";
/// The version of [`Status`].
pub const VERSION: u32 = 1;
const MAX_REQUEST_BYTES: usize = 2 << 10;

/// A user's order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Request {
    /// Chosen by the user, to recognize the [`Outcome`].
    pub id: String,
    /// What to do.
    pub action: Action,
    /// When the user asked, by the user's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    /// For a restore or a move, the node that gets the volume, unless the server chooses. For an undeletion, the node that keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// For a restore, the backup's ID or its start; by default the latest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// For a restore, another PVC of the namespace whose backup it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// For an undeletion, the deleted volume's ID; by default the latest of the PV that the PVC names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted: Option<String>,
    /// For a restore or an undeletion, the UID of a deleted namespace of the same name whose files it may get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_uid: Option<String>,
    /// For an undeletion, the revision since which its user has had access. Admission sets it for all but administrators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_since: Option<u64>,
    /// For a restore, leave the volume alone if its node has its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_missing: bool,
    /// Go on although a pod would be lost, or could not start afterwards.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// A request that is not carried out.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// It does not decode.
    #[error("the annotation {REQUEST} is invalid: {0}")]
    Invalid(serde_json::Error),
    /// It is longer than any valid one.
    #[error("the annotation {REQUEST} is longer than {MAX_REQUEST_BYTES} bytes")]
    TooLong,
    /// A field has an impossible value, is missing, or does not go with the action.
    #[error("the annotation {REQUEST} has an invalid field {0:?} for its action")]
    Field(&'static str),
}

impl Request {
    /// One without options.
    pub fn new(id: String, action: Action, time: Timestamp) -> Request {
        Request {
            id,
            action,
            time: Some(time),
            to: None,
            backup: None,
            from: None,
            deleted: None,
            namespace_uid: None,
            access_since: None,
            if_missing: false,
            force: false,
        }
    }

    /// Decodes and validates the annotation's value. Its names become parts of paths.
    pub fn decode(text: &str) -> Result<Request, RequestError> {
        if text.len() > MAX_REQUEST_BYTES {
            return Err(RequestError::TooLong);
        }
        let request: Request = serde_json::from_str(text).map_err(RequestError::Invalid)?;

        let is_name = |name: &str| is_dns1123_subdomain(name).is_empty();
        if !is_name(&request.id) {
            return Err(RequestError::Field("id"));
        }
        let is_undelete = request.action == Action::Undelete;
        if is_undelete && request.to.is_none() {
            return Err(RequestError::Field("to"));
        }

        let is_restore = request.action == Action::Restore;
        if request.if_missing && !is_restore {
            return Err(RequestError::Field("ifMissing"));
        }
        for (field, value, is_allowed) in [
            ("to", &request.to, is_restore || is_undelete || request.action == Action::Move),
            ("backup", &request.backup, is_restore),
            ("from", &request.from, is_restore),
            ("deleted", &request.deleted, is_undelete),
            ("namespaceUid", &request.namespace_uid, is_restore || is_undelete),
        ] {
            if value.as_deref().is_some_and(|value| !is_allowed || !is_name(value)) {
                return Err(RequestError::Field(field));
            }
        }
        Ok(request)
    }
}

/// What can be done with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Copy it to the repository.
    Backup,
    /// Replace it with a backup.
    Restore,
    /// Take it to another node.
    Move,
    /// Read all of its backups, and repair and prune them.
    Check,
    /// Remove the copies that restores have kept.
    Discard,
    /// Bring back its files after it was deleted.
    Undelete,
    /// Stop what is being done.
    Cancel,
}

impl Action {
    /// Its name in messages, and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Restore => "restore",
            Self::Move => "move",
            Self::Check => "check",
            Self::Discard => "discard",
            Self::Undelete => "undelete",
            Self::Cancel => "cancel",
        }
    }
}

/// The state of a local-path volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// [`VERSION`].
    pub version: u32,
    /// The node of its directory.
    pub node: String,
    /// What it holds, as last measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Whether it is backed up.
    pub protection: Protection,
    /// When a scheduled backup is due. It is in the past while that runs, waits for its turn, or fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_due: Option<Timestamp>,
    /// The backups that the repository had when it was last read, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<Backup>,
    /// Whether the repository has yet to be read, so that it may have backups although none is listed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unlisted: bool,
    /// Why the latest backup failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_failure: Option<Failure>,
    /// What else is known about the backups.
    #[serde(skip_serializing_if = "BackupHealth::is_empty")]
    pub health: BackupHealth,
    /// What is being done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub activity: Option<Activity>,
    /// How the latest request ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
    /// The directories that restores have replaced, as `NODE:PATH`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<String>,
}

impl Status {
    /// Whether the repository may have other backups than those that are listed.
    pub fn is_listing_uncertain(&self) -> bool {
        self.is_unlisted || self.health.listing_failure.is_some()
    }

    /// The newest backup that is not known to be damaged.
    pub fn newest_sound_backup(&self) -> Option<&Backup> {
        self.backups.iter().rfind(|backup| !backup.is_damaged)
    }
}

/// The condition of a volume's backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupHealth {
    /// Why the repository could not be read, and since when. The list of backups is from before that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listing_failure: Option<Failure>,
    /// When the backups were last checked and pruned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintained: Option<Timestamp>,
    /// Why the latest attempt at that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance_failure: Option<Failure>,
    /// The damage that the repository last had, until its warning has run out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<Failure>,
    /// The first few mounts inside the volume that the latest backup has left out, relative to its directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
}

impl BackupHealth {
    /// Whether nothing is known.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Whether a volume gets scheduled backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protection {
    /// The servers have no `--volume-backup-repository`.
    #[default]
    Off,
    /// It has the annotation [`BACKUP`], or is a pod's ephemeral volume.
    Excluded,
    /// It does.
    Scheduled,
}

/// A complete backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The start of restic's snapshot ID.
    pub id: String,
    /// When it was taken, by the server's clock. The order of backups does not depend on it.
    pub time: Timestamp,
    /// What the volume held.
    pub bytes: u64,
    /// Whether it was taken of another PV, which an earlier PVC of this name had.
    #[serde(default, rename = "ofEarlierVolume", skip_serializing_if = "std::ops::Not::not")]
    pub is_of_earlier_volume: bool,
    /// Whether the repository has lost some of its data.
    #[serde(default, rename = "damaged", skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
}

/// A failed attempt. The message may contain the names of a user's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// When it failed.
    pub time: Timestamp,
    /// Why.
    pub message: String,
}

/// An operation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Activity {
    /// The ID of its request; empty for a scheduled backup.
    pub request: String,
    /// What is being done.
    pub action: Action,
    /// The current step, for people.
    pub step: String,
    /// Whether no pod can start with the volume until it has ended.
    pub holds_pods: bool,
}

/// The end of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The ID of the request.
    pub request: String,
    /// Whether it was carried out.
    pub succeeded: bool,
    /// What was done, or why not.
    pub message: String,
}

/// The status of a local-path PVC, once the controller has written one.
pub fn status(claim: &PersistentVolumeClaim) -> Option<Status> {
    serde_json::from_str(annotation(&claim.metadata, STATUS)?).ok()
}

/// The PV that a new PVC must name to be filled by this request. No team can choose the name of another's volume.
pub fn restored_volume_name(namespace: &str, claim: &str, request_id: &str) -> String {
    let digest = Sha256::digest(format!("{namespace}/{claim}/{request_id}"));
    format!("restored-{:.32}", hex::encode(digest))
}
