//! Parses the table of a program's upstream flags that have no effect.
//!
//! ```text
//! warned     name name:bool name=value;value | what Skiff does instead
//! refused    name name=false                 | why
//! embedded   name                            | what to do instead in `skiff server`
//! ignored    name                            | what `skiff server` does instead
//! translated name                            | the name of the flag of `skiff server` that it sets
//! ```
//!
//! Values after `=` describe what Skiff does anyway, and pass without a message, as does an empty value. A flag is a boolean
//! if it has `:bool`, or if `true` or `false` passes. A line that starts with a space continues the one before.

use api_machinery::duration::parse_nanoseconds;

/// The entries that all programs share.
const COMMON: &str = "\
warned vmodule | it names Go source files; use --v, or --log-level with a filter such as info,apiserver=debug
warned log-flush-frequency log-json-info-buffer-size=0 log-text-info-buffer-size=0 | log records are not buffered
refused log-json-split-stream=false log-text-split-stream=false | all records go to standard error
warned show-hidden-metrics-for-version | there are no hidden metrics
";

/// What happens when a flag of the table is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlagClass {
    /// `warned`: it has no effect, and a warning is logged.
    Warned,
    /// `refused`: the component does not start.
    Refused,
    /// `embedded`: a standalone component honours it, but `skiff server` and `skiff agent` set it themselves.
    Embedded,
    /// `ignored`: a standalone component honours it. In `skiff server` and `skiff agent` it is warned about.
    Ignored,
    /// `translated`: a standalone component honours it. In `skiff server` and `skiff agent` it sets a flag of theirs.
    Translated,
}

impl FlagClass {
    /// Whether a standalone component honours the flag.
    pub fn is_honoured_standalone(self) -> bool {
        !matches!(self, FlagClass::Warned | FlagClass::Refused)
    }
}

/// One flag's entry in a table.
#[derive(Clone, Debug)]
pub struct FlagEntry {
    /// Its name, without dashes.
    pub name: &'static str,
    /// Its class.
    pub class: FlagClass,
    /// Whether it can be given without a value.
    pub is_bool: bool,
    /// Values that pass without a message.
    pub accepted: Vec<&'static str>,
    /// The explanation for the user, or for [`FlagClass::Translated`] the name of the other flag.
    pub reason: &'static str,
}

impl FlagEntry {
    /// Whether a value is what Skiff does anyway. Numbers and durations are compared by value, and names ignoring case.
    pub(super) fn accepts(&self, value: &str) -> bool {
        let equal = |accepted: &&str| {
            accepted.eq_ignore_ascii_case(value)
                || parse_nanoseconds(accepted).is_some_and(|time| parse_nanoseconds(value) == Some(time))
                || accepted.parse::<f64>().is_ok_and(|number| value.parse() == Ok(number))
        };
        value.is_empty() || self.accepted.iter().any(equal)
    }
}

/// The entries of `tables`, then the common ones. Panics on a malformed table: all are compiled in, and tests parse them.
pub(super) fn parse(tables: &[&'static str]) -> Vec<FlagEntry> {
    let mut entries = Vec::new();
    for Record { class, words, reason } in tables.iter().copied().chain([COMMON]).flat_map(records) {
        let class = match class {
            "warned" => FlagClass::Warned,
            "refused" => FlagClass::Refused,
            "embedded" => FlagClass::Embedded,
            "ignored" => FlagClass::Ignored,
            "translated" => FlagClass::Translated,
            _ => panic!("unknown class of flags: {class}"),
        };

        for word in words {
            let (name, accepted) = word.split_once('=').unwrap_or((word, ""));
            let is_bool = name.ends_with(":bool") || ["true", "false"].contains(&accepted);
            let accepted = accepted.split_terminator(';').collect();
            entries.push(FlagEntry {
                name: name.trim_end_matches(":bool"),
                class,
                is_bool,
                accepted,
                reason,
            });
        }
    }
    entries
}

/// A line of a table with its continuation lines: `class word word | reason`.
pub(super) struct Record {
    pub class: &'static str,
    pub words: Vec<&'static str>,
    /// It ends the record, and may be empty.
    pub reason: &'static str,
}

pub(super) fn records(table: &'static str) -> impl Iterator<Item = Record> {
    let mut lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
    std::iter::from_fn(move || {
        let mut words = Vec::new();
        let mut line = lines.next()?;
        loop {
            let (names, reason) = line.split_once(" | ").unwrap_or((line, ""));
            words.extend(names.split_whitespace());
            match lines.next_if(|next| reason.is_empty() && next.starts_with(' ')) {
                Some(next) => line = next,
                None => return Some(Record { class: words.remove(0), words, reason }),
            }
        }
    })
}
