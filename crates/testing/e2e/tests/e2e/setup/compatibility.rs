//! Data written by earlier releases opens whole, their pods keep running, and their commands and flags still exist. See
//! `../fixtures/README.md`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, NODE, binary, until};

const FIXTURES: &str = "crates/testing/e2e/fixtures";

/// A machine with the archive unpacked at `/mnt`, where it was written: PersistentVolumes record absolute paths.
fn unpack(archive: &str) -> Cluster {
    let cluster = Cluster::machine(&archive.replace('/', "-"), Form::Server);
    let state = cluster.state().display();
    cluster.inside(&format!("tar -xzf {FIXTURES}/{archive}.tar.gz -C {state}"));
    cluster.inside(&format!("scripts/mount-over /mnt --bind {state}"));
    cluster
}

fn start(cluster: &Cluster, flags: &str) {
    let node = format!("--node-ip {NODE} --cgroup-root /skiff-{}", cluster.name());
    cluster.start_skiff("server.log", &format!("server --data-dir /mnt/data {node} {flags}"));
    cluster.wait_for_server();
}

/// An object without the fields that controllers update as time passes.
fn without_controller_fields(object: &Value) -> Value {
    let mut object = object.clone();
    let metadata = &object["metadata"];
    object["metadata"] =
        ["name", "namespace", "uid", "creationTimestamp"].map(|key| metadata[key].clone()).into();
    object["status"] = Value::Null;
    object["spec"]["taints"] = Value::Null;
    object
}

/// Compares every object with what the release that wrote it served.
fn assert_whole(cluster: &Cluster) {
    let recorded: Value = serde_json::from_str(&cluster.inside("cat /mnt/objects.json")).unwrap();
    let served = cluster.get("-f /mnt/objects.json --show-managed-fields");
    let [recorded, served] = [&recorded, &served].map(|list| list["items"].as_array().unwrap());
    assert_eq!(served.len(), recorded.len());
    let mut untouched = 0;
    for (recorded, served) in recorded.iter().zip(served) {
        if recorded["metadata"]["resourceVersion"] == served["metadata"]["resourceVersion"] {
            assert_eq!(served, recorded);
            untouched += 1;
        } else {
            assert_eq!(without_controller_fields(served), without_controller_fields(recorded));
        }
    }
    assert!(untouched >= 45, "only {untouched} objects kept their resourceVersion");
    assert!(cluster.try_kubectl("get configmap deleted").unwrap_err().contains("NotFound"));
}

/// Opens the old data, writes to it, and opens the result again.
fn open_twice(cluster: &Cluster, flags: &str) {
    let keys = || cluster.inside("cd /mnt/data/server; cat tls/ca.pem tls/service-account.key node-token");
    let before = keys();
    start(cluster, flags);
    assert_whole(cluster);
    cluster.kubectl("create secret generic new --namespace kube-system --from-literal=a=b");
    let server = cluster.process("skiff server").unwrap();
    cluster.inside(&format!("kill {server}"));
    cluster.wait_for_end(&server);
    start(cluster, flags);
    assert_whole(cluster);
    assert_eq!(cluster.get("secret new --namespace kube-system")["data"]["a"], "Yg==");
    assert_eq!(keys(), before);
}

#[test]
fn a_format_1_data_directory_opens_whole() {
    let cluster = unpack("format-1/embedded");
    cluster.prepare();
    open_twice(&cluster, "");
    until(90, "the pod runs again, with the files of its PVC and its emptyDir", || {
        let starts = cluster.try_kubectl("exec --namespace app writer -- cat /data/starts /scratch/starts");
        starts.is_ok_and(|starts| starts.lines().count() == 4)
    });
    cluster.wait_for(60, "storageclass/local-path", ".metadata.annotations.defaultVolumeType", |name| {
        name == "local"
    });
}

#[test]
fn a_format_1_etcd_opens_whole() {
    let cluster = unpack("format-1/etcd");
    cluster.inside("etcdctl snapshot restore /mnt/etcd.snapshot --data-dir /mnt/etcd");
    cluster.start_program("etcd.log", "exec etcd --data-dir /mnt/etcd");
    open_twice(&cluster, "--disable-agent --datastore-endpoint http://127.0.0.1:2379");
}

#[test]
fn an_upgrade_of_the_controllers_replaces_no_pod() {
    let cluster = unpack("workloads-c492e6c9");
    // The nodes send no heartbeats any more.
    start(&cluster, "--disable-agent --kube-controller-manager-arg node-monitor-grace-period=24h");

    // An edit outside the template shows when a controller has reconciled. It acts before it reports, and the second round
    // covers what the first one has set off.
    let kinds = "deployments,statefulsets,daemonsets";
    for limit in [20, 21] {
        for workload in cluster.kubectl(&format!("get {kinds} -o name")).lines() {
            let patch = json!({"spec": {"revisionHistoryLimit": limit}});
            cluster.kubectl(&format!("patch {workload} --type merge --patch '{patch}'"));
        }
        until(60, "all workloads are reconciled", || {
            let workloads = cluster.get(kinds);
            let is_reconciled = |workload: &Value| {
                workload["status"]["observedGeneration"] == workload["metadata"]["generation"]
            };
            workloads["items"].as_array().unwrap().iter().all(is_reconciled)
        });
    }

    let line = r#"{.kind} {.metadata.name} {.metadata.uid}{.metadata.deletionTimestamp}{"\n"}"#;
    let dependents = cluster.kubectl(&format!(
        "get pods,replicasets,controllerrevisions -o jsonpath='{{range .items[*]}}{line}{{end}}'"
    ));
    assert_eq!(dependents.trim(), cluster.inside("cat /mnt/dependents.txt").trim());
}

#[test]
fn released_commands_and_flags_still_exist() {
    let mut commands: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for line in include_str!("../../../fixtures/commands.txt").lines() {
        let (command, flag) = line.split_once(": ").unwrap();
        commands.entry(command).or_default().push(flag);
    }
    for (command, flags) in commands {
        #[expect(clippy::disallowed_methods, reason = "the test runs the binary")]
        let output =
            std::process::Command::new(binary()).args(command.split(' ').skip(1)).arg("-h").output().unwrap();
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        let help = String::from_utf8(output.stdout).unwrap();
        let declared: Vec<&str> = help
            .lines()
            .flat_map(|line| line.split_whitespace().take_while(|word| word.starts_with('-')))
            .filter_map(|word| word.split([',', '[', '=', '.']).next())
            .collect();
        for flag in flags {
            let exists = match flag.strip_prefix('$') {
                Some(variable) => {
                    help.split("[env:").skip(1).any(|rest| rest.trim_start().starts_with(variable))
                }
                None => declared.contains(&flag),
            };
            assert!(exists, "`{command}` lost {flag}");
        }
    }
}
