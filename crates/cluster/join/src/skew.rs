//! The version skew policy between a node and its control plane. Pure.
//!
//! Skewed versions interoperate because nodes patch their status, and the API keeps the fields that a client did not
//! send.

/// Minor versions that a node may be behind its control plane, as upstream.
const MAX_MINORS_BEHIND: u32 = 3;
/// Minor versions that a node may be ahead, for an upgrade that began with the nodes.
const MAX_MINORS_AHEAD: u32 = 1;

/// The result of a version skew check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Skew {
    /// The minor versions are equal.
    None,
    /// Supported, with a warning.
    Warned(String),
    /// Unsupported.
    Refused(String),
}

/// Checks the skew between a node's and a server's version, such as `v1.37.1`.
pub fn check_node(node: &str, server: &str) -> Skew {
    let (Some(own), Some(theirs)) = (minor(node), minor(server)) else {
        return Skew::Warned(format!("cannot compare node version {node} with server version {server}"));
    };
    let apart = format!("this node has version {node} and its server has {server}");
    match (own.0 == theirs.0).then_some((own.1, theirs.1)) {
        Some((own, theirs)) if own == theirs => Skew::None,
        Some((own, theirs)) if own > theirs && own - theirs <= MAX_MINORS_AHEAD => {
            Skew::Warned(format!("{apart}: upgrade the server, which should never be older than its nodes"))
        }
        Some((own, theirs)) if own < theirs && theirs - own <= MAX_MINORS_BEHIND => {
            Skew::Warned(format!("{apart}: upgrade the node"))
        }
        Some((own, theirs)) if own > theirs => Skew::Refused(format!(
            "{apart}: a node may be at most {MAX_MINORS_AHEAD} minor version ahead; upgrade the server first"
        )),
        _ => Skew::Refused(format!(
            "{apart}: a node may be at most {MAX_MINORS_BEHIND} minor versions behind; install a newer version on this node"
        )),
    }
}

/// Allows an upgrade to the same or a newer version that skips no minor version. Servers of one cluster may differ by
/// as much.
pub fn upgrade(from: &str, to: &str) -> Result<(), String> {
    let (Some(old), Some(new)) = (minor(from), minor(to)) else {
        return Err(format!("cannot compare versions {from} and {to}"));
    };
    if numbers(to) < numbers(from) {
        return Err(format!("{to} is older than {from}, which is installed; downgrades are not supported"));
    }
    if old.0 != new.0 || new.1 - old.1 > 1 {
        return Err(format!(
            "from {from} to {to}: one minor version at a time; upgrade to v{}.{} first",
            old.0,
            old.1 + 1
        ));
    }
    Ok(())
}

/// Allows a node's upgrade if the skew is supported and the node does not become newer than its server.
pub fn node_upgrade(to: &str, server: &str) -> Result<(), String> {
    match check_node(to, server) {
        Skew::Refused(words) => Err(words),
        _ if minor(to) > minor(server) => {
            Err(format!("{to} is newer than the server's {server}: upgrade the server first"))
        }
        _ => Ok(()),
    }
}

/// All numbers of a version, for ordering.
fn numbers(version: &str) -> Vec<u64> {
    version.split(|letter: char| !letter.is_ascii_digit()).filter_map(|part| part.parse().ok()).collect()
}

fn minor(version: &str) -> Option<(u32, u32)> {
    let (major, rest) = version.strip_prefix('v').unwrap_or(version).split_once('.')?;
    let end = rest.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len());
    Some((major.parse().ok()?, rest[..end].parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_goes_forward_by_small_steps() {
        let cases = [
            ("v1.37.1+skiff-0.1.0", ""),
            ("v1.37.1+skiff-0.2.0", ""),
            ("v1.37.10+skiff-0.0.1", ""),
            ("v1.38.0", ""),
            ("v1.37.0+skiff-0.1.0", "is older than v1.37.1+skiff-0.1.0"),
            ("v1.37.1+skiff-0.0.9", "is older"),
            ("v1.36.9+skiff-0.9.0", "is older"),
            ("v1.39.0", "upgrade to v1.38 first"),
            ("v2.0.0", "one minor version at a time"),
            ("nonsense", "cannot compare"),
        ];
        for (to, wanted) in cases {
            let message = upgrade("v1.37.1+skiff-0.1.0", to).err().unwrap_or_default();
            assert!(message.contains(wanted) && message.is_empty() == wanted.is_empty(), "{to}: {message}");
        }
        let node = |to| node_upgrade(to, "v1.37.1").err().unwrap_or_default();
        assert_eq!((node("v1.37.9"), node("v1.34.0")), (String::new(), String::new()));
        assert!(node("v1.38.0").contains("upgrade the server first"));
        assert!(node("v1.33.0").contains("at most 3 minor versions behind"));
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
