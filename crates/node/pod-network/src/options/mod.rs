//! Flags that select the pod network.

mod routing;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use host::network::ip_family::IpFamily;

pub use self::routing::RoutingFlags;
use crate::plan::{Backend, Mode};

/// Flags of a node's pod network.
#[derive(Args, Clone, Debug)]
pub struct BackendFlags {
    /// Unencrypted pod network backend; without either flag, a new cluster uses WireGuard if the kernel has it
    #[arg(long, value_enum, default_value_t = PodNetwork::Vxlan)]
    pod_network: PodNetwork,
    /// Pod network backend by k3s's names: vxlan, host-gw, wireguard-native, or none for a CNI plugin in /etc/cni/net.d and /opt/cni/bin
    #[arg(long, value_parser = parse_flannel_backend, conflicts_with = "pod_network", value_name = "BACKEND")]
    flannel_backend: Option<FlannelBackend>,
    /// Masquerade IPv6 traffic that leaves the pod network; turn it off if the pod CIDR is routed. Defaults to true
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    flannel_ipv6_masq: Option<bool>,
    /// With wireguard-native, call other nodes at their --node-external-ip
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    flannel_external_ip: Option<bool>,
}

/// The mode that a value of `--flannel-backend` selects.
#[derive(Clone, Copy, Debug)]
struct FlannelBackend(Option<Mode>);

fn parse_flannel_backend(text: &str) -> Result<FlannelBackend> {
    match text {
        "vxlan" => Ok(FlannelBackend(Some(Mode::Vxlan))),
        "host-gw" => Ok(FlannelBackend(Some(Mode::Direct))),
        "none" => Ok(FlannelBackend(None)),
        "wireguard-native" => Ok(FlannelBackend(Some(Mode::WireGuard))),
        "wireguard" | "ipsec" => bail!("this backend is retired; use wireguard-native"),
        _ => bail!("must be vxlan, host-gw, wireguard-native or none"),
    }
}

impl BackendFlags {
    /// How Skiff's pod network reaches other nodes; `None` if another CNI plugin provides the network.
    pub fn mode(&self) -> Option<Mode> {
        match self.flannel_backend {
            Some(FlannelBackend(mode)) => mode,
            None => Some(self.pod_network.mode()),
        }
    }

    /// The UDP port of WireGuard, if that is the backend.
    pub fn wireguard_port(&self) -> Option<u16> {
        (self.mode() == Some(Mode::WireGuard)).then_some(crate::wireguard::PORT)
    }

    /// The backend, unless the flags contradict each other.
    pub fn resolve(&self, has_ipv6_pods: bool) -> Result<Backend> {
        let backend = Backend { mode: self.mode(), use_external_ip: self.flannel_external_ip == Some(true) };
        let is_wireguard = backend.mode == Some(Mode::WireGuard);

        if backend.use_external_ip && !is_wireguard {
            bail!(
                "--flannel-external-ip needs --flannel-backend wireguard-native: no other backend authenticates or encrypts"
            );
        }
        if is_wireguard && has_ipv6_pods && self.flannel_ipv6_masq == Some(false) {
            bail!(
                "--flannel-ipv6-masq=false cannot be used with --flannel-backend wireguard-native: nodes accept pod \
                 addresses only through the tunnel, so pods could not reach the addresses of other nodes"
            );
        }
        Ok(backend)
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
            Some((flags.resolve(true).ok()?.mode, flags.unmasqueraded().len()))
        };
        for (line, expected) in [
            ("", Some((Some(Mode::Vxlan), 0))),
            ("--pod-network auto --flannel-ipv6-masq", Some((Some(Mode::Auto), 0))),
            ("--flannel-backend host-gw --flannel-ipv6-masq=false", Some((Some(Mode::Direct), 1))),
            ("--flannel-backend=none", Some((None, 2))),
            ("--flannel-backend=wireguard-native --flannel-external-ip", Some((Some(Mode::WireGuard), 0))),
            ("--flannel-backend=wireguard-native --flannel-ipv6-masq=false", None),
            ("--flannel-backend=ipsec", None),
            ("--flannel-external-ip=false", Some((Some(Mode::Vxlan), 0))),
            ("--flannel-external-ip", None),
            ("--flannel-backend=none --pod-network=vxlan", None),
        ] {
            assert_eq!(parse(line), expected, "{line}");
        }
    }
}
