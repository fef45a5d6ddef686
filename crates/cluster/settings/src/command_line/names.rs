//! The names of flags, as command lines and files spell them.

use clap::{Arg, Command};

use crate::config_file::ConfigFile;

/// The flag with this name, alias or letter.
pub(super) fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| {
        flag.get_long() == Some(name)
            || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
            || flag.get_short().is_some_and(|letter| name.chars().eq([letter]))
    })
}

/// After a slip such as `{token:VALUE}`, the key includes the value, which may be a secret.
pub(super) fn location(file: &ConfigFile, line: usize, key: &str) -> String {
    let (shown, ellipsis) = match key.split_once([':', '=', ' ']) {
        Some((name, _)) => (name, "…"),
        None => (key, ""),
    };
    format!("{}: line {line}: {}{ellipsis}", file.path.display(), shown.escape_debug())
}

/// The name of the program that a flag such as `kubelet-arg` passes its values to.
pub(super) fn component_of(flag: &str) -> Option<&str> {
    match flag.strip_suffix("-arg")? {
        "kube-cloud-controller-manager" => Some("cloud-controller-manager"),
        name => Some(name),
    }
}

/// The name and value of `NAME=VALUE`, in any spelling that upstream takes.
pub(super) fn split_argument(argument: &str) -> Option<(String, &str)> {
    let (name, value) = argument.split_once('=')?;
    Some((name.trim_start_matches('-').replace('_', "-"), value))
}
