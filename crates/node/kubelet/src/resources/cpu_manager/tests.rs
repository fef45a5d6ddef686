//! The static policy on made-up machines. The expected choices are the stock kubelet's.

use serde_json::{Value, json};

use super::assignment::{take_distributed, take_packed};
use super::topology::{Level, Location};
use super::*;
use crate::config::cpu_manager::StaticPolicyOptions;

fn cpus(list: &str) -> CpuSet {
    list.parse().expect("a CPU list")
}

/// A machine whose cores are numbered through, followed by their second threads, as Linux numbers them.
fn machine(sockets: u32, numa_nodes: u32, caches: u32, cores: u32, threads: u32) -> Topology {
    Topology::new((0..cores * threads).map(|cpu| {
        let core = cpu % cores;
        let part_of = |count: u32| core * count / cores;
        (
            cpu,
            Location {
                socket: part_of(sockets),
                numa_node: part_of(numa_nodes),
                cache: part_of(caches),
                core,
            },
        )
    }))
}

/// Four cores with the CPUs 0 and 4, 1 and 5, and so on.
fn small_machine() -> Topology {
    machine(1, 1, 1, 4, 2)
}

/// The static policy on [`small_machine`], with one reserved CPU.
pub(crate) fn load(config: &Config) -> Result<CpuManager, CpuManagerError> {
    CpuManager::load_with(config, || Ok(small_machine()))
}

/// The same on a machine whose NUMA nodes have the CPUs 0-3 and 4-7.
pub(crate) fn load_with_two_numa_nodes(config: &Config) -> CpuManager {
    CpuManager::load_with(config, || Ok(machine(2, 2, 2, 8, 1))).expect("a CPU manager")
}

pub(crate) fn static_config(data_dir: &Path) -> Config {
    let mut config = Config::new("node-1", data_dir);
    config.cpu_manager.static_policy = Some(StaticPolicyOptions::default());
    config.reserved.cpu_millis = 500;
    config
}

/// A Guaranteed pod. Containers are given as `NAME=CPU`; init containers' names begin with `init` or `sidecar`.
fn pod(uid: &str, containers: &str) -> Pod {
    let mut spec = json!({"initContainers": [], "containers": []});
    for (name, cpu) in containers.split(' ').filter_map(|word| word.split_once('=')) {
        let amounts = json!({"cpu": cpu, "memory": "1Mi"});
        let policy = name.starts_with("sidecar").then_some("Always");
        let list = if name.starts_with("init") || policy.is_some() { "initContainers" } else { "containers" };
        let container = json!({"name": name, "restartPolicy": policy, "resources": {"requests": amounts, "limits": amounts}});
        spec[list].as_array_mut().expect("a list").push(container);
    }
    serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).expect("a pod")
}

fn allocate(options: StaticPolicyOptions, pod: &Pod) -> String {
    let policy = StaticPolicy::new(small_machine(), options, &CpuSet::default(), 1000).expect("a policy");
    match policy.allocate(pod, policy::PodCpus::new(), &policy.usable()) {
        Ok(assigned) => {
            assigned.iter().map(|(name, cpus)| format!("{name}={cpus}")).collect::<Vec<_>>().join(" ")
        }
        Err(error) => format!("{}: {error}", error.reason()),
    }
}

#[test]
fn whole_groups_are_taken_first_and_broken_ones_are_filled() {
    let large = machine(2, 4, 4, 40, 2);
    for (topology, free, count, expected) in [
        (&small_machine(), "0-7", 1, "0"),
        (&small_machine(), "0-7", 2, "0,4"),
        (&small_machine(), "1,3-7", 1, "4"),
        (&small_machine(), "0-3,6", 2, "2,6"),
        (&large, "0-79", 40, "0-19,40-59"),
        (&large, "1-79", 40, "20-39,60-79"),
        (&large, "1-39,41-79", 20, "10-19,50-59"),
        (&large, "1-39,41-79", 22, "1,10-19,41,50-59"),
        (&large, "0-79", 64, "0-31,40-71"),
    ] {
        assert_eq!(
            take_packed(topology, &cpus(free), count, false).to_string(),
            expected,
            "{count} of {free}"
        );
    }
}

#[test]
fn a_thread_of_a_larger_core_is_not_taken_for_a_whole_core() {
    // Two cores of two threads, and four of one: the average core has one thread.
    let hybrid = Topology::new((0..8).map(|cpu| {
        let core = if cpu < 4 { cpu / 2 * 2 } else { cpu };
        (cpu, Location { socket: 0, numa_node: 0, cache: 0, core })
    }));
    assert_eq!(take_packed(&hybrid, &cpus("1-7"), 5, false), cpus("1,4-7"));
}

#[test]
fn containers_get_few_caches_on_request() {
    let topology = machine(1, 1, 2, 8, 2);
    for (count, packed, aligned) in
        [(6, "2-4,10-12", "4-6,12-14"), (5, "2-4,10-11", "4-6,12-13"), (10, "2-6,10-14", "2,4-7,10,12-15")]
    {
        let take = |align| take_packed(&topology, &cpus("2-7,10-15"), count, align).to_string();
        assert_eq!([take(false), take(true)], [packed, aligned], "{count}");
    }
}

#[test]
fn containers_get_even_shares_of_numa_nodes_on_request() {
    let topology = machine(2, 4, 4, 40, 2);
    for (free, count, unit, expected) in [
        ("0-79", 26, 1, "0-6,10-16,40-45,50-55"),
        ("0-79", 26, 2, "0-6,10-15,40-46,50-55"),
        ("0-79", 4, 1, "0-1,40-41"),
        // Three free CPUs in each of two nodes allow no even shares of whole cores.
        ("0-1,40,10-11,50", 6, 2, "0-1,10-11,40,50"),
    ] {
        assert_eq!(
            take_distributed(&topology, &cpus(free), count, unit).to_string(),
            expected,
            "{count} of {free}"
        );
    }
}

#[test]
fn only_whole_requests_of_guaranteed_pods_are_exclusive() {
    let options = StaticPolicyOptions::default();
    assert_eq!(allocate(options, &pod("u", "a=1 b=1500m c=2000m")), "a=4 c=1,5");
    let mut burstable = pod("u", "a=1");
    burstable.spec.as_mut().expect("a spec").containers.push(Default::default());
    assert_eq!(allocate(options, &burstable), "");
    let mut pod_level = pod("u", "a=1");
    let spec = pod_level.spec.as_mut().expect("a spec");
    spec.resources = spec.containers[0].resources.clone();
    assert_eq!(allocate(options, &pod_level), "");
}

#[test]
fn the_cpus_of_init_containers_are_reused_and_those_of_sidecars_are_not() {
    let options = StaticPolicyOptions::default();
    assert_eq!(allocate(options, &pod("u", "init=7 a=4 b=3")), "a=1-2,5-6 b=3-4,7 init=1-7");
    assert_eq!(allocate(options, &pod("u", "sidecar=2 init=2 a=2")), "a=2,6 init=2,6 sidecar=1,5");
    assert_eq!(
        allocate(options, &pod("u", "sidecar=4 a=4")),
        "UnexpectedAdmissionError: Allocate failed due to not enough cpus available to satisfy request: requested=4, \
         available=3, which is unexpected"
    );
}

#[test]
fn full_cores_exclude_odd_requests_and_the_siblings_of_reserved_cpus() {
    let options = StaticPolicyOptions { full_cores_only: true, ..StaticPolicyOptions::default() };
    assert_eq!(allocate(options, &pod("u", "a=6")), "a=1-3,5-7");
    assert_eq!(
        allocate(options, &pod("u", "a=1")),
        "SMTAlignmentError: SMT Alignment Error: requested 1 cpus not multiple cpus per core = 2"
    );
    let error = allocate(options, &pod("u", "a=6 b=2"));
    assert!(error.ends_with("available physical CPUs = 0, requested CPUs = 2, CPUs per core = 2"), "{error}");
}

#[test]
fn reserved_cpus_are_shared_unless_the_reservation_is_strict() {
    let shared_pool = |strict_reservation, reserved: &str, millis| {
        let options = StaticPolicyOptions { strict_reservation, ..StaticPolicyOptions::default() };
        match StaticPolicy::new(small_machine(), options, &cpus(reserved), millis) {
            Ok(policy) => policy.shared_pool(&Assignments::new()).to_string(),
            Err(error) => error.to_string(),
        }
    };
    assert_eq!(shared_pool(false, "", 1100), "0-7");
    assert_eq!(shared_pool(true, "", 1100), "1-3,5-7");
    assert_eq!(shared_pool(true, "6-7", 2000), "0-5");
    assert_eq!(
        shared_pool(false, "7-8", 2000),
        "reservedSystemCPUs: 7-8 is not a subset of the online CPUs 0-7"
    );
    assert_eq!(
        shared_pool(false, "", 8001),
        "cpuManagerPolicy: unable to reserve 9 CPUs of the online CPUs 0-7"
    );
}

#[test]
fn the_topology_is_read_from_sysfs() {
    let devices = tempfile::tempdir().expect("a directory");
    let write = |path: String, text: &str| {
        let path = devices.path().join(path);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        std::fs::write(path, format!("{text}\n")).expect("written");
    };
    write("cpu/online".to_owned(), "0-2");
    for (cpu, siblings, package) in [(0, "0,2", "-1"), (1, "1,3", "1"), (2, "0,2", "-1")] {
        write(format!("cpu/cpu{cpu}/topology/thread_siblings_list"), siblings);
        write(format!("cpu/cpu{cpu}/topology/physical_package_id"), package);
    }
    for (file, text) in
        [("node5/meminfo", ""), ("cache/uevent", ""), ("cache/index3/level", "3"), ("cache/index3/id", "7")]
    {
        write(format!("cpu/cpu1/{file}"), text);
    }
    let topology = Topology::discover(devices.path()).expect("a topology");
    for (level, second) in [(Level::Socket, 1), (Level::NumaNode, 5), (Level::Cache, 7), (Level::Core, 1)] {
        assert_eq!(*topology.groups(level), [(0, cpus("0,2")), (second, cpus("1"))].into(), "{level:?}");
    }
}

#[test]
fn assignments_survive_a_restart_but_not_another_policy_or_machine() {
    let data = tempfile::tempdir().expect("a directory");
    let config = static_config(data.path());
    let manager = load(&config).expect("no checkpoint");
    manager.admit(&pod("first", "a=2")).expect("admitted");
    manager.admit(&pod("second", "a=2")).expect("admitted");
    manager.admit(&pod("refused", "a=2 b=2")).expect_err("three CPUs are left");
    manager.release("first");

    let restarted = load(&config).expect("its own checkpoint");
    restarted.admit(&pod("second", "a=2")).expect("admitted");
    assert_eq!(
        [restarted.cpus_of("second", "a"), restarted.cpus_of("other", "a")],
        [cpus("2,6"), cpus("0-1,3-5,7")]
    );

    let error = |config: &Config, topology: Topology| {
        CpuManager::load_with(config, || Ok(topology)).expect_err("a mismatch").to_string()
    };
    let mut reserved = config.clone();
    reserved.cpu_manager.reserved_cpus = cpus("2");
    for (error, expected) in [
        (
            error(&Config::new("n", data.path()), small_machine()),
            r#"policy "none" differs from state checkpoint policy "static""#,
        ),
        (error(&config, machine(1, 1, 1, 8, 2)), r#"CPUs "0-15" doesn't match with CPUs in state "0-7""#),
        (error(&reserved, small_machine()), r#"the reserved CPUs "2" are assigned"#),
    ] {
        assert!(error.contains(expected) && error.contains("cpu_manager_state"), "{error}");
    }
}

#[test]
fn checkpoints_of_the_stock_kubelet_and_of_format_1_are_read_and_written_alike() {
    let data = tempfile::tempdir().expect("a directory");
    let path = data.path().join("cpu_manager_state");
    let load = |config: &Config, text: &str| {
        std::fs::write(&path, text).expect("written");
        CpuManager::load_with(config, || Ok(machine(1, 1, 1, 2, 1)))
    };
    let config = static_config(data.path());
    let stock = include_str!("../../../../../testing/e2e/fixtures/node-state/cpu_manager_state.stock");
    for text in [stock, include_str!("../../../../../testing/e2e/fixtures/node-state/cpu_manager_state")] {
        let manager = load(&config, text).expect("a checkpoint");
        let mut expected: Value = serde_json::from_str(text).expect("JSON");
        let uid = expected["entries"].as_object().and_then(|pods| pods.keys().next()).expect("a pod");
        assert_eq!(manager.exclusive_cpus(uid, "main"), Some(cpus("1")));
        expected["skiffFormat"] = json!(1);
        assert_eq!(
            json!(Checkpoint::new(manager.policy.as_ref().expect("a policy"), &manager.lock())),
            expected
        );
    }
    let error = load(&config, &stock.replace("main", "other")).expect_err("a wrong checksum");
    assert!(error.to_string().contains("checkpoint is corrupted"), "{error}");
    load(&config, r#"{"policyName":"none","defaultCpuSet":"","checksum":1353318690}"#)
        .expect("nothing is assigned");
    load(&Config::new("n", data.path()), stock).expect("earlier releases started beside it");
}
