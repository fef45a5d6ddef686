//! Reads a command line as Go's pflag does, and writes it in the form that clap reads.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use api_machinery::go_text;
use clap::{Arg, ArgAction};

/// The name of the flag in a word and its attached value, from `--name`, `--name=value`, `-v`, `-v2` or `-v=2`.
pub(super) fn split_flag(word: &OsStr) -> Option<(String, Option<OsString>)> {
    let owned = |bytes: &[u8]| OsStr::from_bytes(bytes).to_owned();
    if let Some(level) = word.as_bytes().strip_prefix(b"-v") {
        let value = match level {
            [] => None,
            [b'=', level @ ..] | level => Some(owned(level)),
        };
        return Some(("v".to_owned(), value));
    }

    let mut parts = word.as_bytes().strip_prefix(b"--")?.splitn(2, |byte| *byte == b'=');
    let name = str::from_utf8(parts.next()?).ok()?.replace('_', "-");
    Some((name, parts.next().map(owned)))
}

/// An invalid value of a flag. The caller names the flag.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    /// Of a boolean flag.
    #[error("must be true or false")]
    Boolean,
    /// Of `--v`.
    #[error("must be a number, 0 or greater")]
    Verbosity,
    /// Of `--logging-format`.
    #[error("must be text or json")]
    LoggingFormat,
    /// An item of `--feature-gates`.
    #[error("{0:?} is not NAME=true or NAME=false")]
    FeatureGate(String),
}

/// Parses a boolean in any of Go's spellings.
pub fn parse_bool(text: &str) -> Result<bool, ValueError> {
    go_text::parse_bool(text).ok_or(ValueError::Boolean)
}

/// Whether a flag of clap's can be given without a value.
pub(super) fn is_bool(flag: &Arg) -> bool {
    !flag.get_action().takes_values()
        || flag.is_require_equals_set()
        || flag.get_value_parser().type_id() == TypeId::of::<bool>()
}

/// Whether each occurrence adds to a list. Of any other flag the last occurrence counts.
pub(super) fn is_list(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::Append)
}

/// The word for clap, or `None` if the value leaves the flag unset. A boolean value is `true` or `false` by now.
pub(super) fn clap_argument(flag: &Arg, name: &str, value: &OsStr) -> Option<OsString> {
    if !flag.get_action().takes_values() {
        return (value == "true").then(|| format!("--{name}").into());
    }

    // A list that may be empty is then set, and replaces that of a configuration file.
    if value.is_empty() && is_list(flag) && flag.get_num_args().is_some_and(|range| range.min_values() == 0) {
        return Some(format!("--{name}").into());
    }

    // An empty list replaces a default, so it must reach clap.
    let is_plain_list = is_list(flag) && flag.get_default_values().is_empty();
    if value.is_empty() && (is_plain_list || is_path_that_cannot_be_empty(flag)) {
        return None;
    }

    let mut word = OsString::from(format!("--{name}="));
    match value.to_str().and_then(go_text::parse_integer_literal) {
        Some(number) if is_integer(flag) => word.push(number.to_string()),
        _ => word.push(value),
    }
    Some(word)
}

/// Lists are not meant: pflag reads their items as decimal numbers.
fn is_integer(flag: &Arg) -> bool {
    let integers = [
        TypeId::of::<u8>(),
        TypeId::of::<u16>(),
        TypeId::of::<u32>(),
        TypeId::of::<u64>(),
        TypeId::of::<usize>(),
        TypeId::of::<i32>(),
        TypeId::of::<i64>(),
    ];
    !is_list(flag) && integers.into_iter().any(|integer| flag.get_value_parser().type_id() == integer)
}

fn is_path_that_cannot_be_empty(flag: &Arg) -> bool {
    let parser = flag.get_value_parser();
    let probe = clap::Command::new("probe").arg(Arg::new("path").long("path").value_parser(parser.clone()));
    parser.type_id() == TypeId::of::<PathBuf>() && probe.try_get_matches_from(["probe", "--path="]).is_err()
}
