//! The tables name exactly what exists, and the examples parse.

use std::collections::BTreeSet;

use clap::CommandFactory as _;
use clap::error::ErrorKind;

use super::*;
use crate::cli::Flags;

fn names_in(table: &'static str) -> BTreeSet<&'static str> {
    sections(table).iter().flat_map(|section| section.body.split_whitespace()).collect()
}

#[test]
fn every_command_and_every_flag_of_a_node_has_a_group() {
    let program = Flags::command();
    let commands = program.get_subcommands().filter(|command| !command.is_hide_set());
    assert_eq!(names_in(COMMANDS), commands.map(Command::get_name).collect());

    let mut flags = BTreeSet::new();
    for name in NODE_COMMANDS {
        let own = program.find_subcommand(name).expect(name).get_arguments();
        flags.extend(own.filter(|flag| !flag.is_hide_set()).filter_map(|flag| flag.get_long()));
    }
    assert_eq!(names_in(NODE_FLAGS), flags);
}

#[test]
fn the_examples_parse() {
    for section in sections(EXAMPLES) {
        for example in section.body.lines() {
            let words = example.split_whitespace().take_while(|word| *word != "#");
            if let Err(error) = Flags::command().try_get_matches_from(words) {
                assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{example}: {error}");
            }
        }
    }
}

#[test]
fn help_is_wrapped_and_starts_with_the_common_things() {
    let cases = [
        ("skiff", ["\n  install", "\n  why", "\n  kubelet", "--log-level", "Examples:"]),
        ("skiff server --help", ["--data-dir", "Networking:", "Snapshots in S3:", "Logging:", "Examples:"]),
    ];
    for (line, order) in cases {
        let words = Vec::from_iter(line.split(' ').map(Into::into));
        let help = crate::cli::parse(&words).err().expect("the help").to_string();

        assert!(order.map(|text| help.find(text).expect(text)).is_sorted(), "{help}");
        assert!(help.lines().all(|line| line.len() <= MAX_WIDTH), "{help}");
    }
}
