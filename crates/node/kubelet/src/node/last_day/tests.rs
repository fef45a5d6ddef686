//! The records through restarts, damage, limits and erasure.

use std::time::Duration;

use host::cgroup::{Driver, Hierarchy};
use jiff::Timestamp;
use serde_json::json;

use super::record::Sample;
use super::*;
use crate::rules::podspec::PodCgroupNames;
use crate::shared::worker_registry::WorkerRegistry;

const START: i64 = 1_800_000_000;
const HOUR: i64 = 3600;

/// A kubelet that starts so many seconds after `START`.
fn start(root: &Path, max_bytes: u64, seconds: i64) -> Arc<LastDay> {
    let mut config = Config::new("n", root);
    config.logs.last_day_max_size = max_bytes;
    LastDay::new(&config, Clock::simulated(Timestamp::from_second(START + seconds).unwrap()))
}

fn subject(namespace: &str, name: &str) -> Subject {
    let owners = vec!["Job/import".to_owned()];
    Subject { namespace: namespace.into(), name: name.into(), uid: name.into(), owners, ..Subject::default() }
}

/// Records an exit whose log is removed at once.
fn record(records: &LastDay, root: &Path, exit: Exit, lines: &str) {
    let log = root.join("0.log");
    let records_of_log = lines.lines().map(|line| format!("2027-01-15T08:00:00Z stdout F {line}\n"));
    std::fs::write(&log, String::from_iter(records_of_log)).unwrap();
    records.record_exit(exit, &log);
    std::fs::remove_file(log).unwrap();
}

fn failure(namespace: &str, pod: &str, id: usize) -> Exit {
    Exit { pod: subject(namespace, pod), id: format!("{pod}-{id}"), code: 1, failed: true, ..Exit::default() }
}

fn select(namespace: &str, kind: &str, name: &str) -> Selector {
    Selector { namespace: namespace.into(), kind: kind.into(), name: name.into() }
}

async fn ids(records: &Arc<LastDay>, namespace: &str, kind: &str, name: &str) -> Vec<String> {
    let report = records.read(select(namespace, kind, name)).await.unwrap();
    report.exits.into_iter().map(|exit| exit.id).collect()
}

fn files(root: &Path) -> Vec<PathBuf> {
    node_files::files::list(&root.join("agent/last-day")).unwrap()
}

fn contents(root: &Path) -> String {
    files(root).iter().map(|path| std::fs::read_to_string(path).unwrap()).collect()
}

fn sampler(root: &Path) -> Sampler {
    let groups = PodCgroupNames::new("/k", Driver::Cgroupfs);
    Sampler::new(Hierarchy::V2(root.to_owned()), groups, WorkerRegistry::default())
}

#[tokio::test]
async fn records_survive_a_torn_write_and_expire_after_a_day() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let records = start(root, 1 << 20, 0);
    record(&records, root, failure("shop", "a", 1), "first\nlast");
    assert_eq!(ids(&records, "shop", "Job", "import").await, ["a-1"]);
    let [file] = &files(root)[..] else { panic!("one file") };
    let intact = contents(root);
    std::fs::write(file, format!("{intact}{}", &intact[..intact.len() / 2])).unwrap();

    let records = start(root, 1 << 20, 60);
    record(&records, root, failure("shop", "a", 2), "");
    let report = records.read(select("shop", "Pod", "a")).await.unwrap();
    let logs = Vec::from_iter(report.exits.iter().map(|exit| exit.log.as_deref()));
    assert_eq!((logs, report.damaged), (vec![Some(""), Some("first\nlast\n")], true));
    assert!(ids(&records, "other", "Pod", "a").await.is_empty());
    assert!(ids(&records, "shop", "Deployment", "import").await.is_empty());

    assert_eq!(ids(&start(root, 1 << 20, 24 * HOUR + 30), "shop", "Pod", "a").await, ["a-2"]);
    start(root, 1 << 20, 25 * HOUR + 30).write(Box::new(Journal::write_samples)).await;
    assert!(files(root).is_empty());
}

#[tokio::test]
async fn a_noisy_namespace_pushes_out_only_its_own_routine_exits() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let records = start(root, 1 << 20, 0);
    record(&records, root, failure("quiet", "a", 0), "kept");
    record(&records, root, failure("noisy", "b", 0), "kept");
    let noise = format!("{}\n", "x".repeat(200)).repeat(100);
    for id in 0..400 {
        record(&records, root, Exit { failed: false, code: 0, ..failure("noisy", "c", id) }, &noise);
    }

    assert_eq!(ids(&records, "quiet", "Pod", "a").await, ["a-0"]);
    let newest = ["b-0", "c-399", "c-398", "c-397", "c-396", "c-395"];
    assert_eq!(ids(&records, "noisy", "Namespace", "noisy").await, newest);
    assert!((800 << 10..=1 << 20).contains(&contents(root).len()));

    start(root, 0, 0).run(sampler(root), CancellationToken::new()).await;
    assert!(files(root).is_empty(), "the size 0 deletes them");
}

#[tokio::test]
async fn a_crash_loop_does_not_hide_its_first_failure_nor_a_huge_line_the_others() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let records = start(root, 1 << 20, 0);
    let log = format!("before\n{}\nafter", "é".repeat(200_000));
    record(&records, root, Exit { finished: HOUR, ..failure("shop", "a", 0) }, &log);
    // More than the node has space for.
    let line = format!("{}\n", "x".repeat(150));
    for id in 1..200 {
        record(&records, root, failure("shop", "a", id), &line.repeat(1000));
    }

    let report = records.read(select("shop", "Pod", "a")).await.unwrap();
    assert_eq!((report.exits.len(), report.truncated), (6, true));
    assert_eq!(report.exits[5].log, Some(line.repeat(50)));
    assert_eq!(report.exits[0].log, Some(format!("before\n{}...\nafter\n", "é".repeat(500))));
}

#[tokio::test]
async fn forgetting_reaches_files_queued_exits_and_unwritten_samples() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let records = start(root, 1 << 20, 0);
    record(&records, root, failure("shop", "a", 0), "hunter2");
    record(&records, root, failure("shop", "ab", 0), "harmless");
    let usage = Usage { pod: subject("shop", "a"), memory_limit: 0, samples: vec![Sample(START, 1, 2, 3)] };
    let add = move |journal: &mut Journal, _| {
        journal.add_samples(vec![usage]);
        Ok(())
    };
    records.write(Box::new(add)).await;
    assert_eq!(records.read(select("shop", "Pod", "a")).await.unwrap().usage.len(), 1);
    record(
        &records,
        root,
        Exit { pod: Subject { uid: "new".into(), ..subject("shop", "a") }, ..Exit::default() },
        "hunter2",
    );

    assert_eq!(records.forget(select("shop", "Pod", "a")).await.unwrap(), 3);
    let report = records.read(select("shop", "Pod", "a")).await.unwrap();
    assert!(report.exits.is_empty() && report.usage.is_empty() && !report.damaged);
    assert!(!contents(root).contains("hunter2"));
    assert_eq!(ids(&records, "shop", "Job", "import").await, ["ab-0"]);
}

#[tokio::test]
async fn crash_loops_and_a_power_cut_leave_a_place_for_a_different_failure() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let records = start(root, 1 << 20, 0);
    record(&records, root, failure("shop", "night", 0), "");
    for id in 1..50 {
        let crash = Exit { container: format!("c{}", id % 7), finished: 1, ..failure("shop", "loop", id) };
        let lost = Exit {
            container: format!("c{id}"),
            reason: "Unknown".into(),
            finished: 2,
            ..failure("shop", "cut", id)
        };
        record(&records, root, crash, "");
        record(&records, root, lost, "");
    }

    let ids = ids(&records, "shop", "Namespace", "shop").await;
    assert_eq!((ids.len(), ids[29].as_str()), (30, "night-0"));
}

#[tokio::test]
async fn the_last_lines_may_be_from_before_a_rotation() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let records = start(root, 1 << 20, 0);
    std::fs::write(root.join("0.log.20270115-075900"), "2027-01-15T07:58:00Z stdout F the cause\n").unwrap();
    record(&records, root, failure("shop", "a", 0), "giving up");

    let report = records.read(select("shop", "Pod", "a")).await.unwrap();
    assert_eq!(report.exits[0].log.as_deref(), Some("the cause\ngiving up\n"));
}

#[tokio::test]
async fn forgetting_reaches_pods_that_still_terminate_and_those_of_unknown_owners() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let records = start(root, 1 << 20, 60);
    let orphan = |name| Exit {
        pod: Subject { owners: Vec::new(), ..subject("shop", name) },
        ..failure("shop", name, 0)
    };
    record(&records, root, orphan("import-x7k2p"), "hunter2");
    record(&records, root, orphan("importer"), "harmless");
    assert_eq!(records.forget(select("shop", "Job", "import")).await.unwrap(), 1);

    for (id, finished) in [START + 30, START + 90].into_iter().enumerate() {
        let exit = Exit { finished, message: "hunter2".into(), ..failure("shop", "a", id) };
        record(&records, root, exit, "hunter2");
    }
    assert_eq!(ids(&records, "shop", "Namespace", "shop").await, ["a-1", "importer-0"]);
    assert!(!contents(root).contains("hunter2"));
}

#[tokio::test]
async fn forgetting_outlasts_a_restart_many_later_erasures_and_damage() {
    for (later_erasures, is_damaged) in [(0, false), (300, false), (0, true)] {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let records = start(root, 1 << 20, 60);
        records.forget(select("shop", "Pod", "a")).await.unwrap();
        for index in 0..later_erasures {
            records.forget(select("other", "Pod", &index.to_string())).await.unwrap();
        }
        if is_damaged {
            let file = root.join("agent/last-day/erasures.json");
            std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace("shop", "ship")).unwrap();
        }

        let records = start(root, 1 << 20, 120);
        record(&records, root, Exit { finished: START + 150, ..failure("shop", "a", 0) }, "hunter2");
        assert_eq!(ids(&records, "shop", "Pod", "a").await, ["a-0"]);
        assert!(!contents(root).contains("hunter2"), "{later_erasures} later, damaged: {is_damaged}");
    }
}

#[tokio::test]
async fn an_erasure_that_cannot_be_noted_is_done_but_not_confirmed() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let records = start(root, 1 << 20, 0);
    record(&records, root, failure("shop", "a", 0), "hunter2");
    assert_eq!(ids(&records, "shop", "Pod", "a").await, ["a-0"]);

    std::fs::create_dir_all(root.join("agent/last-day/erasures.json/in-the-way")).unwrap();
    assert!(records.forget(select("shop", "Pod", "a")).await.is_err());
    assert!(ids(&records, "shop", "Pod", "a").await.is_empty());
}

#[tokio::test]
async fn the_records_of_an_earlier_node_are_deleted() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    for (id, (node_uid, expected)) in [("one", 1), ("one", 2), ("other", 1)].into_iter().enumerate() {
        let records = start(root, 1 << 20, 0);
        records.last_renewal.lock().node_uid = node_uid.to_owned();
        record(&records, root, failure("shop", "a", id), "");
        assert_eq!(ids(&records, "shop", "Pod", "a").await.len(), expected, "start {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn samples_are_written_every_ten_minutes_and_at_shutdown() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let set_cpu_seconds =
        |seconds: u64| std::fs::write(root.join("cpu.stat"), format!("usage_usec {seconds}000000\n"));
    set_cpu_seconds(100).unwrap();
    let records = start(root, 1 << 20, 0);
    records.last_renewal.lock().revision = 7;

    let shutdown = CancellationToken::new();
    let steps = async {
        tokio::time::sleep(Duration::from_secs(30)).await;
        set_cpu_seconds(130).unwrap();
        tokio::time::sleep(Duration::from_mins(9)).await;
        assert!(files(root).is_empty());
        tokio::time::sleep(Duration::from_mins(3)).await;
        assert_eq!(contents(root).trim().lines().count(), 1);
        shutdown.cancel();
    };
    tokio::join!(records.clone().run(sampler(root), shutdown.clone()), steps);

    let report = start(root, 1 << 20, HOUR).read(select("", "Node", "n")).await.unwrap();
    let samples = &report.usage[0].samples;
    assert_eq!(samples.len(), 12);
    assert!(matches!(samples[..2], [Sample(_, 7, 500, 1..), Sample(_, 7, 0, 1..)]), "{samples:?}");
}

#[test]
fn workloads_are_derived_from_the_names_of_owners() {
    let owners = |kind: &str, name: &str| {
        let owner = json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "u", "controller": true});
        let pod = json!({"metadata": {"labels": {"pod-template-hash": "5d4f"}, "ownerReferences": [owner]}});
        Subject::of(&serde_json::from_value(pod).unwrap()).owners
    };
    assert_eq!(owners("ReplicaSet", "web-5d4f"), ["ReplicaSet/web-5d4f", "Deployment/web"]);
    assert_eq!(owners("ReplicaSet", "web-other"), ["ReplicaSet/web-other"]);
    assert_eq!(owners("Job", "import-30000000"), ["Job/import-30000000", "CronJob/import"]);
    assert_eq!(owners("Job", "import-2"), ["Job/import-2"]);
}

#[test]
fn a_static_pod_without_a_mirror_pod_is_not_taken_for_the_node() {
    let pod = json!({"metadata": {"annotations": {crate::rules::pod::MIRROR_ANNOTATION: "hash"}}});
    assert_eq!(Subject::of(&serde_json::from_value(pod).unwrap()).uid, "hash");
}

#[tokio::test]
async fn format_1_is_read() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("agent/last-day");
    std::fs::create_dir_all(&directory).unwrap();
    let fixtures =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/e2e/fixtures/node-state/last-day");
    for file in node_files::files::list(&fixtures).unwrap() {
        std::fs::copy(&file, directory.join(file.file_name().unwrap())).unwrap();
    }

    let records = start(root.path(), 1 << 20, HOUR);
    record(&records, root.path(), failure("shop", "forgotten", 0), "hunter2");
    assert!(ids(&records, "shop", "Pod", "forgotten").await.is_empty());

    let report = records.read(select("shop", "Job", "import")).await.unwrap();
    assert_eq!((report.exits[0].code, report.exits[0].log.as_deref()), (137, Some("row 7\n")));
    assert_eq!(report.usage[0].samples, [Sample(START, 40, 250, 20_000)]);
    assert!(!report.damaged);
}
