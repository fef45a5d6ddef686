//! Pod Security levels and versions, as namespace labels state them.

use std::fmt;

use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use serde::Deserialize;
use serde_json::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Requires running as an unprivileged user.
    Restricted,
}

const LEVELS: [(&str, Level); 3] =
    [("privileged", Level::Privileged), ("baseline", Level::Baseline), ("restricted", Level::Restricted)];
const LATEST: u32 = u32::MAX;

/// A level as one version of Kubernetes defines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Standard {
    pub(super) level: Level,
    /// The minor version of Kubernetes.
    pub(super) minor: u32,
}

impl Default for Standard {
    fn default() -> Standard {
        Standard { level: Level::Privileged, minor: LATEST }
    }
}

impl Standard {
    pub(super) fn or_default(level: Option<Level>, version: Option<Version>) -> Standard {
        Standard {
            level: level.unwrap_or(Level::Privileged),
            minor: version.map_or(LATEST, |version| version.0),
        }
    }
}

/// A minor version in the configuration file.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Version(u32);

impl TryFrom<String> for Version {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Version, &'static str> {
        let known = if text.is_empty() { Some(LATEST) } else { minor(&text) };
        known.map(Version).ok_or("a Pod Security version must be \"latest\" or \"v1.x\"")
    }
}

impl fmt::Display for Standard {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = LEVELS.iter().find(|(_, level)| *level == self.level).map_or("", |(name, _)| *name);
        match self.minor {
            LATEST => write!(out, "{name}:latest"),
            minor => write!(out, "{name}:v1.{minor}"),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) enforce: Standard,
    pub(super) audit: Standard,
    pub(super) warn: Standard,
}

impl Policy {
    /// Parses a namespace's labels. An invalid `enforce` label means the strictest level; other invalid labels mean
    /// none.
    pub(super) fn of(namespace: &Value, defaults: &Policy) -> (Policy, Errors) {
        let mut errors = Errors::new();
        let mut read = |version: &str, mut standard: Standard, otherwise: Level| {
            let level = &version[..version.len() - "-version".len()];
            if let Some(label_value) = meta::label(namespace, level) {
                let known = LEVELS.iter().find(|(name, _)| *name == label_value).map(|(_, level)| *level);
                if known.is_none() {
                    invalid(
                        &mut errors,
                        level,
                        label_value,
                        "must be one of privileged, baseline, restricted",
                    );
                }
                standard.level = known.unwrap_or(otherwise);
            }
            if let Some(label_value) = meta::label(namespace, version) {
                let known = minor(label_value);
                if known.is_none() {
                    invalid(&mut errors, version, label_value, "must be \"latest\" or \"v1.x\"");
                }
                standard.minor = known.unwrap_or(LATEST);
            }
            standard
        };
        let enforce = read("pod-security.kubernetes.io/enforce-version", defaults.enforce, Level::Restricted);
        let audit = read("pod-security.kubernetes.io/audit-version", defaults.audit, Level::Privileged);
        let warn = read("pod-security.kubernetes.io/warn-version", defaults.warn, Level::Privileged);
        (Policy { enforce, audit, warn }, errors)
    }
}

fn minor(version: &str) -> Option<u32> {
    if version == "latest" {
        return Some(LATEST);
    }
    let digits = version.strip_prefix("v1.")?;
    let plain =
        digits.bytes().all(|byte| byte.is_ascii_digit()) && (digits == "0" || !digits.starts_with('0'));
    digits.parse().ok().filter(|_| plain)
}

fn invalid(errors: &mut Errors, label: &str, value: &str, why: &str) {
    let metadata = Path::new("metadata");
    let labels = metadata.child("labels");
    errors.invalid(&labels.key(label), value, why);
}
