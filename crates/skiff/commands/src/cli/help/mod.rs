//! Arranges `--help` by task: groups of commands and of flags, and examples. The tables beside this file have the order.
//!
//! Flags are declared in the crates that use them, which is not how a user looks for them.

#[cfg(test)]
mod tests;

use clap::Command;

const COMMANDS: &str = include_str!("commands.txt");
const NODE_FLAGS: &str = include_str!("node_flags.txt");
const EXAMPLES: &str = include_str!("examples.txt");

/// The commands whose flags are in [`NODE_FLAGS`].
const NODE_COMMANDS: [&str; 3] = ["server", "agent", "snapshot"];
const MAX_WIDTH: usize = 100;

/// A paragraph of a table: its first line, and the rest.
struct Section {
    title: &'static str,
    body: &'static str,
}

fn sections(table: &'static str) -> Vec<Section> {
    let paragraphs = table.split("\n\n").filter_map(|paragraph| paragraph.trim_end().split_once('\n'));
    paragraphs.map(|(title, body)| Section { title, body }).collect()
}

/// The command line as it is shown to a person. It parses the same words as the plain one.
pub fn arrange(program: Command) -> Command {
    let program = program.max_term_width(MAX_WIDTH).mut_subcommands(arrange_subcommand);

    let groups = render_command_groups(&program);
    let template =
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}{{after-help}}");
    add_examples(program.help_template(template))
}

fn arrange_subcommand(mut command: Command) -> Command {
    if NODE_COMMANDS.contains(&command.get_name()) {
        command = group_flags(command);
    }
    add_examples(command)
}

/// clap has one heading for all subcommands, so each group is rendered as the subcommands of a command of its own.
fn render_command_groups(program: &Command) -> String {
    let mut text = String::new();
    for Section { title, body } in sections(COMMANDS) {
        let mut group = Command::new("group")
            .max_term_width(MAX_WIDTH)
            .disable_help_subcommand(true)
            .help_template("{subcommands}");
        for (position, name) in body.split_whitespace().enumerate() {
            if let Some(command) = program.find_subcommand(name) {
                group = group.subcommand(command.clone().display_order(position));
            }
        }
        text += &format!("{title}:\n{}\n", group.render_help());
    }
    text
}

fn group_flags(mut command: Command) -> Command {
    for (index, Section { title, body }) in sections(NODE_FLAGS).into_iter().enumerate() {
        // clap prints the flags without a heading first.
        let heading = if index == 0 { None } else { Some(title) };

        for (position, name) in body.split_whitespace().enumerate() {
            let Some(flag) = command.get_arguments().find(|flag| flag.get_long() == Some(name)) else {
                continue;
            };
            let id = flag.get_id().clone();
            // This also moves the flag to the end, which puts the headings in order.
            command = command.mut_arg(id, |flag| flag.help_heading(heading).display_order(position));
        }
    }
    command
}

fn add_examples(command: Command) -> Command {
    let Some(examples) = sections(EXAMPLES).into_iter().find(|section| section.title == command.get_name())
    else {
        return command;
    };

    let text = match command.get_after_help() {
        Some(own) => format!("{own}\n\nExamples:\n{}", examples.body),
        None => format!("Examples:\n{}", examples.body),
    };
    command.after_help(text)
}
