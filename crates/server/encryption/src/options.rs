//! The API server's flags for encryption at rest.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::Args;

use crate::config::ConfigFile;

/// `--encryption-provider-config` and its automatic reload.
#[derive(Args, Clone, Debug, Default)]
pub struct EncryptionFlags {
    /// EncryptionConfiguration file with the providers that encrypt objects at rest
    #[arg(long)]
    pub encryption_provider_config: Option<PathBuf>,
    /// Apply changes of --encryption-provider-config without a restart
    #[arg(long)]
    pub encryption_provider_config_automatic_reload: bool,
}

impl EncryptionFlags {
    /// Reads and validates the file, if there is one.
    pub fn load(&self) -> Result<Option<ConfigFile>> {
        let reload = self.encryption_provider_config_automatic_reload;
        match &self.encryption_provider_config {
            Some(path) => ConfigFile::read(path, reload).map(Some).context("--encryption-provider-config"),
            None if reload => bail!(
                "--encryption-provider-config-automatic-reload must be set with --encryption-provider-config"
            ),
            None => Ok(None),
        }
    }
}
