//! `skiff console` in Chromium, against three nodes. The scenarios are in `console/browser.mjs`.

#![expect(clippy::disallowed_methods, reason = "an end-to-end test is what starts the processes under test")]

use std::process::Command;

use crate::harness::machine::{binary, repository};
use crate::setup::local_cluster::LocalCluster;

#[test]
fn problems_are_found_and_repaired_in_a_browser() {
    let cluster = LocalCluster::place("console");
    cluster.create("--nodes 3");
    let mut script = Command::new(repository().join("out/bin/node"));
    script.arg("crates/testing/e2e/tests/e2e/operations/console/browser.mjs").current_dir(repository());
    // The script kills and starts nodes of this cluster.
    script.envs(cluster.command(&[]).get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.env("SKIFF", binary()).env("KUBECONFIG", cluster.directory().join("kubeconfig"));
    let status = script.status().expect("Node, from scripts/setup --tests");
    assert!(status.success(), "a scenario failed; see the output");
}
