//! Completes a command line before it is parsed: adds the flags from `config.yaml`, and makes paths absolute. Works on
//! the definitions of the flags, so it covers any flag that a command has.
//!
//! The command line takes precedence over the environment, and that over the files. Lists are joined.

mod component_args;
mod file_flags;
pub mod from_k3s;
mod k3s;
mod names;
mod paths;
pub mod reinstall;
mod repetition;
#[cfg(test)]
mod tests;
mod unknown_keys;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use api_machinery::go_text::parse_bool;
use clap::{Arg, Command};
use field_support::flags::Program;
use host::process::hidden_arguments;
use offload::PathExt;
use small_code::CollectBTree;

use self::component_args::Translation;
use self::k3s::K3sSettings;
use self::names::find_flag;
use self::paths::Resolver;
use self::unknown_keys::Verdict;
use crate::config_file::{self, ConfigFile, DEFAULT_FILE};
use crate::problems::Problems;
use crate::supervised;

/// The commands that k3s has too.
const ROLES: [&str; 2] = ["server", "agent"];
/// Commands that act on an installation, and the settings that they take from its files.
const COMPANIONS: [&str; 11] = [
    "certificate",
    "etcd",
    "history",
    "import",
    "kubeconfig",
    "secrets-encrypt",
    "stop",
    "store",
    "token",
    "uninstall",
    "why",
];
const COMPANION_KEYS: [&str; 3] = ["cgroup-root", "cluster-cidr", "data-dir"];
/// Commands without a configuration file that pass paths to other processes.
const STANDALONE: [&str; 1] = ["kubelet"];
const LISTEN_PORT: &str = "https-listen-port";

/// Where a command line was typed.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The environment variables.
    pub environment: BTreeMap<OsString, OsString>,
    /// The working directory.
    pub directory: PathBuf,
    /// The directory below which configuration files are looked up first.
    pub root: PathBuf,
}

impl Origin {
    /// The origin of this process's command line.
    pub fn of_this_process() -> Self {
        // Without a working directory, relative paths stay as they are and fail where they are used.
        let directory = std::env::current_dir().unwrap_or_default();
        Self { environment: std::env::vars_os().collect_btree(), directory, root: "/".into() }
    }

    /// The origin of a running process's command line.
    pub fn of_process(pid: i32) -> std::io::Result<Self> {
        let variables = offload::fs::read(format!("/proc/{pid}/environ"))?;
        let environment = variables.split(|byte| *byte == 0).filter_map(|variable| {
            let (name, value) = split_at_equals(OsStr::from_bytes(variable));
            Some((name.to_owned(), value?.to_owned()))
        });

        let directory = offload::fs::read_link(format!("/proc/{pid}/cwd"))?;
        Ok(Self { environment: environment.collect_btree(), directory, root: "/".into() })
    }

    /// The arguments that the process list shows of this origin's process, with the secrets that it has hidden.
    pub fn reveal(&self, shown: &[String]) -> Result<Vec<String>> {
        let words = shown.iter().map(OsString::from);
        let words = hidden_arguments::reveal(words, self.variable(hidden_arguments::VARIABLE))?;
        Ok(words.iter().map(|word| word.to_string_lossy().into_owned()).collect())
    }

    /// A variable, unless it is empty.
    pub fn variable(&self, name: impl AsRef<OsStr>) -> Option<&OsStr> {
        self.environment.get(name.as_ref()).map(OsString::as_os_str).filter(|value| !value.is_empty())
    }
}

/// Everything that is wrong with the settings of a command, so that one run is enough to correct them.
#[derive(Debug, thiserror::Error)]
#[error("{}", .problems.join("; "))]
pub struct InvalidSettings {
    /// One message for each setting.
    pub problems: Vec<String>,
    /// The settings that would have had no effect.
    pub warnings: Vec<String>,
    /// The command line without the invalid settings, in which the components may find further problems.
    pub remaining: Vec<OsString>,
}

/// A command line in three parts, all with absolute paths.
#[derive(Debug, Default)]
pub struct CommandLine {
    /// The original command line, starting with the program's name.
    pub typed: Vec<OsString>,
    /// The flags that environment variables set.
    pub from_environment: Vec<OsString>,
    /// The flags that configuration files set.
    pub from_files: Vec<OsString>,
    /// The variables behind `from_environment`.
    pub variables: BTreeMap<OsString, OsString>,
    /// Settings that do not apply to this command.
    pub warnings: Vec<String>,
    /// The last value of each flag that was typed or is set in the environment, by its long name.
    given: BTreeMap<String, OsString>,
    /// The values behind `from_files`, by their flags' names.
    file_values: BTreeMap<String, Vec<file_flags::FileValue>>,
    /// The index in `typed` after the subcommand.
    flags_start: usize,
    /// The indices in `typed` of the words that only k3s understands, which the parser does not get.
    k3s_words: BTreeSet<usize>,
    /// The flags that take the place of k3s's.
    from_k3s: Vec<OsString>,
    /// What becomes of the components' arguments. It counts words from `flags_start`.
    translation: Translation,
    problems: Vec<String>,
}

impl CommandLine {
    /// Completes `words`, a command line of `program`. What is wrong with the words themselves is left to the parser.
    /// `components` are the programs behind flags such as `--kubelet-arg`.
    pub fn complete(
        program: Command,
        components: &[&Program],
        words: Vec<OsString>,
        origin: &Origin,
    ) -> Result<Self> {
        let mut line = Self { typed: words, ..Self::default() };
        let Some((start, mut command)) = find_subcommand(&program, &line.typed) else { return Ok(line) };
        let name = command.get_name().to_owned();
        let is_node = command.get_arguments().any(|flag| flag.get_id() == "config_file");
        if !is_node && !COMPANIONS.iter().chain(&STANDALONE).any(|known| *known == name) {
            return Ok(line);
        }

        command = command.args(program.get_arguments().filter(|flag| flag.is_global_set()).cloned());
        command.build();
        line.flags_start = start;
        let paths = Resolver { program: &program, base: &origin.directory };
        let mut given = line.resolve_typed(&command, paths);
        if given.contains_key("help") || STANDALONE.contains(&name.as_str()) {
            return Ok(line);
        }

        line.add_environment(&command, origin, paths, &mut given);
        if is_node {
            let mut k3s = line.take_typed_k3s_flags(&command);
            // A server has applied the files for its agent.
            if origin.variable(supervised::VARIABLE).is_none() {
                let named = given.get("config").map(OsString::as_os_str);
                config_file::check_drop_in_names(&locate_file(named, origin))?;
                let files = read_files(named, origin)?;
                line.add_files(&command, &files, &given, paths, &mut k3s);
            }
            line.add_k3s_flags(k3s, &command, &given, paths);
            line.translation = component_args::translate(&command, components, &line.flags());
            line.warnings.append(&mut line.translation.warnings);
            line.problems.append(&mut line.translation.problems);

            if !line.problems.is_empty() {
                let remaining = line.words();
                return Err(
                    InvalidSettings { problems: line.problems, warnings: line.warnings, remaining }.into()
                );
            }
        } else if !given.contains_key("root") {
            line.add_companion_settings(&command, &given, origin)?;
        }

        Ok(Self { given, ..line })
    }

    /// The value of a flag that was typed or is set in the environment, and not in a file.
    pub fn given(&self, name: &str) -> Option<&str> {
        self.given.get(name)?.to_str()
    }

    /// Adds the file and line to an error that names a flag from a file. Some values are only validated together.
    pub fn locate(&self, error: anyhow::Error) -> anyhow::Error {
        let mut located = Problems::default();
        for problem in Problems::of(error) {
            located.check::<()>(Err(self.locate_one(problem)));
        }
        located.into_error()
    }

    fn locate_one(&self, error: anyhow::Error) -> anyhow::Error {
        let message = format!("{error:#}");
        let is_about = |name: &str| {
            message.contains(&format!("--{name}:")) || message.starts_with(&format!("--{name} "))
        };
        let Some((name, values)) = self.file_values.iter().find(|(name, _)| is_about(name.as_str())) else {
            return error;
        };

        let is_named =
            |text: &str| message.contains(text.trim_start_matches('-').split('=').next().unwrap_or(text));
        // An entry of a joined list may also be from the command line.
        let fallback = if self.given.contains_key(name) { None } else { values.first() };
        match values.iter().find(|value| is_named(&value.text)).or(fallback) {
            Some(value) => error.context(value.location.clone()),
            None => error,
        }
    }

    /// The whole command line.
    pub fn words(&self) -> Vec<OsString> {
        let mut words = [&self.typed[..self.flags_start], &self.translation.added].concat();
        for (index, word) in self.flags().into_iter().enumerate() {
            if !self.translation.removed.contains(&index) {
                words.push(word);
            }
        }
        words
    }

    /// The words after the subcommand, from all sources.
    fn flags(&self) -> Vec<OsString> {
        let mut words = [self.from_k3s.as_slice(), &self.from_files, &self.from_environment].concat();
        for (index, word) in self.typed.iter().enumerate().skip(self.flags_start) {
            if !self.k3s_words.contains(&index) {
                words.push(word.clone());
            }
        }
        words
    }

    /// Finds the typed flags that only k3s has, and the switches with a value, which k3s allows.
    fn take_typed_k3s_flags(&mut self, command: &Command) -> K3sSettings {
        let mut settings = K3sSettings::default();
        if !ROLES.contains(&command.get_name()) {
            return settings;
        }

        let typed = self.typed.clone();
        let mut words = typed.iter().enumerate().skip(self.flags_start).take_while(|(_, word)| *word != "--");
        while let Some((index, word)) = words.next() {
            let (name, inline) = split_at_equals(word);
            let inline = inline.map(|value| value.to_string_lossy().into_owned());
            if let Some((flag, value_start)) = flag_of(command, word) {
                if !flag.get_action().takes_values() {
                    self.rewrite_switch(index, flag, name, inline.as_deref());
                } else if value_start.is_none() && !flag.is_require_equals_set() {
                    words.next();
                }
                continue;
            }

            let Some(flag) = k3s_flag_of(name) else { continue };
            self.k3s_words.insert(index);
            let value = if inline.is_some() {
                inline
            } else if flag.is_switch {
                Some("true".to_owned())
            } else if let Some((next_index, next)) = words.next()
                && !next.as_bytes().starts_with(b"--")
            {
                self.k3s_words.insert(next_index);
                Some(next.to_string_lossy().into_owned())
            } else {
                None
            };

            match value {
                _ if flag.is_server_only && command.get_name() != "server" => {
                    self.problems.push(format!("--{}: only a server has this flag", flag.name));
                }
                Some(value) => settings.add_typed(flag, value),
                None => self.problems.push(format!("--{}: needs a value", flag.name)),
            }
        }
        settings
    }

    /// Turns the typed word `--NAME=true` into `--NAME`, and hides `--NAME=false` from the parser.
    fn rewrite_switch(&mut self, index: usize, flag: &Arg, name: &OsStr, value: Option<&str>) {
        match value.and_then(parse_bool) {
            Some(true) => self.typed[index] = name.to_owned(),
            // Without the word, the parser would take the switch from its variable.
            Some(false) if flag.get_env().is_none_or(|variable| std::env::var_os(variable).is_none()) => {
                self.k3s_words.insert(index);
            }
            _ => {}
        }
    }

    fn add_k3s_flags(
        &mut self,
        settings: K3sSettings,
        command: &Command,
        given: &BTreeMap<String, OsString>,
        paths: Resolver<'_>,
    ) {
        let from_file = self.file_values.get(LISTEN_PORT).and_then(|values| values.last());
        let port = given
            .get(LISTEN_PORT)
            .and_then(|port| port.to_str())
            .or(from_file.map(|port| port.text.as_str()));
        let evaluation = settings.evaluate(port);
        self.warnings.extend(evaluation.warnings.iter().map(ToString::to_string));
        self.problems.extend(evaluation.problems.iter().map(ToString::to_string));

        for (name, value) in evaluation.flags {
            let Some(flag) = find_flag(command, &name) else {
                self.problems.push(format!("`skiff {}` has no flag --{name}", command.get_name()));
                continue;
            };

            // A list gets the value in addition, so that no other entry turns a protection off.
            let is_set = given.contains_key(&name) || self.file_values.contains_key(&name);
            if !is_set || matches!(flag.get_action(), clap::ArgAction::Append) {
                let value = paths.absolute(flag, value.as_ref());
                self.from_k3s.push(format_argument(&name, Some(&value)));
            }
        }
    }

    /// Makes the typed paths absolute, and returns the last value of each typed flag by its long name.
    fn resolve_typed(&mut self, command: &Command, paths: Resolver<'_>) -> BTreeMap<String, OsString> {
        let mut given = BTreeMap::new();
        let mut words = self.typed.iter_mut().skip(1).take_while(|word| word.as_os_str() != "--");
        while let Some(word) = words.next() {
            let Some((flag, value_start)) = flag_of(command, word) else { continue };
            let mut value = OsString::new();
            if let Some(start) = value_start {
                let (name, inline) = word.as_bytes().split_at(start);
                value = paths.absolute(flag, OsStr::from_bytes(inline));
                *word = [OsStr::from_bytes(name), &value].join(OsStr::new(""));
            } else if flag.get_action().takes_values()
                && !flag.is_require_equals_set()
                && let Some(next) = words.next()
            {
                if !next.as_bytes().starts_with(b"-") || flag.is_allow_hyphen_values_set() {
                    *next = paths.absolute(flag, next);
                }
                value = next.clone();
            }
            given.insert(flag.get_long().unwrap_or_default().to_owned(), value);
        }
        given
    }

    fn add_environment(
        &mut self,
        command: &Command,
        origin: &Origin,
        paths: Resolver<'_>,
        given: &mut BTreeMap<String, OsString>,
    ) {
        for flag in command.get_arguments() {
            let (Some(name), Some(variable)) = (flag.get_long(), flag.get_env()) else { continue };
            let Some(value) = origin.variable(variable) else { continue };
            if given.contains_key(name) {
                continue;
            }

            let value = paths.absolute(flag, value);
            // The parser reads switches and global flags from the environment itself.
            if flag.get_action().takes_values() && !flag.is_global_set() {
                self.from_environment.push(format_argument(name, Some(&value)));
            }
            self.variables.insert(variable.to_owned(), value.clone());
            given.insert(name.to_owned(), value);
        }
    }

    fn add_files(
        &mut self,
        command: &Command,
        files: &[ConfigFile],
        given: &BTreeMap<String, OsString>,
        paths: Resolver<'_>,
        k3s: &mut K3sSettings,
    ) {
        for file in files {
            self.problems.extend(repetition::find_contradictions(paths.program, command, file));
        }

        let mut misspelled = Vec::new();
        // One file may serve all machines of a cluster.
        let merged = file_flags::merge(command, files, &mut self.problems, |key, setting, location| {
            if let Some(flag) = k3s::find(key) {
                match command.get_name() {
                    "agent" if flag.is_server_only => {
                        self.warnings.push(format!("{location}: skipped, since only a server has this flag"));
                    }
                    "server" | "agent" => k3s.add_from_file(flag, setting, location),
                    // These say where `skiff snapshot` sends its files.
                    _ if key.starts_with("etcd-s3-") => k3s.add_from_file(flag, setting, location),
                    _ => {}
                }
                return;
            }

            match unknown_keys::evaluate(paths.program, command, key) {
                Verdict::Skipped(reason) => self.warnings.push(format!("{location}: {reason}")),
                Verdict::Refused(reason) => misspelled.push(format!("{location}: {reason}")),
                Verdict::Irrelevant => {}
            }
        });
        self.problems.append(&mut misspelled);

        self.add_file_values(command, merged, given, paths);
    }

    /// Adds the values of the files that the command line and the environment do not replace.
    fn add_file_values(
        &mut self,
        command: &Command,
        merged: BTreeMap<String, Vec<file_flags::FileValue>>,
        given: &BTreeMap<String, OsString>,
        paths: Resolver<'_>,
    ) {
        let occurrences = component_args::find_occurrences(command, &self.flags());
        let typed: Vec<&Arg> = given.keys().filter_map(|name| find_flag(command, name)).collect();
        for (name, mut values) in merged {
            let Some(flag) = find_flag(command, &name) else { continue };
            if repetition::is_joined(flag) {
                let later = occurrences.iter().filter(|occurrence| occurrence.name == name);
                let later = Vec::from_iter(later.map(|occurrence| occurrence.value.as_str()));
                values = file_flags::without_repeated_entries(flag, &values, &later);
            } else if typed.iter().any(|other| *other == flag || are_exclusive(command, flag, other)) {
                continue;
            }

            for value in file_flags::argument_values(flag, &values) {
                let value = value.map(|value| paths.absolute(flag, value.as_ref()));
                self.from_files.push(format_argument(&name, value.as_deref()));
            }
            self.file_values.insert(name, values);
        }
    }

    fn add_companion_settings(
        &mut self,
        command: &Command,
        given: &BTreeMap<String, OsString>,
        origin: &Origin,
    ) -> Result<()> {
        // With another data directory, the command is about another installation.
        if given.contains_key("data-dir") && origin.variable(config_file::VARIABLE).is_none() {
            let configured = config_file::value(None, "data-dir").unwrap_or_default();
            if configured.as_deref().map(Path::new) != given.get("data-dir").map(Path::new) {
                return Ok(());
            }
        }

        let named = origin.variable(config_file::VARIABLE);
        let files = match read_files(named, origin) {
            Err(error) if named.is_none() && config_file::is_forbidden(&error) => return Ok(()),
            files => files?,
        };

        for key in COMPANION_KEYS.into_iter().filter(|key| !given.contains_key(*key)) {
            let last = files.iter().flat_map(|file| &file.settings).rfind(|setting| setting.key == key);
            let Some(setting) = last else { continue };

            let values: Vec<&str> = setting.values.iter().map(|value| value.text.as_str()).collect();
            let value = values.join(",");
            if !value.is_empty() && find_flag(command, key).is_some() {
                self.from_files.push(format_argument(key, Some(value.as_ref())));
            }
        }
        Ok(())
    }
}

fn are_exclusive(command: &Command, one: &Arg, other: &Arg) -> bool {
    command.get_arg_conflicts_with(one).contains(&other)
        || command.get_arg_conflicts_with(other).contains(&one)
}

/// k3s accepts a long name after one dash too.
fn k3s_flag_of(word: &OsStr) -> Option<k3s::K3sFlag> {
    let name = word.to_str()?.strip_prefix('-')?;
    k3s::find(name.trim_start_matches('-'))
}

fn read_files(named: Option<&OsStr>, origin: &Origin) -> Result<Vec<ConfigFile>> {
    config_file::read_all(&locate_file(named, origin), named.is_none())
}

fn locate_file(named: Option<&OsStr>, origin: &Origin) -> PathBuf {
    let path = Path::new(named.unwrap_or(DEFAULT_FILE.as_ref()));
    let below_root = origin.root.join(path.strip_prefix("/").unwrap_or(path));
    let use_root = named.is_none() || (path.is_absolute() && below_root.is_present());
    if use_root { below_root } else { path.to_owned() }
}

/// The subcommand, and the index of the word after it.
fn find_subcommand(program: &Command, words: &[OsString]) -> Option<(usize, Command)> {
    let mut index = 1;
    while let Some((_, value_start)) = flag_of(program, words.get(index)?) {
        index += if value_start.is_some() { 1 } else { 2 };
    }
    Some((index + 1, program.find_subcommand(&words[index])?.clone()))
}

/// The flag that a word names, and where in the word its value starts.
fn flag_of<'a>(command: &'a Command, word: &OsStr) -> Option<(&'a Arg, Option<usize>)> {
    let (name, value) = split_at_equals(word);
    if let Some(long) = name.as_bytes().strip_prefix(b"--") {
        let flag = find_flag(command, str::from_utf8(long).ok()?)?;
        let value_start = if value.is_some() { Some(name.len() + 1) } else { None };
        return Some((flag, value_start));
    }

    let [b'-', letter, rest @ ..] = word.as_bytes() else { return None };
    let flag = command.get_arguments().find(|flag| flag.get_short() == Some(char::from(*letter)))?;
    let value_start = match rest {
        [] => None,
        [b'=', ..] => Some("-x=".len()),
        _ => Some("-x".len()),
    };
    Some((flag, value_start))
}

fn split_at_equals(word: &OsStr) -> (&OsStr, Option<&OsStr>) {
    let mut parts = word.as_bytes().splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
    (parts.next().unwrap_or_default(), parts.next())
}

fn format_argument(name: &str, value: Option<&OsStr>) -> OsString {
    let mut word = OsString::from(format!("--{name}"));
    if let Some(value) = value {
        word.push("=");
        word.push(value);
    }
    word
}
