//! The ports and directories that a cluster shares with this machine, in Docker's notation.

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

/// A volume at or above one of these would hide what a node runs on, or make nodes share their state.
const RESERVED_PATHS: [&str; 7] =
    ["/dev", "/etc", "/proc", "/run/skiff", "/sys", "/usr/bin", "/var/lib/skiff/agent"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    pub listen: SocketAddr,
    /// The port of a LoadBalancer Service, or of the nodes.
    pub target: u16,
}

impl PublishedPort {
    pub fn parse(text: &str) -> Result<Self> {
        // k3d's suffix selects what happens here anyway.
        let plain = text.trim().trim_end_matches("@loadbalancer").trim_end_matches("/tcp");
        ensure!(!plain.ends_with("/udp"), "invalid port {text:?}: only TCP ports can be published");
        let (listen, target) = plain.rsplit_once(':').unwrap_or((plain, plain));
        let parsed = parse_listen_address(listen).ok().zip(target.parse::<NonZeroU16>().ok());
        parsed.map(|(listen, target)| Self { listen, target: target.get() }).with_context(|| {
            format!("invalid port {text:?}: write [ADDRESS:]PORT:CLUSTER_PORT, such as 8080:80")
        })
    }
}

/// Parses `[ADDRESS:]PORT`. The default is loopback, so that nothing is exposed to the network unasked.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr> {
    let address = match text.trim().trim_start_matches("localhost:").parse::<u16>() {
        Ok(port) => Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port))),
        Err(_) => text.trim().parse().ok(),
    };
    address
        .filter(|address| address.port() != 0)
        .with_context(|| format!("invalid port {text:?}: write [ADDRESS:]PORT, with a port from 1 to 65535"))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// A directory or file of this machine.
    pub source: PathBuf,
    /// Its path on every node.
    pub target: PathBuf,
    pub read_only: bool,
}

impl Volume {
    /// Parses `SOURCE[:TARGET][:ro]`. A relative source starts at `base`.
    pub fn parse(text: &str, base: &Path) -> Result<Self> {
        let mut parts: Vec<&str> = text.trim_end_matches("@all").split(':').collect();
        let read_only = parts.pop_if(|last| matches!(*last, "ro" | "rw")) == Some("ro");
        if !matches!(parts.len(), 1 | 2) || parts.contains(&"") {
            bail!("invalid volume {text:?}: write PATH[:NODE_PATH][:ro], such as ./data:/mnt/data");
        }
        let given = resolve_path(parts[0], base);
        let source = given.canonicalize().with_context(|| format!("cannot share {}", given.display()))?;
        let target = parts.get(1).map_or_else(|| source.clone(), PathBuf::from);
        ensure!(
            target.is_absolute() && !target.components().any(|part| part == Component::ParentDir),
            "invalid volume {text:?}: the path on the nodes must be absolute, without \"..\""
        );
        if let Some(reserved) = RESERVED_PATHS.iter().find(|path| Path::new(path).starts_with(&target)) {
            bail!(
                "invalid volume {text:?}: each node needs its own {reserved}; choose a path such as /mnt/data"
            );
        }
        Ok(Self { source, target, read_only })
    }
}

/// Expands `~/`, which no shell does in a file or after `--flag=`.
pub fn resolve_path(text: &str, base: &Path) -> PathBuf {
    match text.strip_prefix("~/").zip(std::env::var_os("HOME")) {
        Some((rest, home)) => Path::new(&home).join(rest),
        None => base.join(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_listen_on_loopback_unless_an_address_is_given() {
        for (text, listen, target) in [
            ("8080:80", "127.0.0.1:8080", 80),
            ("3000", "127.0.0.1:3000", 3000),
            ("0.0.0.0:8443:443/tcp", "0.0.0.0:8443", 443),
            ("[::1]:8080:80@loadbalancer", "[::1]:8080", 80),
        ] {
            let expected = PublishedPort { listen: listen.parse().expect(listen), target };
            assert_eq!(PublishedPort::parse(text).expect(text), expected);
        }
        for bad in ["", "0:80", "80:0", "70000:80", "53:53/udp", "web:80", "0.0.0.0:80", "1-9:1-9"] {
            assert!(PublishedPort::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn volumes_exist_and_hide_nothing_that_a_node_needs() {
        let base = Path::new("/usr");
        let expected = Volume { source: "/usr/share".into(), target: "/mnt/a".into(), read_only: true };
        assert_eq!(Volume::parse("./share:/mnt/a:ro", base).expect("valid"), expected);
        assert_eq!(Volume::parse("share", base).expect("valid").target, expected.source);
        for bad in ["", ":/a", "missing:/a", "share:a", "share:/", "share:/var", "share:/a/..", "share:/a:z"]
        {
            assert!(Volume::parse(bad, base).is_err(), "{bad}");
        }
    }
}
