//! Wires `skiff volume` to a kubeconfig, and the volume controller and its sessions into the server and the agent.

use anyhow::{Context as _, Result, ensure};
use api_client::options::BaseContext;
use api_client::session::KubeconfigFlags;
use clap::Args;
use tokio_util::sync::CancellationToken;
use volume_data::ResticSources;
use volume_data::command::VolumeCommand;
use volume_data::controller::Config;

use crate::flags::{NodeFlags, ServerFlags};

/// Flags of `skiff volume`.
#[derive(Args)]
#[group(skip)]
#[command(mut_arg("kubeconfig", |flag| flag.global(true)))]
#[command(mut_arg("context", |flag| flag.global(true)))]
pub struct VolumeFlags {
    #[command(subcommand)]
    command: VolumeCommand,
    /// Namespace of the PVC; defaults to that of the kubeconfig's context
    #[arg(long, short = 'n', global = true)]
    namespace: Option<String>,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

pub async fn run(flags: VolumeFlags, shutdown: CancellationToken) -> Result<()> {
    let is_namespace_given = flags.namespace.is_some();
    let session = flags.kubeconfig.connect(flags.namespace, settings::config_file::data_dir)?;
    let context = BaseContext::new(&shutdown).context(session.client);
    volume_data::command::run(flags.command, context, &session.namespace, is_namespace_given).await
}

pub fn restic_sources(node: &NodeFlags) -> Result<ResticSources> {
    let data_dir = std::path::absolute(&node.data_dir).context("--data-dir")?;
    Ok(ResticSources { images: node.registries.image_sources(&data_dir)?, data_dir })
}

/// Validates the flags. `None` if the volumes are another provisioner's.
pub fn controller_config(flags: &ServerFlags) -> Result<Option<Config>> {
    let backups = flags.volume_backups.settings(&flags.snapshots)?;
    if flags.packaged.is_disabled("local-storage") {
        ensure!(
            backups.is_none(),
            "--volume-backup-repository has no volumes to back up with --disable local-storage"
        );
        return Ok(None);
    }
    Ok(Some(Config {
        backups,
        restic: restic_sources(&flags.node)?,
        server: flags.node.name()?,
        snapshots: None,
        writer: None,
        profiles: Default::default(),
        controllers: None,
    }))
}
