//! The `rewrite name` plugin: a query for one name is answered with the records of another. Pure.

use regex_automata::nfa::thompson::pikevm::PikeVM;

use super::{PluginError, normalize, pattern};
use crate::corefile::Directive;

/// Longer than any name. Rules that follow each other could otherwise multiply its length without bound.
const MAX_NAME_BYTES: usize = 255;
const USAGE: &str = "only `rewrite [stop|continue] name [exact|prefix|suffix|substring|regex] FROM TO` is supported, \
                     with `answer auto` or `answer name`";

#[derive(Clone, Debug)]
enum Match {
    Exact,
    Prefix,
    Suffix,
    Substring,
    Regex(Box<PikeVM>),
}

/// One rule. As in CoreDNS, it works on names with their final dot, so a prefix or substring ends at a label's end.
#[derive(Clone, Debug)]
pub(super) struct Rewrite {
    kind: Match,
    from: String,
    to: String,
    /// Whether later rules apply to the result.
    continues: bool,
}

impl Rewrite {
    pub fn parse(directive: &Directive<'_>) -> Result<Self, PluginError> {
        let body = directive.body.iter().flat_map(|line| &line.words);
        let words: Vec<&str> = directive.words.iter().skip(1).chain(body).copied().collect();

        let (continues, rule) = match words.as_slice() {
            ["continue", rule @ ..] => (true, rule),
            ["stop", rule @ ..] | rule => (false, rule),
        };
        // Responses always get the client's name back, which is what the `answer` options are used for.
        let rule = match rule {
            [rule @ .., "answer", "auto"] | [rule @ .., "answer", "name", _, _] | rule => rule,
        };

        let (kind, from, to) = match rule {
            ["name", from, to] | ["name", "exact", from, to] => (Match::Exact, from, to),
            ["name", "prefix", from, to] => (Match::Prefix, from, to),
            ["name", "suffix", from, to] => (Match::Suffix, from, to),
            ["name", "substring", from, to] => (Match::Substring, from, to),
            ["name", "regex", from, to] => (Match::Regex(Box::new(pattern::compile(from)?)), from, to),
            _ => return Err(PluginError::Invalid(USAGE)),
        };
        if to.len() > MAX_NAME_BYTES {
            return Err(PluginError::Invalid("rewrite: the new name is longer than 255 bytes"));
        }

        let with_dot = |name: &str| format!("{}.", normalize(name));
        Ok(Self { kind, from: with_dot(from), to: with_dot(to), continues })
    }

    fn rewrite(&self, name: &str) -> Option<String> {
        let Self { from, to, .. } = self;
        match &self.kind {
            Match::Exact => (name == from).then(|| to.clone()),
            Match::Prefix => name.strip_prefix(from.as_str()).map(|rest| format!("{to}{rest}")),
            Match::Suffix => name.strip_suffix(from.as_str()).map(|rest| format!("{rest}{to}")),
            Match::Substring => name.contains(from.as_str()).then(|| name.replace(from.as_str(), to)),
            Match::Regex(pattern) => expand_captures(pattern, name, to),
        }
    }
}

/// Replaces each `{N}` in `template` with that group of the match. `None` if `name` does not match.
fn expand_captures(pattern: &PikeVM, name: &str, template: &str) -> Option<String> {
    let captures = pattern::find(pattern, name)?;

    let mut rewritten = template.to_owned();
    for (number, span) in captures.iter().enumerate() {
        let group = span.and_then(|span| name.get(span.range())).unwrap_or_default();
        if rewritten.len() <= MAX_NAME_BYTES {
            rewritten = rewritten.replace(&format!("{{{number}}}"), group);
        }
    }
    Some(rewritten)
}

/// A normalized name after the rules.
pub(super) fn apply(rules: &[Rewrite], name: &str) -> String {
    let mut name = format!("{name}.");
    for rule in rules {
        let Some(rewritten) = rule.rewrite(&name) else { continue };
        name = rewritten;
        if !rule.continues || name.len() > MAX_NAME_BYTES {
            break;
        }
    }
    name.trim_end_matches('.').to_owned()
}
