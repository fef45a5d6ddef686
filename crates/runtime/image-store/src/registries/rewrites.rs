//! `rewrite` in `registries.yaml`: the names that images have on a registry's mirrors. Pure.

use std::collections::BTreeMap;

use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

const MAX_RULES: usize = 256;
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// A regular expression for a repository's path, and its replacement.
#[derive(Clone)]
pub struct Rule {
    pattern: PikeVM,
    replacement: String,
}

/// Decodes a mirror's rules, in the order of their expressions. k3s tries them in a random order.
pub(super) fn valid_rules<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Rule>, D::Error> {
    let rules = BTreeMap::<String, String>::deserialize(input)?;
    if rules.len() > MAX_RULES {
        return Err(D::Error::custom(format!("there are more than {MAX_RULES} rules")));
    }

    let mut compiled = Vec::new();
    for (text, replacement) in rules {
        let limits = thompson::Config::new().nfa_size_limit(Some(MAX_PATTERN_BYTES));
        let translated = api_machinery::go_regexp::translate(&text);
        let Ok(pattern) = PikeVM::builder().thompson(limits).build(&translated) else {
            let message = format!("{text:?} is not a valid regular expression, or is too large");
            return Err(D::Error::custom(message));
        };
        compiled.push(Rule { pattern, replacement });
    }
    Ok(compiled)
}

impl Rule {
    /// Replaces every match, as Go's `ReplaceAllString` does. `None` if there is none.
    pub fn apply(&self, path: &str) -> Option<String> {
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
