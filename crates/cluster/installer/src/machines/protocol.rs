//! The requests to a machine. All are POSTs that may be repeated, and have their arguments in the path, where the audit log
//! shows them. The two ends have different versions, so operations and fields may only be added.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::binary::parse_digest;

/// The largest binary that a machine accepts.
pub const MAX_BINARY_BYTES: u64 = 512 << 20;
/// The longest `--timeout`, in seconds.
pub const MAX_TIMEOUT: u64 = 24 * 3600;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Returns a [`Status`].
    Status,
    /// Writes the body into the staged binary, which will have `size` bytes. Offset 0 begins a new one.
    Write { offset: u64, size: u64 },
    /// Checks the digest of the staged binary, and returns its version.
    Verify { digest: String },
    /// Removes the staged binary.
    Discard,
    /// Starts the upgrade to the staged binary, and does not wait for it.
    Start { digest: String, timeout: u64 },
}

impl Operation {
    pub fn parse(path: &str) -> Option<Operation> {
        Some(match path.split('/').collect::<Vec<_>>()[..] {
            ["status"] => Operation::Status,
            ["write", offset, size] => {
                Operation::Write { offset: offset.parse().ok()?, size: size.parse().ok()? }
            }
            ["verify", digest] => Operation::Verify { digest: parse_digest(digest).ok()? },
            ["discard"] => Operation::Discard,
            ["start", digest, timeout] => Operation::Start {
                digest: parse_digest(digest).ok()?,
                timeout: timeout.parse().ok().filter(|timeout| *timeout <= MAX_TIMEOUT)?,
            },
            _ => return None,
        })
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Operation::Status => write!(out, "status"),
            Operation::Write { offset, size } => write!(out, "write/{offset}/{size}"),
            Operation::Verify { digest } => write!(out, "verify/{digest}"),
            Operation::Discard => write!(out, "discard"),
            Operation::Start { digest, timeout } => write!(out, "start/{digest}/{timeout}"),
        }
    }
}

/// What a machine reports about itself.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub version: String,
    /// As Kubernetes names it, such as `amd64`.
    pub architecture: String,
    /// The SHA-256 of the running binary. Absent if a restart might run another.
    pub digest: Option<String>,
    /// Why it cannot be upgraded in this way.
    pub obstacle: Option<String>,
    pub is_upgrading: bool,
    /// The error of its last upgrade since the boot.
    pub failure: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_operations_are_parsed() {
        let digest = "0f".repeat(32);
        for path in ["status", "write/0/7", "verify/DIGEST", "discard", "start/DIGEST/120"] {
            let path = path.replace("DIGEST", &digest);
            assert_eq!(Operation::parse(&path).expect(&path).to_string(), path);
        }
        for path in
            ["", "status/", "write/-1/7", "write/0", "verify/..", "start/--help/1", "start/DIGEST/86401"]
        {
            assert_eq!(Operation::parse(&path.replace("DIGEST", &digest)), None, "{path}");
        }
    }
}
