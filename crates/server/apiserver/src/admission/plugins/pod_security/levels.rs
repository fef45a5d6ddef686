//! Pod Security levels and versions, as namespace labels state them.

use std::borrow::Cow;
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
    pub(super) fn level_name(&self) -> &'static str {
        LEVELS.iter().find(|(_, level)| *level == self.level).map_or("", |(name, _)| *name)
    }

    /// The version in metrics. Those after the server's are one value, so that labels cannot add series at will.
    pub(super) fn version_label(&self) -> Cow<'static, str> {
        if self.minor == LATEST || self.level == Level::Privileged {
            return "latest".into();
        }

        let served = api_machinery::VERSION.split('.').nth(1).and_then(|minor| minor.parse().ok());
        if Some(self.minor) > served { "future".into() } else { format!("v1.{}", self.minor).into() }
    }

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
        let known = if text.is_empty() { Some(LATEST) } else { parse_minor_version(&text) };
        known.map(Version).ok_or("a Pod Security version must be \"latest\" or \"v1.x\"")
    }
}

impl fmt::Display for Standard {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.level_name();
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
    /// Parses a namespace's labels, like upstream's `PolicyToEvaluate`. An invalid `enforce` label means the strictest level;
    /// other invalid labels mean none.
    pub(super) fn of(namespace: &Value, defaults: &Policy) -> (Policy, Errors) {
        let mut errors = Errors::new();
        let enforce = ENFORCE.read(namespace, defaults.enforce, &mut errors);
        let audit = AUDIT.read(namespace, defaults.audit, &mut errors);
        let mut warn = WARN.read(namespace, defaults.warn, &mut errors);

        // Only pods are rejected, so without a warning a workload would be accepted silently and never get any.
        let has_valid_enforce_label = meta::label(namespace, ENFORCE.level).and_then(level_named).is_some();
        if has_valid_enforce_label
            && meta::label(namespace, WARN.level).is_none()
            && enforce.level > warn.level
        {
            warn.level = enforce.level;
            if meta::label(namespace, WARN.version).is_none() {
                warn.minor = enforce.minor;
            }
        }

        (Policy { enforce, audit, warn }, errors)
    }

    /// The levels that an exempt namespace's labels request. `None` if they request nothing beyond the defaults.
    pub(super) fn describe_ignored(&self, namespace: &Value, defaults: &Policy) -> Option<String> {
        let modes = [
            (ENFORCE, self.enforce, defaults.enforce),
            (AUDIT, self.audit, defaults.audit),
            (WARN, self.warn, defaults.warn),
        ];
        let is_privileged = |standard: &Standard| standard.level == Level::Privileged;
        let is_all_privileged = modes.iter().all(|(_, own, _)| is_privileged(own));
        let is_all_default = modes
            .iter()
            .all(|(_, own, default)| own == default || (is_privileged(own) && is_privileged(default)));
        if is_all_privileged || is_all_default {
            return None;
        }

        let mut ignored = Vec::new();
        for (mode, own, _) in modes {
            let is_labelled =
                meta::label(namespace, mode.level).or(meta::label(namespace, mode.version)).is_some();
            if is_labelled && !is_privileged(&own) {
                ignored.push(format!("{}={own}", mode.name));
            }
        }
        Some(ignored.join(", "))
    }
}

/// The labels of one mode.
struct Mode {
    name: &'static str,
    level: &'static str,
    version: &'static str,
    /// What an invalid level means.
    fallback: Level,
}

const ENFORCE: Mode = Mode {
    name: "enforce",
    level: "pod-security.kubernetes.io/enforce",
    version: "pod-security.kubernetes.io/enforce-version",
    fallback: Level::Restricted,
};
const AUDIT: Mode = Mode {
    name: "audit",
    level: "pod-security.kubernetes.io/audit",
    version: "pod-security.kubernetes.io/audit-version",
    fallback: Level::Privileged,
};
const WARN: Mode = Mode {
    name: "warn",
    level: "pod-security.kubernetes.io/warn",
    version: "pod-security.kubernetes.io/warn-version",
    fallback: Level::Privileged,
};

impl Mode {
    fn read(&self, namespace: &Value, default: Standard, errors: &mut Errors) -> Standard {
        let mut standard = default;
        if let Some(value) = meta::label(namespace, self.level) {
            let known = level_named(value);
            if known.is_none() {
                add_label_error(errors, self.level, value, "must be one of privileged, baseline, restricted");
            }
            standard.level = known.unwrap_or(self.fallback);
        }

        if let Some(value) = meta::label(namespace, self.version) {
            let known = parse_minor_version(value);
            if known.is_none() {
                add_label_error(errors, self.version, value, "must be \"latest\" or \"v1.x\"");
            }
            standard.minor = known.unwrap_or(LATEST);
        }
        standard
    }
}

fn level_named(name: &str) -> Option<Level> {
    LEVELS.iter().find(|(known, _)| *known == name).map(|(_, level)| *level)
}

fn parse_minor_version(version: &str) -> Option<u32> {
    if version == "latest" {
        return Some(LATEST);
    }

    let digits = version.strip_prefix("v1.")?;
    let has_leading_zero = digits != "0" && digits.starts_with('0');
    if has_leading_zero || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

fn add_label_error(errors: &mut Errors, label: &str, value: &str, why: &str) {
    let metadata = Path::new("metadata");
    let labels = metadata.child("labels");
    errors.invalid(&labels.key(label), value, why);
}
