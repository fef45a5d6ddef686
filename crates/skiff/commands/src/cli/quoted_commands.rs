//! Checks that the `skiff` commands that messages and the manual quote exist.

use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory};
use offload::PathExt;
use offload::fs;

use crate::cli::Flags;

pub fn sources_and_pages(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).expect("the directory is readable") {
        let path = entry.expect("the entry is readable").path();
        if path.is_directory() {
            files.extend(sources_and_pages(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs" || extension == "md") {
            files.push(path);
        }
    }
    files
}

/// Follows the subcommands in `arguments` up to the first flag, placeholder or operand.
fn names_a_command(mut command: &Command, arguments: &str) -> bool {
    for word in arguments.split_whitespace() {
        let is_name = !word.starts_with('-') && word.chars().all(|c| c.is_ascii_lowercase() || c == '-');
        if !is_name || !command.has_subcommands() {
            break;
        }

        match command.find_subcommand(word) {
            Some(subcommand) => command = subcommand,
            None => return command.get_positionals().next().is_some(),
        }
    }
    true
}

#[test]
fn quoted_commands_exist() {
    let mut skiff = Flags::command();
    skiff.build();
    assert!(names_a_command(&skiff, "cluster network on"));
    assert!(!names_a_command(&skiff, "cluster internet on"));

    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let mut files = vec![repository.join("README.md")];
    files.extend(sources_and_pages(&repository.join("crates")));
    files.extend(sources_and_pages(&repository.join("docs")));

    let mut unknown = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).expect("the file is readable");
        // Comments also name internal programs, which are started before flags are parsed.
        let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        for quote in lines.flat_map(|line| line.split("`skiff ").skip(1)) {
            let arguments = quote.split_once('`').map_or(quote, |(arguments, _)| arguments);
            if !names_a_command(&skiff, arguments) {
                unknown.push(format!("{}: skiff {arguments}", file.display()));
            }
        }
    }
    assert!(unknown.is_empty(), "these commands do not exist: {unknown:#?}");
}
