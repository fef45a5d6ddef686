//! Eviction signals and thresholds, parsed from KubeletConfiguration.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::anyhow;
use api_machinery::quantity::{Notation, Quantity};
use small_code::{CollectBTree, StableSort};

/// An eviction signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// `memory.available`
    MemoryAvailable,
    /// `allocatableMemory.available`: the memory that all pods may use together.
    AllocatableMemoryAvailable,
    /// `nodefs.available`: bytes on the file system of the data directory.
    NodeFsAvailable,
    /// `nodefs.inodesFree`
    NodeFsInodesFree,
    /// `imagefs.available`: bytes on the file system of images.
    ImageFsAvailable,
    /// `imagefs.inodesFree`
    ImageFsInodesFree,
    /// `containerfs.available`. This is always nodefs or imagefs, whose thresholds apply.
    ContainerFsAvailable,
    /// `containerfs.inodesFree`
    ContainerFsInodesFree,
    /// `pid.available`
    PidAvailable,
}

/// A node pressure condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Low on disk space or inodes.
    DiskPressure,
    /// Low on memory.
    MemoryPressure,
    /// Low on process IDs.
    PidPressure,
}

impl Condition {
    /// Its name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::DiskPressure => "DiskPressure",
            Self::MemoryPressure => "MemoryPressure",
            Self::PidPressure => "PIDPressure",
        }
    }
}

impl Signal {
    /// Every signal.
    pub const ALL: [Signal; 9] = [
        Self::MemoryAvailable,
        Self::AllocatableMemoryAvailable,
        Self::NodeFsAvailable,
        Self::NodeFsInodesFree,
        Self::ImageFsAvailable,
        Self::ImageFsInodesFree,
        Self::ContainerFsAvailable,
        Self::ContainerFsInodesFree,
        Self::PidAvailable,
    ];

    /// Its name in configurations.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::MemoryAvailable => "memory.available",
            Self::AllocatableMemoryAvailable => "allocatableMemory.available",
            Self::NodeFsAvailable => "nodefs.available",
            Self::NodeFsInodesFree => "nodefs.inodesFree",
            Self::ImageFsAvailable => "imagefs.available",
            Self::ImageFsInodesFree => "imagefs.inodesFree",
            Self::ContainerFsAvailable => "containerfs.available",
            Self::ContainerFsInodesFree => "containerfs.inodesFree",
            Self::PidAvailable => "pid.available",
        }
    }

    /// The node condition that this signal raises.
    #[must_use]
    pub fn condition(self) -> Condition {
        match self {
            Self::MemoryAvailable | Self::AllocatableMemoryAvailable => Condition::MemoryPressure,
            Self::PidAvailable => Condition::PidPressure,
            _ => Condition::DiskPressure,
        }
    }

    /// The resource that pods are ranked by.
    #[must_use]
    pub fn resource(self) -> &'static str {
        match self {
            Self::MemoryAvailable | Self::AllocatableMemoryAvailable => "memory",
            Self::NodeFsAvailable | Self::ImageFsAvailable | Self::ContainerFsAvailable => {
                "ephemeral-storage"
            }
            Self::NodeFsInodesFree | Self::ImageFsInodesFree | Self::ContainerFsInodesFree => "inodes",
            Self::PidAvailable => "pids",
        }
    }
}

/// An absolute quantity or a percentage of capacity.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Amount {
    /// Bytes, inodes or process IDs.
    Units(u64),
    /// From 0 to 1.
    Share(f64),
    /// So many units, but no more than a tenth of the capacity. Only defaults have this form.
    AtMostTenth(u64),
}

impl Amount {
    /// Parses `100Mi` or `10%`.
    fn parse(text: &str) -> anyhow::Result<Amount> {
        if let Some(percent) = text.strip_suffix('%') {
            let percent: f64 = percent.parse().map_err(|_| anyhow!("{text:?} is not a percentage"))?;
            return match percent {
                0.0..=100.0 => Ok(Amount::Share(percent / 100.0)),
                _ => Err(anyhow!("percentage must be between 0% and 100%: {text}")),
            };
        }

        let quantity = Quantity::parse(text).map_err(|error| anyhow!("{text:?}: {error}"))?;
        u64::try_from(quantity.units()).map(Amount::Units).map_err(|_| anyhow!("must be positive: {text}"))
    }

    /// The absolute value for this capacity.
    #[must_use]
    pub fn resolve(self, capacity: u64) -> u64 {
        match self {
            Self::Units(units) => units,
            Self::Share(share) => (capacity as f64 * share) as u64,
            Self::AtMostTenth(units) => units.min(capacity / 10),
        }
    }
}

/// The form used in KubeletConfiguration.
impl fmt::Display for Amount {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Share(share) => write!(out, "{}%", share * 100.0),
            Self::Units(units) | Self::AtMostTenth(units) => {
                let units = i64::try_from(*units).unwrap_or(i64::MAX);
                write!(out, "{}", Quantity::from_units(units, Notation::BinarySi))
            }
        }
    }
}

/// An eviction threshold: met when less than `amount` is available.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Threshold {
    /// The signal that is compared.
    pub signal: Signal,
    /// The minimum that must be available.
    pub amount: Amount,
    /// How long a soft threshold must be met before pods are evicted; `None` for a hard one.
    pub grace: Option<Duration>,
    /// `evictionMinimumReclaim`: how far above `amount` the signal must recover.
    pub reclaim: Amount,
}

/// The unparsed eviction fields of KubeletConfiguration, by signal name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EvictionFields {
    /// `evictionHard`
    pub hard: Option<BTreeMap<String, String>>,
    /// `evictionSoft`
    pub soft: BTreeMap<String, String>,
    /// `evictionSoftGracePeriod`
    pub soft_grace: BTreeMap<String, Duration>,
    /// `evictionMinimumReclaim`
    pub minimum_reclaim: BTreeMap<String, String>,
    /// `mergeDefaultEvictionSettings`: signals missing from `hard` keep their default thresholds.
    pub merge_defaults: bool,
    /// `enforceNodeAllocatable` lacks `pods`, so pods are not evicted for using more than is allocatable.
    pub allocatable_unenforced: bool,
    /// The kubelet is that of `skiff agent`, whose default thresholds suit large disks and small machines.
    pub is_in_agent: bool,
}

/// An invalid configuration field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct InvalidField {
    /// The field of upstream's KubeletConfiguration.
    pub field: &'static str,
    /// Why it is invalid.
    pub message: String,
}

/// The validated eviction settings.
#[derive(Debug, Clone, PartialEq)]
pub struct EvictionSettings {
    /// Thresholds, the most urgent first.
    pub thresholds: Vec<Threshold>,
    /// `evictionPressureTransitionPeriod`: how long a condition is still reported after it was last true.
    pub transition: Duration,
    /// `evictionMaxPodGracePeriod`: the longest grace period of a soft eviction.
    pub max_pod_grace: Duration,
}

const DEFAULT_HARD_THRESHOLDS: [(Signal, &str); 5] = [
    (Signal::MemoryAvailable, "100Mi"),
    (Signal::NodeFsAvailable, "10%"),
    (Signal::NodeFsInodesFree, "5%"),
    (Signal::ImageFsAvailable, "15%"),
    (Signal::ImageFsInodesFree, "5%"),
];

/// With upstream's thresholds, a disk of 2 TB runs no pods while it has 300 GB free. k3s also sets a minimum reclaim of 10%,
/// which is left out: it keeps a node tainted until the disk is back at 85%.
const AGENT_HARD_THRESHOLDS: [(Signal, &str); 2] =
    [(Signal::NodeFsAvailable, "5%"), (Signal::ImageFsAvailable, "5%")];

/// With upstream's 100 MiB, a machine of 128 MiB runs no pod at all, and one of 256 MiB leaves half of its memory unused.
const AGENT_MEMORY_THRESHOLD: Amount = Amount::AtMostTenth(100 << 20);

impl Default for EvictionSettings {
    fn default() -> Self {
        Self::new(&EvictionFields::default()).expect("the default thresholds are valid")
    }
}

impl EvictionSettings {
    /// Parses and validates the fields.
    pub fn new(configured: &EvictionFields) -> Result<EvictionSettings, InvalidField> {
        let mut reclaim = parse_amounts("evictionMinimumReclaim", &configured.minimum_reclaim)?;
        let mut hard = parse_amounts("evictionHard", configured.hard.as_ref().unwrap_or(&BTreeMap::new()))?;
        if configured.hard.is_none() || configured.merge_defaults {
            if configured.is_in_agent {
                hard.entry(Signal::MemoryAvailable).or_insert(AGENT_MEMORY_THRESHOLD);
            }
            let preferred: &[_] = if configured.is_in_agent { &AGENT_HARD_THRESHOLDS } else { &[] };
            for &(signal, amount) in preferred.iter().chain(&DEFAULT_HARD_THRESHOLDS) {
                let amount = Amount::parse(amount).expect("a constant");
                hard.entry(signal).or_insert(amount);
            }
        }

        let soft = parse_amounts("evictionSoft", &configured.soft)?;
        for name in configured.soft_grace.keys() {
            parse_signal("evictionSoftGracePeriod", name)?;
        }

        // A threshold on the node's memory also applies to the pods' allocatable memory, with its minimum reclaim.
        // See upstream's `addAllocatableThresholds`.
        if let Some(amount) = hard.get(&Signal::MemoryAvailable).copied()
            && !configured.allocatable_unenforced
        {
            hard.entry(Signal::AllocatableMemoryAvailable).or_insert(amount);
            if let Some(amount) = reclaim.get(&Signal::MemoryAvailable).copied() {
                reclaim.entry(Signal::AllocatableMemoryAvailable).or_insert(amount);
            }
        }

        let mut thresholds = Vec::new();
        let mut add = |signal: Signal, amount, grace| {
            let reclaim = reclaim.get(&signal).copied().unwrap_or(Amount::Units(0));
            thresholds.push(Threshold { signal, amount, grace, reclaim });
        };
        for (signal, amount) in &hard {
            add(*signal, *amount, None);
        }
        for (signal, amount) in soft {
            let grace = configured.soft_grace.get(signal.name()).ok_or_else(|| InvalidField {
                field: "evictionSoftGracePeriod",
                message: format!(
                    "grace period must be specified for the soft eviction threshold {}",
                    signal.name()
                ),
            })?;
            add(signal, amount, Some(*grace));
        }

        // 0% and 100% disable a threshold, as in upstream's `parseThresholdStatement`.
        let disabling = [Amount::Units(0), Amount::Share(0.0), Amount::Share(1.0)];
        thresholds.retain(|threshold| !disabling.contains(&threshold.amount));
        thresholds.stable_sort_by_key(|threshold| (threshold.signal, threshold.grace.is_some()));

        Ok(EvictionSettings {
            thresholds,
            transition: Duration::from_secs(300),
            max_pod_grace: Duration::ZERO,
        })
    }

    /// `evictionHard` in the form of KubeletConfiguration.
    #[must_use]
    pub fn eviction_hard(&self) -> BTreeMap<&'static str, String> {
        self.format_thresholds(|threshold| threshold.grace.is_none())
    }

    /// `evictionSoft` in the form of KubeletConfiguration.
    #[must_use]
    pub fn eviction_soft(&self) -> BTreeMap<&'static str, String> {
        self.format_thresholds(|threshold| threshold.grace.is_some())
    }

    fn format_thresholds(&self, include: fn(&Threshold) -> bool) -> BTreeMap<&'static str, String> {
        let thresholds = self.thresholds.iter().filter(|threshold| include(threshold));
        thresholds.map(|threshold| (threshold.signal.name(), threshold.amount.to_string())).collect_btree()
    }

    /// The part of `capacity` that eviction thresholds take from the node's allocatable resources.
    #[must_use]
    pub fn hard_threshold_reservation(&self, signal: Signal, capacity: u64) -> u64 {
        let mut hard = self.thresholds.iter().filter(|threshold| threshold.grace.is_none());
        hard.find(|threshold| threshold.signal == signal).map_or(0, |found| found.amount.resolve(capacity))
    }
}

fn parse_signal(field: &'static str, name: &str) -> Result<Signal, InvalidField> {
    let found = Signal::ALL.into_iter().find(|signal| signal.name() == name);
    found.ok_or_else(|| InvalidField { field, message: format!("unsupported eviction signal {name}") })
}

fn parse_amounts(
    field: &'static str,
    list: &BTreeMap<String, String>,
) -> Result<BTreeMap<Signal, Amount>, InvalidField> {
    let mut amounts = BTreeMap::new();
    for (name, text) in list {
        let signal = parse_signal(field, name)?;
        let amount = Amount::parse(text)
            .map_err(|message| InvalidField { field, message: format!("{name}: {message}") })?;
        amounts.insert(signal, amount);
    }
    Ok(amounts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn defaults_hold_until_thresholds_are_given() {
        let names = |settings: &EvictionSettings| -> Vec<_> {
            settings.thresholds.iter().map(|threshold| threshold.signal.name()).collect()
        };
        let usual = [
            "memory.available",
            "allocatableMemory.available",
            "nodefs.available",
            "nodefs.inodesFree",
            "imagefs.available",
            "imagefs.inodesFree",
        ];
        assert_eq!(names(&EvictionSettings::default()), usual);
        let mut configured =
            EvictionFields { hard: Some(list(&[("pid.available", "5%")])), ..EvictionFields::default() };
        assert_eq!(names(&EvictionSettings::new(&configured).expect("sound")), ["pid.available"]);
        configured.merge_defaults = true;
        assert_eq!(names(&EvictionSettings::new(&configured).expect("sound")).len(), 7);
        assert_eq!(EvictionSettings::default().eviction_hard()["memory.available"], "100Mi");
        assert_eq!(EvictionSettings::default().eviction_hard()["nodefs.available"], "10%");
        let none =
            EvictionFields { hard: Some(list(&[("nodefs.available", "0%")])), ..EvictionFields::default() };
        assert!(EvictionSettings::new(&none).expect("sound").thresholds.is_empty());
        assert_eq!(
            EvictionSettings::default().hard_threshold_reservation(Signal::MemoryAvailable, 1 << 40),
            100 << 20
        );
        assert_eq!(
            EvictionSettings::default().hard_threshold_reservation(Signal::NodeFsAvailable, 1000),
            100
        );
    }

    #[test]
    fn the_agents_default_takes_at_most_a_tenth_of_the_memory() {
        let reserved_mib = |hard, capacity_mib: u64| {
            let fields = EvictionFields { hard, is_in_agent: true, ..EvictionFields::default() };
            let settings = EvictionSettings::new(&fields).expect("sound");
            settings.hard_threshold_reservation(Signal::MemoryAvailable, capacity_mib << 20) >> 20
        };

        assert_eq!([90, 500, 1000, 8000].map(|capacity| reserved_mib(None, capacity)), [9, 50, 100, 100]);
        assert_eq!(reserved_mib(Some(list(&[("memory.available", "100Mi")])), 500), 100);
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let hard = |pairs| EvictionFields { hard: Some(list(pairs)), ..EvictionFields::default() };
        let soft = EvictionFields { soft: list(&[("memory.available", "1Gi")]), ..EvictionFields::default() };
        let grace = [("disk".to_owned(), Duration::ZERO)].into();
        let cases = [
            (hard(&[("memory.free", "1Gi")]), "evictionHard: unsupported eviction signal memory.free"),
            (hard(&[("memory.available", "-1Gi")]), "evictionHard: memory.available: must be positive: -1Gi"),
            (hard(&[("memory.available", "much")]), "evictionHard: memory.available: \"much\""),
            (hard(&[("nodefs.available", "120%")]), "evictionHard: nodefs.available: percentage must be"),
            (
                hard(&[("nodefs.available", "x%")]),
                "evictionHard: nodefs.available: \"x%\" is not a percentage",
            ),
            (
                soft,
                "evictionSoftGracePeriod: grace period must be specified for the soft eviction threshold memory",
            ),
            (
                EvictionFields { minimum_reclaim: list(&[("a", "1")]), ..EvictionFields::default() },
                "evictionMinimumReclaim: unsupported eviction signal a",
            ),
            (
                EvictionFields { soft_grace: grace, ..EvictionFields::default() },
                "evictionSoftGracePeriod: unsupported",
            ),
        ];
        for (reported, message) in cases {
            let error = EvictionSettings::new(&reported).expect_err(message).to_string();
            assert!(error.starts_with(message), "{error}");
        }
    }
}
