//! LoadBalancer Services without a cloud: the server assigns addresses from a pool, and one elected node answers ARP
//! for each. Without a pool, `servicelb` uses the nodes' own addresses.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use api_client::Context;
use cloud::bare_metal::{BareMetal, BareMetalConfig};
use cloud::service_lb::{Mode, ReservedPort, Settings};
use host::network::arp::{ArpSocket, PacketSocket};

use crate::flags::ServerFlags;

/// The bare-metal provider, if there is a pool. `node` is the server's own address.
pub fn provider(flags: &ServerFlags, node: IpAddr) -> Result<Option<Arc<BareMetal>>> {
    let config = BareMetalConfig { pools: flags.load_balancer_pool.clone() };
    if config.pools.is_empty() {
        return Ok(None);
    }
    let provider = BareMetal::new(&config).context("--load-balancer-pool")?;

    let addressing = &flags.node.addressing;
    let pods = addressing.cluster_cidrs().into_iter().map(|range| ("--cluster-cidr", range.to_string()));
    let services = addressing.service_cidrs().into_iter().map(|range| ("--service-cidr", range.to_string()));
    let vip = flags.serving.control_plane_vip.map(|vip| ("--control-plane-vip", vip.to_string()));
    for (what, range) in pods.chain(services).chain(vip).chain([("the node's own address", node.to_string())])
    {
        // An IPv6 range cannot overlap an IPv4 pool.
        if let Some(pool) = config.overlapping_pool(&range).ok().flatten() {
            bail!("--load-balancer-pool: {pool} overlaps with {what} {range}");
        }
    }
    Ok(Some(Arc::new(provider.addresses_only())))
}

/// `servicelb` leaves the Services to a pool or a cloud provider.
pub fn service_lb(flags: &ServerFlags) -> Settings {
    let mode = if flags.packaged.is_disabled("servicelb") {
        Mode::Off("--disable servicelb")
    } else if !flags.load_balancer_pool.is_empty() {
        Mode::Off("--load-balancer-pool")
    } else if flags.node.cloud.cloud_provider.is_some() {
        Mode::Off("--cloud-provider")
    } else {
        Mode::Default
    };

    let mut settings = Settings::new(mode, flags.serving.https_listen_port);
    if let Some(port) = flags.node.backend.wireguard_port() {
        settings.reserved.push(ReservedPort { protocol: "UDP", port, user: "the pod network" });
    }
    settings
}

/// Answers ARP on `link` for the addresses that this node is elected for, until shutdown.
pub async fn announce(context: Context, node_name: String, link: String) -> Result<()> {
    let open = || PacketSocket::open(&link).map(|socket| Arc::new(socket) as Arc<dyn ArpSocket>);
    kube_proxy::announcer::run(context, kube_proxy::announcer::Config { node_name }, open).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Command, Flags};

    fn made(pool: &[&str]) -> Result<bool, String> {
        let words = ["skiff", "server", "--cluster-cidr", "10.42.0.0/16"].iter().chain(pool);
        let Command::Server(flags) = Flags::parse_from(words).command else { panic!("a server") };
        let made = provider(&flags, IpAddr::from([192, 0, 2, 7]));
        made.map(|provider| provider.is_some()).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn pools_are_checked_before_anything_begins() {
        assert_eq!(made(&[]), Ok(false));
        assert_eq!(made(&["--load-balancer-pool", "192.0.2.8-192.0.2.20,198.51.100.0/24"]), Ok(true));
        for (pool, words) in [
            ("nonsense", "--load-balancer-pool: pool \"nonsense\" is not FIRST-LAST"),
            ("192.0.2.9-192.0.2.8", "--load-balancer-pool: pool \"192.0.2.9-192.0.2.8\" is not"),
            ("192.0.2.8/30,192.0.2.10", "--load-balancer-pool: pools 192.0.2.9-192.0.2.10 and 192.0.2.10"),
            ("192.0.2.0/24", "192.0.2.0/24 overlaps with the node's own address 192.0.2.7"),
            ("10.42.7.1-10.42.7.9", "10.42.7.1-10.42.7.9 overlaps with --cluster-cidr 10.42.0.0/16"),
            ("10.0.0.0/8", "10.0.0.0/8 overlaps with --cluster-cidr 10.42.0.0/16"),
            ("10.43.0.99", "10.43.0.99 overlaps with --service-cidr 10.43.0.0/16"),
        ] {
            let error = made(&["--load-balancer-pool", pool]).expect_err("refused");
            assert!(error.contains(words), "{error}");
        }
    }
}
