//! Switches a cluster's network access on and off.
//!
//! Root's clusters use a veth pair ([`crate::network::internet`]) and others use pasta. Where pasta does not work, the switch
//! itself relays TCP connections, which is enough to pull images. The same relay leads to the open ports of this machine's
//! loopback ([`crate::network::loopback`]).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use host::process::{Daemon, Identity};
use offload::PathExt;
use tokio::net::TcpStream;
use transport::retry::Backoff;

use crate::layout::{BRIDGE, Layout, RESOLVER};
use crate::network::internet::{self, UPLINK};
use crate::network::loopback::Destinations;
use crate::network::proxy;
use crate::owner::{process, user_namespace};
use crate::progress;

/// The switch's port to which packet rules divert the connections that it relays.
pub const RELAY_PORT: u16 = 1080;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const PASTA_TIMEOUT: Duration = Duration::from_secs(10);
/// Fixed addresses keep working when the laptop changes networks. By default pasta would also forward all ports both ways.
const PASTA_OPTIONS: &str = "--foreground --quiet --config-net --ipv4-only --no-map-gw --mtu 1500 \
    --address 169.254.1.2 --netmask 30 --gateway 169.254.1.1 \
    --tcp-ports none --udp-ports none --tcp-ns none --udp-ns none";

/// The resolv.conf with the servers to which the switch forwards queries. An isolated cluster has none.
pub fn upstreams_file(layout: &Layout) -> PathBuf {
    layout.directory.join("upstream-resolv.conf")
}

/// Gives the cluster network access. Idempotent.
pub async fn open(layout: &Layout, switch: Identity) -> Result<()> {
    let subnet = layout.description()?.subnet;
    let mut relayed = vec![];
    if !layout.description()?.is_first_format() {
        relayed.push(format!("ip daddr {}", subnet.host()));
    }

    if !user_namespace::is_inside() {
        internet::open(layout, switch).await?;
    } else if let Err(error) = ensure_pasta(layout, switch).await {
        stop_pasta(layout).await?;
        progress::note(&format!("note: TCP and DNS leave the cluster, but not ping or other UDP: {error:#}"));
        relayed.push(format!("ip daddr != {subnet}"));
    }

    let divert =
        |rule| format!("iifname {BRIDGE} {rule} ip protocol tcp dnat to {}:{RELAY_PORT};", subnet.switch());
    let diversions: String = relayed.iter().map(divert).collect();
    let chains = format!(
        "chain divert {{ type nat hook prerouting priority dstnat; {diversions} }}
         chain translate {{ type nat hook postrouting priority srcnat; oifname {UPLINK} masquerade fully-random; }}
         chain pass {{ type filter hook forward priority filter; policy drop
           iifname {BRIDGE} accept
           ct state established,related accept
         }}"
    );
    replace_rules(switch, &chains).await?;

    if !upstreams_file(layout).is_link() {
        std::os::unix::fs::symlink(RESOLVER, upstreams_file(layout))
            .context("cannot enable DNS forwarding")?;
    }
    Ok(())
}

/// Isolates the cluster, and cuts its open connections. Idempotent.
pub async fn close(layout: &Layout, switch: Option<Identity>) -> Result<()> {
    host::files::remove::remove_tree(&upstreams_file(layout)).context("cannot disable DNS forwarding")?;
    if let Some(switch) = switch {
        let chains = format!(
            "chain to_relay {{ type filter hook input priority filter; tcp dport {RELAY_PORT} drop; }}
             chain from_relay {{ type filter hook output priority filter; tcp sport {RELAY_PORT} drop; }}"
        );
        replace_rules(switch, &chains).await?;
    }

    if user_namespace::is_inside() { stop_pasta(layout).await } else { internet::close(layout).await }
}

async fn replace_rules(switch: Identity, chains: &str) -> Result<()> {
    let script = format!("table ip {UPLINK}; delete table ip {UPLINK}\ntable ip {UPLINK} {{\n{chains}\n}}");
    let target = format!("--target={}", switch.pid);
    let installed = host::process::run("nsenter", &[&target, "--net", "--", "nft", &script]).await;
    installed.map(drop).context("cannot install the switch's packet rules")
}

fn pasta_pid_file(layout: &Layout) -> PathBuf {
    layout.directory.join("pasta.pid")
}

async fn ensure_pasta(layout: &Layout, switch: Identity) -> Result<()> {
    if process::has_link(switch, UPLINK)? {
        return Ok(());
    }

    // One may be left from an earlier switch.
    stop_pasta(layout).await?;
    let program = host::system::access::find_program("pasta").with_context(|| {
        format!("pasta is missing ({})", host::system::distribution::install_command("passt"))
    })?;
    let tun = std::fs::File::options().read(true).write(true).open("/dev/net/tun");
    tun.context("pasta cannot open /dev/net/tun, whose usual mode is 0666")?;

    let pid_file = pasta_pid_file(layout);
    let log = layout.directory.join("pasta.log");
    let pasta = Daemon::new(program, &log)
        .args(PASTA_OPTIONS.split_whitespace())
        // It drops its capabilities first, and may then not open the switch's entries in /proc.
        .stdin(offload::fs::File::open(format!("/proc/{}/ns/net", switch.pid))?)
        .args(["--ns-ifname", UPLINK, "--netns", "/proc/self/fd/0", "--no-netns-quit", "--pid"])
        .args([&pid_file])
        .spawn()?;

    let deadline = tokio::time::Instant::now() + PASTA_TIMEOUT;
    let mut backoff = Backoff::from_millis(2, 50);
    // It writes its PID when the link is configured.
    while !pid_file.stat().is_ok_and(|file| file.len() > 0) {
        if !pasta.is_alive() || tokio::time::Instant::now() > deadline {
            bail!("pasta did not start; see {}", log.display());
        }
        backoff.wait().await;
    }
    Ok(())
}

async fn stop_pasta(layout: &Layout) -> Result<()> {
    let pid_file = pasta_pid_file(layout);
    let ending = ["--pid".to_owned(), pid_file.to_string_lossy().into_owned()];
    process::kill_all(&process::find_own(|words| words.ends_with(&ending))?).await?;
    host::files::remove::remove_tree(&pid_file).context("cannot remove pasta's PID file")
}

/// Connects a diverted connection to its original destination. Runs in this machine's network namespace.
pub async fn relay(client: TcpStream, destinations: Arc<Destinations>) -> Result<()> {
    let original = rustix::net::sockopt::ip_original_dst(&client)?;
    ensure!(client.local_addr()? != SocketAddr::V4(original), "the connection was not diverted");

    match destinations.resolve(original) {
        Ok(targets) => proxy::forward(client, targets, CONNECT_TIMEOUT).await,
        Err(error) => {
            tracing::warn!(reason = format!("{error:#}"), "refused a connection from the cluster");
            proxy::reset(client)
        }
    }
}
