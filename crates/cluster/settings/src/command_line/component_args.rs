//! Turns the arguments of a component that the server or agent sets itself into their own flags, such as
//! `--kubelet-arg=node-ip=ADDRESS` into `--node-ip=ADDRESS`. The components' tables say which these are.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::IpAddr;

use api_machinery::decode::yaml::SettingValue;
use clap::Command;
use field_support::flags::Program;
use field_support::flags::table::FlagClass;

use super::names::{component_of, find_flag, split_argument};
use super::{file_flags, flag_of, format_argument};

/// The changes to a command line.
#[derive(Debug, Default)]
pub(super) struct Translation {
    /// The indices of the words to leave out.
    pub removed: BTreeSet<usize>,
    pub added: Vec<OsString>,
    pub warnings: Vec<String>,
    pub problems: Vec<String>,
}

/// One use of a flag.
pub(super) struct Occurrence<'a> {
    pub name: &'a str,
    pub value: String,
    words: std::ops::RangeInclusive<usize>,
}

/// `words` are the flags of `command`.
pub(super) fn translate(command: &Command, components: &[&Program], words: &[OsString]) -> Translation {
    let occurrences = find_occurrences(command, words);
    let has_agent = !occurrences.iter().any(|occurrence| occurrence.name == "disable-agent");
    let mut translation = Translation::default();

    // As upstream, the last argument counts.
    let mut wanted = BTreeMap::new();
    for occurrence in &occurrences {
        let Some(component) = component_of(occurrence.name) else { continue };
        let Some((name, value)) = split_argument(&occurrence.value) else { continue };
        let Some(program) = components.iter().find(|program| program.name == component) else { continue };
        let Some(own_flag) = own_flag_of(program, &name) else { continue };
        if component == "kubelet" && !has_agent {
            continue;
        }

        translation.removed.extend(occurrence.words.clone());
        wanted.insert(own_flag, (format!("--{}: {name}", occurrence.name), value));
    }

    for (own_flag, (source, value)) in wanted {
        if value.is_empty() {
            continue;
        }
        // For upstream's kubelet, 0.0.0.0 and :: only say which family to prefer.
        if own_flag == "node-ip" && value.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified()) {
            translation.warnings.push(format!(
                "{source}={value} has no effect: the first family of cluster-cidr is preferred"
            ));
            continue;
        }
        if let Err(error) = validate(command, own_flag, value) {
            translation.problems.push(format!("{source}: {error}"));
            continue;
        }

        // As in k3s, a component's argument overrides the flag.
        let mut replaced = Vec::new();
        for occurrence in occurrences.iter().filter(|occurrence| occurrence.name == own_flag) {
            translation.removed.extend(occurrence.words.clone());
            replaced.push(occurrence.value.as_str());
        }
        if !replaced.is_empty() && replaced.join(",") != value {
            translation.warnings.push(format!("{source} overrides --{own_flag}"));
        }
        translation.added.push(format_argument(own_flag, Some(value.as_ref())));
    }
    translation
}

fn own_flag_of(program: &Program, name: &str) -> Option<&'static str> {
    let entry = program.entries().into_iter().find(|entry| entry.name == name)?;
    (entry.class == FlagClass::Translated).then_some(entry.reason)
}

fn validate(command: &Command, name: &str, value: &str) -> anyhow::Result<String> {
    let Some(flag) = find_flag(command, name) else {
        anyhow::bail!("`skiff {}` has no flag --{name}", command.get_name());
    };
    let value = SettingValue { text: value.to_owned(), line: 0, boolean: None };
    file_flags::validate(&mut command.clone().no_binary_name(true), flag, name, &value)
}

pub(super) fn find_occurrences<'a>(command: &'a Command, words: &[OsString]) -> Vec<Occurrence<'a>> {
    let mut occurrences = Vec::new();
    let mut words = words.iter().enumerate().take_while(|(_, word)| *word != "--");
    while let Some((first, word)) = words.next() {
        let Some((flag, value_start)) = flag_of(command, word) else { continue };
        let (last, value) = if let Some(start) = value_start {
            (first, &word.as_encoded_bytes()[start..])
        } else if flag.get_action().takes_values()
            && !flag.is_require_equals_set()
            && let Some((index, next)) = words.next()
        {
            (index, next.as_encoded_bytes())
        } else {
            (first, &[][..])
        };

        let name = flag.get_long().unwrap_or_default();
        occurrences.push(Occurrence {
            name,
            value: String::from_utf8_lossy(value).into_owned(),
            words: first..=last,
        });
    }
    occurrences
}
