//! `skiff console` in Chromium. The scenarios are in `console/`.

#![expect(clippy::disallowed_methods, reason = "an end-to-end test is what starts the processes under test")]

use std::process::{Command, Stdio};

use crate::harness::machine::{binary, repository};
use crate::setup::local_cluster::LocalCluster;

/// One repair, and the console's guards. All scenarios together take several times as long.
#[test]
fn a_problem_is_repaired_in_a_browser_and_the_guards_hold() {
    let names = [
        "a bad image",
        "markup in an",
        "a Secret stays hidden",
        "a restricted user",
        "requests need the key",
    ];
    let report = run_scenarios("console-guards", "--nodes 3", "browser.mjs", &names);
    assert!(report.contains(&format!("# pass {}\n", names.len())), "{report}");
}

#[test]
fn problems_are_found_and_repaired_in_a_browser() {
    run_scenarios("console", "--nodes 3", "browser.mjs", &[]);
}

#[test]
fn pages_and_actions_claim_only_what_they_have_checked() {
    run_scenarios("console-claims", "--nodes 1", "claims.mjs", &[]);
}

/// Runs the scenarios whose names start with one of `names`, or all if there is none. Returns Node's report.
fn run_scenarios(cluster_name: &str, flags: &str, file: &str, names: &[&str]) -> String {
    let cluster = LocalCluster::place(cluster_name);
    cluster.create(flags);

    let mut script = Command::new(repository().join("out/bin/node"));
    script.arg("--test-reporter=tap").args(names.iter().map(|name| format!("--test-name-pattern=^{name}")));
    script.arg(format!("crates/testing/e2e/tests/e2e/operations/console/{file}")).current_dir(repository());
    // The script kills and starts nodes of this cluster.
    script.envs(cluster.command(&[]).get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.env("SKIFF", binary()).env("KUBECONFIG", cluster.directory().join("kubeconfig"));

    let output = script.stderr(Stdio::inherit()).output().expect("Node, from scripts/setup --tests");
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "a scenario failed:\n{report}");
    report
}
