//! Generated workloads against one server: under a memory cap, and for a long time. The generators are in `longevity/`.

use crate::harness::machine::{Cluster, Form, binary, times};
use crate::stock::upstream::setting;

fn run(name: &str, arguments: &str) {
    let cluster = Cluster::machine(name, Form::Server);
    let report = cluster.inside(&format!(
        "PYTHONPATH=crates/testing/e2e/generators python3 -B -m longevity --binary {} --directory {} --cgroup skiff-{} {arguments}",
        binary().display(),
        cluster.state().display(),
        cluster.name(),
    ));
    eprintln!("{report}");
}

#[test]
fn what_a_server_accepts_under_a_memory_cap_opens_under_the_same_cap() {
    let seed = setting("SKIFF_SEED", 0);
    let scenarios = setting("SKIFF_SCENARIOS", times(1, 30));
    run("capped", &format!("capped --seed {seed} --scenarios {scenarios}"));
}

#[test]
fn churn_leaves_nothing_behind() {
    run("churn", &format!("churn --seconds {}", setting("SKIFF_CHURN_SECONDS", times(10, 3600))));
}
