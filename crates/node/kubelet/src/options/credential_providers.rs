//! Flags and configuration of image credential provider plugins.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use api_client::options::{ConfigFile, read_yaml};
use clap::Args;
use offload::PathExt;
use serde::Deserialize;
use small_code::StableSort;

use crate::config::{Provider, ProviderConfiguration};

const FLAG: &str = "--image-credential-provider-config";

/// The credential provider flags.
#[derive(Args, Clone, Debug, Default)]
pub struct CredentialFlags {
    /// CredentialProviderConfig file, or a directory of such files
    #[arg(long, requires = "image_credential_provider_bin_dir")]
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential provider plugins
    #[arg(long, requires = "image_credential_provider_config")]
    pub image_credential_provider_bin_dir: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CredentialProviderConfig {
    providers: Vec<ProviderConfiguration>,
}

impl ConfigFile for CredentialProviderConfig {
    const TYPE_META: (&'static str, &'static str) = ("kubelet.config.k8s.io/v1", "CredentialProviderConfig");
}

impl CredentialFlags {
    /// The plugins, in the order of their configuration.
    pub fn providers(&self) -> Result<Vec<Provider>> {
        let Some(config) = &self.image_credential_provider_config else { return Ok(Vec::new()) };
        let Some(directory) = &self.image_credential_provider_bin_dir else { return Ok(Vec::new()) };

        let mut providers = Vec::new();
        for file in config_files(config)? {
            let text = read_yaml(FLAG, &file)?;
            let configured = CredentialProviderConfig::parse(&text)
                .with_context(|| format!("{FLAG}: {}", file.display()))?;
            providers.extend(configured.providers);
        }

        Provider::load_all(&providers, directory)
            .map_err(|message| anyhow!("{FLAG}: {}: {message}", config.display()))
    }
}

/// The file itself, or a directory's files sorted by name.
fn config_files(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_directory() {
        return Ok(vec![path.to_owned()]);
    }

    let entries =
        offload::fs::read_dir(path).with_context(|| format!("{FLAG}: cannot read {}", path.display()))?;
    let mut found = Vec::new();
    for entry in entries {
        let file = entry?.path();
        if file.extension().is_some_and(|kind| ["json", "yaml", "yml"].iter().any(|known| kind == *known)) {
            found.push(file);
        }
    }
    found.stable_sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_in_order_and_errors_name_file_and_field() {
        let directory = tempfile::tempdir().expect("a directory");
        let write = |name: &str, text: &str, mode| {
            host::files::write_atomic(&directory.path().join(name), text.as_bytes(), mode).expect("written");
        };
        let config = |name: &str, more: &str| {
            format!(
                "apiVersion: kubelet.config.k8s.io/v1\nkind: CredentialProviderConfig\nproviders:\n- name: {name}\n  \
                 matchImages: ['*.example']\n  defaultCacheDuration: 10m\n  \
                 apiVersion: credentialprovider.kubelet.k8s.io/v1\n{more}"
            )
        };
        write("one", "", 0o755);
        write("two", "", 0o755);
        write("2.yaml", &config("one", ""), 0o600);
        write("1.yml", &config("two", "  args: [get]\n"), 0o600);
        let flags = |config: PathBuf| CredentialFlags {
            image_credential_provider_config: Some(config),
            image_credential_provider_bin_dir: Some(directory.path().to_owned()),
        };
        assert!(CredentialFlags::default().providers().expect("none").is_empty());
        assert_eq!(flags(directory.path().join("1.yml")).providers().expect("one").len(), 1);
        let both = format!("{:?}", flags(directory.path().to_owned()).providers().expect("both"));
        assert!(both.find("/two") < both.find("/one"), "{both}");
        for (text, message) in [
            (config("one", "  colour: red\n"), "colour"),
            (config("three", ""), "providers[2].name: plugin binary executable"),
            (config("one", ""), "providers[2].name: Duplicate value: \"one\""),
            (config("one", "").replace("/v1\nkind", "/v2\nkind"), "kubelet.config.k8s.io/v2"),
        ] {
            write("3.json", &text, 0o600);
            let error = format!("{:#}", flags(directory.path().to_owned()).providers().expect_err(message));
            assert!(error.contains(message) && error.contains(FLAG), "{error}");
        }
    }
}
