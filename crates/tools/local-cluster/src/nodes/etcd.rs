//! The etcd of a cluster with several servers: one member on each server's node, with certificates from a CA that only
//! this machine holds. Only `skiff cluster start` restarts a member.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, bail};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use host::process::Identity;
use pki::{EtcdPki, write_if_changed};

use crate::layout::subnet::Subnet;
use crate::layout::{self, DATA_DIR, LOCK_TIMEOUT, Layout};

/// The program, as Debian installs it.
const PROGRAM: &str = "etcd";
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// The member's data and certificates, below the node's data directory.
const ETCD_DIR: &str = "etcd";
const CA: &str = "ca.crt";
const MEMBER: &str = "member.pem";
const CLIENT: &str = "client.pem";

/// Starts a node's member, unless it runs.
pub async fn start(layout: &Layout, init: Identity, all_nodes: &[String], node: &str) -> Result<()> {
    let layout::Description { servers, subnet, .. } = layout.description()?;
    let is_member =
        |words: &[String]| words.first().is_some_and(|program| Path::new(program).ends_with(PROGRAM));
    let others = host::process::machines::processes_besides_init(init).context("cannot read /proc")?;
    if others.iter().any(|other| is_member(&other.arguments())) {
        return Ok(());
    }

    // The machine's etcd may have been upgraded or replaced since the cluster last ran.
    let data = layout.data_dir(node).join(ETCD_DIR).join("data");
    managed_etcd::check_installed_etcd(&data)
        .await
        .context("cannot start etcd; put one that fits first in PATH, or delete the cluster")?;

    let number = layout::node_index(all_nodes, node)?;
    write_certificates(layout, number, node)?;

    let log = format!("{DATA_DIR}/etcd.log");
    let words = member_arguments(&layout.name, subnet, &all_nodes[..servers], number);
    let no_proxy = ["NO_PROXY", "no_proxy"].map(|name| (name.to_owned(), "*".to_owned()));
    crate::owner::process::run_daemon(init, &log, words, no_proxy.into())
        .await
        .with_context(|| format!("cannot start etcd on {node}"))
}

/// Renews the certificates that are due. etcd and the servers read the files for every new connection.
pub fn renew(layout: &Layout, servers: &[String]) -> Result<()> {
    for (number, node) in servers.iter().enumerate() {
        if has_certificates(layout, node) {
            write_certificates(layout, number, node)?;
        }
    }
    Ok(())
}

fn has_certificates(layout: &Layout, node: &str) -> bool {
    layout.data_dir(node).join(ETCD_DIR).join(CLIENT).exists()
}

/// Writes a node's etcd certificates, renewing those that expire soon.
fn write_certificates(layout: &Layout, number: usize, node: &str) -> Result<()> {
    let clock = Clock::system();
    let entropy = Entropy::from_os();
    let directory = layout.directory.join("etcd-ca");
    if has_certificates(layout, node) && !directory.join("ca.pem").exists() {
        bail!("{}/ca.pem is missing; restore it from a backup, or delete the cluster", directory.display());
    }

    // The switch and `skiff cluster start` both write these files.
    let own = std::fs::File::open(&layout.directory).context("cannot open the cluster's directory")?;
    let _lock = host::files::lock::acquire_within(own.into(), LOCK_TIMEOUT)
        .context("cannot lock the cluster's directory")?;

    let pki = EtcdPki::load_or_create(&directory, &clock, &entropy).context("cannot load etcd's CA")?;
    let address = IpAddr::V4(layout.description()?.subnet.node(number));
    let member = pki.member(node, address).context("cannot issue etcd's member certificate")?;
    let client = pki.client().context("cannot issue etcd's client certificate")?;

    let node_dir = layout.data_dir(node).join(ETCD_DIR);
    for (file, text) in [(CA, pki.ca_certificate()), (MEMBER, &member), (CLIENT, &client)] {
        write_if_changed(&node_dir.join(file), text).context("cannot write etcd's certificates")?;
    }
    Ok(())
}

fn path_in_node(file: &str) -> String {
    format!("{DATA_DIR}/{ETCD_DIR}/{file}")
}

fn url(subnet: Subnet, number: usize, port: u16) -> String {
    format!("https://{}:{port}", subnet.node(number))
}

fn member_arguments(cluster: &str, subnet: Subnet, members: &[String], number: usize) -> Vec<String> {
    let all =
        members.iter().enumerate().map(|(number, name)| format!("{name}={}", url(subnet, number, PEER_PORT)));
    let all: Vec<String> = all.collect();
    let clients = format!("{},https://127.0.0.1:{CLIENT_PORT}", url(subnet, number, CLIENT_PORT));

    let flags = [
        ("--name", members[number].clone()),
        ("--data-dir", path_in_node("data")),
        ("--listen-peer-urls", url(subnet, number, PEER_PORT)),
        ("--initial-advertise-peer-urls", url(subnet, number, PEER_PORT)),
        ("--listen-client-urls", clients),
        ("--advertise-client-urls", url(subnet, number, CLIENT_PORT)),
        ("--initial-cluster", all.join(",")),
        ("--initial-cluster-token", cluster.to_owned()),
        // The members are on one machine: a lost leader is replaced within a second, split votes included.
        ("--heartbeat-interval", "100".to_owned()),
        ("--election-timeout", "500".to_owned()),
        ("--cert-file", path_in_node(MEMBER)),
        ("--key-file", path_in_node(MEMBER)),
        ("--trusted-ca-file", path_in_node(CA)),
        ("--peer-cert-file", path_in_node(MEMBER)),
        ("--peer-key-file", path_in_node(MEMBER)),
        ("--peer-trusted-ca-file", path_in_node(CA)),
    ];

    let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
    let switches = ["--client-cert-auth", "--peer-client-cert-auth"].map(str::to_owned);
    std::iter::once(PROGRAM.to_owned()).chain(flags).chain(switches).collect()
}

/// A server's etcd flags, with its local member first.
pub fn server_arguments(subnet: Subnet, servers: usize, number: usize) -> Vec<String> {
    let members = (number..servers).chain(0..number).map(|number| url(subnet, number, CLIENT_PORT));
    let members: Vec<String> = members.collect();
    let flags = [
        ("--datastore-endpoint", members.join(",")),
        ("--datastore-cafile", path_in_node(CA)),
        ("--datastore-certfile", path_in_node(CLIENT)),
        ("--datastore-keyfile", path_in_node(CLIENT)),
    ];
    flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_list_all_peers_and_servers_prefer_the_local_one() {
        let members = ["node-1", "node-2", "node-3"].map(str::to_owned);
        let words = member_arguments("dev", Subnet::default(), &members, 1).join(" ");
        let all =
            "node-1=https://172.30.0.2:2380,node-2=https://172.30.0.3:2380,node-3=https://172.30.0.4:2380";
        assert!(words.starts_with("etcd --name node-2 ") && words.contains(all), "{words}");
        assert!(words.contains("--client-cert-auth --peer-client-cert-auth"), "{words}");
        let requested = server_arguments(Subnet::default(), 3, 1);
        let order = "https://172.30.0.3:2379,https://172.30.0.4:2379,https://172.30.0.2:2379";
        assert_eq!(requested[1], order);
    }
}
