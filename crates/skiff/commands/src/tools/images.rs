//! Joins the subcommands of `skiff images` for this machine with those for a cluster.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use api_client::session::KubeconfigFlags;
use api_machinery::terminal::escape;
use clap::{Args, Subcommand};
use installer::image_push::{self, TargetFlags};
use kubelet::images_command::{self, ImagesCommand, RuntimeFlags};
use settings::config_file::data_dir;

/// Flags of `skiff images`.
#[derive(Args)]
pub struct ImagesFlags {
    #[command(flatten)]
    runtime: RuntimeFlags,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Local(ImagesCommand),
    /// Send the images in an archive to the nodes of a cluster; only the layers that a node lacks are sent
    Push {
        /// A Docker or OCI tar archive, which may be compressed with gzip or zstd; - is standard input
        archive: PathBuf,
        #[command(flatten)]
        targets: TargetFlags,
        #[command(flatten)]
        kubeconfig: KubeconfigFlags,
    },
    /// Remove pushed images from the nodes of a cluster
    Unpush {
        /// Image names
        #[arg(required = true)]
        images: Vec<String>,
        #[command(flatten)]
        targets: TargetFlags,
        #[command(flatten)]
        kubeconfig: KubeconfigFlags,
    },
}

/// Runs the subcommand.
pub async fn run(ImagesFlags { runtime, command }: ImagesFlags) -> Result<()> {
    match command.unwrap_or(Command::Local(ImagesCommand::List)) {
        Command::Local(command) => images_command::run(runtime, command, data_dir).await,
        Command::Push { archive, targets, kubeconfig } => {
            image_push::push(archive, targets, connect(&runtime, &kubeconfig)?).await
        }
        Command::Unpush { images, targets, kubeconfig } => {
            image_push::unpush(images, targets, connect(&runtime, &kubeconfig)?).await
        }
    }
}

fn connect(runtime: &RuntimeFlags, kubeconfig: &KubeconfigFlags) -> Result<kube::Client> {
    // Ignoring them could send an image to another cluster than the one that was meant.
    let has_other_data_dir = match &runtime.data_dir {
        Some(given) => std::path::absolute(given)? != std::path::absolute(data_dir()?)?,
        None => false,
    };
    ensure!(
        runtime.socket.is_none() && !has_other_data_dir,
        "--data-dir and --socket select a runtime of this machine; select a cluster with --kubeconfig"
    );

    let session = kubeconfig.connect(None, data_dir)?;
    println!("cluster: {}", escape(&session.address));
    Ok(session.client)
}
