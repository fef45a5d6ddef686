//! Flags that select the pod network.

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use host::ip_family::IpFamily;

use crate::plan::Mode;

/// Flags of a node's pod network.
#[derive(Args, Clone, Debug)]
pub struct BackendFlags {
    /// Pod network backend
    #[arg(long, value_enum, default_value_t = PodNetwork::Vxlan)]
    pod_network: PodNetwork,
    /// Pod network backend by k3s's names: vxlan, host-gw, or none for a CNI plugin in /etc/cni/net.d and /opt/cni/bin
    #[arg(long, value_parser = parse_flannel_backend, conflicts_with = "pod_network", value_name = "BACKEND")]
    flannel_backend: Option<FlannelBackend>,
    /// Masquerade IPv6 traffic that leaves the pod network; turn it off if the pod CIDR is routed. Defaults to true
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    flannel_ipv6_masq: Option<bool>,
}

/// The mode that a value of `--flannel-backend` selects.
#[derive(Clone, Copy, Debug)]
struct FlannelBackend(Option<Mode>);

fn parse_flannel_backend(text: &str) -> Result<FlannelBackend> {
    match text {
        "vxlan" => Ok(FlannelBackend(Some(Mode::Vxlan))),
        "host-gw" => Ok(FlannelBackend(Some(Mode::Direct))),
        "none" => Ok(FlannelBackend(None)),
        "wireguard-native" | "wireguard" | "ipsec" => {
            bail!("Skiff's pod network does not encrypt; use none, and install a CNI plugin that does")
        }
        _ => bail!("must be vxlan, host-gw or none"),
    }
}

impl BackendFlags {
    /// How Skiff's pod network reaches other nodes; `None` if another CNI plugin provides the network.
    pub fn mode(&self) -> Option<Mode> {
        self.flannel_backend.map_or(Some(self.pod_network.mode()), |backend| backend.0)
    }

    /// The families whose pod egress Skiff does not masquerade.
    pub fn unmasqueraded(&self) -> Vec<IpFamily> {
        match (self.mode(), self.flannel_ipv6_masq) {
            (None, Some(true)) => {
                tracing::warn!("--flannel-ipv6-masq has no effect with --flannel-backend=none");
                IpFamily::ALL.into()
            }
            (None, _) => IpFamily::ALL.into(),
            (Some(_), Some(false)) => vec![IpFamily::V6],
            (Some(_), _) => Vec::new(),
        }
    }
}

/// The pod network backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodNetwork {
    /// VXLAN encapsulation
    Vxlan,
    /// Direct routes; all nodes must share a layer 2 network
    Direct,
    /// Direct routes to nodes on the same layer 2 network, VXLAN to others
    Auto,
}

impl PodNetwork {
    /// The mode that this value selects.
    pub fn mode(self) -> Mode {
        match self {
            Self::Vxlan => Mode::Vxlan,
            Self::Direct => Mode::Direct,
            Self::Auto => Mode::Auto,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        flags: BackendFlags,
    }

    #[test]
    fn either_flag_selects_the_backend() {
        let parse = |line: &str| {
            let flags =
                Command::try_parse_from(["skiff"].into_iter().chain(line.split_whitespace())).ok()?.flags;
            Some((flags.mode(), flags.unmasqueraded().len()))
        };
        for (line, expected) in [
            ("", Some((Some(Mode::Vxlan), 0))),
            ("--pod-network auto --flannel-ipv6-masq", Some((Some(Mode::Auto), 0))),
            ("--flannel-backend host-gw --flannel-ipv6-masq=false", Some((Some(Mode::Direct), 1))),
            ("--flannel-backend=none", Some((None, 2))),
            ("--flannel-backend=wireguard-native", None),
            ("--flannel-backend=none --pod-network=vxlan", None),
        ] {
            assert_eq!(parse(line), expected, "{line}");
        }
    }
}
