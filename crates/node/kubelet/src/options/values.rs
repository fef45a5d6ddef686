//! Parsers and helpers that the flags and the configuration file share.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::duration::parse_setting;
use api_machinery::quantity::Quantity;
use serde::Deserialize;

/// Overwrites the field if there is a value.
pub(super) fn override_with<T: Clone>(field: &mut T, configured: &Option<T>) {
    if let Some(configured) = configured {
        field.clone_from(configured);
    }
}

/// The text, unless it is empty, which upstream reads as unset.
pub(super) fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// A duration field in which zero selects the default, as upstream.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Interval(pub Option<Duration>);

impl TryFrom<String> for Interval {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        if text.is_empty() {
            return Ok(Self(None));
        }
        let interval = parse_setting(&text).map_err(anyhow::Error::msg)?;
        Ok(Self((!interval.is_zero()).then_some(interval)))
    }
}

/// An integer field with inclusive bounds.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "i32")]
pub(super) struct Bounded<const MIN: i32, const MAX: i32>(pub i32);

impl<const MIN: i32, const MAX: i32> TryFrom<i32> for Bounded<MIN, MAX> {
    type Error = anyhow::Error;

    fn try_from(number: i32) -> Result<Self> {
        if (MIN..=MAX).contains(&number) {
            Ok(Self(number))
        } else {
            Err(anyhow!("must be between {MIN} and {MAX}"))
        }
    }
}

/// A field that names a cgroup below the root, or is empty.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct CgroupName(pub String);

impl TryFrom<String> for CgroupName {
    type Error = anyhow::Error;

    fn try_from(name: String) -> Result<Self> {
        if name.is_empty() || name.trim_matches('/').split('/').all(|part| !["", ".", ".."].contains(&part)) {
            return Ok(Self(name.trim_end_matches('/').to_owned()));
        }
        Err(anyhow!("{name:?} is not a cgroup such as /system.slice"))
    }
}

pub(super) fn parse_duration_field(field: &str, text: &str) -> Result<Duration> {
    parse_setting(text).map_err(|message| anyhow!("{field}: {message}"))
}

pub(super) fn parse_optional_duration(field: &str, text: &Option<String>) -> Result<Option<Duration>> {
    text.as_deref().map(|text| parse_duration_field(field, text)).transpose()
}

pub(super) fn parse_size(text: &str) -> Result<u64> {
    match u64::try_from(Quantity::parse(text)?.units()) {
        Ok(bytes @ 1..) => Ok(bytes),
        _ => bail!("{text:?} is not a positive size"),
    }
}

/// A socket as upstream writes it, `unix:///run/x.sock`, or just its path.
pub fn parse_socket(text: &str) -> Result<PathBuf> {
    let path = text.strip_prefix("unix://").unwrap_or(text);
    if !path.starts_with('/') {
        bail!("{text:?} is not a socket such as unix:///run/containerd/containerd.sock");
    }
    Ok(path.into())
}

/// `--hostname-override` or the hostname, in lower case as upstream.
pub fn node_name(given: Option<&str>) -> Result<String> {
    match given.filter(|name| !name.is_empty()) {
        Some(name) => Ok(name.to_lowercase()),
        None => Ok(host::system::machine().context("cannot read the hostname")?.hostname.to_lowercase()),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn sockets_are_written_as_upstream_writes_them() {
        assert_eq!(parse_socket("unix:///run/x.sock").expect("a socket"), Path::new("/run/x.sock"));
        assert_eq!(parse_socket("/run/x.sock").expect("a socket"), Path::new("/run/x.sock"));
        assert!(parse_socket("tcp://1.2.3.4:5").is_err());
    }
}
