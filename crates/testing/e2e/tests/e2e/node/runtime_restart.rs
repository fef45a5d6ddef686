//! A kubelet that restarts its container runtime, as after an upgrade or a change of the runtime's configuration.

use k8s_openapi::api::core::v1::Pod;

use crate::harness::machine::{Cluster, Form, repository, require_files, until};
use crate::harness::runtime::Runtime;

/// Once `containerd.slow` exists, the old daemon still responds for a while after the kubelet has started, and the new one
/// takes longer to start than the kubelet would wait for an external runtime.
const SLOW_CONTAINERD: &str = r#"#!/bin/sh
if [ -e "$0.slow" ]; then
  case $1 in
    config) sleep 2 ;;
    --config) sleep 10 ;;
  esac
fi
exec REAL "$@"
"#;

#[test]
fn the_node_stays_ready_while_its_kubelet_restarts_the_runtime() {
    let mut cluster = Cluster::machine("runtime-restart", Form::Server).with_runtime(Runtime::Containerd);
    let programs = cluster.state().join("programs");
    let wrapper = programs.join("containerd");
    let script = SLOW_CONTAINERD.replace("REAL", &cluster.inside("command -v containerd"));
    std::fs::create_dir(&programs).expect("a directory");
    std::fs::write(&wrapper, script).expect("a script");
    cluster.inside(&format!("chmod +x {}", wrapper.display()));
    cluster.prefer(&programs);
    cluster.begin();

    let ready_since =
        r#"get node skiff-node -o jsonpath='{.status.conditions[?(@.type=="Ready")].lastTransitionTime}'"#;
    let before = cluster.kubectl(ready_since);
    let daemon = Runtime::Containerd.daemon();
    let old = cluster.process(daemon).expect("containerd runs");

    let config_file = cluster.inside(&format!("ps -ww -o args= -p {old} | cut -d ' ' -f 3"));
    cluster.inside(&format!("echo '# outdated' >>{config_file}; touch {}.slow", wrapper.display()));
    cluster.replace_node();
    cluster.wait_for_successor(daemon, &old);

    cluster.kubectl("run after --image=skiff.local/busybox:1.35 --command -- sleep 600");
    cluster.api().wait_until_ready::<Pod>("after");
    assert_eq!(cluster.kubectl(ready_since), before, "the Ready condition has not changed");
}

#[test]
fn containerd_1_is_not_started_on_the_running_containers_of_containerd_2() {
    require_files(&["out/containerd-2/usr/bin/containerd"]);
    let mut cluster = Cluster::machine("runtime-downgrade", Form::Server).with_runtime(Runtime::Containerd);
    let programs = cluster.state().join("programs");
    let install_2 =
        format!("ln -s {} {}", repository().join("out/containerd-2/usr/bin").display(), programs.display());
    cluster.inside(&install_2);
    cluster.prefer(&programs);
    cluster.begin();
    cluster.kubectl("run kept --image=skiff.local/busybox:1.35 --command -- sleep 601");
    cluster.api().wait_until_ready::<Pod>("kept");
    let container = cluster.process("^sleep 601");

    // Debian's 1.6 is next in PATH.
    std::fs::remove_file(&programs).expect("uninstalled");
    cluster.kill_nine(Runtime::Containerd.daemon());
    until(60, "the agent refuses containerd 1", || {
        let log = std::fs::read_to_string(cluster.data().join("agent/agent.log")).expect("a log");
        log.contains("would kill the running containers, which are of containerd 2")
    });

    cluster.inside(&install_2);
    until(120, "containerd is back", || cluster.try_kubectl("exec kept -- sh -c :").is_ok());
    assert_eq!(cluster.process("^sleep 601"), container);

    // The log's settings reach it too.
    cluster.kill_control_plane();
    let flags = "--log-level info,containerd=info --logging-format json";
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    until(120, "containerd logs its start as JSON", || {
        let log = std::fs::read(cluster.data().join("agent/containerd/containerd.log")).expect("a log");
        String::from_utf8_lossy(&log).contains(r#""level":"info""#)
    });
    assert_eq!(cluster.process("^sleep 601"), container);
}
