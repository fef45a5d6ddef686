//! The flag tables cover the stock programs' own `--help`, and `docs/reference/stock-flags.md` is generated from them.

#![expect(clippy::disallowed_methods, reason = "the test runs the stock programs")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use clap::{Args, Command};
use field_support::flags::table::{FlagClass, FlagEntry};
use field_support::flags::{COMMON_FLAGS, Program};

use crate::harness::machine::{repository, require_files};

const UPDATE: &str = "SKIFF_UPDATE_DOCS=1 cargo nextest run -p e2e --profile ci stock_flags";

/// Flags that a stock program does not list: deprecated ones, and one that the kubelet has only in its configuration file.
const HIDDEN: [&str; 6] = [
    "apiserver-count",
    "audit-webhook-batch-initial-backoff",
    "default-watch-cache-size",
    "kubelet-port",
    "kubelet-read-only-port",
    "show-hidden-metrics-for-version",
];

pub(super) fn programs() -> [(&'static Program, Command); 6] {
    fn of<T: Args>(program: &'static Program) -> (&'static Program, Command) {
        (program, T::augment_args(Command::new(program.name)))
    }
    [
        of::<apiserver::options::KubeApiserverFlags>(&apiserver::options::PROGRAM),
        of::<controllers::options::KubeControllerManagerFlags>(&controllers::options::PROGRAM),
        of::<scheduler::options::KubeSchedulerFlags>(&scheduler::options::PROGRAM),
        of::<cloud::options::CloudControllerManagerFlags>(&cloud::options::PROGRAM),
        of::<kubelet::options::KubeletFlags>(&kubelet::options::PROGRAM),
        of::<kube_proxy::options::KubeProxyFlags>(&kube_proxy::options::PROGRAM),
    ]
}

fn honoured(command: &Command) -> BTreeSet<&str> {
    command.get_arguments().filter_map(clap::Arg::get_long).chain(COMMON_FLAGS).collect()
}

/// The flags in a `--help` text, and whether each is a boolean, which has no type after its name.
fn listed(help: &str) -> BTreeMap<&str, bool> {
    let flags = help
        .lines()
        .filter_map(|line| line.strip_prefix("      --").or_else(|| line.strip_prefix("  -v, --")));
    let flags = flags.map(|line| line.split_once(' ').unwrap_or((line, " ")));
    // These two are listed with a placeholder all the same.
    flags
        .map(|(name, rest)| (name, rest.starts_with(' ') || ["version", "seccomp-default"].contains(&name)))
        .collect()
}

#[test]
fn every_stock_flag_is_classed() {
    let mut problems = Vec::new();
    // There is no stock cloud-controller-manager: each cloud builds its own.
    for (program, command) in
        programs().into_iter().filter(|(program, _)| program.name != cloud::options::NAME)
    {
        let name = program.name;
        let path = format!("out/upstream/bin/{}", program.name);
        require_files(&[&path]);
        let output = std::process::Command::new(repository().join(&path)).arg("--help").output().expect(name);
        let help = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        let stock = listed(&help);
        assert!(stock.len() > 40 && stock["version"] && !stock["v"], "{name}: {stock:?}");
        for (flag, is_bool) in &stock {
            let alone = program.translate(&command, &[format!("--{flag}").into()]);
            let takes_word = alone.is_err_and(|error| error.contains("needs a value"));
            let is_known = honoured(&command).contains(flag)
                || program.entries().iter().any(|entry| entry.name == *flag);
            if !is_known || takes_word == *is_bool {
                problems.push(format!("{name} --{flag}: known: {is_known}, takes a value: {takes_word}"));
            }
        }
        let unknown = program.entries().into_iter().filter(|entry| !entry.class.is_honoured_standalone());
        let unknown =
            unknown.filter(|entry| !stock.contains_key(entry.name) && !HIDDEN.contains(&entry.name));
        problems.extend(unknown.map(|entry| format!("{name} --{}: not a stock flag", entry.name)));
    }
    assert_eq!(problems, [""; 0]);
}

#[test]
fn each_flag_has_one_class() {
    for (program, command) in programs() {
        let mut seen = BTreeSet::new();
        for FlagEntry { name, class, reason, .. } in program.entries() {
            let flag = format!("{} --{name}", program.name);
            assert!(seen.insert(name) && !reason.is_empty(), "{flag} is listed twice, or has no reason");
            assert_eq!(honoured(&command).contains(name), class.is_honoured_standalone(), "{flag}");
        }
    }
}

/// The rows of a program's table, without their line ends.
fn flag_rows(entries: Vec<FlagEntry>) -> Vec<String> {
    let mut rows: BTreeMap<(FlagClass, &str), Vec<String>> = BTreeMap::new();
    for entry in entries {
        let values = entry.accepted.iter().map(|value| format!("`{value}`")).collect::<Vec<_>>().join(", ");
        let values = if values.is_empty() { values } else { format!(" ({values})") };
        rows.entry((entry.class, entry.reason)).or_default().push(format!("`--{}`{values}", entry.name));
    }

    let mut table = Vec::new();
    for ((class, reason), flags) in rows {
        let reason =
            if class == FlagClass::Translated { format!("sets `--{reason}`") } else { reason.to_owned() };
        let class = format!("{class:?}").to_lowercase();
        table.push(format!("| {} | {class} | {} |", flags.join(", "), reason.replace('*', "\\*")));
    }
    table
}

/// A table of the rows that several programs have, and then one of each program's others.
fn flag_tables() -> String {
    let tables: Vec<_> =
        programs().into_iter().map(|(program, _)| (program.name, flag_rows(program.entries()))).collect();
    let mut shared =
        "\n## Several components\n\n| Flags | Class | Reason | Components |\n|---|---|---|---|\n".to_owned();
    let mut own = String::new();

    for (name, rows) in &tables {
        write!(own, "\n## {name}\n\n| Flags | Class | Reason |\n|---|---|---|\n").expect("a string");
        for row in rows {
            let owners: Vec<&str> =
                tables.iter().filter(|(_, rows)| rows.contains(row)).map(|(name, _)| *name).collect();
            if owners.len() == 1 {
                writeln!(own, "{row}").expect("a string");
            } else if owners[0] == *name {
                let owners = if owners.len() == tables.len() { "all".to_owned() } else { owners.join(", ") };
                writeln!(shared, "{row} {owners} |").expect("a string");
            }
        }
    }
    shared + &own
}

#[test]
fn the_reference_is_current() {
    let mut page = format!(
        "# Stock flags\n\nGenerated by `{UPDATE}`.\n\n\
         A flag of Kubernetes 1.34 that no table lists for its component is [honoured](flags.md). Values in parentheses\n\
         pass without a message, as does an empty value. [Control plane flags](../setup/control-plane-flags.md#classes) explains the classes.\n"
    );
    page += &flag_tables();
    page += "\n## Feature gates\n\nThey have [a page of their own](feature-gates.md).\n";
    let path = repository().join("docs/reference/stock-flags.md");
    if std::env::var_os("SKIFF_UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).expect("the page is writable");
    }
    let current = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(current == page, "docs/reference/stock-flags.md is stale; run {UPDATE}");
}
