//! The regular expressions of plugins, in Go's syntax. Pure.

use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use regex_automata::util::captures::Captures;

use super::PluginError;

/// Bounds the memory of a regular expression, and the time that it takes for each query.
const MAX_PATTERN_BYTES: usize = 64 << 10;

pub(super) fn compile(pattern: &str) -> Result<PikeVM, PluginError> {
    // Names are ASCII, and Unicode classes are large.
    let syntax = regex_automata::util::syntax::Config::new().unicode(false).utf8(false);
    let limits = thompson::Config::new().utf8(false).nfa_size_limit(Some(MAX_PATTERN_BYTES));
    let compiled = PikeVM::builder()
        .syntax(syntax)
        .thompson(limits)
        .build(&api_machinery::go_regexp::translate(pattern));
    compiled.map_err(|_| PluginError::Pattern(pattern.to_owned()))
}

/// The groups of the first match in `name`.
pub(super) fn find(pattern: &PikeVM, name: &str) -> Option<Captures> {
    let mut captures = pattern.create_captures();
    pattern.captures(&mut pattern.create_cache(), name, &mut captures);
    captures.is_match().then_some(captures)
}
