//! Containers from start to removal, and through the death of the processes around them.

use cri::messages::*;
use host::process::Identity;
use offload::PathExt;
use test_support::wait_until;

use crate::node::{Node, Pod, directory, isolated, shell, strings};

/// The test has its own PID namespace, so these are all its own.
pub fn processes_named(name: &str) -> Vec<Identity> {
    host::process::machines::find_processes(|arguments| {
        arguments.first().is_some_and(|program| program.ends_with(name))
    })
    .unwrap()
}

#[test]
fn logs_and_exit_codes_outlive_the_daemon_with_every_oci_runtime() {
    isolated(async {
        let mut node = Node::builtin().await;
        for handler in ["", "runc"] {
            let mut pod = Pod::running("until rm /shared/go 2>&-; do sleep 0.05; done; seq 50000; exit 7");
            pod.handler = handler.into();
            pod.mount("shared", "/shared");
            let started = node.start_pod(&pod).await.unwrap();
            let sandbox = node.sandbox_status(&started.sandbox).await;
            let survivor = node.start_container(&started.sandbox, &Pod::running("sleep 600")).await.unwrap();
            node.crash(async {
                shell("touch shared/go").await;
                wait_until("the exit", async || processes_named("skiff-monitor").len() == 1).await;
            })
            .await;
            assert_eq!(node.status(&started.container).await.exit_code, 7);
            assert_eq!(node.log(&started.container).await, shell("seq 50000").await);
            assert_eq!(node.sandbox_status(&started.sandbox).await, sandbox);
            assert_eq!(node.exec(&survivor, "hostname").await, "pod\n");

            node.remove_all_pods().await;
            assert_eq!(
                shell("find builtin/sandboxes builtin/containers builtin/execs -mindepth 1").await,
                ""
            );
            assert_eq!(processes_named("/pause"), []);
        }
    });
}

#[test]
fn a_killed_monitor_ends_its_container_and_a_killed_sandbox_keeps_its_address() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("exec sleep 600");
        pod.namespaces.set_pid(NamespaceMode::Pod);
        let started = node.start_pod(&pod).await.unwrap();
        let network = node.sandbox_status(&started.sandbox).await.network;
        processes_named("skiff-monitor").iter().for_each(|monitor| monitor.kill().unwrap());
        assert_eq!(node.exited(&started.container).await.reason, "Unknown");
        assert_eq!(processes_named("sleep"), []);

        processes_named("/pause")[0].kill().unwrap();
        let status = async || node.sandbox_status(&started.sandbox).await;
        wait_until("not ready", async || status().await.state() == PodSandboxState::SandboxNotready).await;
        assert_eq!(status().await.network, network);
    });
}

#[test]
fn a_shared_pid_namespace_keeps_no_orphan_and_a_probe_no_child() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("exec tail -f /etc/passwd");
        pod.namespaces.set_pid(NamespaceMode::Pod);
        let started = node.start_pod(&pod).await.unwrap();
        pod.container.command = strings(&["sh", "-c", "/bin/sleep 600 &"]);
        node.exited(&node.start_container(&started.sandbox, &pod).await.unwrap()).await;
        let cmd = strings(&["sh", "-c", "/bin/sleep 600; true"]);
        let probe = node
            .client
            .exec_sync(ExecSyncRequest { container_id: started.container.clone(), cmd, timeout: 1 })
            .await;
        assert!(matches!(probe, Err(cri::Error::Deadline { .. })), "{probe:?}");
        let processes = async || node.exec(&started.container, "ps -o comm").await;
        wait_until("the end of all sleeps", async || !processes().await.contains("sleep")).await;
        assert!(processes().await.contains("pause"));
    });
}

#[test]
fn failures_are_reported_as_by_runc() {
    isolated(async {
        let node = Node::builtin().await;
        let mut pod = Pod::running("exec tail /dev/zero");
        pod.resources.memory_limit_in_bytes = 8 << 20;
        let status = node.exited(&node.start_pod(&pod).await.unwrap().container).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (137, "OOMKilled"));

        pod.container.command = strings(&["owner-only"]);
        assert_eq!(node.output_of(&pod).await, "ran\n");
        pod.container.command = strings(&["not-a-program"]);
        assert_eq!(node.output_of(&pod).await, "exec /bin/not-a-program: exec format error\n");

        node.remove_all_pods().await;
        pod.container.command = strings(&["missing"]);
        assert!(node.refusal(&pod).await.ends_with(r#"exec: "missing": executable file not found in $PATH"#));
        let listed = node.client.list_containers(Default::default()).await.unwrap().containers;
        let status = node.status(&listed[0].id).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (128, "StartError"));
    });
}

fn noisy_hook(stage: &str, script: &str) -> serde_json::Value {
    let script = format!("echo on stdout; echo on stderr >&2; {script}");
    serde_json::json!({"hookName": stage, "path": "/bin/sh", "args": ["sh", "-c", script]})
}

#[test]
fn the_error_of_a_start_has_the_output_of_the_hook_that_failed() {
    isolated(async {
        let node = Node::builtin().await;
        shell("mkdir /run/cdi").await;
        let mut pod = Pod::running("sleep 600");
        pod.container.cdi_devices = vec![CdiDevice { name: "example.test/card=0".into() }];

        for stage in ["prestart", "createRuntime", "createContainer", "startContainer", "poststart"] {
            let device =
                serde_json::json!({"name": "0", "containerEdits": {"hooks": [noisy_hook(stage, "exit 3")]}});
            let spec =
                serde_json::json!({"cdiVersion": "0.7.0", "kind": "example.test/card", "devices": [device]});
            std::fs::write("/run/cdi/card.json", spec.to_string()).unwrap();

            let refusal = node.refusal(&pod).await;
            let expected = format!(
                "the {stage} hook /bin/sh failed: exit status: 3, with the output: on stdout\non stderr"
            );
            assert!(refusal.ends_with(&expected), "{refusal}");
            node.remove_all_pods().await;
        }
    });
}

#[test]
fn a_cdi_device_brings_its_nodes_mounts_variables_and_hooks() {
    isolated(async {
        let node = Node::builtin().await;
        let record = directory().join("hooks");
        let stages = ["createRuntime", "createContainer", "poststart", "poststop"];
        let mut hooks = Vec::from(stages.map(|stage| {
            noisy_hook(stage, &format!("grep -q bundle && echo {stage} >> {}", record.display()))
        }));
        hooks.push(noisy_hook("startContainer", "true"));
        let spec = serde_json::json!({
            "cdiVersion": "0.7.0",
            "kind": "example.test/card",
            "containerEdits": {"env": ["DRIVER=1"], "hooks": hooks, "mounts": [
                {"hostPath": "tmpfs", "containerPath": "/bin", "type": "tmpfs", "options": ["tmpcopyup"]},
            ]},
            "devices": [{"name": "0", "containerEdits": {
                "deviceNodes": [{"path": "/dev/card", "hostPath": "/dev/zero"}],
                "mounts": [{"hostPath": directory().join("library"), "containerPath": "/lib/l", "options": ["ro", "bind"]}],
                "additionalGids": [44],
            }}],
        });
        shell("mkdir /run/cdi; echo '{' > /run/cdi/broken.json; echo text > library").await;
        std::fs::write("/run/cdi/card.json", spec.to_string()).unwrap();
        let mut pod = Pod::running(
            "echo $DRIVER $(head -c 3 /dev/card | wc -c) $(cat /lib/l) $(id -G) $(stat -fc %T /bin)",
        );
        pod.container.cdi_devices = vec![CdiDevice { name: "example.test/card=0".into() }];
        assert_eq!(node.output_of(&pod).await, "1 3 text 0 10 44 tmpfs\n");
        node.remove_all_pods().await;
        assert_eq!(shell("cat hooks").await, stages.join("\n") + "\n");
    });
}

/// The fixture is what a node had on disk when it lost power: a sandbox, an exited container and a running one.
#[test]
fn state_of_format_1_is_read_after_a_reboot() {
    isolated(async {
        shell(concat!("cp -r ", env!("CARGO_MANIFEST_DIR"), "/tests/format-1 builtin")).await;
        let node = Node::builtin().await;
        let sandbox = node.client.list_pod_sandbox(Default::default()).await.unwrap().items.remove(0);
        assert_eq!(sandbox.state(), PodSandboxState::SandboxNotready);
        assert_eq!(sandbox.metadata.unwrap().name, "web");
        let mut outcomes = std::collections::BTreeSet::new();
        for container in node.client.list_containers(Default::default()).await.unwrap().containers {
            assert_eq!(container.pod_sandbox_id, sandbox.id);
            let status = node.status(&container.id).await;
            outcomes.insert(format!(
                "{} {} {}",
                status.metadata.unwrap().name,
                status.exit_code,
                status.message
            ));
        }
        assert_eq!(Vec::from_iter(outcomes), ["exited 3 ", "running 255 the node restarted"]);
        node.remove_all_pods().await;
        assert_eq!(shell("find builtin/sandboxes builtin/containers -mindepth 1").await, "");
    });
}

#[test]
fn a_start_completes_if_the_daemon_is_killed_during_it() {
    isolated(async {
        let mut node = Node::builtin().await;
        let pod = Pod::running("exec sleep 600");
        let sandbox = node.start_pod(&pod).await.unwrap().sandbox;
        let id = node.create_container(&sandbox, &pod).await.unwrap();

        // The monitor opens the log before it runs the launcher, and this one holds it back until the daemon is dead.
        let log = node.status(&id).await.log_path;
        shell(&format!("mkfifo {log}")).await;
        let saved_status = node.root.join(format!("containers/{id}/status"));
        tokio::select! {
            started = node.client.start_container(StartContainerRequest { container_id: id.clone() }) => panic!("{started:?}"),
            () = wait_until("the monitor", async || saved_status.is_present()) => {}
        }
        node.crash(async {
            let _reader = std::fs::File::open(&log).unwrap();
            wait_until("the start", async || saved_status.stat().is_ok_and(|file| file.len() > 0)).await;
        })
        .await;

        let status = node.status(&id).await;
        assert_eq!(status.state(), ContainerState::ContainerRunning, "{}", status.message);
    });
}

#[test]
fn a_repeated_stop_does_not_repeat_the_signal() {
    isolated(async {
        let node = Node::builtin().await;
        let pod = Pod::running("trap 'echo signal' TERM; echo ready; while true; do sleep 0.05; done");
        let id = node.start_pod(&pod).await.unwrap().container;
        wait_until("the trap", async || node.log(&id).await == "ready\n").await;

        let stop =
            |timeout| node.client.stop_container(StopContainerRequest { container_id: id.clone(), timeout });
        let shorten = async {
            wait_until("the signal", async || node.log(&id).await.contains("signal")).await;
            stop(1).await
        };
        tokio::try_join!(stop(600), shorten).unwrap();
        assert_eq!(node.log(&id).await, "ready\nsignal\n");
    });
}
