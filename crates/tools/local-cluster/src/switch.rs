//! The switch between nodes: a process that holds a network namespace with a bridge. It load-balances the API servers
//! on a loopback port of this machine and on the bridge's address. With `--internet` it also forwards DNS queries.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, RwLock};

use anyhow::{Context, Result, bail};
use api_machinery::entropy::Entropy;
use dns::forward::Upstreams;
use dns::server::Server;
use dns::zone::Zone;
use host::links::{self, Change};
use host::notify::Watch;
use host::process::{Daemon, Identity};
use ipnet::IpNet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::balancer::Balancer;
use crate::internet;
use crate::layout::{self, Layout, SERVER_PORT, SWITCH};

pub const BRIDGE: &str = "cluster0";
/// A node's end of its veth pair.
pub const NODE_LINK: &str = "eth0";
/// The file in which the switch publishes its loopback port.
const PORT: &str = "port";

pub fn run(directory: &Path) -> Result<()> {
    let layout = Layout::at(directory)?;
    let description = layout.description()?;
    // Bound in this machine's network namespace, before this thread leaves it.
    let remembered =
        std::fs::read_to_string(directory.join(PORT)).ok().and_then(|text| text.trim().parse().ok());
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let listener = bind(remembered.unwrap_or(0)).or_else(|_| bind(0)).context("cannot listen on loopback")?;
    listener.set_nonblocking(true).context("cannot listen on loopback")?;
    let port = listener.local_addr().context("cannot listen on loopback")?.port();
    // This runtime's thread stays in this machine's network namespace.
    let host_runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let host_runtime =
        description.internet.then(host_runtime).transpose().context("cannot start the async runtime")?;
    host::network::isolate().context("cannot create a network namespace")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot start the async runtime")?;
    runtime.block_on(create_bridge())?;
    if let Some(host_runtime) = &host_runtime {
        runtime.block_on(internet::prepare_switch(BRIDGE))?;
        // Listens in the switch's namespace, and queries from this machine's.
        host_runtime.block_on(forward_dns())?;
    }
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener).context("cannot listen on loopback")?;
        let bridge_listener = tokio::net::TcpListener::bind((SWITCH, SERVER_PORT)).await;
        let bridge_listener = bridge_listener.context("cannot listen on the bridge")?;
        let port_written =
            host::files::write_atomic(&directory.join(PORT), port.to_string().as_bytes(), 0o600);
        port_written.context("cannot write the switch's port file")?;
        let servers = (0..description.servers).map(|number| IpAddr::V4(layout::node_address(number)));
        let balancer = Balancer::new(servers, SERVER_PORT);
        tokio::select! {
            outcome = balancer.run(vec![listener, bridge_listener]) => outcome,
            never = crate::renewal::run(&layout, &description.nodes[..description.servers]) => match never {},
        }
    })
}

async fn create_bridge() -> Result<()> {
    let changes = [
        Change::SetUp("lo".into()),
        Change::AddBridge(BRIDGE.into()),
        Change::ReplaceAddress(BRIDGE.into(), IpNet::new(SWITCH.into(), 24)?),
        Change::SetUp(BRIDGE.into()),
    ];
    links::apply(changes).await.context("cannot create the bridge")
}

async fn forward_dns() -> Result<()> {
    let listen = SocketAddr::from((SWITCH, 53));
    let upstreams = Upstreams::of_this_machine(SWITCH.into());
    let config = dns::Config { listen, domain: String::from("cluster.local"), upstreams };
    let zone = Arc::new(RwLock::new(Arc::new(Zone::unsynced(&config.domain))));
    let server = Server::bind(&config, zone, Entropy::from_os()).await?;
    server.start(&TaskTracker::new(), &CancellationToken::new());
    Ok(())
}

/// The port on this machine, if the switch ever ran.
pub fn port(layout: &Layout) -> Option<u16> {
    std::fs::read_to_string(layout.directory.join(PORT)).ok()?.trim().parse().ok()
}

pub fn find_process(layout: &Layout) -> Result<Option<Identity>> {
    let directory = layout.directory.to_string_lossy();
    let is_switch = |words: &[String]| {
        words.get(1..) == Some(&["cluster", "run-switch", &directory].map(str::to_owned)[..])
    };
    Ok(host::machines::find_processes(is_switch).context("cannot read /proc")?.into_iter().next())
}

/// Starts the switch unless it is running, and sets up egress if the cluster has it.
pub async fn ensure_running(layout: &Layout) -> Result<Identity> {
    let switch = match find_process(layout)? {
        Some(running) => running,
        None => start(layout).await?,
    };
    if layout.description()?.internet {
        internet::open(layout, switch).await?;
    }
    Ok(switch)
}

async fn start(layout: &Layout) -> Result<Identity> {
    let mut watch = Watch::new(&layout.directory).context("cannot watch the cluster's directory")?;
    let program = std::env::current_exe().context("cannot find the running executable")?;
    let log = layout.directory.join("switch.log");
    let words = ["cluster".into(), "run-switch".into(), layout.directory.clone().into_os_string()];
    // Read before the switch starts: it may write the file before this process runs again.
    let port = layout.directory.join(PORT);
    let before = file_version(&port);
    let switch = Daemon::new(program, &log).args(words).spawn().context("cannot start the switch")?;
    let failed = || {
        let words = std::fs::read_to_string(&log).unwrap_or_default();
        format!("the switch did not start: {}", words.trim())
    };
    while file_version(&port) == before {
        tokio::select! {
            seen = watch.changed() => seen.context("cannot watch the cluster's directory")?,
            ended = switch.exited() => {
                ended.context("cannot wait for the switch")?;
                bail!(failed());
            }
        }
    }
    Ok(switch)
}

/// Changes whenever the file is rewritten.
fn file_version(path: &Path) -> Option<(u64, std::time::SystemTime)> {
    use std::os::unix::fs::MetadataExt;
    let found = std::fs::metadata(path).ok()?;
    Some((found.ino(), found.modified().ok()?))
}

/// The switch's end of a node's veth pair.
pub fn link_name(number: usize) -> String {
    format!("node{}", number + 1)
}

pub async fn connect(switch: Identity, number: usize, node: Identity, internet: bool) -> Result<()> {
    let link = link_name(number);
    // The kernel removes the links of a killed node or switch in the background, possibly seconds after its last process.
    links::apply_in(node, [Change::DeleteLink(NODE_LINK.into())]).await.context("cannot unplug the node")?;
    let port = [
        Change::DeleteLink(link.clone()),
        Change::AddVeth { name: link.clone(), peer: NODE_LINK.into(), peer_pid: node.pid.try_into()? },
        Change::SetMaster(link.clone(), Some(BRIDGE.into())),
        Change::SetUp(link),
    ];
    links::apply_in(switch, port).await.context("cannot connect the node to the switch")?;
    let address = IpNet::new(layout::node_address(number).into(), 24)?;
    let mut changes = vec![
        Change::SetUp("lo".into()),
        Change::ReplaceAddress(NODE_LINK.into(), address),
        Change::SetUp(NODE_LINK.into()),
    ];
    changes.extend(internet.then(|| internet::default_route(NODE_LINK, SWITCH)));
    links::apply_in(node, changes).await.context("cannot configure the node's address")
}
