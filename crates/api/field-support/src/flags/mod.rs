//! Classes the flags of upstream's programs as honoured, warned about or refused.
//!
//! A flag in a component's clap struct is honoured. The component's [table] lists upstream's other flags, and drives
//! the checks at start, `--help` and `docs/reference/stock-flags.md`. `--v`, `--logging-format`, `--feature-gates` and
//! `--version` are handled here for all programs. Messages never quote a value, which may be secret.

pub mod gates;
mod syntax;
pub mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Args, Command};
pub use syntax::{ValueError, parse_bool};
use table::{FlagClass, FlagEntry};

/// The flags that every program honours without a field in its struct.
pub const COMMON_FLAGS: [&str; 4] = ["v", "logging-format", "feature-gates", "version"];

/// One of upstream's programs.
#[derive(Debug)]
pub struct Program {
    /// Its name, which is also the subcommand.
    pub name: &'static str,
    /// Upstream's flags that it does not honour, in the format of [`table`].
    pub table: &'static str,
    /// The crates whose log level `--v` raises.
    pub log_targets: &'static [&'static str],
}

/// A command line in upstream's syntax, rewritten for clap.
#[derive(Debug, Default)]
pub struct CommandLine {
    /// The arguments for clap.
    pub words: Vec<OsString>,
    /// Warnings to log.
    pub warnings: Vec<String>,
    /// Text to append to the log filter: empty, or directives that each start with a comma.
    pub log_directives: String,
    /// Whether `--logging-format` is `json`, if it is given.
    pub json_log: Option<bool>,
    /// Whether to print the version and exit.
    pub version: bool,
}

/// A flag as the user gave it.
struct Setting {
    name: String,
    value: OsString,
}

impl Program {
    /// The entries of its table, and those that all programs share.
    pub fn entries(&self) -> Vec<FlagEntry> {
        // The scheduler and the controller managers have the same serving, client and election flags.
        let is_elected = self.name.ends_with("-scheduler") || self.name.ends_with("-controller-manager");
        table::parse(&[self.table, if is_elected { include_str!("elected.txt") } else { "" }])
    }

    /// Rewrites the arguments of the standalone program for `command`. The error names every refused flag.
    pub fn translate(&self, command: &Command, words: &[OsString]) -> Result<CommandLine, String> {
        let mut entries = self.entries();
        entries.retain(|entry| !entry.class.is_honoured_standalone());

        let mut errors = Vec::new();
        let line = self.rewrite(command, &entries, words, &mut errors);
        if errors.is_empty() { Ok(line) } else { Err(errors.join("\n")) }
    }

    /// Parses the `name=value` arguments of a flag such as `--kube-apiserver-arg`. Also returns the warnings to log.
    /// The error has a line for each invalid argument.
    pub fn parse_args<T: Args>(&self, args: &[impl AsRef<str>]) -> Result<(T, Vec<String>), String> {
        let command = T::augment_args(Command::new(self.name).no_binary_name(true).disable_help_flag(true));
        let entries = self.entries();

        let mut words = Vec::new();
        let mut errors = Vec::new();
        for arg in args {
            let word = OsString::from(format!("--{}", arg.as_ref().trim_start_matches('-')));
            let (name, value) = syntax::split_flag(&word).unwrap_or_default();
            match takes_no_value(&command, &entries, &name) {
                None if name.contains(char::is_whitespace) => errors.push("expected name=value".to_owned()),
                None => errors.push(format!("{} has no flag {name:?}", self.name)),
                Some(false) if value.is_none() => errors.push(format!("{name} needs a value: {name}=VALUE")),
                Some(_) => words.push(word),
            }
        }

        let line = self.rewrite(&command, &entries, &words, &mut errors);
        if line.version {
            errors.push("--version cannot be set here: use `skiff version`".to_owned());
        }
        errors.extend(invalid_values(&command, &line.words));
        if !errors.is_empty() {
            return Err(errors.join("\n"));
        }

        let parsed = command.try_get_matches_from(line.words).and_then(|found| T::from_arg_matches(&found));
        let parsed = parsed.map_err(|error| summarize_clap_error(&error))?;
        Ok((parsed, line.warnings))
    }

    /// The [`CommandLine::log_directives`] of `name=value` arguments. [`Program::parse_args`] reports an invalid level.
    pub fn log_directives(&self, args: &[impl AsRef<str>]) -> String {
        let level = args.iter().rev().find_map(|arg| arg.as_ref().trim_start_matches('-').strip_prefix("v="));
        level.and_then(|level| self.verbosity_directives(level).ok()).unwrap_or_default()
    }

    /// The end of the program's `--help`.
    pub fn help(&self) -> String {
        let entries = self.entries();
        let names = |class| {
            let names = entries.iter().filter(|entry| entry.class == class);
            let names: Vec<String> = names.map(|entry| format!("--{}", entry.name)).collect();
            names.chunks(3).map(|line| format!("  {}\n", line.join(" "))).collect::<String>()
        };

        format!(
            "Common options:\n  \
             -v, --v <LEVEL>              Log verbosity: 4 adds debug records, and 6 trace records\n      \
             --feature-gates <GATES>  NAME=true|false,...; a gate set against Skiff's behaviour is refused\n      \
             --version                Print the version and exit\n\n\
             Accepted with a warning, without effect:\n{}\n\
             Refused, unless set to what Skiff does anyway (see docs/reference/stock-flags.md):\n{}",
            names(FlagClass::Warned),
            names(FlagClass::Refused)
        )
    }

    fn verbosity_directives(&self, level: &str) -> Result<String, ValueError> {
        let level = match level.parse::<u32>().map_err(|_| ValueError::Verbosity)? {
            0..4 => return Ok(String::new()),
            4..6 => "debug",
            _ => "trace",
        };
        Ok(self.log_targets.iter().map(|target| format!(",{target}={level}")).collect())
    }

    fn rewrite(
        &self,
        command: &Command,
        entries: &[FlagEntry],
        words: &[OsString],
        errors: &mut Vec<String>,
    ) -> CommandLine {
        let (settings, others) = split_known_flags(command, entries, words, errors);
        let mut line = CommandLine::default();
        let mut gates = BTreeMap::new();

        for (index, Setting { name, value }) in settings.iter().enumerate() {
            let flag = find_flag(command, name);
            let text = value.to_string_lossy();
            if name == "feature-gates" {
                match gates::parse(&text) {
                    Ok(given) => gates.extend(given),
                    Err(error) => errors.push(format!("--{name}: {error}")),
                }
                continue;
            }

            // As in pflag, the last occurrence wins unless the flag is a list.
            let is_overridden = settings[index + 1..].iter().any(|later| later.name == *name);
            if is_overridden && !flag.is_some_and(syntax::is_list) {
                continue;
            }

            if COMMON_FLAGS.contains(&name.as_str()) {
                if let Err(error) = self.apply_common_flag(name, &text, &mut line) {
                    errors.push(format!("--{name}: {error}"));
                }
            } else if let Some(entry) = entries.iter().find(|entry| entry.name == name) {
                if entry.accepts(&text) {
                    continue;
                }
                let reason = entry.reason;
                match entry.class {
                    FlagClass::Warned | FlagClass::Ignored => {
                        line.warnings.push(format!("--{name} has no effect: {reason}"))
                    }
                    FlagClass::Refused => errors.push(format!("--{name} is not supported: {reason}")),
                    FlagClass::Embedded => errors.push(format!("--{name} cannot be set here: {reason}")),
                    FlagClass::Translated => {
                        errors.push(format!("--{name} cannot be set here: use --{reason}"))
                    }
                }
            } else if let Some(flag) = flag {
                line.words.extend(syntax::clap_argument(flag, name, value));
            }
        }

        for (gate, enabled) in gates {
            match gates::check(&gate, enabled) {
                Ok(None) => {}
                Ok(Some(warning)) => line.warnings.push(format!("--feature-gates: {warning}")),
                Err(problem) => errors.push(format!("--feature-gates: {problem}")),
            }
        }

        line.words.extend(others);
        line
    }

    fn apply_common_flag(&self, name: &str, value: &str, line: &mut CommandLine) -> Result<(), ValueError> {
        match name {
            "v" => line.log_directives = self.verbosity_directives(value)?,
            "logging-format" => match value {
                "" => {}
                "text" | "json" => line.json_log = Some(value == "json"),
                _ => return Err(ValueError::LoggingFormat),
            },
            "version" => line.version = syntax::parse_bool(&value.replace("raw", "true"))?,
            _ => {}
        }
        Ok(())
    }
}

/// Tries each word alone, since clap stops at the first invalid value.
fn invalid_values(command: &Command, words: &[OsString]) -> Vec<String> {
    let mut parser = command.clone();
    let mut errors = Vec::new();
    for word in words {
        if let Err(error) = parser.try_get_matches_from_mut([word])
            && matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation)
        {
            errors.push(summarize_clap_error(&error));
        }
    }
    errors
}

/// The first paragraph of clap's message on one line, without the usage that follows it.
fn summarize_clap_error(error: &clap::Error) -> String {
    let text = error.to_string();
    let problem = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
    problem.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a clap::Arg> {
    command.get_arguments().find(|flag| {
        flag.get_long() == Some(name) || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
    })
}

/// Whether a flag is a boolean; `None` if it is unknown.
fn takes_no_value(command: &Command, entries: &[FlagEntry], name: &str) -> Option<bool> {
    if let Some(flag) = find_flag(command, name) {
        return Some(syntax::is_bool(flag));
    }
    if let Some(entry) = entries.iter().find(|entry| entry.name == name) {
        return Some(entry.is_bool);
    }
    COMMON_FLAGS.contains(&name).then_some(name == "version")
}

/// The known flags with their values, and the remaining words, which are left to clap.
fn split_known_flags(
    command: &Command,
    entries: &[FlagEntry],
    words: &[OsString],
    errors: &mut Vec<String>,
) -> (Vec<Setting>, Vec<OsString>) {
    let mut settings = Vec::new();
    let mut others = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let (name, value) = syntax::split_flag(word).unwrap_or_default();
        let value = match (takes_no_value(command, entries, &name), value) {
            (None, _) => {
                others.push(word.clone());
                continue;
            }
            (Some(true), None) => Ok("true".into()),
            (Some(true), Some(value)) if name != "version" => {
                match syntax::parse_bool(&value.to_string_lossy()) {
                    Ok(switch) => Ok(switch.to_string().into()),
                    Err(problem) => Err(format!("--{name}: {problem}")),
                }
            }
            (Some(_), Some(value)) => Ok(value),
            (Some(false), None) => words.next().cloned().ok_or_else(|| format!("--{name} needs a value")),
        };
        match value {
            Ok(value) => settings.push(Setting { name, value }),
            Err(error) => errors.push(error),
        }
    }
    (settings, others)
}

/// Rewrites a whole command line of `root` if its subcommand is one of `programs`. Any other is returned as it is.
pub fn translate(
    programs: &[&Program],
    root: impl FnOnce() -> Command,
    words: Vec<OsString>,
) -> Result<CommandLine, String> {
    // Only the logging flags can precede the subcommand, and each has a value.
    let mut at = 1;
    while let Some((_, value)) = words.get(at).and_then(|word| syntax::split_flag(word)) {
        at += if value.is_some() { 1 } else { 2 };
    }

    let program = programs.iter().find(|program| words.get(at).is_some_and(|word| word == program.name));
    let Some(program) = program else { return Ok(CommandLine { words, ..CommandLine::default() }) };

    let root = root();
    let command = root.find_subcommand(program.name).ok_or_else(|| format!("no command {}", program.name))?;
    let line = program.translate(command, &words[at + 1..])?;
    Ok(CommandLine { words: [&words[..=at], &line.words].concat(), ..line })
}
