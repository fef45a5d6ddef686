//! The value of `--service-node-port-range`.

use std::ops::RangeInclusive;

use anyhow::{Context as _, Result};

/// Parses `FIRST-LAST`, `FIRST+MORE` or one port. As upstream, a range may begin at 0, and an empty value is the default.
pub fn parse_port_range(text: &str) -> Result<RangeInclusive<u16>> {
    if text.trim().is_empty() {
        return Ok(30000..=32767);
    }
    parse_ends(text).filter(|range| !range.is_empty()).context("must be a range such as 30000-32767")
}

fn parse_ends(text: &str) -> Option<RangeInclusive<u16>> {
    let number = |text: &str| text.trim().parse::<u16>().ok();
    if let Some((first, more)) = text.split_once('+') {
        let first = number(first)?;
        return Some(first..=first.checked_add(number(more)?)?);
    }

    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(number(first)?..=number(last)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_ranges_have_upstreams_forms() {
        for (text, range) in
            [("0-32767", 0..=32767), ("80+2", 80..=82), (" 80 ", 80..=80), ("", 30000..=32767)]
        {
            assert_eq!(parse_port_range(text).ok(), Some(range), "{text}");
        }
        for text in ["2-1", "1-65536", "65535+1", "1-2+3", "-1", "1-", "a-b"] {
            assert!(parse_port_range(text).is_err(), "{text}");
        }
    }
}
