//! Parsers of flag values, and readers of the files that flags name.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::duration::parse_setting;
use serde::{Deserialize, Deserializer};

/// Reads the file that a flag names.
pub fn read(flag: &str, path: &Path) -> Result<Vec<u8>> {
    offload::fs::read(path).with_context(|| format!("{flag}: cannot read {}", path.display()))
}

/// Reads the text file that a flag names.
pub fn read_text(flag: &str, path: &Path) -> Result<String> {
    offload::fs::read_to_string(path).with_context(|| format!("{flag}: cannot read {}", path.display()))
}

/// Reads a YAML file, which may be UTF-16.
pub fn read_yaml(flag: &str, path: &Path) -> Result<String> {
    let read = || anyhow::Ok(api_machinery::decode::yaml::text(&offload::fs::read(path)?)?.into_owned());
    read().with_context(|| format!("{flag}: cannot read {}", path.display()))
}

/// Parses the period of a loop, which would spin at zero.
pub fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_setting(text)?;
    if interval.is_zero() {
        return Err("must be greater than 0".to_owned());
    }
    Ok(interval)
}

/// Deserializes a duration field of a configuration file.
pub fn optional_duration<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(input)?;
    parse_setting(&text).map(Some).map_err(serde::de::Error::custom)
}

/// Refuses URLs with a user or password, without repeating them. Nothing would send them, and URLs are logged.
pub fn refuse_url_credentials(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<()> {
    let has_credentials = |url: &str| url.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
    if urls.into_iter().any(|url| has_credentials(url.as_ref())) {
        bail!("a URL must not contain a user name or password");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_go_syntax() {
        let go =
            [("15s", 15_000), ("1m0s", 60_000), ("500ms", 500), ("1h0m0s", 3_600_000), ("0s", 0), ("0", 0)];
        for (text, millis) in go {
            assert_eq!(parse_setting(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        assert!(
            ["15", "-1s", "soon", "PT90S", "1 min 30 secs"].iter().all(|text| parse_setting(text).is_err())
        );
    }
}
