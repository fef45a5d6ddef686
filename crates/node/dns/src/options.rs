//! The DNS flags of `skiff server`, `skiff agent` and `skiff dns`.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use clap::Args;
use host::network::resolv_conf::ResolvConf;

/// Where names outside the cluster are resolved.
#[derive(Args, Clone, Debug, Default)]
pub struct ResolverFlags {
    /// Resolver configuration for pods and for the cluster DNS's upstream servers; defaults to /etc/resolv.conf
    #[arg(long, value_name = "FILE", value_parser = readable_file)]
    pub resolv_conf: Option<PathBuf>,
}

/// The path is made absolute but not canonical, so that a symbolic link is followed on each read.
fn readable_file(text: &str) -> Result<PathBuf> {
    let path = std::path::absolute(text)?;
    ResolvConf::read(&path).map_err(|error| anyhow!("cannot read the file: {error}"))?;
    Ok(path)
}
