//! `skiff cluster` as an ordinary user, under sudo, and in a container. Each scenario is a shell session in this directory.

use crate::harness::machine::{Cluster, Form, binary, require_files};

/// This directory, from the repository's root.
pub const SCENARIOS: &str = "crates/testing/e2e/tests/e2e/setup/laptop";

/// Runs a script that starts with `lib.sh`, and returns its output.
pub fn run_script(laptop: &Cluster, script: &str) -> String {
    let line = format!("SKIFF_BINARY={} bash {script} {}", binary().display(), laptop.state().display());
    laptop.try_inside(&line).unwrap_or_else(|trace| panic!("{script}: {trace}"))
}

fn run_scenario(name: &str) {
    let laptop = Cluster::machine(&format!("laptop-{name}"), Form::Server);
    run_script(&laptop, &format!("{SCENARIOS}/{name}.sh"));
}

#[test]
fn an_ordinary_user_runs_an_application_and_nothing_is_left() {
    run_scenario("application");
}

#[test]
fn a_cluster_from_kinds_file_is_changed_and_stopped_without_losing_data() {
    run_scenario("changes");
}

#[test]
fn the_github_action_creates_a_cluster_for_a_cni_plugin_whose_logs_are_exported() {
    run_scenario("ci");
}

#[test]
fn network_access_is_switched_on_and_off() {
    run_scenario("network");
}

#[test]
fn sudo_and_restricted_accounts_get_a_cluster_or_a_remedy() {
    run_scenario("accounts");
}

#[test]
fn the_oci_image_runs_a_cluster_that_survives_a_restart() {
    require_files(&["out/images/skiff/skiff-image.tar"]);
    run_scenario("image");
}

#[test]
fn a_cluster_of_format_2_starts_whole() {
    start_released_cluster("b6b25c32");
}

#[test]
fn a_cluster_of_format_3_starts_whole() {
    start_released_cluster("7dafe7fc");
}

#[test]
fn a_cluster_from_before_checksums_and_tracked_volumes_starts_whole() {
    start_released_cluster("f59f7a7e");
}

fn start_released_cluster(commit: &str) {
    let laptop = Cluster::machine(&format!("laptop-{commit}"), Form::Server);
    let fixture = format!("crates/testing/e2e/fixtures/local-cluster-{commit}.tar.gz");
    laptop.inside(&format!("cp {fixture} {}/cluster.tar.gz", laptop.state().display()));
    run_script(&laptop, &format!("{SCENARIOS}/released.sh"));
}

#[test]
fn the_build_names_missing_packages_and_fits_the_profile_into_the_size_limit() {
    run_scenario("building");
}
