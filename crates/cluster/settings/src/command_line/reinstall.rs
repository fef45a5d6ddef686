//! Carries the flags of an installed service over to the command line that replaces it.

use std::ffi::OsString;

use clap::{Arg, Command};

use super::names::find_flag;
use super::repetition::{is_joined, replaceable_name, split_entries};
use super::{Origin, are_exclusive, find_subcommand, flag_of, k3s, k3s_flag_of, split_at_equals};

/// Flags that may stand side by side, but of which a user who gives one means to replace the other. `--server` would take
/// precedence over a new `--cluster-init`, which is how a restored server starts.
const ALTERNATIVES: [[&str; 2]; 2] =
    [["cluster-init", "server"], ["container-runtime", "container-runtime-endpoint"]];
/// Lists that cannot both have an entry.
const OPPOSITES: [&str; 2] = ["disable", "enable"];

/// A command line with the flags of an earlier one.
#[derive(Debug, Default)]
pub struct Merged {
    /// Without the program's name.
    pub command: Vec<String>,
    /// The names of the earlier flags that it has, with their dashes.
    pub kept: Vec<String>,
    /// The variables that would contradict a new flag.
    pub replaced_variables: Vec<String>,
}

/// One use of a flag.
struct Occurrence<'a> {
    /// A word that is no flag has its own text here, and is left to the parser.
    name: String,
    /// `None` for a flag of k3s.
    flag: Option<&'a Arg>,
    value: String,
    words: Vec<String>,
}

/// Adds the flags of `earlier` that `new` and the variables of `origin` do not replace. Both lack the program's name.
pub fn merge(program: &Command, earlier: &[String], new: &[String], origin: &Origin) -> Merged {
    let (Some((_, old_flags)), Some((role, new_flags))) =
        (split_role(program, earlier), split_role(program, new))
    else {
        return Merged { command: new.to_vec(), ..Merged::default() };
    };
    let mut command = role.args(program.get_arguments().filter(|flag| flag.is_global_set()).cloned());
    command.build();

    let typed = parse(&command, &new_flags);
    let mut given = Vec::from_iter(typed.iter().filter_map(|occurrence| occurrence.flag));
    given.extend(
        command
            .get_arguments()
            .filter(|flag| flag.get_env().is_some_and(|name| origin.variable(name).is_some())),
    );
    let is_displaced = |flag: &Arg| given.iter().any(|other| displaces(&command, other, flag));

    let mut merged = Merged { command: vec![command.get_name().to_owned()], ..Merged::default() };
    for old in parse(&command, &old_flags) {
        let words = match old.flag {
            Some(flag) if is_joined(flag) => words_without_replaced_entries(flag, &old, &typed),
            Some(flag) if given.contains(&flag) || is_displaced(flag) => Vec::new(),
            Some(_) => old.words,
            None => {
                let is_list = k3s::find(&old.name).is_some_and(|flag| flag.is_list());
                let is_replaced =
                    typed.iter().any(|new| new.name == old.name && (!is_list || new.value == old.value));
                if is_replaced { Vec::new() } else { old.words }
            }
        };

        let name = format!("--{}", old.name.trim_start_matches('-'));
        if !words.is_empty() && !merged.kept.contains(&name) {
            merged.kept.push(name);
        }
        merged.command.extend(words);
    }
    merged.command.extend(new_flags);

    for flag in command.get_arguments() {
        let is_typed = typed.iter().any(|occurrence| occurrence.flag == Some(flag));
        if let Some(variable) = flag.get_env()
            && (is_displaced(flag) || (is_typed && !is_joined(flag)))
        {
            merged.replaced_variables.push(variable.to_string_lossy().into_owned());
        }
    }
    merged
}

fn displaces(command: &Command, new: &Arg, old: &Arg) -> bool {
    let names = [new, old].map(|flag| flag.get_long().unwrap_or_default());
    new != old
        && (are_exclusive(command, new, old)
            || ALTERNATIVES.iter().any(|pair| names.iter().all(|name| pair.contains(name))))
}

fn words_without_replaced_entries(flag: &Arg, old: &Occurrence<'_>, typed: &[Occurrence<'_>]) -> Vec<String> {
    let is_opposite = |new: &Occurrence<'_>| [new, old].iter().all(|one| OPPOSITES.contains(&&*one.name));
    let related = typed.iter().filter(|new| new.flag == Some(flag) || is_opposite(new));

    let identity = |entry: &str| replaceable_name(flag, entry).unwrap_or_else(|| entry.to_owned());
    let replaced = Vec::from_iter(related.flat_map(|new| split_entries(flag, &new.value)).map(identity));

    let mut entries = split_entries(flag, &old.value);
    let count = entries.len();
    entries.retain(|entry| !replaced.contains(&identity(entry)));
    if entries.len() == count {
        return old.words.clone();
    }
    entries.iter().map(|entry| format!("--{}={entry}", old.name)).collect()
}

/// The subcommand, and the words before and after it.
fn split_role(program: &Command, words: &[String]) -> Option<(Command, Vec<String>)> {
    let line = Vec::from_iter(std::iter::once(OsString::new()).chain(words.iter().map(OsString::from)));
    let (after, role) = find_subcommand(program, &line)?;

    let mut flags = words.to_vec();
    flags.remove(after - 2);
    Some((role, flags))
}

fn parse<'a>(command: &'a Command, words: &[String]) -> Vec<Occurrence<'a>> {
    let mut occurrences = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let (typed_name, inline) = split_at_equals(word.as_ref());
        let (name, value_start, takes_next) = match (flag_of(command, word.as_ref()), k3s_flag_of(typed_name))
        {
            (Some((flag, value_start)), _) => {
                let takes_next = flag.get_action().takes_values() && !flag.is_require_equals_set();
                (flag.get_long().unwrap_or_default(), value_start, takes_next)
            }
            (None, Some(flag)) => (flag.name, inline.map(|_| typed_name.len() + 1), !flag.is_switch),
            (None, None) => (typed_name.to_str().unwrap_or_default(), None, false),
        };

        let mut occurrence = Occurrence {
            name: name.to_owned(),
            flag: find_flag(command, name),
            value: String::new(),
            words: vec![word.clone()],
        };
        if let Some(start) = value_start {
            word[start..].clone_into(&mut occurrence.value);
        } else if takes_next && let Some(next) = words.next() {
            occurrence.value.clone_from(next);
            occurrence.words.push(next.clone());
        }
        occurrences.push(occurrence);
    }
    occurrences
}
