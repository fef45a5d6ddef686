//! `rewrite` in `registries.yaml`: the names that images have on a registry's mirrors. Pure.
//!
//! Only k3s's fork of containerd rewrites names. Here, each mirror with rules gets an alias: a registry name that exists
//! only in containerd's `hosts.toml` files and leads to the mirror's endpoints. The kubelet pulls the rewritten name there.

use std::collections::BTreeMap;

use image_store::registries::Rule;
use sha2::{Digest as _, Sha256};

/// Below a top-level domain that never resolves.
const ALIAS_SUFFIX: &str = ".rewrite.invalid";

/// The alias for the mirrors of a key of `mirrors`.
pub(super) fn alias(registry: &str) -> String {
    let digest = hex::encode(Sha256::digest(registry));
    format!("{}{ALIAS_SUFFIX}", &digest[..12])
}

/// The rules of all mirrors.
#[derive(Clone, Default)]
pub struct Rewrites {
    /// By the keys of `mirrors`, including those without rules, to which the wildcard's do not apply.
    pub(super) rules: BTreeMap<String, Vec<Rule>>,
    /// Whether a registry that has mirrors is never contacted itself.
    pub mirrors_only: bool,
}

impl Rewrites {
    /// The repository to pull in place of `repository`, which is `HOST/PATH`; `None` if no rule matches.
    pub fn repository_on_mirror(&self, repository: &str) -> Option<String> {
        let (host, path) = repository.split_once('/')?;
        let (registry, rules) = self.rules.get_key_value(host).or_else(|| self.rules.get_key_value("*"))?;
        let path = rules.iter().find_map(|rule| rule.apply(path))?;
        Some(format!("{}/{path}", alias(registry)))
    }

    /// Whether an image name is below an alias.
    pub fn is_alias(image: &str) -> bool {
        image.split_once('/').is_some_and(|(host, _)| host.ends_with(ALIAS_SUFFIX))
    }
}
