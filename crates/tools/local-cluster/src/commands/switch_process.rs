//! The switch's process. It holds a network namespace with the nodes' bridge, and serves what joins the cluster to this
//! machine: the API servers' load balancer, published ports, the registry, DNS and the egress relay.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use api_machinery::entropy::Entropy;
use dns::forward::Upstreams;
use dns::server::Server;
use dns::zone::Zone;
use futures::FutureExt;
use host::network::links::{self, Change};
use ipnet::IpNet;
use offload::RwLock;
use small_code::SpawnBoxedInSet;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::reservation::{self, DetachedListener};

use crate::layout::subnet::Subnet;
use crate::layout::{self, BRIDGE, Description, Layout, SERVER_PORT};
use crate::network::balancer::Balancer;
use crate::network::loopback::Destinations;
use crate::network::published_ports::Listener;
use crate::network::{egress, kubeconfig, proxy, published_ports, registry};
use crate::nodes::renewal;
use crate::owner::process;

pub const MAX_OPEN_FILES: u64 = 65536;

/// The sockets in this machine's network namespace.
pub struct HostListeners {
    api: DetachedListener,
    registry: Option<DetachedListener>,
    published: Vec<Listener>,
}

impl HostListeners {
    pub fn bind(layout: &Layout, description: &Description) -> Result<Self> {
        transport::fair::raise_open_file_limit(MAX_OPEN_FILES);
        let on_loopback = |port| proxy::listen((Ipv4Addr::LOCALHOST, port).into());
        let published = description.ports.iter().map(Listener::bind);
        Ok(Self {
            published: published.collect::<Result<_>>()?,
            registry: description.registry_port.map(on_loopback).transpose()?,
            api: match description.api_address {
                Some(address) => proxy::listen(address)?,
                None => on_loopback(layout.api_port().unwrap_or(0)).or_else(|_| on_loopback(0))?,
            },
        })
    }

    /// On a machine that is also a node, waits until no Service of that cluster can take the TCP ports.
    async fn wait_until_protected(&self) -> Result<()> {
        if !reservation::has_guard()? {
            return Ok(());
        }

        let published = self.published.iter().filter_map(|listener| match listener {
            Listener::Tcp(listener, _) => Some(listener),
            Listener::Udp(..) => None,
        });
        for listener in published.chain(&self.registry).chain([&self.api]) {
            let address = listener.local_addr()?;
            listener.wait_until_protected().await.with_context(|| format!("cannot listen on {address}"))?;
        }
        Ok(())
    }
}

pub fn run(directory: &Path) -> Result<()> {
    let layout = Layout::at(directory)?;
    let description = layout.description()?;
    let listeners = HostListeners::bind(&layout, &description)?;
    process::block_on(listeners.wait_until_protected())?;

    // This runtime's thread stays in this machine's network namespace, which the main thread then leaves.
    let host_runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let host_runtime = host_runtime.context("cannot start the async runtime")?;
    host::network::isolate().context("cannot create a network namespace")?;

    process::block_on(create_bridge(description.subnet))?;
    let _relay = host_runtime.block_on(start_outbound_services(&layout, &description))?;
    process::block_on(serve_inbound(&layout, &description, listeners))
}

async fn create_bridge(subnet: Subnet) -> Result<()> {
    let changes = [
        Change::SetUp("lo".into()),
        Change::AddBridge(BRIDGE.into()),
        // A bridge otherwise takes the lowest address of its ports, and so changes it as nodes come and go.
        Change::SetMac(BRIDGE.into(), layout::mac_address(subnet.switch())),
        Change::ReplaceAddress(BRIDGE.into(), IpNet::new(subnet.switch().into(), 24)?),
        Change::ReplaceAddress(BRIDGE.into(), IpNet::new(subnet.host().into(), 24)?),
        Change::SetUp(BRIDGE.into()),
    ];
    links::apply(changes).await.context("cannot create the bridge")?;

    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("cannot set net.ipv4.ip_forward")?;
    // Traffic between nodes must bypass the switch's packet rules.
    let bridged = Path::new("/proc/sys/net/bridge/bridge-nf-call-iptables");
    if bridged.exists() {
        std::fs::write(bridged, "0").context("cannot disable bridge-nf-call-iptables")?;
    }
    Ok(())
}

/// Listens in the switch's namespace. The spawned tasks connect from this machine's.
async fn start_outbound_services(layout: &Layout, description: &Description) -> Result<JoinSet<()>> {
    let subnet = description.subnet;
    let listen = SocketAddr::from((subnet.switch(), 53));
    let upstreams =
        Upstreams::File { path: egress::upstreams_file(layout), except: vec![subnet.switch().into()] };
    let config = dns::Config { listen, domain: String::from("cluster.local"), upstreams };
    let zone = Zone::unsynced(&config.domain).with_nodes(description.fixed_names());
    let server = Server::bind(&config, Arc::new(RwLock::new(Arc::new(zone))), Entropy::from_os()).await?;
    server.start(&TaskTracker::new(), &CancellationToken::new());

    let listener = reservation::bind((subnet.switch(), egress::RELAY_PORT).into())
        .await
        .context("cannot listen on the bridge")?;
    let destinations = Arc::new(Destinations::new(layout, description));
    let mut relay = JoinSet::new();
    relay.spawn_boxed(async move {
        let relay = |client| egress::relay(client, destinations.clone()).boxed();
        match proxy::serve(listener, proxy::MAX_CONNECTIONS, relay).await {}
    });
    Ok(relay)
}

async fn serve_inbound(layout: &Layout, description: &Description, listeners: HostListeners) -> Result<()> {
    let subnet = description.subnet;
    let port = listeners.api.local_addr()?.port();
    let api_listeners = vec![
        listeners.api.attach()?,
        reservation::bind((subnet.switch(), SERVER_PORT).into())
            .await
            .context("cannot listen on the bridge")?,
        // So that this machine's kubeconfig also works in the switch.
        reservation::bind((Ipv4Addr::LOCALHOST, port).into()).await.context("cannot listen on loopback")?,
    ];

    kubeconfig::set_port(layout, port)?;
    // The command that started the switch waits for this file.
    host::files::write_atomic(&layout.port_file(), port.to_string().as_bytes(), 0o600)
        .context("cannot write the switch's port file")?;

    let servers = (0..description.servers).map(|number| IpAddr::V4(subnet.node(number)));
    tokio::select! {
        outcome = Balancer::new(servers, SERVER_PORT).run(api_listeners) => outcome,
        outcome = published_ports::serve(layout, listeners.published) => outcome,
        outcome = registry::serve(layout, listeners.registry) => outcome,
        never = crate::nodes::logs::keep_rotating(layout) => match never {},
        never = renewal::run(layout, &description.nodes[..description.servers]) => match never {},
    }
}
