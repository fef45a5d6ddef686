//! The flag that opens the pod and Service CIDRs to machines that are no nodes.

use anyhow::{Context as _, Result};
use clap::Args;
use host::network::ip_family::IpFamily;
use ipnet::IpNet;

use super::BackendFlags;
use crate::access::Clients;
use crate::plan::Mode;

/// Who may reach what is not published.
#[derive(Args, Clone, Debug)]
pub struct RoutingFlags {
    /// Networks that may reach pod IPs, cluster IPs and the cluster DNS by a route through a node, separated by commas. By
    /// default only pods and nodes can. Agents take it from their server
    #[arg(long, value_delimiter = ',', value_parser = parse_network, value_name = "CIDR")]
    allow_routing_from: Vec<IpNet>,
}

fn parse_network(text: &str) -> Result<IpNet> {
    let text = text.trim();
    let network = host::network::parse_cidr(text).or(text.parse::<std::net::IpAddr>().ok().map(IpNet::from));
    Ok(network.context("must be a CIDR such as 192.0.2.0/24, or an address")?.trunc())
}

impl RoutingFlags {
    /// Who is admitted besides pods and nodes.
    pub fn clients(&self, backend: &BackendFlags, has_cloud_provider: bool) -> Clients {
        let routed = match backend.mode() {
            None => {
                if !self.allow_routing_from.is_empty() {
                    tracing::warn!(
                        "--allow-routing-from has no effect with --flannel-backend=none: the CNI plugin decides who reaches its pods"
                    );
                }
                IpFamily::ALL.into()
            }
            // A cloud's network carries direct routes only if it has them too, and its load balancers may use them.
            Some(Mode::Direct) if has_cloud_provider => IpFamily::ALL.into(),
            Some(_) => backend.unmasqueraded(),
        };
        Clients { allowed: self.allow_routing_from.clone(), routed }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        backend: BackendFlags,
        #[command(flatten)]
        routing: RoutingFlags,
    }

    fn clients(line: &str, has_cloud_provider: bool) -> Option<Clients> {
        let command = Command::try_parse_from(["skiff"].into_iter().chain(line.split_whitespace())).ok()?;
        Some(command.routing.clients(&command.backend, has_cloud_provider))
    }

    #[test]
    fn only_a_pod_cidr_that_is_routed_outside_the_cluster_is_open() {
        for (line, has_cloud_provider, expected) in [
            ("--flannel-backend vxlan", true, &[][..]),
            ("--flannel-backend host-gw", false, &[]),
            ("--flannel-backend host-gw", true, &IpFamily::ALL),
            ("--flannel-backend vxlan --flannel-ipv6-masq=false", false, &[IpFamily::V6]),
        ] {
            assert_eq!(clients(line, has_cloud_provider).unwrap().routed, expected, "{line}");
        }
    }

    #[test]
    fn networks_and_addresses_are_accepted() {
        let allowed = clients("--allow-routing-from 192.0.2.7/24,fd00::1", false).unwrap().allowed;
        assert_eq!(allowed, ["192.0.2.0/24", "fd00::1/128"].map(|text| text.parse::<IpNet>().unwrap()));
        assert!(clients("--allow-routing-from lan", false).is_none());
    }
}
