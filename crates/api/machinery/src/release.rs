//! The releases in a version such as `v1.37.1+skiff-0.6.0`: that of Kubernetes, and Skiff's own.
//!
//! Many of Skiff's releases serve one release of Kubernetes, and each has code only for running beside the one before it.

use std::fmt;

/// What precedes Skiff's own version.
const SKIFF_PREFIX: &str = "+skiff-";

/// A version without its patch level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    /// The first number.
    pub major: u32,
    /// The second number.
    pub minor: u32,
}

impl Release {
    /// The release that a version starts with.
    pub fn parse(version: &str) -> Option<Release> {
        let (major, rest) = version.strip_prefix('v').unwrap_or(version).split_once('.')?;
        let end = rest.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len());
        Some(Release { major: major.parse().ok()?, minor: rest[..end].parse().ok()? })
    }

    /// Skiff's own release. `None` for the version of another distribution.
    pub fn of_skiff(version: &str) -> Option<Release> {
        Release::parse(split(version).1?)
    }

    /// The release after this one.
    pub fn next(self) -> Release {
        Release { minor: self.minor.saturating_add(1), ..self }
    }

    fn previous(self) -> Release {
        Release { minor: self.minor.saturating_sub(1), ..self }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.major, self.minor)
    }
}

/// The version of Kubernetes, and that of Skiff.
pub fn split(version: &str) -> (&str, Option<&str>) {
    version.split_once(SKIFF_PREFIX).map_or((version, None), |(kubernetes, skiff)| (kubernetes, Some(skiff)))
}

/// Two releases of Skiff that have another between them.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Skiff {older} is too old for {newer}; upgrade to {} first", .newer.previous())]
pub struct TooFarApart {
    older: Release,
    newer: Release,
}

/// Allows two versions to run beside each other, or one to replace the other. Other distributions are not compared.
pub fn check_adjacent(one: &str, other: &str) -> Result<(), TooFarApart> {
    let (Some(one), Some(other)) = (Release::of_skiff(one), Release::of_skiff(other)) else { return Ok(()) };

    let (older, newer) = (one.min(other), one.max(other));
    if newer > older.next() {
        return Err(TooFarApart { older, newer });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_adjacent_releases_of_skiff_may_meet() {
        let own = "v1.37.1+skiff-0.6.0-dev";
        for other in ["v1.37.1+skiff-0.5.9", "v1.37.1+skiff-0.6.3", "v1.38.0+skiff-0.7.0", "v1.34.3+k3s1", ""]
        {
            assert_eq!(check_adjacent(own, other), Ok(()), "{other}");
        }

        for (other, message) in [
            ("v1.37.1+skiff-0.4.9", "Skiff 0.4 is too old for 0.6; upgrade to 0.5 first"),
            ("v1.37.1+skiff-0.1.0", "Skiff 0.1 is too old for 0.6; upgrade to 0.5 first"),
            ("v1.37.1+skiff-0.10.0", "Skiff 0.6 is too old for 0.10; upgrade to 0.9 first"),
        ] {
            assert_eq!(check_adjacent(own, other).expect_err(other).to_string(), message);
            assert_eq!(check_adjacent(other, own).expect_err(other).to_string(), message);
        }
    }
}
