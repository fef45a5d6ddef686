//! The server's own list of a PVC's backups, which is a file beside restic's. It has their order, and so decides which is the
//! latest and which are kept. No clock does. Pure.
//!
//! restic's snapshots repeat each entry in their tags, so a catalog that is lost can be written again.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use jiff::{SignedDuration, Timestamp};
use pod_rules::volume_status::{Backup, Failure};
use serde::{Deserialize, Serialize};

use super::files::path_of;

const VERSION: u32 = 1;
/// As restic prints them.
const SHORT_ID_LENGTH: usize = 8;
const HOLES_TAG: &str = "sparse";
/// For this long damage is reported, and damaged backups stay, since most of their files can still be restored.
pub const DAMAGE_PERIOD: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The periods of a retention, each with the part of a time that names one. Each backup is a `last` of its own.
pub const PERIODS: [(&str, &str); 6] = [
    ("last", ""),
    ("hourly", "%F %H"),
    ("daily", "%F"),
    ("weekly", "%G %V"),
    ("monthly", "%Y %m"),
    ("yearly", "%Y"),
];

/// One of restic's snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Entry {
    pub id: String,
    /// The ID of the cluster that took it. Like the next three, it is empty if that is not known.
    pub cluster: String,
    /// The PV.
    pub volume: String,
    /// The ID of the operation that took it.
    pub operation: String,
    /// Higher than that of each earlier backup.
    pub number: u64,
    pub time: Timestamp,
    pub bytes: u64,
    pub has_holes: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged_since: Option<Timestamp>,
    /// It is the latest, and its snapshot has disappeared. It counts as damaged.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
}

impl Entry {
    /// The tags that say whose backup it is.
    pub fn identity_tags(&self) -> String {
        format!("cluster={},operation={},number={}", self.cluster, self.operation, self.number)
    }

    /// A snapshot that the catalog lacks.
    pub fn from_tags(id: String, time: Timestamp, tags: &[String]) -> Entry {
        let tag = |prefix: &str| tags.iter().find_map(|tag| tag.strip_prefix(prefix)).unwrap_or_default();
        Entry {
            id,
            cluster: tag("cluster=").to_owned(),
            volume: tag("volume=").to_owned(),
            operation: tag("operation=").to_owned(),
            number: tag("number=").parse().unwrap_or(0),
            time,
            bytes: tag("bytes=").parse().unwrap_or(0),
            has_holes: tags.iter().any(|tag| tag == HOLES_TAG),
            ..Entry::default()
        }
    }

    pub fn short_id(&self) -> String {
        self.id.chars().take(SHORT_ID_LENGTH).collect()
    }

    pub fn is_sound(&self) -> bool {
        self.damaged_since.is_none()
    }

    /// As the PV `volume` lists it.
    pub fn to_backup(&self, volume: &str) -> Backup {
        Backup {
            id: self.short_id(),
            time: Timestamp::from_second(self.time.as_second()).unwrap_or(self.time),
            bytes: self.bytes,
            is_of_earlier_volume: !self.volume.is_empty() && self.volume != volume,
            is_damaged: !self.is_sound(),
        }
    }

    fn precedes(&self, other: &Entry) -> bool {
        if self.number > 0 && other.number > 0 { self.number < other.number } else { self.time <= other.time }
    }
}

/// The tags that say what a snapshot holds.
pub fn content_tags(volume: &str, survey: &file_tree::Survey) -> String {
    let holes = if survey.has_holes { format!(",{HOLES_TAG}") } else { String::new() };
    format!("volume={volume},bytes={}{holes}", survey.bytes)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Catalog {
    version: u32,
    /// Oldest first.
    pub backups: Vec<Entry>,
    /// The sum over the packs and indexes when they last agreed. Another one shows a lost file, or an interrupted upload.
    pub inventory: Option<u64>,
    /// The paths of damaged files. restic is not shown them, so it stores their contents again.
    pub hidden: BTreeSet<String>,
    /// Counts the parts of the data that have been read.
    pub checks: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<Failure>,
}

impl Default for Catalog {
    fn default() -> Self {
        let (backups, hidden) = Default::default();
        Self { version: VERSION, backups, inventory: None, hidden, checks: 0, damage: None }
    }
}

impl Catalog {
    /// `None` if it is damaged.
    pub fn decode(text: &[u8]) -> Result<Option<Catalog>> {
        let Ok(mut catalog) = serde_json::from_slice::<Catalog>(text) else { return Ok(None) };
        ensure!(catalog.version <= VERSION, "the list of backups in the repository needs a later Skiff");

        // Hidden files are deleted in the end.
        catalog.hidden.retain(|path| path.split('/').all(|name| name != ".."));
        Ok(Some(catalog))
    }

    pub fn next_number(&self) -> u64 {
        self.backups.iter().map(|entry| entry.number).max().unwrap_or(0).saturating_add(1)
    }

    pub fn newest_sound(&self) -> Option<&Entry> {
        self.backups.iter().rfind(|entry| entry.is_sound())
    }

    pub fn find(&self, id: &str) -> Option<&Entry> {
        self.backups.iter().find(|entry| entry.id == id)
    }

    /// Lists a snapshot that 0.5, a person or an interrupted server has saved.
    pub fn adopt(&mut self, entry: Entry) {
        let position = self.backups.iter().rposition(|earlier| earlier.precedes(&entry));
        self.backups.insert(position.map_or(0, |earlier| earlier + 1), entry);
    }

    /// Drops the backups that have no snapshot. Returns the latest if it is one of them, unless it was damaged and is given up.
    pub fn retain_present(&mut self, snapshots: &BTreeSet<&str>) -> Option<Entry> {
        let latest = self.backups.last().filter(|entry| !snapshots.contains(entry.id.as_str()));
        let missing = latest.filter(|entry| entry.is_sound() || entry.is_lost).cloned();
        self.backups.retain(|entry| snapshots.contains(entry.id.as_str()));

        // One that is back stays damaged until its data has been traced.
        for entry in self.backups.iter_mut().filter(|entry| entry.is_lost) {
            entry.is_lost = false;
            self.inventory = None;
        }
        missing
    }

    /// Keeps the latest backup listed without its snapshot, or an earlier one would silently take its place in a restore.
    pub fn note_loss(&mut self, entry: Entry, directory: &str, now: Timestamp) {
        // A retention removes one that has a successor, and `restic tag` saves it again under another ID.
        if self.backups.last().is_some_and(|last| last.time == entry.time || !last.precedes(&entry)) {
            return;
        }

        if !entry.is_lost {
            let message = format!("the file {directory}/snapshots/{} has disappeared", entry.id);
            self.damage = Some(Failure { time: now, message });
        }
        self.backups.push(Entry { is_lost: true, damaged_since: entry.damaged_since.or(Some(now)), ..entry });
    }

    /// Hides a damaged file from restic.
    pub fn hide(&mut self, path: String, damage: Failure) {
        // At once, since a full repository is pruned before its repair.
        for entry in self.backups.iter_mut().filter(|entry| path_of("snapshots", &entry.id) == path) {
            entry.damaged_since.get_or_insert(damage.time);
        }
        self.hidden.insert(path);
        self.damage = Some(damage);
        self.inventory = None;
    }

    /// The IDs of the PV's sound backups that the retention does not keep. Those of an earlier PVC of the same name stay.
    pub fn expired(&self, volume: &str, retention: &[(&str, u16)]) -> Vec<String> {
        let own = || self.backups.iter().rev().filter(|entry| entry.volume == volume && entry.is_sound());

        let mut kept = BTreeSet::new();
        for (period, count) in retention {
            let format = PERIODS.iter().find(|(name, _)| name == period).map_or("", |(_, format)| format);
            let mut seen = BTreeSet::new();
            for entry in own() {
                let name = if format.is_empty() {
                    entry.id.clone()
                } else {
                    entry.time.strftime(format).to_string()
                };
                if seen.len() < usize::from(*count) && seen.insert(name) {
                    kept.insert(&entry.id);
                }
            }
        }
        own().skip(1).filter(|entry| !kept.contains(&entry.id)).map(|entry| entry.id.clone()).collect()
    }

    /// The IDs of the backups that were damaged by this time, and are lost, or after which their volume has a sound one.
    pub fn superseded(&self, damaged_by: Timestamp) -> Vec<String> {
        let mut superseded = Vec::new();
        for (position, entry) in self.backups.iter().enumerate() {
            let is_successor =
                |later: &Entry| later.is_sound() && (entry.volume.is_empty() || later.volume == entry.volume);
            if entry.damaged_since.is_some_and(|since| since <= damaged_by)
                && (entry.is_lost || self.backups[position..].iter().any(is_successor))
            {
                superseded.push(entry.id.clone());
            }
        }
        superseded
    }
}

#[cfg(test)]
mod tests;
