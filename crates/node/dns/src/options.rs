//! The DNS flags of `skiff server`, `skiff agent` and `skiff dns`.

use std::path::PathBuf;

use clap::Args;
use host::resolv_conf::ResolvConf;

/// Where names outside the cluster are resolved.
#[derive(Args, Clone, Debug, Default)]
pub struct ResolverFlags {
    /// Resolver configuration for pods and for the cluster DNS's upstream servers; defaults to /etc/resolv.conf
    #[arg(long, value_name = "FILE", value_parser = readable_file)]
    pub resolv_conf: Option<PathBuf>,
}

/// The path is made absolute but not canonical, so that a symbolic link is followed on each read.
fn readable_file(text: &str) -> Result<PathBuf, String> {
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    ResolvConf::read(&path).map_err(|error| format!("cannot read the file: {error}"))?;
    Ok(path)
}
