//! Feature gates. Skiff's behaviour is fixed, so a gate can only confirm it; `gates.txt` records that behaviour.

use super::syntax::{ValueError, parse_bool};
use super::table::{Record, records};

/// The maturity of a gate in Kubernetes 1.37.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are upstream's")]
pub enum Stage {
    Alpha,
    Beta,
    Ga,
    Deprecated,
}

/// One of upstream's feature gates.
#[derive(Clone, Copy, Debug)]
pub struct FeatureGate {
    /// Its name.
    pub name: &'static str,
    /// Its maturity.
    pub stage: Stage,
    /// Whether upstream enables it by default.
    pub is_default: bool,
    /// The value that describes Skiff, or `None` if the gate has no meaning here.
    pub enabled: Option<bool>,
    /// The test function or scenario file that covers it.
    pub test: Option<&'static str>,
    /// The limits of an implemented feature, or else the reason for its state. It may be empty.
    pub note: &'static str,
}

impl FeatureGate {
    /// `None` if the line is malformed.
    fn parse(record: &Record) -> Option<FeatureGate> {
        let ([stage, default, state], test) = record.words.split_first_chunk()?;
        let stage = match *stage {
            "alpha" => Stage::Alpha,
            "beta" => Stage::Beta,
            "GA" => Stage::Ga,
            "deprecated" => Stage::Deprecated,
            _ => return None,
        };
        let enabled = match *state {
            "on" => Some(true),
            "off" => Some(false),
            "internal" => None,
            _ => return None,
        };

        Some(FeatureGate {
            name: record.class,
            stage,
            is_default: default.parse().ok()?,
            enabled,
            test: test.first().copied(),
            note: record.reason,
        })
    }

    /// The explanation for a user who sets another value.
    pub fn reason(&self) -> &'static str {
        match (self.enabled, self.note) {
            (Some(true), _) => "this feature cannot be disabled",
            (Some(false), "") => "this feature is not implemented",
            (None, "") => "it selects between implementations inside upstream's programs",
            (_, note) => note,
        }
    }
}

/// All known gates. Panics on a malformed table: it is compiled in, and tests parse it.
pub fn all() -> impl Iterator<Item = FeatureGate> {
    records(include_str!("gates.txt")).map(|record| {
        FeatureGate::parse(&record).unwrap_or_else(|| panic!("malformed feature gate: {}", record.class))
    })
}

/// A feature gate setting that is refused.
#[derive(Debug, thiserror::Error)]
pub enum GateError {
    /// No gate has this name.
    #[error("unrecognized feature gate {0:?}: Kubernetes 1.37 has none of that name; correct or remove it")]
    Unknown(String),
    /// The value contradicts Skiff's behaviour.
    #[error("{}={enabled} is not supported: {}", .gate.name, .gate.reason())]
    Unsupported {
        /// The gate.
        gate: FeatureGate,
        /// The value that was set.
        enabled: bool,
    },
}

/// Returns a warning to log if the gate has no effect, and an error if it is unknown or set against Skiff's behaviour.
pub fn check(name: &str, enabled: bool) -> Result<Option<String>, GateError> {
    let Some(gate) = all().find(|gate| gate.name == name) else {
        return Err(GateError::Unknown(name.to_owned()));
    };

    match gate.enabled {
        None => Ok(Some(format!("{name} has no effect: {}", gate.reason()))),
        Some(fixed) if fixed == enabled => Ok(None),
        // Upstream's default asks for nothing: a cluster without the flag would be the same.
        Some(_) if enabled && gate.is_default => {
            Ok(Some(format!("{name}={enabled} has no effect: {}", gate.reason())))
        }
        Some(_) => Err(GateError::Unsupported { gate, enabled }),
    }
}

/// Parses the value of `--feature-gates`, in which a name may have the component prefix `kube:`.
pub(super) fn parse(list: &str) -> Result<Vec<(String, bool)>, ValueError> {
    let items = list.split(',').filter(|item| !item.trim().is_empty());
    items.map(|item| parse_setting(item).ok_or_else(|| ValueError::FeatureGate(item.to_owned()))).collect()
}

fn parse_setting(item: &str) -> Option<(String, bool)> {
    let (name, value) = item.split_once('=')?;
    let name = name.trim();
    let enabled = parse_bool(value.trim()).ok()?;
    Some((name.strip_prefix("kube:").unwrap_or(name).to_owned(), enabled))
}
