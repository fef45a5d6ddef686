//! `rewrite` in `registries.yaml`: the names that images have on a registry's mirrors. Pure.
//!
//! Only k3s's fork of containerd rewrites names. Here, each mirror with rules gets an alias: a registry name that exists
//! only in containerd's `hosts.toml` files and leads to the mirror's endpoints. The kubelet pulls the rewritten name there.

use std::collections::BTreeMap;

use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use sha2::{Digest as _, Sha256};

/// Below a top-level domain that never resolves.
const ALIAS_SUFFIX: &str = ".rewrite.invalid";
const MAX_RULES: usize = 256;
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// A regular expression for a repository's path, and its replacement.
#[derive(Clone)]
pub(super) struct Rule {
    pattern: PikeVM,
    replacement: String,
}

/// Decodes a mirror's rules, in the order of their expressions. k3s tries them in a random order.
pub(super) fn valid_rules<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Rule>, D::Error> {
    let rules = BTreeMap::<String, String>::deserialize(input)?;
    if rules.len() > MAX_RULES {
        return Err(D::Error::custom(format!("there are more than {MAX_RULES} rules")));
    }
    let compile = |(text, replacement): (String, String)| {
        let limits = thompson::Config::new().nfa_size_limit(Some(MAX_PATTERN_BYTES));
        let pattern = PikeVM::builder().thompson(limits).build(&text);
        let pattern = pattern.map_err(|_| {
            D::Error::custom(format!("{text:?} is not a valid regular expression, or is too large"))
        })?;
        Ok(Rule { pattern, replacement })
    };
    rules.into_iter().map(compile).collect()
}

impl Rule {
    /// Replaces every match, as Go's `ReplaceAllString` does. `None` if there is none.
    fn apply(&self, path: &str) -> Option<String> {
        let mut cache = self.pattern.create_cache();
        let mut rewritten = String::new();
        let mut end = None;
        for captures in self.pattern.captures_iter(&mut cache, path) {
            let found = captures.get_match()?;
            rewritten.push_str(path.get(end.unwrap_or(0)..found.start())?);
            captures.interpolate_string_into(path, &self.replacement, &mut rewritten);
            end = Some(found.end());
        }
        Some(rewritten + path.get(end?..)?)
    }
}

/// The alias for the mirrors of a key of `mirrors`.
pub(super) fn alias(registry: &str) -> String {
    let digest = format!("{:x}", Sha256::digest(registry));
    format!("{}{ALIAS_SUFFIX}", &digest[..12])
}

/// The rules of all mirrors.
#[derive(Clone, Default)]
pub(crate) struct Rewrites {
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
