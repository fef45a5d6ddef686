//! Runtimes that wrap runc to add devices, and the owners of devices.

use cri::messages::*;

use crate::node::{Node, Pod, directory, isolated, shell};

/// Like NVIDIA's runtime, it changes the bundle only for `create`, and reports errors only in the file of `--log`.
const WRAPPER: &str = r#"#!/bin/sh
for word; do
  case $previous in --bundle) bundle=$word ;; --log) log=$word ;; esac
  case $word in create | start | exec) subcommand=$word ;; esac
  previous=$word
done
if [ -e "$0.fails-$subcommand" ] && [ -e "$(dirname "$log")/has-gpu" ]; then
  printf '{"level":"error","msg":"no driver at %s"}\n{"level":"info","msg":"done"}\n' "$subcommand" >>"$log"
  exit 1
fi
if [ "$subcommand" = create ] && grep -q GPU=wanted "$bundle/config.json"; then
  sed -i s/GPU=wanted/GPU=added/ "$bundle/config.json"
  touch "$bundle/has-gpu"
  [ ! -e "$0.fails-create" ] || exec "$0" "$@"
fi
[ "$subcommand" != exec ] || echo '{"level":"warning","msg":"of the node"}' >>"${log:-/dev/stderr}"
exec runc "$@"
"#;

async fn node_with_wrapper() -> Node {
    shell("mkdir bin").await;
    std::fs::write(directory().join("bin/nvidia-container-runtime"), WRAPPER).unwrap();
    shell("chmod +x bin/*").await;
    Node::builtin().await
}

fn gpu_pod(script: &str) -> Pod {
    let mut pod = Pod::running(script);
    pod.handler = "nvidia".into();
    pod.container.envs = vec![KeyValue { key: "GPU".into(), value: "wanted".into() }];
    pod
}

#[test]
fn nvidias_runtime_is_found_and_can_change_the_container() {
    isolated(async {
        let node = node_with_wrapper().await;
        let mut pod = gpu_pod("echo $GPU");
        assert_eq!(node.output_of(&pod).await, "added\n");

        pod.container.tty = true;
        assert_eq!(node.output_of(&pod).await.trim_end(), "added");

        // Its own messages are no part of an exec's output.
        let id = node.start_pod(&gpu_pod("sleep 600")).await.unwrap().container;
        assert_eq!(node.exec(&id, "echo result").await, "result\n");
    });
}

#[test]
fn an_error_that_a_runtime_only_logs_is_reported_and_leaves_no_process() {
    isolated(async {
        let node = node_with_wrapper().await;
        for subcommand in ["create", "start"] {
            shell(&format!("rm -f bin/*.fails-*; touch bin/nvidia-container-runtime.fails-{subcommand}"))
                .await;
            let error = node.refusal(&gpu_pod("sleep 600")).await;
            assert!(error.contains(&format!("no driver at {subcommand}")), "{error}");
            assert_eq!(shell("! grep -ls '^runc:' /proc/*/comm").await, "");
        }
    });
}

async fn owner_of_device(node: &Node, user: i64, group: Option<i64>) -> String {
    let mut pod = Pod::running("stat -c %u:%g /dev/card");
    pod.context.run_as_user = Some(Int64Value { value: user });
    pod.context.run_as_group = group.map(|value| Int64Value { value });
    pod.container.devices.push(Device {
        host_path: directory().join("card").display().to_string(),
        container_path: "/dev/card".into(),
        permissions: "rw".into(),
    });
    node.output_of(&pod).await
}

#[test]
fn a_device_keeps_its_owner_by_default() {
    isolated(async {
        shell("mknod -m 660 card c 1 5; chown 7:44 card").await;
        let node = Node::builtin().await;
        assert_eq!(owner_of_device(&node, 1000, Some(2000)).await, "7:44\n");
    });
}

#[test]
fn nonroot_devices_belong_to_the_containers_user_unless_that_is_root() {
    isolated(async {
        shell("mknod -m 660 card c 1 5; chown 7:44 card").await;
        let node = Node::builtin_with(&["--nonroot-devices"]).await;
        assert_eq!(owner_of_device(&node, 1000, Some(2000)).await, "1000:2000\n");
        assert_eq!(owner_of_device(&node, 1000, None).await, "1000:44\n");
        assert_eq!(owner_of_device(&node, 0, Some(0)).await, "7:44\n");
        assert_eq!(shell("stat -c %u:%g card").await, "7:44\n");
    });
}
