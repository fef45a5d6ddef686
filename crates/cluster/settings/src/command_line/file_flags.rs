//! Turns the keys of configuration files into flags, and validates each value where it is written.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;

use anyhow::{Context as _, Result, bail};
use api_machinery::decode::yaml::{Setting, SettingValue};
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, Command};

use super::names::{find_flag, location};
use super::repetition::{is_joined, replaceable_name, split_entries};
use crate::config_file::ConfigFile;

/// The most values of one flag.
const MAX_VALUES: usize = 1000;
/// No further key is read once this many problems are known.
const MAX_PROBLEMS: usize = 100;
/// The most keys that are not flags of the command. Each may cost a warning.
const MAX_SKIPPED: usize = 1000;

/// A flag's value, and its file, line and key.
#[derive(Clone, Debug)]
pub(super) struct FileValue {
    pub text: String,
    pub location: String,
    file_index: usize,
}

/// The values of each flag by its long name, after all files. `skip` gets each key that is not a
/// flag, and its location. Invalid settings are left out, and added to `problems`.
pub(super) fn merge(
    command: &Command,
    files: &[ConfigFile],
    problems: &mut Vec<String>,
    mut skip: impl FnMut(&str, &Setting, String),
) -> BTreeMap<String, Vec<FileValue>> {
    let mut merged: BTreeMap<String, Vec<FileValue>> = BTreeMap::new();
    let mut parser = command.clone().no_binary_name(true);
    let mut skipped = 0;
    let settings =
        files.iter().enumerate().flat_map(|(index, file)| file.settings.iter().map(move |one| (index, one)));
    for (file_index, setting) in settings {
        let file = &files[file_index];
        if problems.len() >= MAX_PROBLEMS {
            problems.truncate(MAX_PROBLEMS);
            problems.push("too many problems; the remaining settings were not checked".to_owned());
            break;
        }

        let key = setting.key.strip_suffix('+').unwrap_or(&setting.key);
        let location = |line: usize| location(file, line, key);
        let Some((flag, name)) = find_configurable_flag(command, key) else {
            skipped += 1;
            if skipped > MAX_SKIPPED {
                problems
                    .push(format!("{}: more than {MAX_SKIPPED} keys are not flags", location(setting.line)));
                break;
            }
            skip(key, setting, location(setting.line));
            continue;
        };

        let values = merged.entry(name.to_owned()).or_default();
        drop_replaced_values(values, flag, setting, file_index);
        if let Some(problem) = describe_excess_values(flag, values.len(), setting) {
            problems.push(format!("{}: {problem}", location(setting.line)));
            continue;
        }

        // As in k3s, an empty string leaves a flag unset.
        for value in setting.values.iter().filter(|value| !value.text.is_empty()) {
            match validate(&mut parser, flag, name, value) {
                Ok(text) => values.push(FileValue { text, location: location(value.line), file_index }),
                Err(problem) => problems.push(format!("{}: {problem}", location(value.line))),
            }
        }
    }
    merged
}

fn drop_replaced_values(values: &mut Vec<FileValue>, flag: &Arg, setting: &Setting, file_index: usize) {
    if setting.key.ends_with('+') {
        return;
    }

    if !is_joined(flag) {
        values.clear();
    } else if setting.is_list && setting.values.is_empty() {
        // Only `[]` clears a list, and not a key whose entries are all commented out.
        values.retain(|value| value.file_index == file_index);
    }
}

/// The entries of a list that are not given again or replaced later, in `values` or in `typed`. Some lists refuse a repeated entry.
pub(super) fn without_repeated_entries(flag: &Arg, values: &[FileValue], typed: &[&str]) -> Vec<FileValue> {
    let mut seen = BTreeSet::<&str>::new();
    seen.extend(typed.iter().flat_map(|value| split_entries(flag, value)));

    // The last file that has a name, or `None` for the command line.
    let mut last_sources = BTreeMap::new();
    for entry in &seen {
        last_sources.extend(replaceable_name(flag, entry).map(|name| (name, None)));
    }

    let mut entries = Vec::new();
    for value in values.iter().rev() {
        let source = Some(value.file_index);
        for entry in split_entries(flag, &value.text).into_iter().rev() {
            let is_replaced = replaceable_name(flag, entry)
                .is_some_and(|name| *last_sources.entry(name).or_insert(source) != source);
            if !is_replaced && seen.insert(entry) {
                entries.push(FileValue {
                    text: entry.to_owned(),
                    location: value.location.clone(),
                    file_index: value.file_index,
                });
            }
        }
    }
    entries.reverse();
    entries
}

/// The flag that a key of a file sets, and its long name.
fn find_configurable_flag<'a>(command: &'a Command, key: &str) -> Option<(&'a Arg, &'a str)> {
    let flag = find_flag(command, key)?;
    match flag.get_long()? {
        "config" | "help" | "version" => None,
        name => Some((flag, name)),
    }
}

fn describe_excess_values(flag: &Arg, earlier: usize, setting: &Setting) -> Option<String> {
    let count = earlier + setting.values.len();
    if count > 1 && !matches!(flag.get_action(), ArgAction::Append) && flag.get_value_delimiter().is_none() {
        return Some("takes a single value".to_owned());
    }
    if count > MAX_VALUES {
        return Some(format!("takes at most {MAX_VALUES} values"));
    }
    None
}

/// The value as the flag takes it. The error quotes a value only if the flag's own parser does.
pub(super) fn validate(parser: &mut Command, flag: &Arg, name: &str, value: &SettingValue) -> Result<String> {
    if !flag.get_action().takes_values() {
        return value.boolean.map(|value| value.to_string()).context("must be true or false");
    }

    let choices = flag.get_possible_values();
    let text = match value.boolean {
        Some(boolean) if choices.iter().any(|choice| choice.get_name() == "true") => boolean.to_string(),
        // A block scalar ends with a line break.
        _ => value.text.trim_end_matches('\n').to_owned(),
    };
    if text.contains('\0') {
        bail!("must not contain a NUL character");
    }

    let Err(error) = parser.try_get_matches_from_mut([format!("--{name}={text}")]) else { return Ok(text) };
    let invalid_flag = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let is_ours = invalid_flag.split([' ', '=', '[']).next() == Some(format!("--{name}").as_str());

    match (error.kind(), error.source()) {
        (ErrorKind::ValueValidation, Some(cause)) if is_ours => {
            let cause = cause.to_string();
            bail!("{}", cause.strip_prefix(&format!("--{name}: ")).unwrap_or(&cause))
        }
        (ErrorKind::InvalidValue, _) if is_ours && !choices.is_empty() => {
            let names: Vec<&str> = choices.iter().map(|choice| choice.get_name()).collect();
            bail!("must be one of {}", names.join(", "))
        }
        (ErrorKind::InvalidValue | ErrorKind::ValueValidation, _) if is_ours => {
            bail!("invalid value")
        }
        // The rest concerns several flags, and is reported when all are parsed together.
        _ => Ok(text),
    }
}

/// The value of each argument that gives a flag these values. The argument for a switch has none.
pub(super) fn argument_values(flag: &Arg, values: &[FileValue]) -> Vec<Option<String>> {
    let Some(first) = values.first() else { return Vec::new() };
    if !flag.get_action().takes_values() {
        return if first.text == "true" { vec![None] } else { Vec::new() };
    }

    let texts = values.iter().map(|value| value.text.clone());
    match (flag.get_action(), flag.get_value_delimiter()) {
        (ArgAction::Set, Some(delimiter)) => {
            vec![Some(texts.collect::<Vec<_>>().join(&delimiter.to_string()))]
        }
        _ => texts.map(Some).collect(),
    }
}
