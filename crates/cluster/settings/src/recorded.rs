//! Flags that remember how they were given, so that they can be passed to another process.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::{Deref, DerefMut};

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

/// The flags `T`, and the arguments that reproduce them. Changes through `DerefMut` are not recorded.
#[derive(Clone, Debug)]
pub struct Recorded<T> {
    flags: T,
    given: Vec<GivenFlag>,
    /// The value of each flag that has one, even by default.
    values: BTreeMap<String, String>,
}

/// A flag that was set on the command line, in a configuration file or in the environment.
#[derive(Clone, Debug)]
struct GivenFlag {
    name: String,
    words: Vec<OsString>,
}

impl<T> Recorded<T> {
    /// The arguments that reproduce every flag that was set, except the named ones.
    pub fn arguments_except(&self, names: &[&str]) -> Vec<OsString> {
        let wanted = self.given.iter().filter(|flag| !names.contains(&flag.name.as_str()));
        wanted.flat_map(|flag| flag.words.clone()).collect()
    }

    /// Whether the flag with this long name was set, even if to its default.
    pub fn is_given(&self, name: &str) -> bool {
        self.given.iter().any(|flag| flag.name == name)
    }

    /// The value of a flag as text. A list is separated by commas, and a switch is `true` or `false`.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }
}

impl<T: Args> Recorded<T> {
    /// Parses arguments.
    pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> anyhow::Result<Self> {
        let matches =
            T::augment_args(Command::new("skiff").no_binary_name(true)).try_get_matches_from(arguments);
        let parsed = matches.and_then(|matches| Self::from_arg_matches(&matches));
        parsed.map_err(|error| anyhow::anyhow!("{}", error.to_string().lines().next().unwrap_or_default()))
    }

    /// These flags and further ones.
    pub fn with(&self, more: Vec<OsString>) -> anyhow::Result<Self> {
        Self::parse(self.arguments_except(&[]).into_iter().chain(more))
    }
}

/// The arguments that give `flag` the values that it has in `matches`.
fn reproduce_arguments(flag: &Arg, name: &str, matches: &ArgMatches) -> Vec<OsString> {
    let id = flag.get_id().as_str();
    let long = OsString::from(format!("--{name}"));
    match flag.get_action() {
        ArgAction::SetTrue => return vec![long; usize::from(matches.get_flag(id))],
        ArgAction::SetFalse => return vec![long; usize::from(!matches.get_flag(id))],
        ArgAction::Count => return vec![long; usize::from(matches.get_count(id))],
        _ => {}
    }

    let mut words = Vec::new();
    for occurrence in matches.get_raw_occurrences(id).into_iter().flatten() {
        let mut values: Vec<OsString> = occurrence.map(OsStr::to_owned).collect();
        if let Some(delimiter) = flag.get_value_delimiter() {
            values = vec![values.join(OsStr::new(&delimiter.to_string()))];
        }

        match values.as_slice() {
            [value] if flag.is_require_equals_set() || value.as_encoded_bytes().starts_with(b"-") => {
                words.push([long.clone(), value.clone()].join(OsStr::new("=")));
            }
            _ => {
                words.push(long.clone());
                words.extend(values);
            }
        }
    }
    words
}

impl<T: Args> FromArgMatches for Recorded<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let command = T::augment_args(Command::new("flags"));
        let mut given = Vec::new();
        let mut values = BTreeMap::new();

        for flag in command.get_arguments() {
            let Some(name) = flag.get_long() else { continue };
            let id = flag.get_id().as_str();
            if matches.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue) {
                given.push(GivenFlag {
                    name: name.to_owned(),
                    words: reproduce_arguments(flag, name, matches),
                });
            }
            if let Some(raw) = matches.get_raw(id) {
                let texts: Vec<_> = raw.map(OsStr::to_string_lossy).collect();
                values.insert(name.to_owned(), texts.join(","));
            }
        }

        Ok(Self { given, values, flags: T::from_arg_matches(matches)? })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl<T: Args> Args for Recorded<T> {
    fn augment_args(command: Command) -> Command {
        T::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        T::augment_args_for_update(command)
    }
}

impl<T> Deref for Recorded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.flags
    }
}

impl<T> DerefMut for Recorded<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.flags
    }
}
