//! The flags of `skiff runtime`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use host::cgroup::Driver;
use tokio_util::sync::CancellationToken;

use crate::daemon::{self, Config};

/// The settings of the built-in runtime.
#[derive(Debug, clap::Args)]
pub struct Flags {
    /// The directory of images, sandboxes and containers
    #[arg(long, value_name = "DIRECTORY")]
    pub root: PathBuf,
    /// The CRI socket to listen on
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// The directory of CNI configuration
    #[arg(long, value_name = "DIRECTORY", default_value = "/etc/cni/net.d")]
    cni_conf_dir: PathBuf,
    /// A directory of CNI plugins; may be repeated
    #[arg(long, value_name = "DIRECTORY", default_value = "/opt/cni/bin")]
    cni_bin_dir: Vec<PathBuf>,
    /// The cgroup driver
    #[arg(long, value_name = "DRIVER", default_value = "cgroupfs", value_parser = ["cgroupfs", "systemd"])]
    cgroup_driver: String,
    /// Mirrors and credentials of registries (registries.yaml)
    #[arg(long, value_name = "FILE")]
    private_registry: Option<PathBuf>,
    /// Pull from a registry that has mirrors only through them
    #[arg(long)]
    disable_default_registry_endpoint: bool,
    /// An OCI runtime such as runc or crun, in place of the built-in one
    #[arg(long, value_name = "PROGRAM")]
    oci_runtime: Option<PathBuf>,
    /// The OCI runtime for a RuntimeClass handler; may be repeated
    #[arg(long, value_name = "NAME=PROGRAM", value_parser = parse_handler)]
    runtime_handler: Vec<(String, PathBuf)>,
    /// Give a container's devices to its runAsUser and runAsGroup
    #[arg(long)]
    nonroot_devices: bool,
}

fn parse_handler(text: &str) -> Result<(String, PathBuf)> {
    let pair = text.split_once('=').filter(|(name, program)| !name.is_empty() && !program.is_empty());
    let (name, program) = pair.context("expected NAME=PROGRAM, such as gvisor=runsc")?;
    Ok((name.to_owned(), program.into()))
}

/// Serves the CRI until `shutdown`. Containers keep running afterwards.
pub async fn run(flags: Flags, shutdown: CancellationToken) -> Result<()> {
    let default_handler = flags.oci_runtime.map(|program| (String::new(), program));
    let config = Config {
        root: flags.root,
        socket: flags.socket,
        cni_conf_dir: flags.cni_conf_dir,
        cni_bin_dirs: flags.cni_bin_dir,
        cgroup_driver: if flags.cgroup_driver == "systemd" { Driver::Systemd } else { Driver::Cgroupfs },
        registries_file: flags.private_registry,
        mirrors_only: flags.disable_default_registry_endpoint,
        handlers: flags.runtime_handler.into_iter().chain(default_handler).collect(),
        nonroot_devices: flags.nonroot_devices,
    };
    daemon::run(config, shutdown).await
}
