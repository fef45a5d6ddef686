//! `skiff console` in Chromium. The scenarios are in `console/`.

#![expect(clippy::disallowed_methods, reason = "an end-to-end test is what starts the processes under test")]

use std::process::Command;

use crate::harness::machine::{binary, repository};
use crate::setup::local_cluster::LocalCluster;

#[test]
fn problems_are_found_and_repaired_in_a_browser() {
    run_scenarios("console", "--nodes 3", "browser.mjs");
}

#[test]
fn pages_and_actions_claim_only_what_they_have_checked() {
    run_scenarios("console-claims", "--nodes 1", "claims.mjs");
}

fn run_scenarios(cluster_name: &str, flags: &str, file: &str) {
    let cluster = LocalCluster::place(cluster_name);
    cluster.create(flags);
    let mut script = Command::new(repository().join("out/bin/node"));
    script.arg(format!("crates/testing/e2e/tests/e2e/operations/console/{file}")).current_dir(repository());
    // The script kills and starts nodes of this cluster.
    script.envs(cluster.command(&[]).get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.env("SKIFF", binary()).env("KUBECONFIG", cluster.directory().join("kubeconfig"));
    let status = script.status().expect("Node, from scripts/setup --tests");
    assert!(status.success(), "a scenario failed; see the output");
}
