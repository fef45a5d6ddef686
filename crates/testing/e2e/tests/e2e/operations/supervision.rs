//! The processes that outlive Skiff are replaced when they hang, and reported when they keep failing.

use std::os::unix::fs::MetadataExt as _;

use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};

use super::stalls::wait_for_explanation;
use crate::harness::machine::{Cluster, Form, NODE, until};

const RUNTIME: &str = "^[^ ]*skiff runtime ";
const DNS_DAEMON: &str = "^[^ ]*skiff dns-daemon ";
const AGENT: &str = "^[^ ]*skiff agent ";
const ETCD: &str = "^[^ ]*etcd --config-file ";
const ETCD_USER: u32 = 65523;

fn start_server(cluster: &Cluster, flags: &str) {
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    cluster.wait_for_server();
}

fn start_cluster(name: &str, flags: &str) -> Cluster {
    let cluster = Cluster::machine(name, Form::Server);
    cluster.prepare();
    start_server(&cluster, flags);
    cluster.api().wait_until_ready::<Node>("skiff-node");
    cluster
}

/// Returns the process of its container.
fn run_pod(cluster: &Cluster, name: &str) -> String {
    let pod = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{automountServiceAccountToken: false, \
         containers: [{{name: c, image: 'skiff.local/busybox:1.35', command: [sleep, '7010']}}]}}}}"
    );
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.api().create(&pod);
    cluster.api().wait_until_ready::<Pod>(name);
    cluster.container_process(name)
}

/// Stops the processes with SIGSTOP, and returns their IDs.
fn hang(cluster: &Cluster, patterns: &[&str]) -> Vec<String> {
    let processes: Vec<String> =
        patterns.iter().map(|pattern| cluster.process(pattern).expect("it runs")).collect();
    cluster.inside(&format!("kill -STOP {}", processes.join(" ")));
    processes
}

fn wait_until_replaced(cluster: &Cluster, pattern: &str, old: &str) {
    until(150, &format!("{pattern} is replaced"), || {
        cluster.process(pattern).is_ok_and(|found| found != old)
    });
}

fn true_conditions(node: &Node) -> Vec<&str> {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let true_ones =
        conditions.filter(|condition| condition.status == "True" && condition.type_ != "EtcdIsVoter");
    true_ones.map(|condition| condition.type_.as_str()).collect()
}

fn wait_until_only_ready(cluster: &Cluster) {
    cluster.api().wait("skiff-node", "no problem", |node: &Node| true_conditions(node) == ["Ready"]);
}

#[test]
fn a_hung_runtime_dns_daemon_and_etcd_are_replaced_under_running_pods() {
    let cluster = start_cluster("hung-daemons", "--cluster-init");
    let container = run_pod(&cluster, "before");
    let agent = cluster.process(AGENT);

    let daemons = [RUNTIME, DNS_DAEMON, ETCD];
    for (pattern, old) in daemons.iter().zip(hang(&cluster, &daemons)) {
        wait_until_replaced(&cluster, pattern, &old);
    }

    cluster.wait_for_server();
    run_pod(&cluster, "after");
    until(60, "names are resolved", || {
        let query = "nslookup -type=a kubernetes.default.svc.cluster.local 10.43.0.10";
        cluster
            .try_kubectl(&format!("exec before -- busybox {query}"))
            .is_ok_and(|response| response.lines().any(|line| line.ends_with(" 10.43.0.1")))
    });
    assert_eq!((cluster.container_process("before"), cluster.process(AGENT)), (container, agent));
}

#[test]
fn a_hung_agent_is_replaced_and_does_not_keep_a_hung_runtime() {
    let cluster = start_cluster("hung-agent", "");
    let container = run_pod(&cluster, "before");

    // Nothing that identifies them is left either.
    let hung = hang(&cluster, &[AGENT, RUNTIME]);
    let agent_files = cluster.data().join("agent");
    cluster.inside(&format!(
        "cd {} && rm agent.lock runtime/runtime.pid runtime/runtime.sock",
        agent_files.display()
    ));
    cluster.kill_control_plane();
    start_server(&cluster, "");

    wait_until_replaced(&cluster, AGENT, &hung[0]);
    wait_until_replaced(&cluster, RUNTIME, &hung[1]);
    run_pod(&cluster, "after");
    assert_eq!(cluster.container_process("before"), container);
    wait_until_only_ready(&cluster);
}

/// Runs a command in the machine when a test fails. Under cgroup v1, nothing could kill a process that is left frozen.
struct ThawOnPanic<'a>(&'a Cluster, String);

impl Drop for ThawOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Err(error) = self.0.try_inside(&self.1)
        {
            eprintln!("failed to thaw the pod: {error}");
        }
    }
}

#[test]
fn a_paused_pod_raises_no_alarm_and_is_thawed_by_the_successor_of_a_killed_agent() {
    let cluster = start_cluster("paused-pod", "");
    let container = run_pod(&cluster, "paused");

    // As the kubelet does for a backup.
    let cgroups = cluster.inside(&format!("cat /proc/{container}/cgroup"));
    let v1 = cgroups.lines().find_map(|line| line.split_once(":freezer:"));
    let (_, own) = v1.or_else(|| cgroups.split_once("0::")).expect("a cgroup");
    let (pod_cgroup, _) = own.rsplit_once('/').expect("a parent");
    let (file, frozen, thawed) = match v1 {
        Some(_) => (format!("/sys/fs/cgroup/freezer{pod_cgroup}/freezer.state"), "FROZEN", "THAWED"),
        None => (format!("/sys/fs/cgroup{pod_cgroup}/cgroup.freeze"), "1", "0"),
    };
    let records = cluster.data().join("agent/paused-pods").display().to_string();
    cluster
        .inside(&format!("mkdir {records} && ln -s {pod_cgroup} {records}/1-0-0 && echo {frozen} >{file}"));

    // Like a probe that was under way, this hangs or fails. It must not hold up the runtime.
    std::thread::scope(|scope| {
        let _thaw = ThawOnPanic(&cluster, format!("echo {thawed} >{file}"));
        scope.spawn(|| cluster.try_kubectl("exec paused -- true"));
        run_pod(&cluster, "meanwhile");
        let summary = cluster.kubectl("get --raw /api/v1/nodes/skiff-node/proxy/stats/summary");
        assert!(summary.contains(r#""paused""#), "{summary}");
        wait_until_only_ready(&cluster);
        assert_eq!(cluster.inside(&format!("cat {file}")), frozen);

        cluster.kill_nine(AGENT);
        until(60, "the pod is thawed", || cluster.inside(&format!("ls {records}")).is_empty());
        assert_eq!(cluster.inside(&format!("cat {file}")), thawed);
    });

    until(60, "it runs commands", || cluster.try_kubectl("exec paused -- true").is_ok());
    assert_eq!(cluster.container_process("paused"), container);
    assert_eq!(
        cluster.kubectl("get events --field-selector type=Warning,involvedObject.kind=Pod -o name"),
        ""
    );
}

fn deleted_directories_come_back(name: &str, flags: &str) {
    let cluster = start_cluster(name, flags);
    let container = run_pod(&cluster, "before");
    let (agent, dns_daemon) = (cluster.process(AGENT), cluster.process(DNS_DAEMON).expect("it runs"));

    let agent_files = cluster.data().join("agent");
    cluster.inside(&format!("cd {} && rm -r cni/net.d dns", agent_files.display()));
    for file in ["cni/net.d/10-skiff.conflist", "dns/daemon.sock", "dns/daemon.log"] {
        until(60, &format!("{file} is back"), || agent_files.join(file).exists());
    }

    wait_until_replaced(&cluster, DNS_DAEMON, &dns_daemon);
    run_pod(&cluster, "after");
    cluster.kubectl("exec after -- busybox nslookup -type=a kubernetes.default.svc.cluster.local");
    wait_until_only_ready(&cluster);
    assert_eq!((cluster.container_process("before"), cluster.process(AGENT)), (container, agent));
}

#[test]
fn deleted_cni_and_dns_directories_come_back_while_the_node_runs() {
    deleted_directories_come_back("deleted-dirs", "");
}

#[test]
fn deleted_directories_come_back_on_containerd() {
    deleted_directories_come_back("deleted-dirs-ctrd", "--container-runtime containerd");
}

#[test]
fn parts_that_keep_failing_are_reported_and_end_no_others() {
    let cluster = start_cluster("failing-parts", "");
    let occupy = |port: u16| {
        let listen =
            format!("import socket, time; s = socket.create_server(('{NODE}', {port})); time.sleep(7011)");
        cluster.start_program("occupant.log", &format!("exec python3 -c \"{listen}\""));
        until(30, "the port is taken", || !cluster.inside(&format!("ss -Hlnt sport = {port}")).is_empty());
    };

    // The DNS daemon cannot open its log.
    let log = cluster.data().join("agent/dns/daemon.log").display().to_string();
    cluster.inside(&format!("mount --bind -o ro {log} {log}"));
    cluster.kill_nine(DNS_DAEMON);
    cluster.replace_node();
    let agent = cluster.process(AGENT);
    wait_for_explanation(&cluster, "node/skiff-node", "the DNS daemon cannot be started");
    run_pod(&cluster, "meanwhile");
    assert_eq!(cluster.process(AGENT), agent);
    cluster.inside(&format!("umount {log}"));
    wait_until_only_ready(&cluster);

    // The agent cannot listen.
    let server = cluster.process("skiff server").expect("it runs");
    cluster.inside(&format!("kill -STOP {server}"));
    cluster.kill_nine(AGENT);
    occupy(10250);
    cluster.inside(&format!("kill -CONT {server}"));
    wait_for_explanation(&cluster, "node/skiff-node", "the kubelet cannot listen");

    cluster.kill_nine("^[^ ]*python3 .*7011");
    wait_until_only_ready(&cluster);
    assert_eq!(cluster.process("skiff server"), Ok(server));
}

#[test]
fn a_new_etcd_member_runs_without_root_and_an_old_one_keeps_its_user() {
    let cluster = Cluster::machine("etcd-user", Form::Server);
    let flags = "--cluster-init --disable-agent";
    start_server(&cluster, flags);
    cluster.kubectl("create configmap kept");

    let status_of_etcd = |field: &str| {
        let etcd = cluster.process(ETCD).expect("it runs");
        cluster.inside(&format!("awk '$1 == \"{field}:\" {{ print $2 }}' /proc/{etcd}/status"))
    };
    assert_eq!(
        ["Uid", "Gid", "Groups", "CapEff"].map(status_of_etcd),
        ["65523", "65523", "", "0000000000000000"]
    );

    // Its directories do not lead to the cluster's keys.
    let etcd = cluster.process(ETCD).expect("it runs");
    let as_etcd = format!("setpriv --reuid {ETCD_USER} --regid {ETCD_USER} --clear-groups");
    cluster.inside(&format!("{as_etcd} ls /proc/{etcd}/fd/3/member"));
    for path in ["3/..", "4/..", "3/../../tls"] {
        cluster.try_inside(&format!("{as_etcd} ls /proc/{etcd}/fd/{path}")).expect_err(path);
    }

    cluster.kill_control_plane();
    start_server(&cluster, flags);
    assert_eq!(cluster.process(ETCD), Ok(etcd), "it is adopted");

    let data = cluster.data().join("server/etcd/data");
    let restart_after = |change: &str| {
        cluster.kill_control_plane();
        cluster.kill_nine(ETCD);
        cluster.inside(&format!("cd {} && {change}", data.display()));
        start_server(&cluster, flags);
        cluster.kubectl("get configmap kept");
    };

    // A release that runs etcd as root leaves such files.
    restart_after("chown -R 0:0 member; echo damaged > ../run/member.pem");
    assert_eq!(status_of_etcd("Uid"), "65523");

    // Such a release has created this member.
    restart_after("chown -R 0:0 .");
    assert_eq!(status_of_etcd("Uid"), "0");
    assert_eq!(std::fs::metadata(&data).expect("the data").uid(), 0);

    // The manual's way to change that.
    cluster.inside(&format!("chown {ETCD_USER} {}", data.display()));
    cluster.kill_control_plane();
    start_server(&cluster, flags);
    cluster.kubectl("get configmap kept");
    assert_eq!(status_of_etcd("Uid"), "65523");
}
