//! Security contexts and volume permissions, as containers see them on the built-in runtime and on containerd 1.6 and 2.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cri::messages::ExecSyncRequest;
use host::mount::{LinuxMounts, Mounts};
use kubelet::config::RuntimeKind;
use offload::PathExt;
use serde_json::{Value, json};

use crate::machine::{Machine, is_ready, restarts, until};
use crate::pods::{FOREVER, container_id, pid_of, shell};
use crate::sandbox::{block_on, command, data_dir, isolated};

/// Creates a pod whose container mounts each volume at `/<name>`, unless `fields` has mounts of its own.
fn pod(machine: &Machine, name: &str, fields: &Value, mut spec: Value) -> String {
    let mut container = shell(FOREVER);
    let names = spec["volumes"].as_array().into_iter().flatten().filter_map(|volume| volume["name"].as_str());
    container["volumeMounts"] =
        names.map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    for (field, value) in fields.as_object().expect("fields") {
        container[field] = value.clone();
    }
    spec["containers"] = json!([container]);
    machine.pod(name, spec)
}

/// What a script prints in the pod, with single spaces between words.
pub async fn exec(machine: &Machine, path: &str, script: &str) -> String {
    let status = machine.status(path, "ready", is_ready).await;
    let id = status["containerStatuses"][0]["containerID"].as_str().expect("an ID");
    let request = ExecSyncRequest {
        container_id: id.rsplit('/').next().expect("an ID").to_owned(),
        cmd: ["/bin/sh", "-c", script].map(str::to_owned).into(),
        timeout: 60,
    };
    let client = machine.runtime();
    let output = client.exec_sync(request).await.expect("the script runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

async fn expect_modes(machine: &Machine, path: &str, files: &str, expected: &str) {
    assert_eq!(exec(machine, path, &format!("busybox stat -Lc %a:%u:%g {files}")).await, expected, "{files}");
}

async fn delete_all(machine: Machine) {
    let pods = machine.api.under("namespaces/default/pods/");
    let names = pods.iter().filter_map(|pod| pod["metadata"]["name"].as_str());
    let paths: Vec<_> = names.map(|name| format!("namespaces/default/pods/{name}")).collect();
    paths.iter().for_each(|path| machine.api.delete_pod(path, 1));
    for path in paths {
        machine.gone(&path).await;
    }
    machine.end().await;
}

fn token_volume() -> Value {
    json!({"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}})
}

#[test]
fn pod_settings_take_effect() {
    isolated("isolation::pod_settings_take_effect", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.start();
            machine.node_ready(true).await;
            tokio::join!(
                fs_group(&machine),
                user_and_env_file(&machine),
                stop_signal(&machine),
                bandwidth(&machine)
            );
            assert_eq!(data.join("agent/pods").stat().expect("it exists").mode() & 0o777, 0o750);
            delete_all(machine).await;
        });
    });
}

/// A bound local PersistentVolume with a private file, and a link to a file outside it.
fn local_volume(machine: &Machine, name: &str, group: u32) -> Value {
    let root = machine.config.data_dir.join(name);
    host::files::create_dir(&root, 0o2770).expect("a directory");
    for file in ["f", "../outside"] {
        host::files::write_atomic(&root.join(file), b"", 0o400).expect("a file");
    }
    std::os::unix::fs::symlink("../outside", root.join("link")).expect("a link");
    std::os::unix::fs::chown(&root, None, Some(group)).expect("a group");
    let claim = json!({"namespace": "default", "name": name, "uid": name});
    machine.api.put(
        &format!("persistentvolumes/{name}"),
        json!({"spec": {"local": {"path": root}, "claimRef": claim}}),
    );
    machine.api.put(
        &format!("namespaces/default/persistentvolumeclaims/{name}"),
        json!({"metadata": {"uid": name, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": name}, "status": {"phase": "Bound"}}),
    );
    json!({"name": name, "persistentVolumeClaim": {"claimName": name}})
}

async fn fs_group(machine: &Machine) {
    machine.api.put("namespaces/default/secrets/s", json!({"data": {"k": "eA=="}}));
    machine.api.put("namespaces/default/configmaps/c", json!({"data": {"k": "x"}}));
    let volumes = json!([
        token_volume(), local_volume(machine, "same", 2000), local_volume(machine, "other", 0),
        {"name": "secret", "secret": {"secretName": "s", "defaultMode": 0o600}},
        {"name": "map", "configMap": {"name": "c", "defaultUser": 7, "items": [{"key": "k", "path": "d/k"}]}},
        {"name": "disk", "emptyDir": {}}, {"name": "memory", "emptyDir": {"medium": "Memory"}},
    ]);
    let context = json!({"runAsGroup": 3000, "fsGroup": 2000, "fsGroupChangePolicy": "OnRootMismatch"});
    let path = pod(machine, "group", &json!({}), json!({"securityContext": context, "volumes": volumes}));
    expect_modes(machine, &path, "/secret/k /token/t /map/d/k", "640:0:2000 640:0:2000 644:7:2000").await;
    expect_modes(machine, &path, "/map/d /disk /memory", "2755:0:2000 2777:0:2000 3777:0:2000").await;
    expect_modes(machine, &path, "/same/f /other/f /other", "400:0:0 660:0:2000 2770:0:2000").await;
    assert_eq!(exec(machine, &path, "busybox id -g").await, "3000");
    let outside = machine.config.data_dir.join("outside").stat().expect("it exists");
    assert_eq!((outside.gid(), outside.mode() & 0o777), (0, 0o400));
}

async fn user_and_env_file(machine: &Machine) {
    let mut init = shell("echo \"A='from a file'\" >/env/f");
    init["name"] = json!("init");
    init["volumeMounts"] = json!([{"name": "env", "mountPath": "/env"}]);
    let variable = |key: &str| json!({"name": key, "valueFrom": {"fileKeyRef": {"volumeName": "env", "path": "f", "key": key, "optional": true}}});
    let sysctls = json!([{"name": "net/ipv4/tcp_fin_timeout", "value": "17"}]);
    let path = pod(
        machine,
        "user",
        &json!({"env": [variable("A"), variable("B")], "resources": {"limits": {"hugepages-2Mi": "4Mi"}}}),
        json!({"initContainers": [init], "securityContext": {"runAsUser": 1000, "sysctls": sysctls}, "volumes": [
            token_volume(), {"name": "env", "emptyDir": {"mode": 0o1733}},
            {"name": "huge", "emptyDir": {"medium": "HugePages-2Mi"}},
        ]}),
    );
    expect_modes(machine, &path, "/token/t /env /huge", "600:1000:0 1733:0:0 777:0:0").await;
    let script = "echo $A ${B-unset}; cat /proc/sys/net/ipv4/tcp_fin_timeout";
    assert_eq!(exec(machine, &path, script).await, "from a file unset 17");
    let mount = exec(machine, &path, "busybox grep ' /huge ' /proc/mounts").await;
    assert!(mount.contains("hugetlbfs") && mount.contains("pagesize=2M,size=4194304"), "{mount}");
}

/// One container exits on its signal long before its grace period is over; the other has to be killed.
async fn stop_signal(machine: &Machine) {
    for (name, then, grace) in [("exits", "exit", 600), ("stays", ":", 3)] {
        let directory = machine.config.data_dir.join(name);
        let script = format!(
            "trap 'echo TERM >>/out/got' TERM; trap 'echo USR1 >>/out/got; {then}' USR1; touch /out/got
             while :; do sleep 1000 & wait $!; done"
        );
        let fields = json!({"command": ["/bin/sh", "-c", script], "lifecycle": {"stopSignal": "SIGUSR1"}});
        let volume = json!({"name": "out", "hostPath": {"path": directory, "type": "DirectoryOrCreate"}});
        let path = pod(machine, name, &fields, json!({"volumes": [volume]}));
        let status = machine.status(&path, "ready", is_ready).await;
        assert_eq!(status["containerStatuses"][0]["stopSignal"], "SIGUSR1");
        until("the signal handlers", || directory.join("got").exists()).await;
        machine.api.delete_pod(&path, grace);
        machine.gone(&path).await;
        assert_eq!(std::fs::read_to_string(directory.join("got")).expect("a file"), "USR1\n");
    }
}

async fn bandwidth(machine: &Machine) {
    let path = "namespaces/default/pods/shaped";
    let annotations =
        json!({"kubernetes.io/ingress-bandwidth": "3M", "kubernetes.io/egress-bandwidth": "5M"});
    let spec = json!({"nodeName": "node-1", "containers": [shell(FOREVER)]});
    machine.api.put(path, json!({"metadata": {"annotations": annotations}, "spec": spec}));
    let pid = pid_of(container_id(&machine.status(path, "ready", is_ready).await));
    let rates = |script: &str| {
        let output = command("sh").args(["-c", script]).output().expect("tc runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.split(' ').filter(|word| word.ends_with("bit")).collect::<String>()
    };
    assert_eq!(rates("tc qdisc"), "3Mbit", "{:?}", machine.events());
    assert_eq!(rates(&format!("nsenter --target {pid} --net tc qdisc")), "5Mbit");
}

/// A machine whose containerd is version 2, with a runc that can idmap mounts.
pub fn newer_machine(data: &Path) -> Machine {
    let mut machine = Machine::new(data);
    machine.prefer(&["containerd-2/usr/bin", "runc/bin"]);
    machine
}

#[test]
fn users_groups_and_mounts_are_isolated() {
    isolated("isolation::users_groups_and_mounts_are_isolated", || {
        block_on(async {
            let (_guard, data) = data_dir();
            host::files::set_mode(&data, 0o700).expect("a private data directory");
            let mut machine = newer_machine(&data);
            machine.start();
            machine.node_ready(true).await;
            let node = machine.api.get("nodes/node-1").expect("a node");
            let features = json!({"recursiveReadOnlyMounts": true, "userNamespaces": true});
            assert_eq!(node["status"]["runtimeHandlers"][0]["features"], features);
            assert_eq!(node["status"]["features"]["supplementalGroupsPolicy"], true);
            tokio::join!(recursive_read_only(&machine), stop_signal(&machine), bandwidth(&machine));
            user_namespaces(&mut machine).await;
            let private_files: &[&str] = match machine.config.runtime_kind {
                RuntimeKind::Builtin => &[".", "agent/runtime"],
                RuntimeKind::Containerd => {
                    &["agent/containerd/root", "agent/containerd/containerd.log", "agent/images"]
                }
            };
            for private in private_files {
                assert_eq!(data.join(private).stat().expect("it exists").mode() & 0o007, 0, "{private}");
            }
            delete_all(machine).await;
        });
    });
}

async fn recursive_read_only(machine: &Machine) {
    let tree = Path::new("/run/tree");
    std::fs::create_dir_all(tree.join("below")).expect("a directory");
    LinuxMounts.tmpfs(&tree.join("below"), None).expect("a submount");
    let mounts = ["Enabled", "IfPossible", "Disabled"].map(|mode| json!({"name": "t", "mountPath": format!("/m/{mode}"), "readOnly": true, "recursiveReadOnly": mode}));
    let spec = json!({"volumes": [{"name": "t", "hostPath": {"path": tree}}], "securityContext":
        {"runAsUser": 5, "runAsGroup": 6, "supplementalGroups": [7], "supplementalGroupsPolicy": "Strict"}});
    let path = pod(machine, "tree", &json!({"volumeMounts": mounts}), spec);
    let writable =
        exec(machine, &path, "for m in /m/*; do touch $m/below/f 2>/dev/null && echo $m; done").await;
    assert_eq!(writable, "/m/Disabled");
    let status = &machine.status(&path, "ready", is_ready).await["containerStatuses"][0];
    let modes = [0, 1, 2].map(|index| &status["volumeMounts"][index]["recursiveReadOnly"]);
    assert_eq!(modes, ["Enabled", "Enabled", "Disabled"]);
    assert_eq!(status["user"]["linux"], json!({"uid": 5, "gid": 6, "supplementalGroups": [6, 7]}));
}

async fn user_namespaces(machine: &mut Machine) {
    const MAP: &str = "cat /proc/self/uid_map";
    let host = machine.config.data_dir.join("host");
    let spec = json!({"hostUsers": false, "securityContext": {"runAsUser": 0}, "volumes": [
        token_volume(), {"name": "host", "hostPath": {"path": host, "type": "DirectoryOrCreate"}},
        {"name": "image", "image": {"reference": crate::machine::IMAGE, "pullPolicy": "Never"}},
    ]});
    let first = pod(machine, "first", &json!({}), spec.clone());
    let map = exec(machine, &first, MAP).await;
    assert!(map.ends_with(" 65536") && !map.starts_with("0 0 "), "{map}");
    assert_eq!(exec(machine, &first, "touch /host/f && busybox chown 9:9 /host/f").await, "");
    assert_eq!(host.join("f").stat().expect("it exists").uid(), 9, "the mount is idmapped");
    expect_modes(machine, &first, "/token/t /etc/hosts", "600:0:0 644:0:0").await;

    machine.stop().await;
    machine.start();
    let second = pod(machine, "second", &json!({}), spec);
    let other = exec(machine, &second, MAP).await;
    assert!(other.ends_with(" 65536") && other != map, "{other}");
    assert_eq!(restarts(&machine.status(&first, "ready", is_ready).await), 0);
    exec(machine, &first, "kill 1").await;
    machine.status(&first, "restarted", |status| restarts(status) == 1 && is_ready(status)).await;
    assert_eq!(exec(machine, &first, MAP).await, map);
}
