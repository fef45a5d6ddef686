//! What a local-path PVC's status says about its backups. `why`, `skiff history` and the console all go by this.

use api_machinery::meta;
use pod_rules::volume_status::{Backup, Failure, Protection, STATUS, Status};
use serde_json::Value;

/// The status of a PVC that has not been decoded, once the volume controller has written one.
pub fn status(claim: &Value) -> Option<Status> {
    serde_json::from_str(meta::annotation(claim, STATUS)?).ok()
}

/// What a restore could bring back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restorable<'a> {
    /// The latest backup.
    Latest(&'a Backup),
    /// This one, since all later ones are damaged. A restore takes it only by its ID.
    Earlier(&'a Backup),
    /// No sound backup is listed, but the repository has not been read, or cannot be.
    Unknown,
    /// All backups are damaged.
    OnlyDamaged,
    /// There is no backup.
    Nothing,
}

impl<'a> Restorable<'a> {
    /// Evaluates a status.
    pub fn of(status: &'a Status) -> Self {
        match (status.newest_sound_backup(), status.backups.last()) {
            (Some(sound), Some(latest)) if latest.is_damaged => Self::Earlier(sound),
            (Some(sound), _) => Self::Latest(sound),
            (None, _) if status.is_listing_uncertain() => Self::Unknown,
            (None, Some(_)) => Self::OnlyDamaged,
            (None, None) => Self::Nothing,
        }
    }

    /// The newest backup that is known to be sound.
    pub fn backup(self) -> Option<&'a Backup> {
        match self {
            Self::Latest(backup) | Self::Earlier(backup) => Some(backup),
            Self::Unknown | Self::OnlyDamaged | Self::Nothing => None,
        }
    }
}

/// Something that makes a volume's backups worth less than they seem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw<'a> {
    /// The repository cannot be read.
    Unreadable(&'a Failure),
    /// The latest backup is damaged.
    LatestDamaged,
    /// The latest is not, but so many earlier ones are.
    EarlierDamaged(usize),
    /// The latest attempt at a backup has failed.
    BackupFailed(&'a Failure),
    /// The latest check has failed.
    CheckFailed(&'a Failure),
    /// The latest backup lacks the mounts at these paths.
    LeftOut(&'a [String]),
    /// The repository had damage, from which no backup suffers any more.
    Repaired(&'a Failure),
}

impl Flaw<'_> {
    /// Whether it is more than a note.
    pub fn is_problem(self, status: &Status) -> bool {
        match self {
            // Whoever asked for a manual one has been told.
            Self::BackupFailed(_) => status.protection == Protection::Scheduled,
            Self::Repaired(_) => false,
            _ => true,
        }
    }
}

/// The worst comes first.
pub fn flaws(status: &Status) -> Vec<Flaw<'_>> {
    let health = &status.health;
    let mut flaws = Vec::from_iter(health.listing_failure.as_ref().map(Flaw::Unreadable));

    let damaged = status.backups.iter().filter(|backup| backup.is_damaged).count();
    if status.backups.last().is_some_and(|latest| latest.is_damaged) {
        flaws.push(Flaw::LatestDamaged);
    } else if damaged > 0 {
        flaws.push(Flaw::EarlierDamaged(damaged));
    }

    flaws.extend(status.backup_failure.as_ref().map(Flaw::BackupFailed));
    flaws.extend(health.maintenance_failure.as_ref().map(Flaw::CheckFailed));
    if !health.left_out.is_empty() {
        flaws.push(Flaw::LeftOut(&health.left_out));
    }
    if damaged == 0 {
        flaws.extend(health.damage.as_ref().map(Flaw::Repaired));
    }
    flaws
}
