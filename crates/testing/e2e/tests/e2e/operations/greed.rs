//! Skiff keeps working when pods or its surroundings take what it needs.

use k8s_openapi::api::core::v1::Pod;

use super::stalls::wait_for_explanation;
use crate::harness::machine::{Cluster, Form, binary, until};

fn shell_pod(name: &str, script: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 1, \
         restartPolicy: Never, containers: [{{name: c, image: 'skiff.local/busybox:1.35', command: [sh, -c, {script:?}]}}]}}}}\n"
    )
}

/// The directory of the cgroup around the node, in either version's hierarchy.
fn cgroup_directory(cluster: &Cluster, controller: &str) -> String {
    cluster.inside(&format!(
        "cd /sys/fs/cgroup; cd {controller} 2>/dev/null; echo $PWD/skiff-{}",
        cluster.name()
    ))
}

#[test]
fn a_pod_that_leaks_processes_is_named_and_can_be_deleted() {
    let cluster = Cluster::start("greed-pids", Form::Server);
    let processes = || ["skiff server", "skiff agent"].map(|name| cluster.process(name).expect("it runs"));
    let before = processes();

    // The cgroup stands for the machine, whose own limit a test must not reach.
    let group = cgroup_directory(&cluster, "pids");
    let read = |file: &str| cluster.inside(&format!("cat {group}/{file}")).parse::<u64>();
    cluster.inside(&format!(
        "mkdir -p {group}/system; for pid in $(pgrep -f '^[^ ]*(skiff|containerd)[^/ ]* '); do \
         echo $pid > {group}/system/cgroup.procs || ! test -e /proc/$pid || exit; done"
    ));
    let limit = read("pids.current").expect("a count") + 200;
    cluster.inside(&format!("echo {limit} > {group}/pids.max"));
    until(60, "PIDs are reserved", || read("kubepods/pids.max").is_ok_and(|for_pods| for_pods < 200));

    let leak = "for i in $(busybox seq 400); do command eval 'sleep 7003 &'; done; exec sleep 7004";
    cluster.apply(&shell_pod("leak", leak));
    wait_for_explanation(&cluster, "", "pod default/leak uses the most");

    // Then the reserve is gone too, and so is every PID that an idle thread frees.
    let without_any_free = read("pids.current").expect("a count") - 50;
    cluster.inside(&format!("echo {without_any_free} > {group}/pids.max"));
    cluster.kubectl("create configmap later");
    cluster.kubectl("logs leak");
    cluster.kubectl("delete pod leak --timeout=90s");

    cluster.apply(&shell_pod("next", "exec sleep 7005"));
    cluster.api().wait_until_ready::<Pod>("next");
    assert_eq!(processes(), before);
}

#[test]
fn a_node_offers_only_the_memory_of_the_cgroup_around_it() {
    let cluster = Cluster::start("greed-memory", Form::Server);
    let group = cgroup_directory(&cluster, "memory");
    cluster.inside(&format!(
        "cd {group} && echo {} > $(ls memory.max memory.limit_in_bytes 2>/dev/null)",
        512 << 20
    ));

    cluster.replace_node();
    cluster.wait_for(60, "node skiff-node", ".status.capacity.memory", |memory| {
        matches!(memory, "524288Ki" | "512Mi")
    });
}

#[test]
fn panics_on_many_threads_are_contained_with_little_memory() {
    let cluster = Cluster::machine("greed-panics", Form::Server);
    let group = cgroup_directory(&cluster, "memory");

    let output = cluster.inside(&format!(
        "set -e; mkdir -p {group}/panics; cd {group}/panics; echo 12M > $(ls memory.max memory.limit_in_bytes 2>/dev/null); \
         echo $$ > cgroup.procs; exec {} check-panics",
        binary().display()
    ));
    assert_eq!(output, "32 panics were contained, 16 of them at once");
}

#[test]
fn a_server_whose_log_pipe_is_full_serves_and_loses_no_record() {
    let cluster = Cluster::machine("greed-log", Form::Server);
    let pipe = cluster.state().join("pipe").display().to_string();
    cluster.start_program(
        "server.log",
        &format!(
            "mkfifo {pipe} && exec 9<>{pipe}; dd if=/dev/zero of={pipe} bs=4096 count=4096 oflag=nonblock; \
             exec setsid {} {} --disable-agent --log unused >&9 2>&9",
            binary().display(),
            cluster.server_arguments()
        ),
    );
    cluster.wait_for_server();
    cluster.kubectl("create configmap written");

    // k3s's flag --log causes the very first record.
    cluster.start_program("read.log", &format!("exec cat {pipe}"));
    until(30, "the log is written", || {
        let log = std::fs::read(cluster.state().join("read.log")).expect("a log");
        String::from_utf8_lossy(&log).contains("--log: has no effect")
    });
}
