//! `--disable`, which names packaged components and manifests as in k3s.

use anyhow::{Result, bail};
use clap::Args;

/// The names of the packaged components. Any other name is that of a manifest.
pub const COMPONENTS: [&str; 5] = ["coredns", "local-storage", "metrics-server", "servicelb", "traefik"];

/// Flags that turn packaged components off.
#[derive(Args, Clone, Debug, Default)]
pub struct PackagedFlags {
    /// Packaged components to disable (coredns, local-storage, metrics-server, servicelb, traefik), or manifests by
    /// their file name without the extension
    #[arg(long, value_delimiter = ',', value_parser = parse_component_name)]
    pub disable: Vec<String>,
}

impl PackagedFlags {
    /// Whether `--disable` names this component or manifest.
    pub fn is_disabled(&self, name: &str) -> bool {
        self.disable.iter().any(|disabled| disabled == name)
    }
}

fn parse_component_name(text: &str) -> Result<String> {
    let name = text.trim();
    if name.is_empty() || name.len() > 253 || name.contains(char::is_control) {
        bail!("must be the name of a manifest, or one of {}", COMPONENTS.join(", "));
    }
    Ok(name.to_owned())
}
