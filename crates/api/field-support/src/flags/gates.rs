//! Feature gates. Skiff's behaviour is fixed, so a gate can only confirm it; `gates.txt` records that behaviour.

use super::syntax::{ValueError, parse_bool};
use super::table::{Record, records};

/// One of upstream's feature gates.
#[derive(Clone, Copy, Debug)]
pub struct FeatureGate {
    /// Its name.
    pub name: &'static str,
    /// The value that describes Skiff, or `None` if the gate concerns only the internals of upstream's programs.
    pub enabled: Option<bool>,
    /// The explanation for a user who sets another value.
    pub reason: &'static str,
}

/// All known gates. Panics on a malformed table: it is compiled in, and tests parse it.
pub fn all() -> impl Iterator<Item = FeatureGate> {
    records(include_str!("gates.txt")).flat_map(|Record { class, words: names, reason }| {
        let enabled = match class {
            "on" => Some(true),
            "off" => Some(false),
            "internal" => None,
            _ => panic!("unknown class of feature gates: {class}"),
        };
        names.into_iter().map(move |name| FeatureGate { name, enabled, reason })
    })
}

/// A feature gate setting that is refused.
#[derive(Debug, thiserror::Error)]
pub enum GateError {
    /// No gate has this name.
    #[error("unrecognized feature gate {0:?}: it is misspelled, removed, or newer than Skiff's list")]
    Unknown(String),
    /// The value contradicts Skiff's behaviour.
    #[error("{}={enabled} is not supported: {}", .gate.name, .gate.reason)]
    Unsupported {
        /// The gate.
        gate: FeatureGate,
        /// The value that was set.
        enabled: bool,
    },
}

/// Returns a warning to log if the gate has no effect, and an error if it is unknown or set against Skiff's behaviour.
pub fn check(name: &str, enabled: bool) -> Result<Option<String>, GateError> {
    let gate = all().find(|gate| gate.name == name);
    let gate = gate.ok_or_else(|| GateError::Unknown(name.to_owned()))?;
    match gate.enabled {
        None => Ok(Some(format!("{name} has no effect: {}", gate.reason))),
        Some(fixed) if fixed == enabled => Ok(None),
        Some(_) => Err(GateError::Unsupported { gate, enabled }),
    }
}

/// Parses the value of `--feature-gates`, in which a name may have the component prefix `kube:`.
pub(super) fn parse(list: &str) -> Result<Vec<(String, bool)>, ValueError> {
    let gate = |item: &str| {
        let (name, value) = item.split_once('=')?;
        let name = name.trim();
        Some((name.strip_prefix("kube:").unwrap_or(name).to_owned(), parse_bool(value.trim()).ok()?))
    };
    let items = list.split(',').filter(|item| !item.trim().is_empty());
    items.map(|item| gate(item).ok_or_else(|| ValueError::FeatureGate(item.to_owned()))).collect()
}
