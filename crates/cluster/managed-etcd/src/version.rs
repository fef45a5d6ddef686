//! Which versions of etcd may run on a member's data or join a cluster, and the way to the newest one. Pure.
//!
//! etcd has a cluster version: the oldest minor version of its members, which never goes down. A member may have that version or the
//! next. etcd checks little of this itself: 3.6 joins a cluster of 3.4, whose members then panic, and 3.4 opens the data of 3.6.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Learners were added in this version.
pub const V3_4: Minor = Minor { major: 3, minor: 4 };
pub const V3_5: Minor = V3_4.next();
pub const V3_6: Minor = V3_5.next();

/// What etcd's guide to upgrading requires of all members. Among other things, 3.6 reads the members from a copy that an earlier 3.5
/// does not keep correct, so removed ones can return.
pub const READY_FOR_3_6: Version = V3_5.with_patch(32);

/// An image with etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Image {
    pub version: Version,
    pub name: &'static str,
}

/// It also serves clusters of 3.4, which is no longer maintained.
const IMAGE_3_5: Image = Image { version: V3_5.with_patch(37), name: "registry.k8s.io/etcd:v3.5.37" };
/// For new clusters.
const DEFAULT_IMAGE: Image = Image { version: V3_6.with_patch(18), name: "registry.k8s.io/etcd:v3.6.18" };

/// A version without its patch level. In JSON it is text, such as `"3.5"`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Minor {
    major: u32,
    minor: u32,
}

impl Minor {
    const fn next(self) -> Minor {
        Minor { major: self.major, minor: self.minor.saturating_add(1) }
    }

    pub const fn with_patch(self, patch: u32) -> Version {
        Version { minor: self, patch }
    }
}

impl fmt::Display for Minor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.major, self.minor)
    }
}

impl From<Minor> for String {
    fn from(version: Minor) -> String {
        version.to_string()
    }
}

impl TryFrom<String> for Minor {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Minor, Self::Error> {
        Version::parse(&text).map(|version| version.minor).ok_or("invalid version of etcd")
    }
}

/// A version of etcd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub minor: Minor,
    patch: u32,
}

impl Version {
    /// Parses `3.5`, `3.5.16` or `3.6.0-rc.1`.
    pub fn parse(text: &str) -> Option<Version> {
        let mut numbers = text.split(['.', '-', '+']).map_while(|part| part.parse().ok());
        let minor = Minor { major: numbers.next()?, minor: numbers.next()? };
        Some(minor.with_patch(numbers.next().unwrap_or(0)))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.minor, self.patch)
    }
}

/// What limits the version of a member. It prints as the reason for that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Requirement {
    #[error("Skiff needs etcd {V3_4} or newer")]
    Any,
    #[error("the cluster has etcd {0}, so a member needs {0} or {next}", next = .0.next())]
    Cluster(Minor),
    #[error(
        "a server with etcd {V3_6} has written an entry on which {V3_4} panics, so this member needs {V3_5}"
    )]
    UnknownEntry,
    #[error(
        "this member's data lists a learner, as etcd before 3.5.20 leaves it after a join, so it needs {READY_FOR_3_6} or \
         a later {V3_5} before {V3_6} (skiff etcd upgrade)"
    )]
    StaleLearner,
    #[error(
        "etcd {V3_6} may only follow while all members are running, are healthy and have {READY_FOR_3_6} or later, so this member \
         needs {V3_5} until then (skiff etcd upgrade)"
    )]
    NotReadyFor3_6,
}

impl Requirement {
    /// For a change of version in a cluster whose oldest member has this one.
    pub fn beside(oldest: Version) -> Requirement {
        if oldest.minor == V3_5 && oldest < READY_FOR_3_6 {
            Requirement::NotReadyFor3_6
        } else {
            Requirement::Cluster(oldest.minor)
        }
    }

    pub fn allows(self, version: Minor) -> bool {
        match self {
            Requirement::Any => version >= V3_4,
            Requirement::Cluster(cluster) => version == cluster || version == cluster.next(),
            Requirement::UnknownEntry | Requirement::StaleLearner | Requirement::NotReadyFor3_6 => {
                version == V3_5
            }
        }
    }

    /// The images that fit, the best first. The cluster's own version keeps the choice of upgrading with its administrator.
    pub fn images(self) -> Vec<Image> {
        if self == Requirement::Any {
            return vec![DEFAULT_IMAGE];
        }
        [IMAGE_3_5, DEFAULT_IMAGE].into_iter().filter(|image| self.allows(image.version.minor)).collect()
    }
}

/// What `skiff etcd upgrade` does next on one server.
#[derive(Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    Take(Image),
    /// These members must be upgraded first.
    WaitFor(Vec<String>),
    UpToDate,
}

/// The next step of a member with the version `own`, which it took from `own_image`. `others` are the other members by name.
pub fn plan_upgrade(own: Version, own_image: Option<&str>, others: &[(String, Version)]) -> UpgradeStep {
    if own < READY_FOR_3_6 {
        return UpgradeStep::Take(IMAGE_3_5);
    }
    // A mirror may have another build under the image's name. Taking it again would never end.
    if own >= DEFAULT_IMAGE.version || own_image == Some(DEFAULT_IMAGE.name) {
        return UpgradeStep::UpToDate;
    }

    let behind = others.iter().filter(|(_, version)| *version < READY_FOR_3_6);
    let behind: Vec<String> = behind.map(|(name, _)| name.clone()).collect();
    if behind.is_empty() { UpgradeStep::Take(DEFAULT_IMAGE) } else { UpgradeStep::WaitFor(behind) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Version {
        Version::parse(text).expect(text)
    }

    #[test]
    fn a_member_has_the_clusters_version_or_the_next() {
        let allowed = |requirement: Requirement| {
            let all = ["3.3", "3.4", "3.5", "3.6.0-rc.1", "3.7", "4.5"];
            Vec::from_iter(all.into_iter().filter(|text| requirement.allows(version(text).minor)))
        };

        assert_eq!(allowed(Requirement::Cluster(V3_4)), ["3.4", "3.5"]);
        assert_eq!(allowed(Requirement::Cluster(V3_6)), ["3.6.0-rc.1", "3.7"]);
        assert_eq!(allowed(Requirement::UnknownEntry), ["3.5"]);
        assert_eq!(allowed(Requirement::beside(version("3.5.31"))), ["3.5"]);
        assert_eq!(allowed(Requirement::beside(version("3.5.32"))), ["3.5", "3.6.0-rc.1"]);
        assert_eq!(allowed(Requirement::Any).first(), Some(&"3.4"));
    }

    #[test]
    fn only_an_image_that_fits_is_fetched() {
        assert_eq!(Requirement::Any.images(), [DEFAULT_IMAGE]);
        assert_eq!(Requirement::Cluster(V3_4).images(), [IMAGE_3_5]);
        assert_eq!(Requirement::Cluster(V3_5).images(), [IMAGE_3_5, DEFAULT_IMAGE]);
        assert_eq!(Requirement::NotReadyFor3_6.images(), [IMAGE_3_5]);
        assert_eq!(Requirement::Cluster(V3_6.next()).images(), []);

        for image in [IMAGE_3_5, DEFAULT_IMAGE] {
            assert!(image.name.contains(&image.version.to_string()), "{image:?}");
        }
    }

    #[test]
    fn no_member_takes_3_6_before_all_have_a_late_3_5() {
        let step =
            |own, image, other| plan_upgrade(version(own), image, &[("other".to_owned(), version(other))]);
        let wait = UpgradeStep::WaitFor(vec!["other".to_owned()]);

        assert_eq!(step("3.4.23", None, "3.4.23"), UpgradeStep::Take(IMAGE_3_5));
        assert_eq!(step("3.5.16", None, "3.5.37"), UpgradeStep::Take(IMAGE_3_5));
        assert_eq!(step("3.5.37", None, "3.4.23"), wait);
        assert_eq!(step("3.5.37", None, "3.5.16"), wait);
        assert_eq!(step("3.5.37", None, "3.5.31"), wait);
        assert_eq!(step("3.5.37", None, "3.5.32"), UpgradeStep::Take(DEFAULT_IMAGE));
        assert_eq!(step("3.5.16", Some(IMAGE_3_5.name), "3.5.16"), UpgradeStep::Take(IMAGE_3_5));
        assert_eq!(step("3.6.4", None, "3.6.4"), UpgradeStep::Take(DEFAULT_IMAGE));
        assert_eq!(step("3.6.99", None, "3.5.37"), UpgradeStep::UpToDate);
    }
}
