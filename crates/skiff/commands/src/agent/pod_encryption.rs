//! Whether a cluster encrypts its pod traffic, if no flag says so. Its first server chooses once, and every later start
//! follows the record of that. A node that cannot follow is refused before it registers.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use api_client::Api;
use data_dir::layout::CA;
use k8s_openapi::api::core::v1::Node;
use offload::PathExt;
use pod_network::Mode;
use pod_network::plan::{PROTOCOL, VXLAN_PORT};
use pod_network::wireguard::PORT;
use preflight::{Finding, Setup, WireGuardObstacle};
use settings::cluster::{BackendSource, ClusterSettings};
use settings::recorded::Recorded;

use crate::flags::{NodeFlags, ServerFlags};

const USE_WIREGUARD: &str = "--flannel-backend=wireguard-native";
const USE_VXLAN: &str = "--flannel-backend vxlan";
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// How a server came to its pod network.
pub enum Choice {
    /// By its flags, or from its cluster.
    Settled,
    /// It creates a cluster with WireGuard.
    WireGuard,
    /// It creates a cluster with VXLAN.
    Vxlan(WireGuardObstacle),
}

/// Completes a server's flags with the settings of its cluster. `learned` are those that it got at its join.
pub fn adopt_settings(flags: &mut ServerFlags, learned: BTreeMap<String, String>) -> Result<()> {
    let data_dir = flags.node.data_dir.clone();
    flags.node = ClusterSettings::adopt(&flags.node, learned, &data_dir)?;
    flags.node.data_dir = data_dir;
    Ok(())
}

/// Adds WireGuard to the flags of a server that creates a cluster, if it works here. Writes nothing.
pub async fn choose(flags: &mut ServerFlags) -> Result<Choice> {
    if BackendSource::of(&flags.node) == BackendSource::Flag || !creates_cluster(flags)? {
        return Ok(Choice::Settled);
    }

    let mut encrypted = flags.node.with(vec![USE_WIREGUARD.into()])?;
    // Routed IPv6 pods rule it out.
    if encrypted.pod_network().is_err() {
        return Ok(Choice::Settled);
    }
    let obstacle = if flags.disable_agent {
        WireGuardObstacle::find(None).await
    } else {
        find_obstacle(&flags.node, PORT).await
    };
    if let Some(obstacle) = obstacle {
        return Ok(Choice::Vxlan(obstacle));
    }

    encrypted.data_dir = flags.node.data_dir.clone();
    flags.node = encrypted;
    Ok(Choice::WireGuard)
}

/// What keeps WireGuard from a node that knows its cluster's CIDRs.
async fn find_obstacle(node: &NodeFlags, port: u16) -> Option<WireGuardObstacle> {
    match WireGuardObstacle::find(Some(port)).await {
        None => WireGuardObstacle::find_in_routes(&node.addressing.cluster_cidrs(), PROTOCOL).await,
        obstacle => obstacle,
    }
}

/// A cluster that was imported, restored or started by an earlier release has a record, a store, or keys for its etcd.
/// A CA alone may be the user's own, for a new cluster.
fn creates_cluster(flags: &ServerFlags) -> Result<bool> {
    let data_dir = &flags.node.data_dir;
    let has_etcd =
        !flags.datastore.datastore_endpoint.is_empty() || data_dir.join("server/etcd").is_present();
    let exists = flags.ha.server_url().is_some()
        || ClusterSettings::has_record(data_dir)
        || (has_etcd && data_dir.join(CA).is_present())
        || data_dir::checks::has_embedded_store(data_dir)?;
    Ok(!exists)
}

impl Choice {
    /// Logs the choice for a new cluster.
    pub fn log(&self, node: &NodeFlags) {
        match self {
            Choice::Settled => {}
            Choice::WireGuard => tracing::info!("{}", self.describe(node)),
            Choice::Vxlan(_) => tracing::warn!(target: "preflight", "{}", self.describe(node)),
        }
    }

    fn describe(&self, node: &NodeFlags) -> Finding {
        match self {
            Choice::Settled => describe_backend(node),
            Choice::WireGuard => Finding::passed(format!(
                "a new cluster encrypts its pod traffic with WireGuard; admit UDP port {PORT} between the nodes"
            )),
            Choice::Vxlan(obstacle) => Finding::warning(
                format!(
                    "a new cluster uses VXLAN, which does not encrypt pod traffic, because {obstacle}; admit UDP port \
                     {VXLAN_PORT}, only between the nodes"
                ),
                format!("{} before the first start, or choose VXLAN with {USE_VXLAN}.", obstacle.remedy()),
            ),
        }
    }
}

fn describe_backend(node: &NodeFlags) -> Finding {
    Finding::passed(match node.backend.mode() {
        None => "the pod network is up to your CNI plugin".to_owned(),
        Some(Mode::WireGuard) => {
            format!("pod traffic is encrypted with WireGuard; admit UDP port {PORT} between the nodes")
        }
        Some(mode) if mode.uses_vxlan() => {
            format!(
                "pod traffic uses VXLAN, unencrypted; admit UDP port {VXLAN_PORT}, only between the nodes"
            )
        }
        Some(_) => "pod traffic is routed, unencrypted, and needs no port".to_owned(),
    })
}

/// The finding of `skiff check-config`. A node that has yet to join gets the checks of both backends.
pub async fn check(choice: &Choice, node: &Recorded<NodeFlags>, setup: &mut Setup) -> Finding {
    let is_unknown = setup.join.is_some()
        && BackendSource::of(node) == BackendSource::Cluster
        && ClusterSettings::stored(&node.data_dir) == ClusterSettings::default();
    let (true, Some(checked)) = (is_unknown, &mut setup.node) else { return choice.describe(node) };

    if let Some(obstacle) = WireGuardObstacle::find(Some(PORT)).await {
        return Finding::warning(
            format!("a cluster that encrypts its pod traffic refuses this node, because {obstacle}"),
            format!("{}, unless the cluster uses VXLAN, on UDP port {VXLAN_PORT}.", obstacle.remedy()),
        );
    }
    checked.wireguard_port = Some(PORT);
    Finding::passed(format!(
        "this node follows its cluster; admit UDP port {PORT} between the nodes for WireGuard, or {VXLAN_PORT} for VXLAN"
    ))
}

/// Refuses a node that cannot use the WireGuard of its flags.
pub async fn require_wireguard(node: &NodeFlags) -> Result<()> {
    let Some(port) = node.backend.wireguard_port() else { return Ok(()) };
    let Some(obstacle) = find_obstacle(node, port).await else { return Ok(()) };
    bail!(
        "this node cannot join: the cluster encrypts its pod traffic, but {obstacle}. {}; or turn encryption off for the \
         whole cluster by restarting every server with {USE_VXLAN}",
        obstacle.remedy()
    )
}

/// Refuses a node that cannot follow a cluster with WireGuard, unless it has registered. It then has pods to look after,
/// and its Node reports the problem.
pub async fn check_new_node(client: &kube::Client, node: &NodeFlags) -> Result<()> {
    if !ClusterSettings::stored(&node.data_dir).uses_wireguard() {
        return Ok(());
    }
    let refusal = match require_wireguard(node).await {
        Err(refusal) => refusal,
        Ok(()) if node.backend.wireguard_port().is_some() => return Ok(()),
        Ok(()) => anyhow::anyhow!(
            "this node cannot join: the cluster encrypts its pod traffic, but the node's flags name another pod network; \
             remove --flannel-backend and --pod-network from them"
        ),
    };

    let (nodes, name) = (Api::<Node>::all(client.clone()), node.name()?);
    match tokio::time::timeout(NODE_TIMEOUT, nodes.get_opt(&name)).await {
        Ok(Ok(None)) => Err(refusal),
        // A node must be able to start while its server is down.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use data_dir::layout::NODE_TOKEN;

    use super::*;
    use crate::cli::{Command, Flags};

    fn server(data_dir: &std::path::Path, more: &str) -> ServerFlags {
        let line = format!("skiff server --node-ip 192.0.2.1 --data-dir {} {more}", data_dir.display());
        let Command::Server(flags) = Flags::parse_from(line.split_whitespace()).command else {
            panic!("not a server")
        };
        flags
    }

    #[test]
    fn only_a_new_cluster_gets_a_choice() {
        let external = "--datastore-endpoint https://192.0.2.2:2379";
        for (files, flags, expected) in [
            (vec![], "", true),
            (vec![], external, true),
            (vec![CA, NODE_TOKEN], "--cluster-init", true),
            (vec![], "--server https://192.0.2.2:6443", false),
            (vec![CA], external, false),
            (vec![CA, "server/etcd/member.json"], "", false),
            (vec!["server/db/0000000000000001.log"], "", false),
            (vec!["server/cluster-settings.json"], "", false),
        ] {
            let data = tempfile::tempdir().expect("a directory");
            for file in &files {
                let path = data.path().join(file);
                std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
                std::fs::write(path, "x").expect("written");
            }

            let is_new = creates_cluster(&server(data.path(), flags)).expect("readable");
            assert_eq!(is_new, expected, "{files:?} {flags}");
        }
    }

    #[test]
    fn a_restart_keeps_the_recorded_backend_unless_a_flag_names_another() {
        let data = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(data.path().join("server")).expect("created");
        let mode = |more: &str, learned: &str| {
            let mut flags = server(data.path(), more);
            adopt_settings(&mut flags, [("flannel-backend".into(), learned.into())].into()).expect("adopted");
            flags.node.backend.mode()
        };
        assert_eq!(mode("", "wireguard-native"), Some(Mode::WireGuard));

        ClusterSettings::record_imported(BTreeMap::new(), data.path()).expect("written");
        assert_eq!(mode("", "wireguard-native"), Some(Mode::Vxlan));

        ClusterSettings::record_encryption(data.path()).expect("written");
        assert_eq!(mode("", ""), Some(Mode::WireGuard));
        assert_eq!(mode("--flannel-backend vxlan", ""), Some(Mode::Vxlan));
    }
}
