//! When a node counts as short of something, as a configuration says it.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use api_machinery::quantity::{Notation, Quantity};

/// What is watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Memory of the machine.
    MemoryAvailable,
    /// Memory that pods may use together.
    AllocatableMemoryAvailable,
    /// Bytes on the disk of the kubelet's files.
    NodeFsAvailable,
    /// Inodes there.
    NodeFsInodesFree,
    /// Bytes on the disk of images.
    ImageFsAvailable,
    /// Inodes there.
    ImageFsInodesFree,
    /// Bytes on the disk of containers' own files. It is always one of the other two disks, and their thresholds count.
    ContainerFsAvailable,
    /// Inodes there.
    ContainerFsInodesFree,
    /// Process ids.
    PidAvailable,
}

/// What a node can be short of, as its conditions say it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Disks.
    DiskPressure,
    /// Memory.
    MemoryPressure,
    /// Process ids.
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
    /// All that a configuration can name.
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

    /// What the node says while it is short of this.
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

/// So much, or so much of all that there is.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Amount {
    /// Bytes, inodes or process ids.
    Units(u64),
    /// From 0 to 1.
    Share(f64),
}

impl Amount {
    /// Reads `100Mi` or `10%`.
    fn parse(text: &str) -> Result<Amount, String> {
        if let Some(percent) = text.strip_suffix('%') {
            let percent: f64 = percent.parse().map_err(|_| format!("{text:?} is not a percentage"))?;
            return match percent {
                0.0..=100.0 => Ok(Amount::Share(percent / 100.0)),
                _ => Err(format!("percentage must be between 0% and 100%: {text}")),
            };
        }
        let quantity = Quantity::parse(text).map_err(|error| format!("{text:?}: {error}"))?;
        u64::try_from(quantity.units()).map(Amount::Units).map_err(|_| format!("must be positive: {text}"))
    }

    /// How much that is of a whole.
    #[must_use]
    pub fn of(self, whole: u64) -> u64 {
        match self {
            Self::Units(units) => units,
            Self::Share(share) => (whole as f64 * share) as u64,
        }
    }
}

/// As configurations have it.
impl fmt::Display for Amount {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Share(share) => write!(out, "{}%", share * 100.0),
            Self::Units(units) => {
                let units = i64::try_from(*units).unwrap_or(i64::MAX);
                write!(out, "{}", Quantity::from_units(units, Notation::BinarySi))
            }
        }
    }
}

/// Below this the node is short of something.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Threshold {
    /// Of what.
    pub signal: Signal,
    /// How much.
    pub amount: Amount,
    /// How long it may be less before pods have to go; `None` when not for a moment.
    pub grace: Option<Duration>,
    /// How much more there must be again before it is enough.
    pub reclaim: Amount,
}

/// What a configuration says, as it is written: amounts by signal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fields {
    /// `evictionHard`
    pub hard: Option<BTreeMap<String, String>>,
    /// `evictionSoft`
    pub soft: BTreeMap<String, String>,
    /// `evictionSoftGracePeriod`
    pub soft_grace: BTreeMap<String, Duration>,
    /// `evictionMinimumReclaim`
    pub minimum_reclaim: BTreeMap<String, String>,
    /// `mergeDefaultEvictionSettings`: what `hard` does not mention is as without it, instead of nothing.
    pub merge_defaults: bool,
}

/// What is wrong with a configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {words}")]
pub struct Invalid {
    /// The field of upstream's KubeletConfiguration.
    pub field: &'static str,
    /// Why.
    pub words: String,
}

/// When pods have to go, and how.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// Thresholds, the most urgent first.
    pub thresholds: Vec<Threshold>,
    /// How long a condition is still reported after it was last true.
    pub transition: Duration,
    /// The most time that a pod gets to end at a soft threshold.
    pub max_pod_grace: Duration,
}

const DEFAULT_HARD_THRESHOLDS: [(Signal, &str); 5] = [
    (Signal::MemoryAvailable, "100Mi"),
    (Signal::NodeFsAvailable, "10%"),
    (Signal::NodeFsInodesFree, "5%"),
    (Signal::ImageFsAvailable, "15%"),
    (Signal::ImageFsInodesFree, "5%"),
];

pub use Fields as Told; // COMPAT

impl Default for Settings {
    fn default() -> Self {
        Self::new(&Fields::default()).expect("the default thresholds are valid")
    }
}

impl Settings {
    /// From a configuration.
    ///
    /// # Errors
    /// Says which field is wrong, and why.
    pub fn new(told: &Fields) -> Result<Settings, Invalid> {
        let reclaim = amounts("evictionMinimumReclaim", &told.minimum_reclaim)?;
        let mut hard = amounts("evictionHard", told.hard.as_ref().unwrap_or(&BTreeMap::new()))?;
        if told.hard.is_none() || told.merge_defaults {
            for (signal, amount) in DEFAULT_HARD_THRESHOLDS {
                let amount = Amount::parse(amount).expect("a constant");
                hard.entry(signal).or_insert(amount);
            }
        }
        let soft = amounts("evictionSoft", &told.soft)?;
        for name in told.soft_grace.keys() {
            signal("evictionSoftGracePeriod", name)?;
        }
        let mut thresholds = Vec::new();
        let mut add = |signal: Signal, amount, grace| {
            let reclaim = reclaim.get(&signal).copied().unwrap_or(Amount::Units(0));
            thresholds.push(Threshold { signal, amount, grace, reclaim });
        };
        // What holds for the machine's memory holds for the part of it that is the pods', too.
        if let Some(amount) = hard.get(&Signal::MemoryAvailable).copied() {
            hard.entry(Signal::AllocatableMemoryAvailable).or_insert(amount);
        }
        for (signal, amount) in &hard {
            add(*signal, *amount, None);
        }
        for (signal, amount) in soft {
            let grace = told.soft_grace.get(signal.name()).ok_or_else(|| Invalid {
                field: "evictionSoftGracePeriod",
                words: format!(
                    "grace period must be specified for the soft eviction threshold {}",
                    signal.name()
                ),
            })?;
            add(signal, amount, Some(*grace));
        }
        // Nothing of it, or all, is no threshold.
        thresholds.retain(|threshold| {
            !matches!(threshold.amount, Amount::Units(0))
                && threshold.amount != Amount::Share(0.0)
                && threshold.amount != Amount::Share(1.0)
        });
        thresholds.sort_by_key(|threshold| (threshold.signal, threshold.grace.is_some()));
        Ok(Settings { thresholds, transition: Duration::from_secs(300), max_pod_grace: Duration::ZERO })
    }

    /// Thresholds as configurations have them: the hard ones, or the soft ones.
    #[must_use]
    pub fn told(&self, soft: bool) -> BTreeMap<&'static str, String> {
        let wanted = self.thresholds.iter().filter(|threshold| threshold.grace.is_some() == soft);
        wanted.map(|threshold| (threshold.signal.name(), threshold.amount.to_string())).collect()
    }

    /// What pods cannot have since the node would count as short before.
    #[must_use]
    pub fn kept_back(&self, signal: Signal, whole: u64) -> u64 {
        let mut hard = self.thresholds.iter().filter(|threshold| threshold.grace.is_none());
        hard.find(|threshold| threshold.signal == signal).map_or(0, |found| found.amount.of(whole))
    }
}

fn signal(field: &'static str, name: &str) -> Result<Signal, Invalid> {
    let found = Signal::ALL.into_iter().find(|signal| signal.name() == name);
    found.ok_or_else(|| Invalid { field, words: format!("unsupported eviction signal {name}") })
}

fn amounts(
    field: &'static str,
    list: &BTreeMap<String, String>,
) -> Result<BTreeMap<Signal, Amount>, Invalid> {
    let mut found = BTreeMap::new();
    for (name, text) in list {
        let signal = signal(field, name)?;
        let amount =
            Amount::parse(text).map_err(|words| Invalid { field, words: format!("{name}: {words}") })?;
        found.insert(signal, amount);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn defaults_hold_until_thresholds_are_given() {
        let names = |settings: &Settings| -> Vec<_> {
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
        assert_eq!(names(&Settings::default()), usual);
        let mut told = Fields { hard: Some(list(&[("pid.available", "5%")])), ..Fields::default() };
        assert_eq!(names(&Settings::new(&told).expect("sound")), ["pid.available"]);
        told.merge_defaults = true;
        assert_eq!(names(&Settings::new(&told).expect("sound")).len(), 7);
        assert_eq!(Settings::default().told(false)["memory.available"], "100Mi");
        assert_eq!(Settings::default().told(false)["nodefs.available"], "10%");
        let none = Fields { hard: Some(list(&[("nodefs.available", "0%")])), ..Fields::default() };
        assert!(Settings::new(&none).expect("sound").thresholds.is_empty());
        assert_eq!(Settings::default().kept_back(Signal::MemoryAvailable, 1 << 40), 100 << 20);
        assert_eq!(Settings::default().kept_back(Signal::NodeFsAvailable, 1000), 100);
    }

    #[test]
    fn what_is_wrong_is_named() {
        let hard = |pairs| Fields { hard: Some(list(pairs)), ..Fields::default() };
        let soft = Fields { soft: list(&[("memory.available", "1Gi")]), ..Fields::default() };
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
                Fields { minimum_reclaim: list(&[("a", "1")]), ..Fields::default() },
                "evictionMinimumReclaim: unsupported eviction signal a",
            ),
            (Fields { soft_grace: grace, ..Fields::default() }, "evictionSoftGracePeriod: unsupported"),
        ];
        for (told, words) in cases {
            let error = Settings::new(&told).expect_err(words).to_string();
            assert!(error.starts_with(words), "{error}");
        }
    }
}
