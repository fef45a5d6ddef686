//! The version skew policy: between a node and its control plane, and between Skiff and stored data. Pure. It has upstream's
//! rules for the versions of Kubernetes, and lets only adjacent releases of Skiff meet.
//!
//! Skewed versions interoperate because nodes patch their status, and the API keeps the fields that a client did not
//! send.

use anyhow::{Context as _, Result, bail};
use api_machinery::release::{self, Release};

/// Minor versions that a node may be behind its control plane, as in upstream's version skew policy for the kubelet.
const MAX_MINORS_BEHIND: u32 = 3;
/// Minor versions that a node may be ahead, for an upgrade that began with the nodes.
const MAX_MINORS_AHEAD: u32 = 1;

/// The result of a version skew check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Skew {
    /// The releases are equal.
    None,
    /// Supported, with a warning.
    Warned(String),
    /// Unsupported.
    Refused(String),
}

/// Checks the skew between a node's and a server's version, such as `v1.37.1`.
pub fn check_node(node: &str, server: &str) -> Skew {
    let versions = format!("this node has version {node} and its server has {server}");
    if let Err(error) = release::check_adjacent(node, server) {
        return Skew::Refused(format!("{versions}: {error}"));
    }

    let (Some(own), Some(theirs)) = (Release::parse(node), Release::parse(server)) else {
        return Skew::Warned(format!("cannot compare node version {node} with server version {server}"));
    };
    let is_same_major = own.major == theirs.major;
    let distance = own.minor.abs_diff(theirs.minor);

    if own == theirs {
        if is_later_release(node, server) {
            Skew::Warned(format!(
                "{versions}: upgrade the server, which should never be older than its nodes"
            ))
        } else if is_later_release(server, node) {
            Skew::Warned(format!("{versions}: upgrade the node"))
        } else {
            Skew::None
        }
    } else if is_same_major && own.minor > theirs.minor {
        if distance <= MAX_MINORS_AHEAD {
            return Skew::Warned(format!(
                "{versions}: upgrade the server, which should never be older than its nodes"
            ));
        }
        Skew::Refused(format!(
            "{versions}: a node may be at most {MAX_MINORS_AHEAD} minor version ahead; upgrade the server first"
        ))
    } else if is_same_major && distance <= MAX_MINORS_BEHIND {
        Skew::Warned(format!("{versions}: upgrade the node"))
    } else {
        Skew::Refused(format!(
            "{versions}: a node may be at most {MAX_MINORS_BEHIND} minor versions behind; install a newer version on this node"
        ))
    }
}

/// Allows an upgrade to the same or a newer version that skips no release.
pub fn check_upgrade(from: &str, to: &str) -> Result<()> {
    let (Some(old), Some(new)) = (Release::parse(from), Release::parse(to)) else {
        bail!("cannot compare versions {from} and {to}");
    };

    if is_downgrade(from, to) {
        bail!("{to} is older than {from}, which is installed; downgrades are not supported");
    }
    release::check_adjacent(from, to).with_context(|| format!("from {from} to {to}"))?;
    if old.major != new.major || new.minor - old.minor > 1 {
        bail!(
            "from {from} to {to}: one minor version at a time; upgrade to v{}.{} first",
            old.major,
            old.minor + 1
        );
    }
    Ok(())
}

/// Allows two servers in one cluster if one could be upgraded to the other's version.
pub fn check_servers(one: &str, other: &str) -> Result<()> {
    release::check_adjacent(one, other)?;
    if check_upgrade(one, other).is_err() && check_upgrade(other, one).is_err() {
        bail!("servers may be only one minor version apart");
    }
    Ok(())
}

/// Allows a node's upgrade if the skew is supported and the node does not become newer than its server.
pub fn check_node_upgrade(to: &str, server: &str) -> Result<()> {
    if let Skew::Refused(message) = check_node(to, server) {
        bail!(message);
    }
    if Release::parse(to) > Release::parse(server) || is_later_release(to, server) {
        bail!("{to} is newer than the server's {server}: upgrade the server first");
    }
    Ok(())
}

/// Allows `own` to use a cluster's objects that `writer` last stored. Older objects always open. Of newer ones, only those of the
/// next release do: later ones may rely on fields and kinds that `own` would drop or never act on.
pub fn check_stored_data(own: &str, writer: &str) -> Result<()> {
    let is_too_new = |parse: fn(&str) -> Option<Release>| {
        parse(own).zip(parse(writer)).is_some_and(|(own, writer)| writer > own.next())
    };

    if is_too_new(Release::parse) || is_too_new(Release::of_skiff) {
        bail!(
            "its objects were last stored by {writer}, and this is {own}. Use that version, or go back one release at a \
             time"
        );
    }
    Ok(())
}

/// Whether both are Skiff's, and `one` is of a later release.
fn is_later_release(one: &str, other: &str) -> bool {
    Release::of_skiff(one).zip(Release::of_skiff(other)).is_some_and(|(one, other)| one > other)
}

/// Whether the version of Kubernetes or that of Skiff goes down.
fn is_downgrade(from: &str, to: &str) -> bool {
    let (old_kubernetes, old_skiff) = release::split(from);
    let (new_kubernetes, new_skiff) = release::split(to);

    precedence(new_kubernetes) < precedence(old_kubernetes)
        || new_skiff.zip(old_skiff).is_some_and(|(new, old)| precedence(new) < precedence(old))
}

/// Orders versions. As in semver, `0.6.0-dev` comes before `0.6.0`.
fn precedence(version: &str) -> (Vec<u64>, bool) {
    let (numbers, is_final) =
        version.split_once('-').map_or((version, true), |(numbers, _)| (numbers, false));
    let numbers = numbers.split(|letter: char| !letter.is_ascii_digit()).filter_map(|part| part.parse().ok());
    (numbers.collect(), is_final)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_goes_forward_by_small_steps() {
        let cases = [
            ("v1.37.1+skiff-0.1.0", ""),
            ("v1.37.1+skiff-0.2.0", ""),
            ("v1.37.10+skiff-0.1.0", ""),
            ("v1.37.1+skiff-0.2.0-dev", ""),
            ("v1.37.1+skiff-0.3.0", "Skiff 0.1 is too old for 0.3; upgrade to 0.2 first"),
            ("v1.37.1+skiff-0.1.0-dev", "is older"),
            ("v1.37.10+skiff-0.0.1", "is older"),
            ("v1.38.0", ""),
            ("v1.37.0+skiff-0.1.0", "is older than v1.37.1+skiff-0.1.0"),
            ("v1.37.1+skiff-0.0.9", "is older"),
            ("v1.36.9+skiff-0.9.0", "is older"),
            ("v1.39.0", "upgrade to v1.38 first"),
            ("v2.0.0", "one minor version at a time"),
            ("nonsense", "cannot compare"),
        ];
        for (to, wanted) in cases {
            let message = check_upgrade("v1.37.1+skiff-0.1.0", to)
                .err()
                .map(|error| format!("{error:#}"))
                .unwrap_or_default();
            assert!(message.contains(wanted) && message.is_empty() == wanted.is_empty(), "{to}: {message}");
        }
        let node =
            |to| check_node_upgrade(to, "v1.37.1").err().map(|error| error.to_string()).unwrap_or_default();
        assert_eq!((node("v1.37.9"), node("v1.34.0")), (String::new(), String::new()));
        assert!(node("v1.38.0").contains("upgrade the server first"));
        assert!(node("v1.33.0").contains("at most 3 minor versions behind"));
    }

    #[test]
    fn nodes_and_servers_are_at_most_one_release_of_skiff_apart() {
        let [oldest, previous, own] =
            ["0.4.0", "0.5.0", "0.6.0-dev"].map(|own| format!("v1.37.1+skiff-{own}"));
        let is_the_way = |message: &str| message.ends_with("upgrade to 0.5 first");

        for (one, other) in [(&oldest, &own), (&own, &oldest)] {
            assert!(matches!(check_node(one, other), Skew::Refused(message) if is_the_way(&message)));
            assert!(is_the_way(&check_servers(one, other).expect_err("too far apart").to_string()));
        }
        for (one, other) in [(&previous, &own), (&own, &previous)] {
            assert!(matches!(check_node(one, other), Skew::Warned(_)));
            check_servers(one, other).expect("adjacent");
        }

        check_node_upgrade(&previous, &own).expect("the server is ahead");
        let refusal = check_node_upgrade(&own, &previous).expect_err("the node would be ahead");
        assert!(refusal.to_string().ends_with("upgrade the server first"), "{refusal}");
    }

    #[test]
    fn stored_data_may_be_of_any_older_release_or_of_the_next() {
        let opens = |writer| check_stored_data("v1.37.1+skiff-0.5.0", writer).is_ok();

        for writer in ["v1.30.0+skiff-0.1.0", "v1.37.1+skiff-0.5.9", "v1.38.0+skiff-0.6.2", "v1.37.1"] {
            assert!(opens(writer), "{writer}");
        }
        for writer in ["v1.39.0+skiff-0.6.0", "v1.37.1+skiff-0.7.0", "v2.0.0"] {
            assert!(!opens(writer), "{writer}");
        }
    }

    #[test]
    fn node_version_skew_is_limited() {
        let own = "v1.37.1+skiff-0.1.0";
        let cases = [
            ("v1.37.1+skiff-0.1.0", "", ""),
            ("v1.37.9", "", ""),
            ("v1.38.0-alpha.1", "warned", "upgrade the node"),
            ("v1.40.0", "warned", "upgrade the node"),
            ("v1.41.0", "refused", "at most 3 minor versions behind"),
            ("v1.36.2", "warned", "upgrade the server"),
            ("v1.35.0", "refused", "at most 1 minor version ahead"),
            ("v2.37.0", "refused", "behind"),
            ("v1.37+", "", ""),
            ("nonsense", "warned", "cannot compare"),
            ("", "warned", "cannot compare"),
        ];
        for (server, wanted, words) in cases {
            let (kind, message) = match check_node(own, server) {
                Skew::None => ("", String::new()),
                Skew::Warned(message) => ("warned", message),
                Skew::Refused(message) => ("refused", message),
            };
            assert!(kind == wanted && message.contains(words), "{server}: {kind} {message}");
        }
        assert!(matches!(check_node("v1.40.0", "v2.0.0"), Skew::Refused(_)));
    }
}
