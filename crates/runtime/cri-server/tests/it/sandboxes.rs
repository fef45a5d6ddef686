//! Sandboxes without a pause process.

use cri::messages::PodSandboxState::{SandboxNotready, SandboxReady};
use cri::messages::*;
use host::cgroup::{Hierarchy, Limits};

use crate::lifecycle::processes_named;
use crate::node::{Node, Pod, cgroup_of, directory, isolated, shell};

/// Prints what the containers of a pod have in common.
const DESCRIBE: &str = "hostname; cat /proc/sys/kernel/shm_rmid_forced /dev/shm/note; \
                        for kind in net uts ipc; do readlink /proc/self/ns/$kind; done";

fn pod_with_sysctl(script: &str) -> Pod {
    let mut pod = Pod::running(script);
    pod.sysctls.insert("kernel.shm_rmid_forced".to_owned(), "1".to_owned());
    pod
}

async fn mounts_of_pods() -> String {
    shell("grep -e builtin/sandboxes -e netns/cni- /proc/self/mountinfo || true").await
}

#[test]
fn namespaces_and_shared_memory_outlive_the_daemon_without_any_process() {
    isolated(async {
        let mut node = Node::builtin().await;
        let pod = pod_with_sysctl(&format!("echo kept >/dev/shm/note; {DESCRIBE}"));
        let first = node.start_pod(&pod).await.unwrap();
        node.exited(&first.container).await;
        let description = node.log(&first.container).await;
        assert!(description.starts_with("pod\n1\nkept\n"), "{description}");
        assert_eq!(processes_named("/pause"), []);

        let of_host = shell("cat /proc/sys/kernel/shm_rmid_forced; readlink /proc/self/ns/*").await;
        assert!(of_host.lines().all(|line| !description.lines().any(|own| own == line)), "{of_host}");

        node.crash(async {}).await;
        let second = node.start_container(&first.sandbox, &Pod::running("sleep 600")).await.unwrap();
        assert_eq!(node.exec(&second, DESCRIBE).await, description);

        // Tools enter the pod's network by either.
        let request = PodSandboxStatusRequest { pod_sandbox_id: first.sandbox, verbose: true };
        let info = node.client.pod_sandbox_status(request).await.unwrap().info;
        let info: serde_json::Value = serde_json::from_str(&info["info"]).unwrap();
        let named = info["runtimeSpec"]["linux"]["namespaces"][0]["path"].as_str().unwrap();
        for path in [named, &format!("/proc/{}/ns/net", info["pid"])] {
            let entered = shell(&format!("nsenter --net={path} readlink /proc/self/ns/net")).await;
            assert!(description.contains(&entered), "{path}");
        }

        node.remove_all_pods().await;
        assert_eq!(mounts_of_pods().await, "");
    });
}

#[test]
fn a_stopped_sandbox_stays_stopped_even_if_all_its_namespaces_are_the_nodes() {
    isolated(async {
        let mut node = Node::builtin().await;
        let mut pod = Pod::running("sleep 600");
        let node_mode = NamespaceMode::Node.into();
        pod.namespaces =
            NamespaceOption { network: node_mode, ipc: node_mode, pid: node_mode, ..Default::default() };
        let started = node.start_pod(&pod).await.unwrap();
        let namespaces = "for kind in net uts ipc pid; do readlink /proc/self/ns/$kind; done";
        assert_eq!(node.exec(&started.container, namespaces).await, shell(namespaces).await);

        node.crash(async {}).await;
        assert_eq!(node.sandbox_status(&started.sandbox).await.state(), SandboxReady);

        let request = StopPodSandboxRequest { pod_sandbox_id: started.sandbox.clone() };
        node.client.stop_pod_sandbox(request).await.unwrap();
        node.crash(async {}).await;
        assert_eq!(node.sandbox_status(&started.sandbox).await.state(), SandboxNotready);
        assert_eq!(mounts_of_pods().await, "");

        pod.sysctls.insert("kernel.shm_rmid_forced".to_owned(), "1".to_owned());
        assert!(node.refusal(&pod).await.contains("kernel.shm_rmid_forced"));
        assert_eq!(shell("cat /proc/sys/kernel/shm_rmid_forced").await, "0\n");
    });
}

#[test]
fn unmounting_a_sandbox_costs_no_running_container_and_lets_no_further_one_in() {
    isolated(async {
        let mut node = Node::builtin().await;
        let pod = Pod::running("sleep 600");
        let first = node.start_pod(&pod).await.unwrap();
        let description = node.exec(&first.container, DESCRIBE).await;

        // As a runtime finds it that starts in another mount namespace.
        node.crash(async { drop(shell("umount builtin/sandboxes/*/*ns /run/netns/*").await) }).await;
        assert_eq!(node.sandbox_status(&first.sandbox).await.state(), SandboxReady);
        let second = node.start_container(&first.sandbox, &pod).await.unwrap();
        assert_eq!(node.exec(&second, DESCRIBE).await, description);

        for mount in ["ipcns", "shm"] {
            let sandbox = node.start_pod(&pod).await.unwrap().sandbox;
            shell(&format!("umount builtin/sandboxes/{sandbox}/{mount}")).await;
            node.create_container(&sandbox, &pod).await.expect_err(mount);
            assert_eq!(node.sandbox_status(&sandbox).await.state(), SandboxNotready, "{mount}");
        }

        node.remove_all_pods().await;
        assert_eq!(mounts_of_pods().await, "");
    });
}

#[test]
fn a_host_path_keeps_nothing_of_a_stopped_sandbox() {
    isolated(async {
        let node = Node::builtin().await;
        let job = node.start_pod(&Pod::running("sleep 600")).await.unwrap().sandbox;
        let mut exporter = Pod::running("sleep 600");
        exporter.mount("builtin/sandboxes", "/host");
        let exporter = node.start_pod(&exporter).await.unwrap().container;

        let count = format!("grep -c {job} /proc/self/mountinfo");
        assert_eq!(node.exec(&exporter, &count).await, "4\n");
        node.client.stop_pod_sandbox(StopPodSandboxRequest { pod_sandbox_id: job }).await.unwrap();
        assert_eq!(node.exec(&exporter, &count).await, "0\n");

        node.remove_all_pods().await;
    });
}

/// The kubelet blames the node for a refused sandbox, but the pod for a container that does not start.
#[test]
fn a_sandbox_is_refused_in_a_cgroup_that_admits_no_process() {
    isolated(async {
        let node = Node::builtin().await;
        let pod = Pod::running("sleep 600");
        let (hierarchy, parent) = (Hierarchy::detect().unwrap(), cgroup_of(&directory()));
        let unlimited = Limits { pids: Some(-1), memory: Some(-1), ..Limits::default() };

        for (limits, cause) in [
            (Limits { pids: Some(1), ..unlimited }, format!("cgroup {parent}: 0 of its 1 PIDs are in use")),
            (Limits { memory: Some(300 << 10), ..unlimited }, "a memory limit below 1 MiB".to_owned()),
        ] {
            hierarchy.apply(&parent, &limits).unwrap();
            let refusal = node.refusal(&pod).await;
            assert!(refusal.contains(&cause), "{refusal}");
            assert_eq!(node.client.list_pod_sandbox(Default::default()).await.unwrap().items, []);
        }

        hierarchy.apply(&parent, &Limits { pids: Some(2), ..unlimited }).unwrap();
        node.start_pod(&pod).await.unwrap();
        node.remove_all_pods().await;
    });
}

/// The fixture is what a power cut left of a pod: its container's record, and an empty one of its sandbox.
#[test]
fn a_finished_container_is_known_although_its_sandboxs_record_never_reached_the_disk() {
    isolated(async {
        shell(concat!("cp -r ", env!("CARGO_MANIFEST_DIR"), "/tests/format-1-held builtin")).await;
        let node = Node::builtin().await;

        let sandbox = node.client.list_pod_sandbox(Default::default()).await.unwrap().items.remove(0);
        assert_eq!(sandbox.state(), SandboxNotready);
        assert_eq!(sandbox.metadata.unwrap().name, "once");
        let container = node.client.list_containers(Default::default()).await.unwrap().containers.remove(0);
        assert_eq!(container.pod_sandbox_id, sandbox.id);
        assert_eq!(node.status(&container.id).await.exit_code, 3);

        node.remove_all_pods().await;
        assert_eq!(shell("find builtin/sandboxes builtin/containers -mindepth 1").await, "");
    });
}

/// For 0.5: the result is also what that release leaves to this one.
#[test]
fn a_sandbox_gets_a_pause_process_before_a_return_to_the_previous_release() {
    isolated(async {
        let mut node = Node::builtin().await;
        let first = node.start_pod(&pod_with_sysctl("sleep 600")).await.unwrap();
        let description = node.exec(&first.container, &format!("echo kept >/dev/shm/note; {DESCRIBE}")).await;

        node.restart_for("v1.37.1+skiff-0.6.1").await;
        assert_eq!(processes_named("/pause"), []);

        node.restart_for("v1.37.1+skiff-0.5.0").await;
        assert_eq!(processes_named("/pause").len(), 1);
        assert_eq!(node.status(&first.container).await.state(), ContainerState::ContainerRunning);
        let second = node.start_container(&first.sandbox, &Pod::running("sleep 600")).await.unwrap();
        assert_eq!(node.exec(&second, DESCRIBE).await, description);

        node.remove_all_pods().await;
        assert_eq!(processes_named("/pause"), []);
        assert_eq!(mounts_of_pods().await, "");
    });
}
