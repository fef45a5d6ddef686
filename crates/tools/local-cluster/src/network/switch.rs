//! Starts a cluster's switch, and connects nodes to it.

use std::path::Path;

use anyhow::{Context, Result, bail};
use api_client::options::log_variables;
use host::network::links::{self, Change};
use host::notify::Watch;
use host::process::{Daemon, Identity};
use ipnet::IpNet;

use crate::layout::subnet::Subnet;
use crate::layout::{self, BRIDGE, Description, Layout};
use crate::network::{egress, internet};
use crate::owner::process;

/// A node's end of its veth pair.
pub const NODE_LINK: &str = "eth0";

pub fn find_process(layout: &Layout) -> Result<Option<Identity>> {
    let directory = layout.directory.to_string_lossy();
    let is_switch = |words: &[String]| {
        words.get(1..) == Some(&["cluster", "run-switch", &directory].map(str::to_owned)[..])
    };
    Ok(process::find_own(is_switch)?.into_iter().next())
}

/// Starts the switch unless it is running, and sets up egress if the cluster has it.
pub async fn ensure_running(layout: &Layout) -> Result<Identity> {
    let switch = match find_process(layout)? {
        Some(running) => running,
        None => start(layout).await?,
    };
    if layout.description()?.internet {
        egress::open(layout, switch).await?;
    }
    Ok(switch)
}

/// Ends the switch, which releases its ports, and what gives it network access.
pub async fn stop(layout: &Layout) -> Result<()> {
    process::kill_all(find_process(layout)?.as_slice()).await?;
    if layout.description()?.internet {
        egress::close(layout, None).await?;
    }
    Ok(())
}

async fn start(layout: &Layout) -> Result<Identity> {
    let mut watch = Watch::new(&layout.directory).context("cannot watch the cluster's directory")?;
    let program = std::env::current_exe().context("cannot find the running executable")?;
    let log = layout.directory.join("switch.log");
    let words = ["cluster".into(), "run-switch".into(), layout.directory.clone().into_os_string()];

    // Read before the switch starts: it may write the file before this process runs again.
    let port = layout.port_file();
    let before = file_version(&port);
    let switch = Daemon::new(program, &log)
        .args(words)
        .envs(log_variables())
        .spawn()
        .context("cannot start the switch")?;

    let failed = || {
        let output = std::fs::read_to_string(&log).unwrap_or_default();
        format!("the cluster did not start: {}", process::failure_message(&output))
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

pub async fn add_default_route(node: Identity, subnet: Subnet) -> Result<()> {
    links::apply_in(node, [internet::default_route(NODE_LINK, subnet.switch())])
        .await
        .context("cannot add a default route")
}

pub async fn connect(
    switch: Identity,
    number: usize,
    node: Identity,
    description: &Description,
) -> Result<()> {
    let subnet = description.subnet;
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

    let address = IpNet::new(subnet.node(number).into(), 24)?;
    let mut changes = vec![
        Change::SetUp("lo".into()),
        Change::SetMac(NODE_LINK.into(), layout::mac_address(subnet.node(number))),
        Change::ReplaceAddress(NODE_LINK.into(), address),
        Change::SetUp(NODE_LINK.into()),
    ];
    if description.internet {
        changes.push(internet::default_route(NODE_LINK, subnet.switch()));
    }
    links::apply_in(node, changes).await.context("cannot configure the node's address")
}
