//! Decides about a key of a file that is no flag of the command. Unless it is one of the other role or of k3s, it is refused,
//! since the setting would be lost. No rule for slips finds them all, so those rules only choose the suggestion.

use clap::Command;
use field_support::spelling;

use super::names::{component_of, find_flag};
use super::{ROLES, k3s};
use crate::packaged::COMPONENTS;

/// What becomes of a key.
pub(super) enum Verdict {
    /// The message is a warning.
    Skipped(String),
    Refused(String),
    /// It does not concern this command.
    Irrelevant,
}

pub(super) fn evaluate(program: &Command, command: &Command, key: &str) -> Verdict {
    let is_role = ROLES.contains(&command.get_name());
    let roles = Vec::from_iter(ROLES.iter().filter_map(|role| program.find_subcommand(role)));
    if key == "config" && is_role {
        return Verdict::Refused("a file cannot name another; use drop-ins".to_owned());
    }

    // One file may serve all machines of a cluster.
    if let Some(role) = roles.iter().find(|role| find_flag(role, key).is_some()) {
        let reason = format!("skipped, since only `skiff {}` has this flag", role.get_name());
        return if is_role { Verdict::Skipped(reason) } else { Verdict::Irrelevant };
    }

    let mut known = Vec::from_iter(k3s::flags().map(|flag| flag.name).map(|name| -> &str { name }));
    for flag in roles.iter().copied().chain([command]).flat_map(Command::get_arguments) {
        known.extend(flag.get_long().filter(|name| !matches!(*name, "config" | "help" | "version")));
    }
    let intended = spelling::find_intended(key, &known)
        .or_else(|| known.iter().copied().find(|name| is_abbreviation(key, name)));

    // The other commands take only a few keys, and must work in an emergency.
    if !is_role && intended.is_none_or(|name| find_flag(command, name).is_none()) {
        return Verdict::Irrelevant;
    }

    let suggestion = suggest_packaged(key)
        .or(intended.map(str::to_owned))
        .or_else(|| find_component_list(program, command, key).map(|list| format!("{list}: [{key}=VALUE]")));
    Verdict::Refused(match suggestion {
        Some(suggestion) => format!("unknown setting; did you mean {suggestion}?"),
        None => format!("unknown setting; `skiff {} --help` lists the flags", command.get_name()),
    })
}

/// The entry of `disable` or `enable` for a key such as `disable-traefik`.
fn suggest_packaged(key: &str) -> Option<String> {
    let key = key.to_lowercase().replace('_', "-");
    let (list, component) = match key.split_once('-')? {
        ("disable" | "no", "deploy") => return Some("disable".to_owned()),
        ("disable" | "no", name) => ("disable", spelling::find_intended(name, &COMPONENTS)?),
        // The others are on by default.
        ("enable", name) => ("enable", spelling::find_intended(name, &["traefik"])?),
        _ => return None,
    };
    Some(format!("{list}: [{component}]"))
}

/// Whether a key of several words only has some of them cut short, as `volume-backup-repo` does.
fn is_abbreviation(key: &str, name: &str) -> bool {
    let (short, long) = (Vec::from_iter(key.split(['-', '_'])), Vec::from_iter(name.split('-')));
    let stands_for =
        |(short, long): (&&str, &&str)| short == long || (short.len() >= 3 && long.starts_with(short));
    short.len() >= 2 && short.len() == long.len() && short.iter().zip(&long).all(stands_for)
}

/// The flag, such as `kubelet-arg`, whose component has a flag of this name.
fn find_component_list<'a>(program: &Command, command: &'a Command, key: &str) -> Option<&'a str> {
    command.get_arguments().filter_map(|flag| flag.get_long()).find(|list| {
        let component = component_of(list).and_then(|name| program.find_subcommand(name));
        component.is_some_and(|component| find_flag(component, key).is_some())
    })
}
