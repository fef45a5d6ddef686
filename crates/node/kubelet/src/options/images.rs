//! The flags for registries, and the drop-ins of Skiff's containerd.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use clap::Args;
use image_store::program::ImageSources;
use managed_runtime::containerd::additions::ContainerdAdditions;
use offload::PathExt;

const DEFAULT_REGISTRIES: &str = "/etc/skiff/registries.yaml";

/// The registry flags of a node.
#[derive(Args, Clone, Debug)]
pub struct RegistryFlags {
    /// File with registry mirrors, credentials and TLS settings, in the format of k3s's registries.yaml
    #[arg(long, value_name = "FILE", default_value = DEFAULT_REGISTRIES)]
    pub private_registry: PathBuf,
    /// Do not fall back to a registry itself when its mirrors fail
    #[arg(long)]
    pub disable_default_registry_endpoint: bool,
}

impl Default for RegistryFlags {
    fn default() -> Self {
        Self { private_registry: DEFAULT_REGISTRIES.into(), disable_default_registry_endpoint: false }
    }
}

impl RegistryFlags {
    /// `registries.yaml`. Only the default file may be missing.
    fn file(&self) -> Option<&Path> {
        let path = self.private_registry.as_path();
        let is_absent = path == Path::new(DEFAULT_REGISTRIES)
            && path.lstat().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
        (!is_absent).then_some(path)
    }

    /// Applies the flags and the drop-ins, for whichever runtime the node runs.
    pub fn apply(&self, config: &mut crate::Config) -> Result<()> {
        config.containerd_additions = self.read(&config.data_dir)?;
        config.builtin.registries_file = self.file().map(std::path::absolute).transpose()?;
        config.builtin.mirrors_only = self.disable_default_registry_endpoint;
        Ok(())
    }

    /// Where this machine gets images without its runtime.
    pub fn image_sources(&self, data_dir: &Path) -> Result<ImageSources> {
        // With mirrors only, a missing file must not mean that the registry itself is used.
        let is_needed = self.file().is_some() || self.disable_default_registry_endpoint;
        Ok(ImageSources {
            archives_dir: std::path::absolute(crate::Config::new("", data_dir).paths().images_dir())?,
            registries_file: is_needed.then(|| self.private_registry.clone()),
            mirrors_only: self.disable_default_registry_endpoint,
        })
    }

    /// Reads `registries.yaml` and the drop-ins.
    pub fn read(&self, data_dir: &Path) -> Result<ContainerdAdditions> {
        if self.file().is_none() && self.disable_default_registry_endpoint {
            bail!(
                "--disable-default-registry-endpoint needs mirrors, but {DEFAULT_REGISTRIES} does not exist"
            );
        }
        ContainerdAdditions::read(self.file(), self.disable_default_registry_endpoint, data_dir)
    }

    /// Validates the files, with containerd's help, and logs the settings that have no effect.
    pub async fn check(&self, data_dir: &Path, external_runtime: bool) -> Result<()> {
        let additions = self.read(data_dir)?;
        if external_runtime && !additions.is_empty() {
            bail!(
                "{} and containerd drop-ins only apply to a runtime that Skiff runs; with --container-runtime-endpoint, \
                 configure that runtime instead",
                self.private_registry.display()
            );
        }

        for warning in additions.verify(&crate::Config::new("", data_dir).managed.containerd).await? {
            tracing::warn!("{warning}");
        }
        Ok(())
    }

    /// A digest that changes with the drop-ins, which no flag names.
    pub fn drop_in_digest(data_dir: &Path) -> String {
        ContainerdAdditions::drop_in_digest(data_dir)
    }
}
