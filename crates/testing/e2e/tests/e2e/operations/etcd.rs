//! The etcd of three servers: the loss of one member, two members and the leader, a corrupted member, and a server of
//! another cluster. The history of clients of all servers must be linearizable throughout. Also an external etcd with a
//! password. `crates/server/store` tests the same without servers.

#![expect(clippy::disallowed_methods, reason = "an end-to-end test lives in real time")]

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::api::linearizability::{CLIENTS, Recorder};
use crate::harness::machine::{self, Form, or_in_full, until};
use crate::operations::servers::{Api, MAPS, NODES, SERVER, map, place};
use crate::setup::local_cluster::{LocalCluster, text};

/// A write that is not acknowledged by then never will be.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// etcdctl with a server's client certificate, against its local member.
const ETCD: &str = "cd /var/lib/skiff/etcd && exec etcdctl --endpoints https://127.0.0.1:2379 \
                    --cacert ca.crt --cert client.pem --key client.pem";

fn kill_member(cluster: &LocalCluster, node: &str) {
    cluster.on(node, "exec pkill -9 -x etcd").expect("killed");
}

fn member_is_healthy(cluster: &LocalCluster, node: &str) -> bool {
    cluster.on(node, &format!("{ETCD} endpoint health")).is_ok()
}

fn etcd_leader(cluster: &LocalCluster) -> Option<&'static str> {
    let leads = |node: &&str| {
        let status = cluster.on(node, &format!("{ETCD} endpoint status -w json")).ok()?;
        let status: Value = serde_json::from_str(&status).ok()?;
        let status = &status[0]["Status"];
        Some(status["leader"].is_u64() && status["leader"] == status["header"]["member_id"])
    };
    NODES.into_iter().find(|node| leads(node).unwrap_or(false))
}

/// Keeps writing, and records the acknowledged writes.
#[derive(Default)]
struct Writer {
    begun: usize,
    acknowledged: Vec<String>,
}

impl Writer {
    /// Tries until a write is acknowledged.
    fn write(&mut self, api: &Api, when: &str) {
        let began = Instant::now();
        loop {
            self.begun += 1;
            let name = format!("w{}", self.begun);
            let done = api.write(&name);
            let took = began.elapsed();
            assert!(took < WRITE_TIMEOUT, "no write {when}");
            if done {
                eprintln!("a write {took:?} {when}");
                self.acknowledged.push(name);
                return;
            }
        }
    }

    /// Nothing that was acknowledged is missing.
    fn check(&self, api: &Api) {
        let (code, list) = api.get(MAPS);
        assert_eq!(code, 200);
        let items = list["items"].as_array().expect("a list");
        let found: BTreeSet<&str> =
            items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
        let lost: Vec<&String> =
            self.acknowledged.iter().filter(|name| !found.contains(name.as_str())).collect();
        assert!(lost.is_empty(), "{lost:?} of {} writes are lost", self.acknowledged.len());
    }
}

/// The server that serves no stale reads without quorum.
const STRICT: &str = "node-2";

#[test]
fn members_of_the_etcd_die_and_come_back() {
    let cluster = place("members");
    let api = Api { cluster: &cluster, node: None };
    let mut writer = Writer::default();
    foreign_servers_are_refused(&cluster);
    let admin = "/var/lib/skiff/server/tls/admin.pem";
    let clients = |node| cluster.command(&["exec", node, "--", "python3", "-c", CLIENTS, admin, "2", "10"]);
    let recorder = Recorder::start(NODES.map(clients));
    restart_with(&cluster, STRICT, "--stale-reads-without-quorum=false");
    let soak: usize = std::env::var("SKIFF_SOAK").ok().and_then(|times| times.parse().ok()).unwrap_or(1);
    let cycles = if soak > 1 { 5 * soak.min(10) } else { or_in_full(2, 5) };
    // The last cycle runs all checks.
    for cycle in 1..cycles {
        let first = NODES[cycle % 3];
        let second = NODES[(cycle + 1) % 3];
        writer.write(&api, "before");
        kill_member(&cluster, first);
        writer.write(&api, &format!("after the death of {first}'s member"));
        kill_member(&cluster, second);
        no_write_is_acknowledged(&api, cycle);
        start(&cluster, [first, second]);
        writer.write(&api, "after the quorum came back");
        for node in [first, second] {
            until(60, "the member is back", || member_is_healthy(&cluster, node));
        }
    }
    writer.check(&api);
    two_of_three_are_lost(&cluster, &mut writer);
    the_leader_is_cut_off(&cluster, &mut writer);
    a_member_is_damaged(&cluster, &mut writer);
    for node in NODES {
        writer.check(&Api { cluster: &cluster, node: Some(node) });
    }
    recorder.check();
}

/// Starts the stopped members concurrently, since they need each other for quorum.
fn start(cluster: &LocalCluster, nodes: [&str; 2]) {
    cluster.skiff(&format!("start {} {}", nodes[0], nodes[1])).expect("started");
}

/// Replaces a node's server by one that has this flag too.
fn restart_with(cluster: &LocalCluster, node: &'static str, flag: &str) {
    let line = format!(
        "old=$(pgrep --oldest -f \"{SERVER}\") && words=$(tr '\\0' ' ' </proc/$old/cmdline) && kill -9 $old && \
         timeout 60 tail --pid $old -f /dev/null && setsid --fork $words {flag} >>/var/lib/skiff/skiff.log 2>&1 </dev/null"
    );
    cluster.on(node, &line).expect("a server is started");
    let api = Api { cluster, node: Some(node) };
    until(60, "it is ready", || api.get("/readyz").0 == 200);
}

/// A write fails with a clear error.
fn no_write_is_acknowledged(api: &Api, number: usize) {
    let (code, reply) = api.send(30, "POST", MAPS, &map(&format!("late-{number}")));
    assert!(code == 500 && reply.contains("etcdserver: request timed out"), "{code} {reply}");
}

/// The status code, headers and body of a response.
fn reply(api: &Api, path: &str) -> String {
    text(api.curl(20, &["--include"], path).output().expect("curl starts")).expect("a response")
}

/// The server is not ready, and etcd is the only failing check.
fn is_not_ready(api: &Api) -> bool {
    let (code, printed) = api.send(20, "GET", "/readyz?verbose", &Value::Null);
    let mut failed = printed.lines().filter(|line| line.starts_with("[-]"));
    code == 500 && printed.contains("[-]etcd failed") && failed.all(|line| line.starts_with("[-]etcd"))
}

fn two_of_three_are_lost(cluster: &LocalCluster, writer: &mut Writer) {
    let api = Api { cluster, node: Some("node-1") };
    let mut watch = api.watch();
    writer.write(&api, "before");
    let first = writer.acknowledged.last().expect("a write").clone();
    assert!(watch.reports(30, &format!("\"{first}\"")), "the watch has begun");
    let line = format!("exec pgrep --oldest -f \"{SERVER}\"");
    let pids = || NODES.map(|node| cluster.on(node, &line).expect("a server"));
    let before = pids();
    kill_member(cluster, "node-2");
    kill_member(cluster, "node-3");

    no_write_is_acknowledged(&api, 100);
    let one = format!("{MAPS}/{first}");
    for path in [format!("{one}?resourceVersion=0"), format!("{MAPS}?resourceVersion=0")] {
        for node in NODES {
            let printed = reply(&Api { cluster, node: Some(node) }, &path);
            assert!(printed.contains(" 200") && printed.contains(&first), "{node}: {printed}");
            assert!(
                !printed.to_lowercase().contains("\nwarning:"),
                "a stale read is served on request: {printed}"
            );
        }
    }
    for path in [&one, MAPS] {
        let printed = reply(&api, path);
        assert!(printed.contains(" 500"), "a consistent read gets an error: {printed}");
        let path = &format!("/last-known{path}");
        let printed = reply(&Api { cluster, node: Some(STRICT) }, path);
        assert!(printed.contains(" 500"), "the flag turns the last known state off: {printed}");
        let printed = reply(&api, path);
        let warned = printed
            .to_lowercase()
            .contains("\nwarning: 299 - \"the store has no quorum: this is the last known");
        assert!(printed.contains(" 200") && printed.contains(&first) && warned, "{printed}");
    }
    let printed = reply(&api, &format!("/last-known{MAPS}/created-elsewhere"));
    assert!(printed.contains(" 500"), "the last known state cannot show that an object is absent: {printed}");
    tools_read_the_last_known_state(cluster, &first);
    let node = "exec curl -s --max-time 20 --cacert /var/lib/skiff/server/tls/ca.pem \
                --cert /var/lib/skiff/server/tls/kubelet.pem https://127.0.0.1:6443/api/v1/nodes/node-1";
    let printed = cluster.on("node-1", node).expect("a response");
    assert!(printed.contains("etcdserver: request timed out"), "a node gets no stale state: {printed}");
    for node in NODES {
        until(30, "it says which check failed", || is_not_ready(&Api { cluster, node: Some(node) }));
    }
    // The same through the load balancer, although no server is ready.
    let through = Api { cluster, node: None };
    assert_eq!(through.get(&format!("{one}?resourceVersion=0")).0, 200);
    assert!(!watch.ended(), "the watch goes on");
    assert_eq!(pids(), before, "nothing crashed");

    start(cluster, ["node-2", "node-3"]);
    let healed = Instant::now();
    writer.write(&api, "after the quorum came back");
    let last = writer.acknowledged.last().expect("a write");
    assert!(watch.reports(30, &format!("\"{last}\"")), "the watch goes on");
    for node in NODES {
        let api = Api { cluster, node: Some(node) };
        until(30, "it is ready", || api.get("/readyz").0 == 200 && api.get(&one).0 == 200);
    }
    eprintln!("everything goes on {:?} after the quorum came back", healed.elapsed());
    assert_eq!(pids(), before, "nothing crashed");
    writer.check(&through);
}

/// Stock kubectl does so with the flag that its error names, and `why` by itself.
fn tools_read_the_last_known_state(cluster: &LocalCluster, name: &str) {
    let kubeconfig = "--kubeconfig /var/lib/skiff/server/cred/admin.kubeconfig";
    let skiff = format!("/proc/$(pgrep --oldest -f \"{SERVER}\")/exe");
    let get = format!("exec kubectl {kubeconfig} get configmap {name}");

    let error = cluster.on("node-1", &get).expect_err("a plain read fails");
    let flag = error.split_whitespace().find(|word| word.starts_with("--server=")).expect(&error);
    let printed = cluster.on("node-1", &format!("{get} {flag} 2>&1")).expect("the last known state");
    assert!(printed.contains(name) && printed.contains("Warning: the store has no quorum"), "{printed}");

    let secrets = "/api/v1/secrets?resourceVersion=0 --as ann --as-group system:masters";
    let error = cluster.on("node-1", &format!("exec kubectl {kubeconfig} get --raw {secrets}"));
    assert!(error.expect_err("the right to impersonate may have ended").contains("has no quorum"));

    let why = format!("exec {skiff} why configmap/{name} {kubeconfig}");
    let printed = cluster.on("node-1", &why).expect("an explanation");
    assert!(printed.contains("this is the last known state"), "{printed}");
}

fn the_leader_is_cut_off(cluster: &LocalCluster, writer: &mut Writer) {
    let api = Api { cluster, node: None };
    until(60, "a member leads", || etcd_leader(cluster).is_some());
    let leader = etcd_leader(cluster).expect("a leader");
    cluster.skiff(&format!("partition {leader}")).expect("cut off");
    writer.write(&api, &format!("after {leader}, whose member led, was cut off"));
    let alone = Api { cluster, node: Some(leader) };
    no_write_is_acknowledged(&alone, 200);
    let printed = reply(&alone, &format!("{MAPS}/w1?resourceVersion=0"));
    assert!(printed.contains(" 200"), "{printed}");
    until(30, "it says which check failed", || is_not_ready(&alone));
    cluster.skiff("heal").expect("healed");
    until(60, "the server that was cut off serves again", || alone.get(&format!("{MAPS}/w1")).0 == 200);
    writer.write(&alone, "and a read after it was healed");
    writer.check(&alone);
}

/// A corrupted member does not restart. The others, and a starting server, work without it.
fn a_member_is_damaged(cluster: &LocalCluster, writer: &mut Writer) {
    let api = Api { cluster, node: None };
    kill_member(cluster, "node-3");
    let damage =
        "dd if=/dev/zero of=/var/lib/skiff/etcd/data/member/snap/db bs=64k count=1 conv=notrunc status=none";
    cluster.on("node-3", damage).expect("damaged");
    cluster.skiff("start node-3").expect("started");
    writer.write(&api, "after a member was damaged");
    until(30, "it ends, and says why", || {
        let why = "tail -n 50 /var/lib/skiff/etcd.log | grep -q \"panic\\|fatal\" && ! pgrep -x etcd";
        cluster.on("node-3", why).is_ok()
    });
    restart_with(cluster, "node-3", "");
    writer.write(&Api { cluster, node: Some("node-3") }, "by the server beside the damaged member");
}

/// A server with another cluster's CA is refused.
fn foreign_servers_are_refused(cluster: &LocalCluster) {
    let all = "get / --prefix --keys-only --limit 100000 | grep \"^/skiff\" | grep -v /fence/";
    let before = cluster.on("node-1", &format!("{ETCD} {all}")).expect("the keys of our mark");
    let line = "cd /var/lib/skiff/etcd && timeout 60 /run/skiff/skiff --log-level error server --data-dir /tmp/other \
         --https-listen-port 7443 --disable-agent --node-ip 172.30.0.2 --datastore-endpoint https://127.0.0.1:2379 \
         --datastore-cafile ca.crt --datastore-certfile client.pem --datastore-keyfile client.pem";
    let printed = cluster.on("node-1", line).expect_err("it must not start");
    assert!(
        printed.contains("this etcd belongs to cluster") && !printed.contains("status: 124"),
        "{printed}"
    );
    assert_eq!(cluster.on("node-1", &format!("{ETCD} {all}")).expect("the keys"), before);
}

#[test]
fn a_server_uses_a_prefix_and_a_password_that_it_never_shows() {
    let cluster = machine::Cluster::machine("etcd-password", Form::Server);
    let state = cluster.state().display();
    cluster.start_program("etcd.log", &format!("exec setsid etcd --data-dir {state}/etcd --bcrypt-cost 4"));
    until(60, "etcd is ready", || cluster.try_inside("etcdctl endpoint health").is_ok());
    cluster.inside(&format!(
        "set -e; echo hunter2 >{state}/password; etcdctl user add one:hunter2; etcdctl role add one
         etcdctl role grant-permission one --prefix readwrite /one/; etcdctl user grant-role one one
         etcdctl user add root:root; etcdctl auth enable"
    ));
    let line = format!(
        "--log-level debug {} --disable-agent --datastore-endpoint http://127.0.0.1:2379 --kube-apiserver-arg etcd-prefix=/one",
        cluster.server_arguments()
    );
    let error = cluster.try_inside(&format!("timeout 60 {} {line}", machine::binary().display()));
    assert!(error.expect_err("no password").contains("etcd requires a user name and a password"));
    cluster.start_skiff(
        "server.log",
        &format!("{line} --datastore-username one --datastore-password-file {state}/password"),
    );
    cluster.wait_for_server();
    cluster.kubectl("create configmap kept");
    let keys = cluster.inside("etcdctl --user root:root get '' --prefix --keys-only | grep .");
    assert!(
        keys.contains("/one/configmaps/default/kept") && keys.lines().all(|key| key.starts_with("/one/")),
        "{keys}"
    );
    assert_eq!(
        cluster.kubectl("get configmaps --field-selector metadata.name=kept -o name"),
        "configmap/kept"
    );
    let server = cluster.process("skiff --log-level debug server").expect("it runs");
    let shown =
        cluster.inside(&format!("cat {state}/server.log /proc/{server}/cmdline /proc/{server}/environ"));
    assert!(shown.contains("opened etcd") && !shown.contains("hunter2"));
}
