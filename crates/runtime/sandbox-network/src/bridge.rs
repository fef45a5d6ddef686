//! The pods' bridge, and a veth pair from it into each sandbox.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use host::network::arp::MacAddress;
use host::network::ip_family::IpFamily;
use host::network::links::{self, BridgedVeth, Change, PROTOCOL_BOOT, PodBridge, Route, RouteSocket, mac_of};
use host::system::tunables::{self, ensure_sysctl};
use ipnet::IpNet;
use offload::fs::File;
use ring::digest;
use serde_json::{Value, json};
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::attachment::POD_INTERFACE;
use crate::config::BridgeConfig;
use crate::error::Error;
use crate::ipam;
use crate::record::{BridgeRecord, PodAddress};

const CARRIER_TIMEOUT: Duration = Duration::from_secs(30);

/// The name of a sandbox's link on the host. NetworkPolicy, statistics and network managers know such links by their prefix.
pub(crate) fn veth_name(sandbox: &str) -> String {
    let hash = digest::digest(&digest::SHA256, sandbox.as_bytes());
    let suffix = hex::encode(&hash.as_ref()[..5]);
    format!("veth{suffix}")
}

/// What the bridge plugin would have printed, for the plugins that follow it.
pub(crate) fn cni_result(record: &BridgeRecord, cni_version: &str, netns: &Path) -> Value {
    let mut ips = Vec::new();
    let mut routes = Vec::new();
    for PodAddress { ip, prefix } in record.addresses.iter().copied() {
        let address = IpNet::new_assert(ip, prefix);
        let family = IpFamily::of(ip);
        let version = family.select("4", "6");
        ips.push(json!({"version": version, "interface": 2, "address": address.to_string(), "gateway": ipam::gateway(address)}));
        routes.push(json!({"dst": family.select("0.0.0.0/0", "::/0")}));
    }

    let mac = record.addresses.iter().map(|address| address.ip).min().map(|ip| mac_of(ip).to_string());
    let pod = json!({"name": POD_INTERFACE, "mac": mac, "sandbox": netns.to_string_lossy()});
    let interfaces = [json!({"name": record.bridge}), json!({"name": record.veth}), pod];
    json!({"cniVersion": cni_version, "interfaces": interfaces, "ips": ips, "routes": routes})
}

/// A veth pair that is configured, but may not pass packets yet.
pub(crate) struct NewPort {
    host: RouteSocket,
    pod: RouteSocket,
    veth: String,
    bridge: String,
    mac: MacAddress,
}

impl NewPort {
    /// Creates the pair, and the bridge if it is missing. Blocks.
    pub fn create(config: &BridgeConfig, record: &BridgeRecord, netns: &Path) -> Result<Self, Error> {
        let namespace = File::open(netns).map_err(Error::file(netns))?;
        let host = RouteSocket::open()?;
        let bridge = PodBridge::new(&config.bridge, &config.subnets);
        bridge.ensure(&host)?;
        enable_forwarding(&config.subnets)?;

        // IPv4 sorts first, and its addresses are the ones that are reused soon.
        let primary = record.addresses.iter().map(|address| address.ip).min();
        let mac = mac_of(primary.ok_or(Error::NoAddress)?);
        let veth = &record.veth;
        host.apply(&[Change::AddBridgedVeth(BridgedVeth {
            name: veth.clone(),
            bridge: config.bridge.clone(),
            mtu: config.mtu,
            peer: POD_INTERFACE.to_owned(),
            peer_mac: mac,
            peer_namespace: namespace.as_raw_fd(),
        })])?;

        // A bridge port needs no address, and must not take a pod for a router.
        set_ipv6_option(veth, "disable_ipv6", 1)?;
        host.apply(&[
            Change::OpenPort(veth.clone()),
            Change::SetUp(veth.clone()),
            bridge.mark_port(veth, config.mtu),
        ])?;

        let configured = links::in_namespace(&namespace, || configure_pod(&record.addresses));
        let pod = configured.map_err(Error::file(netns))??;
        Ok(Self { host, pod, veth: veth.clone(), bridge: config.bridge.clone(), mac })
    }

    /// Waits until packets pass, then tells the neighbours who has the pod's addresses now.
    pub async fn announce(self) -> Result<(), Error> {
        let port = Arc::new(self);
        let deadline = Instant::now() + CARRIER_TIMEOUT;
        let mut backoff = Backoff::from_millis(1, 50);
        loop {
            let port = port.clone();
            match small_code::spawn_blocking(move || port.try_announce()).await? {
                Err(Error::LinkDown(_)) if Instant::now() < deadline => backoff.wait().await,
                outcome => return outcome,
            }
        }
    }

    fn try_announce(&self) -> Result<(), Error> {
        let Self { host, pod, veth, bridge, .. } = self;
        for (socket, link) in [(pod, POD_INTERFACE), (host, veth), (host, bridge)] {
            if !socket.is_running(link)? {
                return Err(Error::LinkDown(link.to_owned()));
            }
        }

        // Setting the MAC address, even to the same one, sends a gratuitous ARP and an unsolicited neighbour advertisement.
        // They matter if the previous owner was attached by a plugin, or had another address in the other family.
        Ok(self.pod.apply(&[Change::SetMac(POD_INTERFACE.to_owned(), self.mac)])?)
    }
}

/// Deletes a veth pair, if it exists. Blocks.
pub(crate) fn delete_port(veth: &str) -> Result<(), Error> {
    Ok(RouteSocket::open()?.apply(&[Change::DeleteLink(veth.to_owned())])?)
}

fn enable_forwarding(subnets: &[IpNet]) -> Result<(), Error> {
    for subnet in subnets {
        let name = host::network::forwarding::sysctl_name(IpFamily::of(subnet.addr()));
        ensure_sysctl(name, 1).map_err(Error::Sysctl)?;
    }
    Ok(())
}

/// Runs in the pod's network namespace.
fn configure_pod(addresses: &[PodAddress]) -> Result<RouteSocket, Error> {
    let link = || POD_INTERFACE.to_owned();
    // In hairpin mode, the pod would receive its own probes for duplicates.
    set_ipv6_option(POD_INTERFACE, "accept_dad", 0)?;

    let mut changes = vec![Change::SetUp("lo".to_owned()), Change::SetUp(link())];
    for PodAddress { ip, prefix } in addresses.iter().copied() {
        if ip.is_ipv4() {
            ensure_sysctl(&format!("net/ipv4/conf/{POD_INTERFACE}/arp_notify"), 1).map_err(Error::Sysctl)?;
        } else {
            set_ipv6_option("lo", "disable_ipv6", 0)?;
            set_ipv6_option(POD_INTERFACE, "disable_ipv6", 0)?;
            set_ipv6_option(POD_INTERFACE, "ndisc_notify", 1)?;
        }

        let address = IpNet::new_assert(ip, prefix);
        let everywhere = IpNet::new_assert(ip, 0).trunc();
        let route = Route { destination: everywhere, gateway: ipam::gateway(address), link: link() };
        changes.push(Change::ReplaceSubnetAddress(link(), address));
        changes.push(Change::ReplaceRoute { route, onlink: false, protocol: PROTOCOL_BOOT });
    }

    let socket = RouteSocket::open()?;
    socket.apply(&changes)?;
    Ok(socket)
}

fn set_ipv6_option(link: &str, option: &str, value: i64) -> Result<(), Error> {
    tunables::set_ipv6_option(link, option, value).map_err(|error| Error::Sysctl(error.into()))
}
