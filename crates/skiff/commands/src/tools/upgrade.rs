//! Wires `skiff upgrade` to a kubeconfig, and cluster upgrades into the server.

use std::sync::Arc;

use anyhow::Result;
use api_client::options::BaseContext;
use api_client::session::KubeconfigFlags;
use api_machinery::terminal::escape;
use apiserver::cluster_upgrade::UpgradeHandler;
use clap::Args;
use datastore::Datastore;
use installer::cluster_upgrade::command::{self, ClusterUpgradeFlags};
use installer::cluster_upgrade::machine::LocalMachine;
use installer::cluster_upgrade::server::UpgradeServer;
use installer::service::ParseService;
use tokio_util::sync::CancellationToken;

use crate::flags::ServerFlags;

/// Flags of `skiff upgrade`.
#[derive(Args)]
#[group(skip)]
#[command(mut_arg("kubeconfig", |flag| flag.requires("cluster")))]
#[command(mut_arg("context", |flag| flag.requires("cluster")))]
pub struct UpgradeFlags {
    #[command(flatten)]
    machine: installer::upgrade::UpgradeFlags,
    #[command(flatten)]
    cluster: ClusterUpgradeFlags,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

/// Upgrades this machine, or with `--cluster` all of them.
pub async fn run(flags: UpgradeFlags, parse: ParseService, shutdown: CancellationToken) -> Result<()> {
    if !flags.cluster.cluster {
        return installer::upgrade::run(flags.machine, parse).await;
    }
    let session = flags.kubeconfig.connect(None, settings::config_file::data_dir)?;
    println!("cluster: {}", escape(&session.address));
    command::run(flags.machine, flags.cluster, BaseContext::new(&shutdown).context(session.client)).await
}

/// The API server's handler for cluster upgrades.
pub fn handler(
    flags: &ServerFlags,
    config: &apiserver::Config,
    datastore: &Datastore,
) -> Result<Arc<dyn UpgradeHandler>> {
    Ok(Arc::new(UpgradeServer {
        own: rotation::ServerIdentity {
            name: flags.node.name()?,
            address: (config.advertise_address, config.port).into(),
            has_node: !flags.disable_agent,
        },
        machine: LocalMachine::new("server", flags.node.allow_cluster_upgrade, &flags.node.data_dir),
        data_dir: flags.node.data_dir.clone(),
        datastore: datastore.clone(),
        installation: flags.own_installation()?,
    }))
}
