//! Every scenario of `scenarios/` with its first seed. `SKIFF_TEST_FULL` runs all of its seeds, and `SKIFF_SOAK` many more.

mod bursts;
mod checkers;
mod collector;
mod discovery;
mod quotas;
mod reconnection;
mod refusals;
mod unreadable;
mod volume_faults;
mod workloads;
mod world;

use std::path::{Path, PathBuf};

use simulation::run::{Report, run};
use simulation::scenario::Scenario;

/// One test a scenario, so that they run side by side and a failure has a name.
macro_rules! scenarios {
    ($($test:ident),* $(,)?) => {
        const ALL: &[&str] = &[$(stringify!($test)),*];
        $(#[test] fn $test() { run_seeds(stringify!($test)); })*
    };
}

scenarios! {
    affinity,
    affinity_faults,
    attach_detach,
    attributes_in_use,
    autoscaling,
    autoscaling_faults,
    claims_in_use,
    control_plane_away,
    controllers_die,
    cron_job,
    crowd,
    daemon_set,
    daemon_set_faults,
    deployment,
    drain,
    drain_with_faults,
    ephemeral_volumes,
    extended_resources,
    faults,
    garbage,
    job,
    job_faults,
    job_limits,
    leader_killed,
    leader_stopped,
    local_path,
    local_path_faults,
    mirrored_endpoints,
    namespaces,
    node_dies,
    node_replaced,
    part_of_a_zone,
    power_loss,
    preemption,
    quota,
    rebinding,
    replication_controller,
    rolling_update,
    scheduling,
    server_cut_off,
    service_endpoints,
    service_ranges,
    stateful_claims,
    stateful_faults,
    stateful_name_taken,
    stateful_node_dies,
    stateful_set,
    stuck_update,
    sums_of_roles,
    suspended_job,
    taints,
    unused_claims,
    volumes,
    zones_go_silent,
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")
}

fn read(test: &str) -> Scenario {
    let path = directory().join(format!("{}.txt", test.replace('_', "-")));
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text.parse().unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The seed multiplier: `make soak` sets 20, which runs 40 times as many seeds.
fn factor() -> u64 {
    std::env::var("SKIFF_SOAK")
        .map_or(1, |factor| factor.parse::<u64>().expect("SKIFF_SOAK is a number") * SOAK)
}

const SOAK: u64 = 2;

fn run_seeds(test: &str) {
    let scenario = read(test);
    let first = *scenario.seeds.start();
    let last = *scenario.seeds.end();
    let is_full = factor() > 1 || std::env::var_os("SKIFF_TEST_FULL").is_some();
    let count = if is_full { (last - first + 1) * factor() } else { 1 };

    for seed in first..first + count {
        // Identifies a run that hangs.
        println!("{test}: seed {seed}");
        if let Err(failed) = run(&scenario, seed) {
            panic!("{test}: {failed}");
        }
    }
}

/// 200 nodes and 10,000 pods in a soak, and a fifth of that in `make test-full`.
#[test]
fn a_large_crowd() {
    let text = std::fs::read_to_string(directory().join("large/crowd.txt")).expect("the scenario is there");
    let divisor = if std::env::var_os("SKIFF_SOAK").is_some() { 1 } else { 5 };
    let mut parts = text.split("SIZE(");
    let mut sized = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_once(')').expect("a closing parenthesis");
        sized += &format!("{}{rest}", number.parse::<usize>().expect("a number") / divisor);
    }
    let scenario: Scenario = sized.parse().unwrap_or_else(|error| panic!("{error}"));
    if let Err(failed) = run(&scenario, 1) {
        panic!("{failed}");
    }
}

#[test]
fn enough_seeds_are_run() {
    let seeds: u64 = ALL.iter().map(|test| read(test).seeds.count() as u64).sum();
    assert!(ALL.len() >= 30, "make check runs {}", ALL.len());
    assert!(seeds * 20 * SOAK >= 3000, "make soak runs {}", seeds * 20 * SOAK);
}

#[test]
fn every_scenario_is_run() {
    let mut files: Vec<String> = std::fs::read_dir(directory())
        .expect("the directory of scenarios")
        .map(|entry| entry.expect("an entry").file_name().into_string().expect("a plain name"))
        .filter_map(|name| Some(name.strip_suffix(".txt")?.replace('-', "_")))
        .collect();
    files.sort();
    assert_eq!(files, ALL);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let scenario = read("rolling_update");
    let trace = |seed| -> Report { run(&scenario, seed).unwrap_or_else(|failed| panic!("{failed}")) };
    let first = trace(1);
    assert_eq!(first, trace(1));
    assert_ne!(first.trace, trace(2).trace, "another seed is another course of events");
}
