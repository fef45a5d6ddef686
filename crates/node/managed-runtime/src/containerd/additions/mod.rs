//! The user's additions to the configuration of Skiff's containerd: `registries.yaml` and drop-in files.

mod drop_ins;
mod hosts;
mod rewrites;
#[cfg(test)]
mod tests;
mod toml_text;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use image_store::registries::Registries;
use sha2::{Digest as _, Sha256};
use small_code::CollectBTree;

use self::drop_ins::{DropInSetting, SYSTEMD_CGROUP};
pub use self::rewrites::Rewrites;
pub(crate) use self::toml_text::quote;
use self::toml_text::{CRI, Document};

/// Registry settings and drop-ins, validated. The default adds nothing.
#[derive(Clone, Default)]
pub struct ContainerdAdditions {
    /// The text of each `hosts.toml`, by the name of its directory.
    hosts: BTreeMap<String, String>,
    credentials: Document,
    /// The rules that rename repositories on mirrors, which containerd cannot apply.
    pub rewrites: Rewrites,
    /// In the order in which they override each other.
    drop_ins: Vec<DropInSetting>,
    /// About the entries of `registries.yaml` that cannot be used.
    warnings: Vec<String>,
}

/// Shows no values, because they include passwords.
impl fmt::Debug for ContainerdAdditions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ContainerdAdditions")
            .field("hosts", &self.hosts.keys())
            .finish_non_exhaustive()
    }
}

impl ContainerdAdditions {
    /// Reads `registries.yaml`, if there is one, and the drop-ins below `data_dir`. With `mirrors_only`, a registry that
    /// has mirrors is never contacted itself.
    pub fn read(registries: Option<&Path>, mirrors_only: bool, data_dir: &Path) -> Result<Self> {
        let mut additions = Self { drop_ins: drop_ins::read(data_dir)?, ..Self::default() };
        if let Some(path) = registries {
            let registries = Registries::read(path).with_context(|| path.display().to_string())?;
            if mirrors_only && let Some(skipped) = registries.skipped.iter().find(|key| key.may_be_mirror) {
                bail!(
                    "{}: {}; without this key, pulls could bypass --disable-default-registry-endpoint",
                    path.display(),
                    skipped.message
                );
            }
            additions
                .warnings
                .extend(registries.warnings().map(|text| format!("{}: {text}", path.display())));

            additions.hosts = hosts::render(&registries, mirrors_only);
            additions.credentials = hosts::credential_settings(&registries);
            let rules = registries.mirrors.into_iter().map(|(host, mirror)| (host.0, mirror.rewrite));
            additions.rewrites = Rewrites { rules: rules.collect_btree(), mirrors_only };
        }

        let conflict = additions.drop_ins.iter().find(|setting| setting.is_cri(&["registry", "config_path"]));
        if let Some(setting) = conflict
            && !additions.hosts.is_empty()
        {
            bail!("{setting}: cannot be combined with the mirrors and TLS settings of registries.yaml");
        }
        Ok(additions)
    }

    /// Whether there are drop-ins below `data_dir`. [`Self::read`] reports those that cannot be read.
    pub(crate) fn has_drop_ins(data_dir: &Path) -> bool {
        drop_ins::read(data_dir).is_ok_and(|settings| !settings.is_empty())
    }

    /// A digest of the drop-ins below `data_dir`, or of the error in reading them.
    pub fn drop_in_digest(data_dir: &Path) -> String {
        let settings: Result<Document, String> = match drop_ins::read(data_dir) {
            Ok(settings) => {
                Ok(settings.into_iter().map(|setting| (setting.key, setting.value)).collect_btree())
            }
            Err(error) => Err(error.to_string()),
        };
        hex::encode(Sha256::digest(format!("{settings:?}")))
    }

    /// The first setting of the drop-ins, with its location.
    pub fn first_drop_in(&self) -> Option<String> {
        self.drop_ins.first().map(ToString::to_string)
    }

    /// Whether there is nothing to add.
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty() && self.credentials.is_empty() && self.drop_ins.is_empty()
    }

    /// Has the containerd executable `program` decode the drop-ins. Returns warnings about settings without effect.
    pub async fn verify(&self, program: &Path) -> Result<Vec<String>> {
        Ok([self.warnings.clone(), drop_ins::verify(&self.drop_ins, program).await?].concat())
    }

    /// The text of each `hosts.toml`, by the name of its directory.
    pub(crate) fn hosts(&self) -> &BTreeMap<String, String> {
        &self.hosts
    }

    /// Merges the additions into Skiff's own configuration. containerd's `imports` cannot do this: before 2.0, an
    /// imported file replaces a plugin's whole section.
    pub fn merge(&self, base: String, hosts_directory: &Path) -> String {
        if self.is_empty() {
            return base;
        }

        let settings = toml_text::parse(&base).expect("Skiff's own configuration is valid TOML");
        let mut merged: Document =
            settings.into_iter().map(|setting| (setting.key, setting.value)).collect_btree();
        let runc_cgroups = drop_ins::runtime_key("runc", &["options", SYSTEMD_CGROUP]);
        let systemd = merged.get(&runc_cgroups).cloned().unwrap_or_else(|| "false".to_owned());
        merged.extend(self.drop_ins.iter().map(|setting| (setting.key.clone(), setting.value.clone())));

        // Every runtime gets the kubelet's cgroup paths, so all must use its driver.
        for key in drop_ins::cgroup_driver_keys(&merged) {
            let previous = merged.insert(key.clone(), systemd.clone());
            if previous.is_some_and(|previous| previous != systemd) {
                let key = toml_text::dotted_key(&key);
                tracing::warn!(key, "overriding a containerd drop-in to match the kubelet's cgroupDriver");
            }
        }

        merged.extend(self.credentials.clone());
        if !self.hosts.is_empty() {
            let key = ["plugins", CRI, "registry", "config_path"].map(str::to_owned).to_vec();
            merged.insert(key, quote(&hosts_directory.to_string_lossy()));
        }

        let header_comment = base.lines().next().unwrap_or_default();
        format!("{header_comment}\n{}", toml_text::render(&merged))
    }
}
