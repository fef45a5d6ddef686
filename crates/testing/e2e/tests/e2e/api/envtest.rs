//! `skiff envtest` for an ordinary user, started as controller-runtime starts it. The scenarios are in `envtest.py`.

use crate::harness::machine::{Cluster, Form, binary};

fn run_scenario(name: &str) {
    let laptop = Cluster::machine(&format!("envtest-{name}"), Form::Server);
    laptop.inside(&format!(
        "SKIFF_BINARY={} scripts/as-user {} env PYTHONPATH=scripts/benchmarks python3 - {name} \
         <crates/testing/e2e/tests/e2e/api/envtest.py",
        binary().display(),
        laptop.state().display()
    ));
}

#[test]
fn many_suites_run_at_once_without_controllers_and_leave_nothing() {
    run_scenario("many_suites");
}

#[test]
fn a_killed_suite_leaves_nothing() {
    run_scenario("killed_suite");
}

#[test]
fn controllers_delete_namespaces_and_collect_garbage() {
    run_scenario("controllers");
}

#[test]
fn pods_become_ready_on_hollow_nodes() {
    run_scenario("nodes");
}

#[test]
fn a_real_etcd_can_replace_the_stand_in() {
    run_scenario("real_etcd");
}

#[test]
fn a_suite_can_enforce_the_permissions_of_owner_references() {
    run_scenario("owner_permissions");
}

#[test]
fn without_a_client_ca_no_certificate_is_accepted() {
    run_scenario("no_client_ca");
}
