//! Generates `docs/reference/flags.md` from the commands, and fails if the committed page is stale.

use std::collections::BTreeMap;

use clap::{Arg, Command, CommandFactory};

use crate::cli::Flags;

const UPDATE: &str = "SKIFF_UPDATE_DOCS=1 cargo nextest run -p skiff-commands flag_reference";

fn row(flag: &Arg) -> String {
    let takes_value = flag.get_action().takes_values();
    let names = [flag.get_short().map(|short| format!("`-{short}`, ")), Some(format!("`{flag}`"))];
    let mut help = flag.get_help().map(ToString::to_string).unwrap_or_default();
    assert!(!help.is_empty(), "{flag} has no help");
    let values = flag.get_possible_values().into_iter().filter(|_| takes_value).map(|value| {
        format!(
            "`{}`{}",
            value.get_name(),
            value.get_help().map(|help| format!(" ({help})")).unwrap_or_default()
        )
    });
    let values = values.collect::<Vec<_>>().join(", ");
    if !values.is_empty() {
        help += &format!(". Values: {values}");
    }
    let defaults = flag.get_default_values().iter().filter(|value| takes_value && !value.is_empty());
    let default = if flag.is_required_set() {
        "required".to_owned()
    } else {
        defaults.map(|value| format!("`{}`", value.display())).collect()
    };
    let variable = flag.get_env().map(|name| format!("`{}`", name.display())).unwrap_or_default();
    let cells = [names.into_iter().flatten().collect(), default, variable, help.replace('<', "&lt;")];
    format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
}

/// For each row of a table, the first command that has it.
type FirstCommands = BTreeMap<String, String>;

/// A table of the flags that no earlier command has in the same form, and references for the others.
fn describe_flags(command: &str, flags: &[&Arg], first_commands: &mut FirstCommands) -> String {
    let mut rows = String::new();
    let mut shared: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for flag in flags {
        let row = row(flag);
        let first_command = first_commands.entry(row.clone()).or_insert_with(|| command.to_owned());
        match flag.get_long() {
            Some(long) if first_command != command => {
                shared.entry(first_command.clone()).or_default().push(format!("`--{long}`"));
            }
            _ => rows += &row,
        }
    }
    let mut text = String::new();
    if !rows.is_empty() {
        text += &format!("\n| Flag | Default | Environment | Description |\n|---|---|---|---|\n{rows}");
    }
    for (other, names) in shared {
        text += &format!("\nAs for [{other}](#{}): {}.\n", other.replace(' ', "-"), names.join(", "));
    }
    text
}

/// A global flag is listed only for the command that declares it.
fn section(command: &Command, parent: Option<&Command>, first_commands: &mut FirstCommands) -> String {
    let name = command.get_bin_name().unwrap_or("skiff");
    let mut text = format!("\n## {name}\n\n{}.\n", command.get_about().expect(name));
    let inherited = |flag: &Arg| parent.is_some_and(|parent| parent.get_arguments().any(|own| own == flag));
    let flags = command.get_arguments().filter(|flag| !flag.is_hide_set() && flag.get_id() != "help");
    let own_flags: Vec<&Arg> = flags.filter(|flag| !inherited(flag)).collect();
    text += &describe_flags(name, &own_flags, first_commands);
    let subcommands = command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help");
    subcommands.fold(text, |text, sub| text + &section(sub, Some(command), first_commands))
}

#[test]
fn the_flag_reference_is_current() {
    let mut command = Flags::command();
    command.build();
    let page = format!(
        "# Flags\n\nGenerated from the `--help` texts by `{UPDATE}`.\nThe flags of a command also apply to its subcommands.\n{}",
        section(&command, None, &mut FirstCommands::new())
    );
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/flags.md");
    if std::env::var_os("SKIFF_UPDATE_DOCS").is_some() {
        offload::fs::write(path, &page).expect("the page is writable");
    }
    assert!(
        offload::fs::read_to_string(path).expect(path) == page,
        "docs/reference/flags.md is stale; run {UPDATE}"
    );
}
