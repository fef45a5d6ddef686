//! Summaries and metrics computed from samples.

use std::sync::Arc;
use std::time::Duration;

use host::cgroup::{Cpu, Driver, Hierarchy, Memory, Usage};
use host::files::disk_usage::DiskUsage;
use host::network::{LinkCounters, LinkStats};
use host::system::{Disk, MemoryUse};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::prometheus::resource_metrics;
use super::summary::summary;
use super::{ContainerSample, Disks, Filesystem, PodDisks, PodSample, Sample, SamplePair, VolumeUse};
use crate::rules::podspec::PodCgroupNames;

fn time(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("a time")
}

fn usage(cpu: u64) -> Usage {
    let memory = Memory {
        usage: 900,
        inactive_file: 100,
        anonymous: 300,
        limit: Some(1000),
        faults: 7,
        ..Memory::default()
    };
    let cpu = Cpu { total: cpu, throttled_periods: 2, ..Cpu::default() };
    Usage { cpu, memory, processes: 3, ..Usage::default() }
}

fn traffic(link: &str, bytes: u64) -> LinkStats {
    let passed = LinkCounters { bytes, ..LinkCounters::default() };
    LinkStats { link: link.to_owned(), received: passed, sent: passed }
}

/// A sample of a node with one pod, whose containers are given by ID, start and CPU time.
fn sample(start: tokio::time::Instant, second: i64, containers: &[(&str, i64, u64)]) -> Sample {
    let container = |&(id, started, cpu): &(&str, i64, u64)| ContainerSample {
        name: format!("name-{id}"),
        id: id.to_owned(),
        group: format!("/kubepods/podu/{id}"),
        image: "image:1".to_owned(),
        started: Some(time(started)),
        usage: usage(cpu),
    };
    let pod = PodSample {
        name: "pod".to_owned(),
        namespace: "space".to_owned(),
        uid: "u".to_owned(),
        group: "/kubepods/podu".to_owned(),
        started: Some(time(10)),
        usage: usage(containers.iter().map(|container| container.2).sum()),
        sandbox_id: "s".to_owned(),
        is_host_network: false,
        network: vec![traffic("lo", 1), traffic("eth0", 5)],
        containers: containers.iter().map(container).collect(),
    };
    let memory =
        MemoryUse { total: 4000, free: 1000, inactive_file: 500, anonymous: 2000, ..MemoryUse::default() };
    Sample {
        at: time(second),
        taken: start + Duration::from_secs(u64::try_from(second).expect("a time")),
        began: time(1),
        machine: usage(1_000_000_000 * u64::try_from(second).expect("a time")),
        memory,
        network: vec![traffic("lo", 1), traffic("cni0", 2), traffic("ens3", 3)],
        processes: (50, 100),
        all_pods: usage(0),
        daemons: Vec::new(),
        pods: vec![pod],
    }
}

fn samples() -> SamplePair {
    let start = tokio::time::Instant::now();
    let before = sample(start, 100, &[("a", 20, 5_000_000_000)]);
    // "a" used half a CPU; "b" started two seconds ago and used a quarter; nothing is known of "c".
    let now = sample(start, 110, &[("a", 20, 10_000_000_000), ("b", 108, 500_000_000), ("c", 30, 7)]);
    SamplePair { before: Arc::new(before), now: Arc::new(now) }
}

fn disks() -> Disks {
    let disk = Disk { total: 1000, available: 600, reserved: 100, inodes: 50, inodes_free: 40 };
    let space = |bytes| DiskUsage { bytes, inodes: 1 };
    let volume = |name: &str, claim: Option<&str>, is_local| VolumeUse {
        name: name.to_owned(),
        claim: claim.map(str::to_owned),
        is_local,
        used: space(40),
        disk,
    };
    let pod = PodDisks {
        volumes: vec![volume("data", Some("claim"), false), volume("scratch", None, true)],
        logs: [("name-a".to_owned(), space(3))].into(),
        layers: [("name-a".to_owned(), space(20))].into(),
        own: space(4),
    };
    let images = Filesystem { disk, used: space(77) };
    Disks {
        at: time(105),
        node: disk,
        images: Some(images),
        containers: None,
        pods: [("u".to_owned(), pod)].into(),
    }
}

fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    value.pointer(path).unwrap_or_else(|| panic!("no {path} in {value:#}"))
}

#[test]
fn rates_span_two_samples_or_begin_at_the_start() {
    let found = serde_json::to_value(summary("n", &samples(), None)).expect("JSON");
    let rates: Vec<_> = at(&found, "/pods/0/containers")
        .as_array()
        .expect("a list")
        .iter()
        .map(|container| container["cpu"]["usageNanoCores"].as_u64())
        .collect();
    assert_eq!(rates, [Some(500_000_000), Some(250_000_000), None]);
    assert_eq!(*at(&found, "/node/cpu/usageNanoCores"), json!(1_000_000_000));
    assert!(found.pointer("/node/fs").is_none() && found.pointer("/pods/0/network").is_none());
}

#[test]
fn the_summary_has_upstreams_shape() {
    let found = serde_json::to_value(summary("n", &samples(), Some(&disks()))).expect("JSON");
    let expected = [
        ("/node/nodeName", json!("n")),
        ("/node/startTime", json!("1970-01-01T00:00:01Z")),
        ("/node/memory/workingSetBytes", json!(2500)),
        ("/node/memory/availableBytes", json!(1500)),
        ("/node/memory/usageBytes", json!(3000)),
        ("/node/fs/usedBytes", json!(300)),
        ("/node/fs/inodesUsed", json!(10)),
        ("/node/network/name", json!("ens3")),
        ("/node/network/interfaces/0/rxBytes", json!(3)),
        ("/node/runtime/imageFs/usedBytes", json!(77)),
        ("/node/runtime/containerFs/usedBytes", json!(77)),
        ("/node/rlimit", json!({"time": "1970-01-01T00:01:50Z", "maxpid": 100, "curproc": 50})),
        ("/node/systemContainers/0/name", json!("pods")),
        ("/pods/0/podRef", json!({"name": "pod", "namespace": "space", "uid": "u"})),
        ("/pods/0/memory/workingSetBytes", json!(800)),
        ("/pods/0/memory/availableBytes", json!(200)),
        ("/pods/0/memory/rssBytes", json!(300)),
        ("/pods/0/network/name", json!("eth0")),
        ("/pods/0/process_stats/process_count", json!(3)),
        ("/pods/0/ephemeral-storage/usedBytes", json!(40 + 3 + 20 + 4)),
        ("/pods/0/volume/0/name", json!("data")),
        ("/pods/0/volume/0/pvcRef", json!({"name": "claim", "namespace": "space"})),
        ("/pods/0/volume/1/usedBytes", json!(40)),
        ("/pods/0/containers/0/name", json!("name-a")),
        ("/pods/0/containers/0/rootfs/usedBytes", json!(20)),
        ("/pods/0/containers/0/logs/usedBytes", json!(3)),
        ("/pods/0/containers/0/cpu/usageCoreNanoSeconds", json!(10_000_000_000_u64)),
    ];
    for (path, value) in expected {
        assert_eq!(*at(&found, path), value, "{path}");
    }
}

#[test]
fn series_are_named_and_labelled_as_dashboards_know_them() {
    let samples = samples();
    let resource = resource_metrics(&samples.now);
    for line in [
        "container_cpu_usage_seconds_total{container=\"name-a\",namespace=\"space\",pod=\"pod\"} 10 110000",
        "container_memory_working_set_bytes{container=\"name-b\",namespace=\"space\",pod=\"pod\"} 800 110000",
        "container_start_time_seconds{container=\"name-b\",namespace=\"space\",pod=\"pod\"} 108 110000",
        "node_cpu_usage_seconds_total 110 110000",
        "node_memory_working_set_bytes 2500 110000",
        "pod_cpu_usage_seconds_total{namespace=\"space\",pod=\"pod\"} 10.500000007 110000",
        "resource_scrape_error 0",
    ] {
        assert!(resource.lines().any(|found| found == line), "{line}\n{resource}");
    }
}

#[test]
fn cadvisor_series_have_upstreams_labels() {
    let root = tempfile::tempdir().expect("a directory");
    let limited = root.path().join("kubepods/podu/a");
    std::fs::create_dir_all(&limited).expect("a cgroup");
    for (file, text) in [("cgroup.procs", ""), ("cpu.max", "50000 100000")] {
        std::fs::write(limited.join(file), text).expect("written");
    }
    let names = PodCgroupNames::new("/", Driver::Cgroupfs);

    let page = super::cadvisor::page(&Hierarchy::V2(root.path().to_owned()), &names, &samples().now)
        .expect("a page");

    let page = page
        .replace(r#"namespace="space",pod="pod""#, "POD")
        .replace(r#"name="",namespace="",pod="""#, "NODE");
    for line in [
        r#"cpu_usage_seconds_total{container="name-a",cpu="total",id="/kubepods/podu/a",image="image:1",name="a",POD} 10 110000"#,
        r#"spec_cpu_quota{container="name-a",id="/kubepods/podu/a",image="image:1",name="a",POD} 50000"#,
        r#"memory_working_set_bytes{container="",id="/",image="",NODE} 2500 110000"#,
        r#"receive_bytes_total{container="",id="/",image="",interface="ens3",NODE} 3 110000"#,
        r#"receive_bytes_total{container="",id="/kubepods/podu/s",image="skiff.local/pause:1",interface="eth0",name="s",POD} 5 110000"#,
    ] {
        assert!(page.lines().any(|found| found.ends_with(line)), "{line}\n{page}");
    }
    assert_eq!(page.matches("container_network_receive_bytes_total{").count(), 2, "traffic counts once");
    assert_eq!(page.matches("container_cpu_cfs_periods_total{").count(), 1, "one cgroup has a limit");
}

fn summary_of(sample: Sample, disks: Option<&Disks>) -> Value {
    json!(summary("n", &SamplePair { now: Arc::new(sample), ..samples() }, disks))
}

#[test]
fn the_summary_has_the_pressure_that_cgroup_v2_reports() {
    let root = tempfile::tempdir().expect("a directory");
    std::fs::write(root.path().join("cpu.stat"), "").expect("written");
    let resources = [("cpu", 1), ("memory", 2), ("io", 3)];
    for (resource, total) in resources {
        let text = format!(
            "some avg10=12.50 avg60=0.07 avg300=100.00 total={total}\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=9\n"
        );
        std::fs::write(root.path().join(format!("{resource}.pressure")), text).expect("written");
    }
    let usage = Hierarchy::V2(root.path().to_owned()).usage("/").expect("read").expect("a cgroup");
    let mut sample = Sample { machine: usage, ..Sample::clone(&samples().now) };
    sample.pods[0].usage = usage;
    sample.pods[0].containers[0].usage = usage;

    let summary = summary_of(sample.clone(), Some(&disks()));
    let pod = &summary["pods"][0];
    for stats in [&summary["node"], pod, &pod["containers"][0]] {
        for (resource, total) in resources {
            let some = json!({"total": total, "avg10": 12.5, "avg60": 0.07, "avg300": 100.0});
            assert_eq!(stats[resource]["psi"]["some"], some, "{resource}");
            assert_eq!(stats[resource]["psi"]["full"]["total"], 9, "{resource}");
        }
    }
    assert!(!pod["containers"][1].to_string().contains("psi"));
    assert_eq!(summary_of(sample, None)["node"].get("io"), None);
}

/// Reserved huge pages are in the kernel's total, but neither free nor charged to the root cgroup.
#[test]
fn huge_pages_are_not_available_memory() {
    let mut sample = Sample::clone(&samples().now);
    sample.memory.total += 1 << 30;
    assert_eq!(summary_of(sample, None)["node"]["memory"]["availableBytes"], 1500);
}
