//! Configurations that run CNI programs.

use std::fs;

use cri::messages::{DnsConfig, LinuxPodSandboxConfig, PodSandboxMetadata};
use serde_json::{Value, json};

use crate::node::Node;

/// Logs its calls, and returns an address on the host's side and one in the pod.
const RECORDER: &str = r#"#!/bin/sh
printf '["%s", "%s", "%s", %s]\n' "$CNI_COMMAND" "$CNI_NETNS" "$CNI_ARGS" "$(cat)" >> "$0.log"
echo '{"interfaces": [{"name": "host"}, {"name": "eth0"}],
       "ips": [{"interface": 0, "address": "10.9.0.1/24"}, {"interface": 1, "address": "10.9.0.2/24"}]}'
"#;

async fn node_with_plugins() -> Node {
    let mut node = Node::new(&["10.42.0.0/24"]).await;
    node.restart();
    node
}

#[tokio::test]
async fn a_users_file_of_any_version_takes_precedence_by_name() {
    let node = node_with_plugins().await;
    for (version, expected) in [("0.2.0", "10.9.0.2"), ("0.3.1", "10.9.0.3"), ("1.0.0", "10.9.0.4")] {
        let ipam = json!({"type": "host-local", "subnet": "10.9.0.0/24", "dataDir": node.path("ipam")});
        let config = json!({"cniVersion": version, "name": "skiff", "type": "ptp", "ipam": ipam});
        fs::write(node.path("05-user.conf"), config.to_string()).unwrap();
        let pod = node.pod("pod");
        assert_eq!(node.attach(&pod).await, [expected]);
        node.detach(&pod).await;
        node.assert_nothing_is_attached().await;
    }
}

#[tokio::test]
async fn plugins_get_their_capabilities_and_are_undone_in_reverse_after_a_reboot() {
    let node = node_with_plugins().await;
    host::files::write_atomic(&node.path("recorder"), RECORDER.as_bytes(), 0o755).unwrap();
    let all = json!({"bandwidth": true, "dns": true, "cgroupPath": true, "io.kubernetes.cri.pod-annotations": true});
    node.configure(
        &json!({"cniVersion": "0.3.1", "cniVersions": ["1.0.0", "9.0.0"], "name": "user", "plugins": [
            {"type": "recorder", "capabilities": all},
            {"type": "recorder", "capabilities": {"dns": false}},
        ]}),
    );
    let mut pod = node.pod("id");
    pod.config.metadata =
        Some(PodSandboxMetadata { name: "n".into(), uid: "u".into(), namespace: "s".into(), attempt: 0 });
    pod.config.annotations.insert("kubernetes.io/egress-bandwidth".into(), "1M".into());
    pod.config.dns_config = Some(DnsConfig { servers: vec!["10.43.0.10".into()], ..Default::default() });
    pod.config.linux = Some(LinuxPodSandboxConfig { cgroup_parent: "/pod".into(), ..Default::default() });
    assert_eq!(node.attach(&pod).await, ["10.9.0.2"]);
    let netns = std::mem::replace(&mut pod.netns, node.path("recorder"));
    node.detach(&pod).await;

    let log = fs::read_to_string(node.path("recorder.log")).unwrap();
    let summarize = |line| {
        let [command, netns, arguments, request]: [Value; 4] = serde_json::from_str(line).unwrap();
        assert_eq!(
            arguments,
            "IgnoreUnknown=1;K8S_POD_NAMESPACE=s;K8S_POD_NAME=n;K8S_POD_INFRA_CONTAINER_ID=id;K8S_POD_UID=u"
        );
        json!([command, netns, request["prevResult"]["cniVersion"], request["runtimeConfig"]])
    };
    let values = json!({
        "bandwidth": {"egressRate": 1_000_000, "egressBurst": u32::MAX},
        "dns": {"servers": ["10.43.0.10"], "searches": [], "options": []},
        "cgroupPath": "/pod",
        "io.kubernetes.cri.pod-annotations": pod.config.annotations,
    });
    let expected = json!([
        ["ADD", netns, null, values],
        ["ADD", netns, "1.0.0", null],
        ["DEL", "", "1.0.0", null],
        ["DEL", "", "1.0.0", values],
    ]);
    assert_eq!(log.lines().map(summarize).collect::<Value>(), expected);
}

#[tokio::test]
async fn a_broken_chain_is_explained_and_leaves_nothing() {
    let node = node_with_plugins().await;
    for (plugin, expected) in [
        (json!({"type": "tuning", "mtu": "large"}), "plugin type=\"tuning\" failed (ADD)"),
        (json!({"type": "absent"}), "failed to find the CNI plugin \"absent\""),
        (json!({"type": "../absent"}), "file name of a program"),
    ] {
        let mut config = node.own_config(&["10.42.0.0/24"]);
        config["plugins"].as_array_mut().unwrap().push(plugin);
        node.configure(&config);
        let pod = node.pod("pod");
        node.assert_refused(&pod, expected).await;
        node.assert_nothing_is_attached().await;
    }
}

#[tokio::test]
async fn the_network_is_ready_only_while_its_first_file_is_valid() {
    let node = node_with_plugins().await;
    node.network.check_ready().unwrap();
    let reason = || node.network.check_ready().unwrap_err().to_string();
    let huge = " ".repeat(2 << 20);
    for (text, expected) in [("{", "failed to parse"), (r#"{"name": "a"}"#, "no plugins"), (&huge, "1 MiB")] {
        fs::write(node.path("00.conflist"), text).unwrap();
        assert!(reason().contains(expected), "{}", reason());
    }
    fs::remove_file(node.path("00.conflist")).unwrap();
    fs::remove_file(node.path("10-skiff.conflist")).unwrap();
    assert!(reason().contains("cni plugin not initialized"));
}
