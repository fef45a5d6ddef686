//! Three servers on three etcd members: what one writes another reads, nothing is given out twice, and what the death of
//! a server and of leaders costs. That of members of the etcd is in `etcd.rs`.

#![expect(clippy::disallowed_methods, reason = "an end-to-end test is what starts the processes under test")]

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::machine::until;
use crate::setup::local_cluster::{LocalCluster, interrupt, traces};

pub const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
pub const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// A pattern that matches a server's process but not the shell that searches for it.
pub const SERVER: &str = "skiff serve[r]";
const SERVICES: &str = "/api/v1/namespaces/default/services";

/// The API as the administrator: through the balancer, or of one server.
pub struct Api<'a> {
    pub cluster: &'a LocalCluster,
    pub node: Option<&'static str>,
}

impl Api<'_> {
    /// The curl command. It times out after `seconds`, unless that is zero.
    pub fn curl(&self, seconds: u64, words: &[&str], path: &str) -> Command {
        let tls = self.cluster.directory().join("nodes/node-1/var-lib/skiff/server/tls");
        let limit = seconds.to_string();
        let ca = tls.join("ca.pem");
        let own = tls.join("admin.pem");
        let ca = ca.to_string_lossy();
        let own = own.to_string_lossy();
        let mut all = vec!["-s", "--no-buffer", "--max-time", &limit, "--cacert", &ca, "--cert", &own];
        all.extend(words);
        let Some(node) = self.node else {
            let port = std::fs::read_to_string(self.cluster.directory().join("port")).expect("a port");
            let mut command = Command::new("curl");
            command.args(all).arg(format!("https://127.0.0.1:{}{path}", port.trim()));
            command.stdin(Stdio::null());
            return command;
        };
        let url = format!("https://127.0.0.1:6443{path}");
        let mut words = vec!["exec", node, "--", "curl"];
        words.extend(all);
        words.push(&url);
        self.cluster.command(&words)
    }

    /// The status code, 0 if there is no response, and the body.
    pub fn send(&self, seconds: u64, method: &str, path: &str, body: &Value) -> (u16, String) {
        let body = body.to_string();
        let mut words = vec!["-w", "\n%{http_code}", "-X", method];
        if body != "null" {
            words.extend(["-H", "content-type: application/json", "-d", &body]);
        }
        let output = self.curl(seconds, &words, path).output().expect("curl starts");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let (reply, code) = printed.rsplit_once('\n').unwrap_or(("", "0"));
        (code.parse().unwrap_or(0), reply.to_owned())
    }

    pub fn get(&self, path: &str) -> (u16, Value) {
        let (code, reply) = self.send(20, "GET", path, &Value::Null);
        (code, serde_json::from_str(&reply).unwrap_or(Value::Null))
    }

    /// Creates a ConfigMap and returns whether the write was acknowledged.
    pub fn write(&self, name: &str) -> bool {
        self.send(20, "POST", MAPS, &map(name)).0 == 201
    }

    /// Follows ConfigMaps.
    pub fn watch(&self) -> Watch {
        self.watch_path(&format!("{MAPS}?watch=true&labelSelector=seen%3Dyes"))
    }

    /// After the watch ends, its output closes with the server's certificate.
    fn watch_path(&self, path: &str) -> Watch {
        let mut command = self.curl(0, &["-w", "%{certs}"], path);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("curl starts");
        let (report, reported) = channel();
        let out = BufReader::new(child.stdout.take().expect("a pipe"));
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if report.send(line).is_err() {
                    return;
                }
            }
        });
        Watch { child, reported }
    }
}

/// An open watch.
pub struct Watch {
    child: Child,
    reported: Receiver<String>,
}

impl Watch {
    pub fn ended(&mut self) -> bool {
        self.child.try_wait().expect("a child").is_some()
    }

    /// Waits for an event that mentions this.
    pub fn reports(&self, seconds: u64, what: &str) -> bool {
        self.reported_until(seconds, &[what]).is_some()
    }

    /// The watch's output up to a line that mentions one of these.
    fn reported_until(&self, seconds: u64, what: &[&str]) -> Option<Vec<String>> {
        let end = Instant::now() + Duration::from_secs(seconds);
        let mut lines = Vec::new();
        while let Ok(line) = self.reported.recv_timeout(end.saturating_duration_since(Instant::now())) {
            lines.push(line);
            if lines.last().is_some_and(|line| what.iter().any(|what| line.contains(what))) {
                return Some(lines);
            }
        }
        None
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.child.kill().expect("a child can be killed");
        self.child.wait().expect("a child");
    }
}

pub fn map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"seen": "yes"}}})
}

pub fn place(name: &str) -> LocalCluster {
    let cluster = LocalCluster::place(name);
    cluster.create("--nodes 3 --servers 3");
    cluster
}

#[test]
fn three_servers_are_one() {
    let cluster = place("servers");
    let all = Api { cluster: &cluster, node: None };
    one_writes_and_another_reads(&cluster);
    allocations_are_unique(&cluster);
    until(60, "the Service leads to all servers", || service_leads_to(&cluster, &[2, 3, 4]));
    a_server_dies_under_load(&cluster, &all);
    until(60, "the Service leads to those that are left", || service_leads_to(&cluster, &[2, 4]));
    cluster.skiff("start node-2").expect("started");
    until(60, "the Service leads to all servers again", || service_leads_to(&cluster, &[2, 3, 4]));
    leaders_end(&cluster, "KILL", "once");
    leaders_end(&cluster, "TERM", "again");
}

fn one_writes_and_another_reads(cluster: &LocalCluster) {
    for (number, writer) in NODES.into_iter().enumerate() {
        let name = format!("from-{writer}");
        assert!(Api { cluster, node: Some(writer) }.write(&name), "{writer}");
        let reader = Api { cluster, node: Some(NODES[(number + 1) % 3]) };
        assert_eq!(reader.get(&format!("{MAPS}/{name}")).0, 200, "what {writer} wrote");
    }
}

/// ClusterIPs and node ports are unique when all servers create Services concurrently.
fn allocations_are_unique(cluster: &LocalCluster) {
    let each = 12;
    std::thread::scope(|scope| {
        for node in NODES {
            scope.spawn(move || {
                let api = Api { cluster, node: Some(node) };
                for number in 0..each {
                    let service = json!({
                        "apiVersion": "v1", "kind": "Service",
                        "metadata": {"name": format!("{node}-{number}"), "labels": {"given": "once"}},
                        "spec": {"type": "NodePort", "ports": [{"port": 80}]},
                    });
                    let (code, reply) = api.send(30, "POST", SERVICES, &service);
                    assert_eq!(code, 201, "{reply}");
                }
            });
        }
    });
    let (_, list) =
        Api { cluster, node: Some("node-3") }.get(&format!("{SERVICES}?labelSelector=given%3Donce"));
    let services = list["items"].as_array().expect("a list");
    let addresses: BTreeSet<String> =
        services.iter().map(|service| service["spec"]["clusterIP"].to_string()).collect();
    let ports: BTreeSet<String> =
        services.iter().map(|service| service["spec"]["ports"][0]["nodePort"].to_string()).collect();
    assert_eq!((services.len(), addresses.len(), ports.len()), (3 * each, 3 * each, 3 * each));
}

/// Whether the Endpoints and the EndpointSlice of the `kubernetes` Service list these addresses.
fn service_leads_to(cluster: &LocalCluster, last: &[u8]) -> bool {
    let wanted: Vec<String> = last.iter().map(|last| format!("172.30.0.{last}")).collect();
    let wanted = wanted.join(" ");
    [
        "endpoints kubernetes -o jsonpath='{.subsets[*].addresses[*].ip}'",
        "endpointslice kubernetes -o jsonpath='{.endpoints[*].addresses[*]}'",
    ]
    .iter()
    .all(|what| cluster.kubectl(&format!("get {what}")).is_ok_and(|found| found == wanted))
}

/// Only connections to the dying server are cut; new requests succeed at once.
fn a_server_dies_under_load(cluster: &LocalCluster, all: &Api) {
    let watches: Vec<Watch> = (0..12).map(|_| all.watch()).collect();
    let direct = NODES.map(|node| Api { cluster, node: Some(node) }.watch());
    assert!(all.write("before"));
    let begun = |watch: &Watch| watch.reports(30, "\"before\"");
    assert!(watches.iter().all(begun) && direct.iter().all(begun), "all watches have begun");
    let died = under_load(all, || {
        kill(cluster, "node-2", SERVER);
        // Until then the kernel accepts connections on its socket.
        until(30, "it has ended", || !runs(cluster, "node-2", SERVER));
        let died = Instant::now();
        for number in 0..20 {
            let name = format!("meanwhile-{number}");
            let (code, reply) = all.send(20, "POST", MAPS, &map(&name));
            assert_eq!(code, 201, "a new connection goes to a server that lives; {name}: {reply}");
        }
        died
    });
    eprintln!("20 writes after the death took {:?}", died.elapsed());
    let goes_on = "\"meanwhile-19\"";
    let was_its = "IP Address:172.30.0.3";
    for (watch, reported) in direct.iter().zip([goes_on, was_its, goes_on]) {
        assert!(watch.reports(30, reported), "that of the dead server ends, and no other");
    }
    // Each watch through the load balancer continues, or ended because it was on the dead server.
    let reported = |watch: &Watch| watch.reported_until(30, &[goes_on, was_its]).is_some();
    assert!(watches.iter().all(reported), "a watch ended with a server that lives, or hangs");
}

/// Several clients send sequential requests throughout. Only those in flight when the server died may fail.
fn under_load(all: &Api, kill: impl FnOnce() -> Instant) -> Instant {
    let stop = AtomicBool::new(false);
    let failed = Mutex::new(Vec::new());
    let requested = AtomicUsize::new(0);
    let died = std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let limit = Instant::now() + Duration::from_secs(120);
                while !stop.load(Ordering::Relaxed) && Instant::now() < limit {
                    let began = Instant::now();
                    if all.get(&format!("{MAPS}/before")).0 != 200 {
                        failed.lock().expect("no panic").push(began);
                    }
                    requested.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        until(30, "requests flow", || requested.load(Ordering::Relaxed) > 8);
        let died = kill();
        stop.store(true, Ordering::Relaxed);
        died
    });
    let failed = failed.into_inner().expect("no panic");
    let requested = requested.into_inner();
    eprintln!("{} of {requested} requests failed", failed.len());
    assert!(
        failed.len() <= 4 && failed.iter().all(|began| *began < died),
        "only what was under way may fail"
    );
    died
}

/// New leaders take over when the Leases expire or are released, and finish the old leaders' work exactly once.
fn leaders_end(cluster: &LocalCluster, signal: &str, app: &str) {
    const LEASES: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
    let holder = |lease: &str| {
        let line = format!("get lease {lease} -n kube-system -o jsonpath='{{.spec.holderIdentity}}'");
        cluster.kubectl(&line).unwrap_or_default().split('_').next().unwrap_or_default().to_owned()
    };
    let leads = |lease: &str| {
        let holder = holder(lease);
        NODES.into_iter().find(|node| *node == holder)
    };
    until(60, "somebody leads", || LEASES.iter().all(|lease| leads(lease).is_some()));
    let dead = LEASES.map(|lease| leads(lease).expect("somebody leads"));
    let alive = NODES.into_iter().find(|node| !dead.contains(node)).expect("two leaders of three servers");
    let leases = LEASES.map(|lease| {
        let all = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
        let path = format!("{all}?watch=true&fieldSelector=metadata.name%3D{lease}");
        let watch = Api { cluster, node: Some(alive) }.watch_path(&path);
        assert!(watch.reports(30, lease), "the watch has started");
        watch
    });
    let pods = format!("/api/v1/namespaces/default/pods?watch=true&labelSelector=app%3D{app}");
    let pods = Api { cluster, node: Some(alive) }.watch_path(&pods);
    cluster.must(&format!(
        "create deployment {app} --image=skiff.local/busybox:1.35 --replicas=6 -- sleep 10000"
    ));
    for node in BTreeSet::from(dead) {
        send_signal(cluster, node, signal, SERVER);
    }
    let died = Instant::now();
    for (lease, dead) in LEASES.into_iter().zip(dead) {
        until(60, lease, || leads(lease).is_some_and(|leader| leader != dead));
        let took = died.elapsed();
        eprintln!("{lease}: another leads {took:?} after SIG{signal}");
    }
    if signal == "TERM" {
        let released = |watch: &Watch| watch.reports(30, r#""leaseDurationSeconds":1,"#);
        assert!(leases.iter().all(released), "a terminating leader releases its Lease");
    }
    cluster.must(&format!("rollout status deployment/{app} --timeout=120s"));
    assert_eq!(cluster.must(&format!("get replicasets -l app={app} -o name")).lines().count(), 1);
    // No duplicate was created and deleted either: the watch reports every pod that ever existed.
    cluster.must(&format!("label pods -l app={app} finished=yes"));
    let mut made = BTreeSet::new();
    for line in pods.reported_until(30, &["\"finished\":\"yes\""]).expect("the watch goes on") {
        let event: Value = serde_json::from_str(&line).expect("an event");
        made.insert(event["object"]["metadata"]["name"].to_string());
    }
    assert_eq!(made.len(), 6, "nothing was made twice: {made:?}");
    for node in BTreeSet::from(dead) {
        until(60, "its server has ended", || !runs(cluster, node, SERVER));
        cluster.skiff(&format!("start {node}")).expect("started");
    }
}

pub fn kill(cluster: &LocalCluster, node: &str, what: &str) {
    send_signal(cluster, node, "KILL", what);
}

/// Whether there is a process like `what`.
fn runs(cluster: &LocalCluster, node: &str, what: &str) -> bool {
    cluster.on(node, &format!("exec pgrep -f \"{what}\"")).is_ok()
}

fn send_signal(cluster: &LocalCluster, node: &str, signal: &str, what: &str) {
    cluster.on(node, &format!("exec pkill -{signal} -f \"{what}\"")).expect("there is such a process");
}

/// The command is stopped, killed, or fails while servers and etcd members exist.
#[test]
fn nothing_is_left_of_servers_that_were_not_finished() {
    let cluster = LocalCluster::place("unfinished-servers");
    let before = traces(&cluster);
    let even = cluster.skiff("create --nodes 3 --servers 2").expect_err("an even number");
    assert!(even.contains("must be an odd number"), "{even}");
    for (file, signal) in [
        ("etcd-ca/ca.pem", "INT"),
        ("nodes/node-3/var-lib/skiff/etcd.log", "INT"),
        ("nodes/node-2/var-lib/skiff/server/cred/encryption.keys", "INT"),
        ("nodes/node-3/var-lib/skiff/skiff.log", "KILL"),
    ] {
        interrupt(&cluster, "create --nodes 3 --servers 3", file, signal);
        assert_eq!(traces(&cluster), before, "{signal} at {file}");
    }
}
