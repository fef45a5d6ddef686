//! What a setting means that is given more than once: lists are joined, and of other values the last source counts. One file has no
//! such order, since people append blocks from several pages of the manual, so there a contradiction is refused.

use std::collections::BTreeMap;

use api_machinery::decode::yaml::Setting;
use clap::{Arg, ArgAction, Command};

use super::k3s;
use super::names::{component_of, find_flag, location, split_argument};
use crate::config_file::ConfigFile;

/// Flags whose entries form one value, such as an address of each IP family, or the members of one etcd.
const COMPOUND_VALUES: [&str; 7] = [
    "cluster-cidr",
    "cluster-dns",
    "datastore-endpoint",
    "node-external-ip",
    "node-ip",
    "service-cidr",
    "volume-backup-retention",
];

/// Whether the values of all sources add up.
pub(super) fn is_joined(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::Append)
        && !COMPOUND_VALUES.contains(&flag.get_long().unwrap_or_default())
}

/// The entries in one value of a list.
pub(super) fn split_entries<'a>(flag: &Arg, value: &'a str) -> Vec<&'a str> {
    match flag.get_value_delimiter() {
        Some(delimiter) => value.split(delimiter).collect(),
        None => vec![value],
    }
}

/// The name of an entry that is replaced by one of that name from a later source. Its flag would not let the last one count: it
/// refuses a second runtime handler of a name, and adds up authorizers, so that an earlier `AlwaysAllow` would stay in force.
pub(super) fn replaceable_name(flag: &Arg, entry: &str) -> Option<String> {
    let (name, _) = split_argument(entry)?;
    match (flag.get_long()?, name.as_str()) {
        ("runtime-handler", _) | ("kube-apiserver-arg", "authorization-mode") => Some(name),
        _ => None,
    }
}

/// Something that can have only one value, and the value that a block gives it.
struct Assignment {
    /// The entry of a list, or empty for the whole setting.
    entry: String,
    value: String,
}

/// A message for each block that contradicts an earlier one. None quotes a value, which may be a token.
pub(super) fn find_contradictions(program: &Command, command: &Command, file: &ConfigFile) -> Vec<String> {
    let mut problems = Vec::new();
    let mut earlier: BTreeMap<(&str, String), (usize, String)> = BTreeMap::new();
    for setting in &file.settings {
        let key = setting.key.trim_end_matches('+');
        let (name, assignments) = match (find_flag(command, key), k3s::find(key)) {
            (Some(flag), _) if is_joined(flag) => {
                (flag.get_long().unwrap_or(key), assignments_in_list(program, flag, setting))
            }
            _ if setting.key.ends_with('+') => continue,
            (Some(flag), _) => (flag.get_long().unwrap_or(key), vec![whole_value(setting)]),
            (None, Some(flag)) if !flag.is_list() => (key, vec![whole_value(setting)]),
            (None, _) => continue,
        };

        for Assignment { entry, value } in &assignments {
            if let Some((line, other)) = earlier.get(&(name, entry.clone()))
                && other != value
            {
                let subject =
                    if entry.is_empty() { String::new() } else { format!("{} ", entry.escape_debug()) };
                let location = location(file, setting.line, key);
                problems
                    .push(format!("{location}: {subject}has another value in line {line}; keep one of them"));
            }
        }

        // Within one block the last entry counts, as upstream. An empty value loses nothing when it is replaced.
        for Assignment { entry, value } in assignments {
            if !value.is_empty() {
                earlier.insert((name, entry), (setting.line, value));
            }
        }
    }
    problems
}

fn whole_value(setting: &Setting) -> Assignment {
    let mut texts = Vec::new();
    for value in &setting.values {
        texts.push(value.boolean.map_or_else(|| value.text.clone(), |switch| switch.to_string()));
    }
    Assignment { entry: String::new(), value: texts.join(",") }
}

/// The `NAME=VALUE` entries of a list of which only the last would count.
fn assignments_in_list(program: &Command, flag: &Arg, setting: &Setting) -> Vec<Assignment> {
    let list = flag.get_long().unwrap_or_default();
    let component = component_of(list).and_then(|name| program.find_subcommand(name));

    let mut assignments = Vec::new();
    for text in setting.values.iter().flat_map(|value| split_entries(flag, &value.text)) {
        let Some((entry, value)) = split_argument(text) else { continue };
        let is_single = match component {
            Some(component) => find_flag(component, &entry)
                .is_some_and(|flag| !matches!(flag.get_action(), ArgAction::Append)),
            None => matches!(list, "etcd-arg" | "node-label"),
        };
        if is_single || replaceable_name(flag, text).is_some() {
            assignments.push(Assignment { entry, value: value.to_owned() });
        }
    }
    assignments
}
