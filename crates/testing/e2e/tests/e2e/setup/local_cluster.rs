//! `skiff cluster`: pods reach pods on other nodes, and deletion leaves nothing, even of a half-created cluster.
//! Component failures are in `outages`.

#![expect(clippy::disallowed_methods, reason = "an end-to-end test is what starts the processes under test")]

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::harness::machine::{binary, repository, require_cluster_tools, until};
use crate::harness::runtime::{Runtime, find_process};
use crate::operations::outages;

const WEB: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 4
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: web}}
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
      containers:
        - name: web
          image: skiff.local/busybox:1.35
          command:
            - sh
            - -c
            - |
              mkdir -p /www/cgi-bin
              hostname > /www/index.html
              cp /bin/busybox /www/busybox
              printf '#!/bin/sh\necho\necho $REMOTE_ADDR\n' > /www/cgi-bin/from
              chmod +x /www/cgi-bin/from
              exec httpd -f -p 8080 -h /www
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
        # One that resolves names as applications do.
        - {name: client, image: "skiff.local/nginx:1.22", command: [sh, -c, "while :; do sleep 1; done"]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
"#;

/// The diagnostics that are printed for a failing cluster.
const QUESTIONS: [&str; 5] = [
    "get nodes,pods -A -o wide",
    "get nodes -o jsonpath='{range .items[*]}{.metadata.name} is tainted: {.spec.taints}{\"\\n\"}{end}'",
    "get nodes -o jsonpath='{range .items[*]}{.metadata.name}: {range .status.conditions[*]}{.type}={.status} {end}{\"\\n\"}{end}'",
    "get leases -n kube-system",
    "get events -A --sort-by=.metadata.creationTimestamp",
];

/// A multi-node cluster in its own directory.
pub struct LocalCluster {
    root: PathBuf,
}

impl LocalCluster {
    /// A directory for a cluster.
    pub fn place(name: &str) -> LocalCluster {
        LocalCluster::at(repository().join("out/clusters").join(name))
    }

    fn at(root: PathBuf) -> LocalCluster {
        require_cluster_tools();
        let cluster = LocalCluster { root };
        cluster.skiff("delete").expect("nothing is left of an earlier run");
        cluster
    }

    pub fn directory(&self) -> PathBuf {
        self.root.join("default")
    }

    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.arg("cluster").args(words).env("SKIFF_CLUSTERS", &self.root);
        command.envs(Runtime::Builtin.unless_overridden().environment());
        // Root's cluster also under `sudo make test`, and no context in the developer's kubeconfig.
        command.env_remove("SUDO_UID").env("KUBECONFIG", "/dev/null");
        command.current_dir(repository()).stdin(Stdio::null());
        command
    }

    /// Runs `skiff cluster` with space-separated arguments.
    pub fn skiff(&self, words: &str) -> Result<String, String> {
        text(self.command(&words.split(' ').collect::<Vec<_>>()).output().expect("it starts"))
    }

    pub fn create(&self, arguments: &str) {
        let images = "--image out/images/busybox.tar --image out/images/nginx.tar";
        // Commands on nodes use programs, scripts and certificates from the repository.
        self.skiff(&format!("create {images} --volume .:ro {arguments}"))
            .unwrap_or_else(|error| panic!("{error}"));
    }

    /// Runs a shell command on a node.
    pub fn on(&self, node: &str, line: &str) -> Result<String, String> {
        text(self.command(&["exec", node, "--", "sh", "-c", line]).output().expect("it starts"))
    }

    pub fn kubectl(&self, line: &str) -> Result<String, String> {
        let kubeconfig = self.directory().join("kubeconfig");
        let line = format!("out/bin/kubectl --kubeconfig {} {line}", kubeconfig.display());
        text(Command::new("sh").args(["-c", &line]).current_dir(repository()).output().expect("a shell"))
    }

    pub fn must(&self, line: &str) -> String {
        self.kubectl(line).unwrap_or_else(|error| panic!("{line}: {error}\n{}", self.diagnosis()))
    }

    /// Prints diagnostics.
    fn diagnosis(&self) -> String {
        let requested = QUESTIONS.map(|line| self.kubectl(line).unwrap_or_else(|error| error));
        let logs = self.kubectl("get nodes -o jsonpath='{.items[*].metadata.name}'").unwrap_or_default();
        let logs = logs.split_whitespace().map(|node| {
            let line = "tail -n 40 /var/lib/skiff/skiff.log; tail -n 20 /var/lib/skiff/agent/agent.log; df -i /var/lib/skiff; df /var/lib/skiff";
            format!("{node}:\n{}", self.on(node, line).unwrap_or_else(|error| error))
        });
        requested.into_iter().chain(logs).collect::<Vec<_>>().join("\n")
    }

    pub fn apply(&self, manifest: &str) {
        let file = self.directory().join("web.yaml");
        std::fs::write(&file, manifest).expect("a manifest");
        self.must(&format!("apply -f {}", file.display()));
    }

    pub fn switch(&self) -> String {
        let line = format!("exec pgrep --oldest --full 'cluster run-switch {}$'", self.directory().display());
        text(Command::new("sh").args(["-c", &line]).output().expect("a shell")).expect("it runs")
    }

    pub fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.must(&format!("get {what} -o json"))).expect("kubectl prints JSON")
    }

    /// The application's pods that are not terminating.
    pub fn pods(&self, app: &str) -> Vec<Pod> {
        let list = self.get(&format!("pods -l app={app}"));
        let items = list["items"].as_array().expect("a list");
        let staying = items.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
        let word = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let pod = |pod: &Value| Pod {
            name: word(&pod["metadata"]["name"]),
            node: word(&pod["spec"]["nodeName"]),
            address: word(&pod["status"]["podIP"]),
            ready: pod["status"]["containerStatuses"]
                .as_array()
                .is_some_and(|containers| containers.iter().all(|container| container["ready"] == true)),
        };
        staying.map(pod).collect()
    }

    pub fn service(&self) -> String {
        self.must("get service web -o jsonpath='{.spec.clusterIP}'")
    }

    /// The PID of a pod's container, in its node's PID namespace.
    pub fn process(&self, pod: &Pod, container: &str) -> String {
        let id = self.must(&format!(
            "get pod {} -o jsonpath='{{.status.containerStatuses[?(@.name==\"{container}\")].containerID}}'",
            pod.name
        ));
        self.on(&pod.node, &find_process(&id)).expect("a process")
    }

    /// Runs a shell command in the network and mount namespaces of a pod's process.
    fn in_pod(&self, pod: &Pod, process: &str, line: &str) -> Result<String, String> {
        let enter = [
            "exec", &pod.node, "--", "nsenter", "--target", process, "--net", "--mount", "--", "/bin/sh",
            "-c", line,
        ];
        text(self.command(&enter).output().expect("it starts"))
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        if std::env::var_os("SKIFF_KEEP").is_none() {
            let ended = self.skiff("delete");
            // A second panic would hide the first.
            if !std::thread::panicking() {
                ended.expect("nothing is left");
            }
        }
    }
}

#[derive(Debug)]
pub struct Pod {
    pub name: String,
    pub node: String,
    pub address: String,
    pub ready: bool,
}

pub fn text(output: Output) -> Result<String, String> {
    let out = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
    if output.status.success() {
        Ok(out)
    } else {
        Err(format!("{}: {out}{}", output.status, String::from_utf8_lossy(&output.stderr)))
    }
}

#[test]
fn nodes_are_one_network_and_do_without_their_control_plane() {
    let cluster = LocalCluster::place("network");
    cluster.create("--nodes 4");
    cluster.apply(WEB);
    cluster.must("rollout status deployment/web --timeout=90s");

    pods_reach_each_other(&cluster);
    nodes_look_like_hosts(&cluster);
    network_is_repaired(&cluster);
    outages::control_plane_is_away_for_a_minute(&cluster);
    outages::server_is_cut_off(&cluster);
}

/// Mounts are shared, as `mountPropagation` needs, and kube-proxy has its usual endpoints and sysctl.
fn nodes_look_like_hosts(cluster: &LocalCluster) {
    let on_node = |line| cluster.on("node-2", line).expect(line);
    assert_eq!(on_node("findmnt --noheadings --output PROPAGATION /var/lib | tail -1").trim(), "shared");
    assert!(
        on_node("curl -sf --max-time 10 http://127.0.0.1:10256/healthz").contains(r#""nodeEligible":true"#)
    );
    assert_eq!(on_node("curl -sf --max-time 10 http://127.0.0.1:10249/proxyMode").trim(), "nftables");
    assert_eq!(on_node("cat /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait").trim(), "3600");
}

/// By pod IP, cluster IP and DNS name, with the source address preserved.
fn pods_reach_each_other(cluster: &LocalCluster) {
    let pods = cluster.pods("web");
    let nodes: BTreeSet<&str> = pods.iter().map(|pod| pod.node.as_str()).collect();
    assert_eq!(nodes.len(), 4, "one on each node: {pods:?}");
    let names: BTreeSet<&str> = pods.iter().map(|pod| pod.name.as_str()).collect();
    let service = cluster.service();
    for from in &pods {
        let client = cluster.process(from, "client");
        for to in &pods {
            let line = format!("timeout 5 wget -q -O - http://{}:8080/cgi-bin/from", to.address);
            let seen = cluster
                .in_pod(from, &client, &line)
                .unwrap_or_else(|error| panic!("{from:?} to {to:?}: {error}"));
            assert!(seen.contains(&from.address), "{to:?} saw {seen} instead of {from:?}");
        }
        for place in [service.as_str(), "web", "web.default.svc.cluster.local"] {
            // Endpoints are chosen at random. The chance that 80 requests miss one of four is below one in a billion.
            let line = format!(
                "for i in $(seq 80); do timeout 5 wget -q -O - http://{place}/ || echo failed; done | sort -u"
            );
            let responses = cluster
                .in_pod(from, &client, &line)
                .unwrap_or_else(|error| panic!("{from:?} to {place}: {error}"));
            assert_eq!(responses.lines().collect::<BTreeSet<_>>(), names, "from {from:?} to {place}");
        }
    }
    let sizes = cluster.on("node-2", "ip -o link show skiff-pods; ip -o link show skiff-vxlan");
    assert_eq!(sizes.expect("links").matches("mtu 1450").count(), 2);
    // Many full-size packets: the file is larger than 500 kB.
    let far = pods.iter().find(|pod| pod.node == "node-3").expect("a pod on node-3");
    let line = format!("curl -s --max-time 10 http://{}:8080/busybox | wc -c", far.address);
    let size: u64 =
        cluster.on("node-2", &line).expect("large packets pass").trim().parse().expect("a number");
    assert!(size > 500_000, "{size}");
}

/// A deleted link is recreated.
fn network_is_repaired(cluster: &LocalCluster) {
    let pods = cluster.pods("web");
    let far = pods.iter().find(|pod| pod.node == "node-3").expect("a pod on node-3");
    cluster.on("node-2", "ip link delete skiff-vxlan").expect("deleted");
    let line = format!("curl -s --max-time 1 http://{}:8080/", far.address);
    until(60, "the device is made again", || cluster.on("node-2", &line).is_ok());
}

/// The state of this machine that a cluster could leak, except processes.
pub fn traces(cluster: &LocalCluster) -> Vec<String> {
    let directory = cluster.directory();
    let shell = |line: &str| text(Command::new("sh").args(["-c", line]).output().expect("a shell"));
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("mounts");
    let ours = |line: &&str| line.contains(&*directory.to_string_lossy());
    let mut found: Vec<String> = mounts.lines().filter(ours).map(str::to_owned).collect();
    for line in [
        "ip -brief link",
        "ip route",
        "nft list tables",
        "find /sys/fs/cgroup -path '*skiff-default*' -type d",
    ] {
        found.push(shell(line).unwrap_or_else(|error| error));
    }
    found.push(format!("files: {}", directory.exists()));
    found
}

/// The namespaces of all processes whose arguments mention the cluster, and those processes.
pub fn processes(cluster: &LocalCluster) -> (BTreeSet<PathBuf>, Vec<PathBuf>) {
    let directory = cluster.directory().to_string_lossy().into_owned();
    let mut namespaces = BTreeSet::new();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let words = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        if String::from_utf8_lossy(&words).contains(&directory) {
            namespaces.extend(namespaces_of(&entry.path()));
            found.push(entry.path());
        }
    }
    (namespaces, found)
}

fn namespaces_of(process: &Path) -> Vec<PathBuf> {
    let own = |kind: &str| std::fs::read_link(Path::new("/proc/self/ns").join(kind)).ok();
    let kinds = ["net", "mnt", "pid"].into_iter();
    let of = |kind: &str| {
        std::fs::read_link(process.join("ns").join(kind))
            .ok()
            .filter(|found| Some(found) != own(kind).as_ref())
    };
    kinds.filter_map(of).collect()
}

/// No process is left in any of the namespaces.
pub fn assert_gone(cluster: &LocalCluster, namespaces: &BTreeSet<PathBuf>) {
    assert_eq!(processes(cluster).1, Vec::<PathBuf>::new());
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let inside = namespaces_of(&entry.path()).into_iter().any(|own| namespaces.contains(&own));
        let command = || std::fs::read_to_string(entry.path().join("cmdline"));
        assert!(!inside, "{} is left: {:?}", entry.path().display(), command());
    }
}

#[test]
fn nothing_is_left_of_a_cluster() {
    let cluster = LocalCluster::place("traces");
    let before = traces(&cluster);
    cluster.create("--nodes 2");
    let again = cluster.skiff("create").expect_err("it is there");
    assert!(again.contains("already exists"), "{again}");
    assert!(cluster.skiff("list").expect("a list").contains("default              2        2"));
    assert_ne!(traces(&cluster), before, "the test sees what a cluster is");
    let (namespaces, _) = processes(&cluster);
    assert!(namespaces.len() >= 7, "{namespaces:?}");
    a_users_kubeconfig_works(&cluster);
    cluster.skiff("stop node-2").expect("stopped");
    cluster.skiff("delete").expect("deleted");
    assert_gone(&cluster, &namespaces);
    assert_eq!(traces(&cluster), before);
}

/// The address that nodes join with is not reachable from this machine.
fn a_users_kubeconfig_works(cluster: &LocalCluster) {
    let mut add = Command::new(binary());
    add.args("user add ann -n shop --role view".split(' '))
        .env("KUBECONFIG", cluster.directory().join("kubeconfig"));
    let file = cluster.directory().join("ann");
    std::fs::write(&file, text(add.output().expect("it starts")).expect("added")).expect("written");

    cluster.must(&format!("--kubeconfig {} --request-timeout 10s get --raw /api", file.display()));
}

/// Each node mounts its own /tmp. An open handle keeps a killed node's network namespace, and so its link on the switch,
/// as a busy kernel does for a moment.
#[test]
fn a_cluster_under_tmp_comes_back_when_all_nodes_are_killed_and_started_at_once() {
    let root = tempfile::tempdir_in("/tmp").expect("a directory");
    let cluster = LocalCluster::at(root.path().to_owned());
    cluster.skiff("create --nodes 2").expect("created");
    let open = |process: &PathBuf| std::fs::File::open(process.join("ns/net")).expect("a namespace");
    let _lingering: Vec<_> = processes(&cluster).1.iter().map(open).collect();
    cluster.skiff("kill").expect("killed");
    std::thread::scope(|scope| {
        for words in ["start", "start node-2", "start"] {
            let cluster = &cluster;
            scope.spawn(move || cluster.skiff(words).expect("started"));
        }
    });
    assert_eq!(
        processes(&cluster).1.len(),
        5,
        "one switch, and an init process and its parent for each node"
    );
    for node in ["node-1", "node-2"] {
        let health = format!("get --raw /api/v1/nodes/{node}/proxy/healthz");
        until(120, "the kubelet responds", || cluster.kubectl(&health).is_ok());
    }
    cluster.must("wait --for=condition=Ready node --all --timeout=120s");
}

/// Starts creating a cluster and signals it once a file exists, which must stop it. Like Ctrl-C, INT goes to the
/// process and its children, except the daemons.
pub fn interrupt(cluster: &LocalCluster, words: &str, file: &str, signal: &str) {
    let mut making = cluster.command(&words.split(' ').collect::<Vec<_>>());
    let making = making.process_group(0).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let mut making = making.expect("it starts");
    until(60, file, || cluster.directory().join(file).exists());
    let (namespaces, _) = processes(cluster);
    let group = if signal == "INT" { "-" } else { "" };
    let who = format!("{group}{}", making.id());
    let reported = Command::new("kill").args([&format!("-{signal}"), "--", &who]).output();
    text(reported.expect("kill starts")).expect("it is told");
    assert!(!making.wait().expect("it ends").success(), "{signal} at {file}");
    if signal == "KILL" {
        cluster.skiff("delete").expect("deleted");
    }
    assert_gone(cluster, &namespaces);
}

/// Interrupted, killed or failing, at any stage.
#[test]
fn nothing_is_left_of_a_cluster_that_was_not_finished() {
    let cluster = LocalCluster::place("unfinished");
    let before = traces(&cluster);
    for (file, signal) in [
        ("cluster.json", "INT"),
        ("nodes/node-1/state", "INT"),
        ("nodes/node-2/state", "TERM"),
        ("kubeconfig", "INT"),
        ("nodes/node-1/state", "KILL"),
        ("nodes/node-2/var-lib/skiff/join-token", "KILL"),
    ] {
        interrupt(&cluster, "create --nodes 2", file, signal);
        assert_eq!(traces(&cluster), before, "{signal} at {file}");
    }
    let refused = cluster.skiff("create --nodes 2 --image /no/such.tar").expect_err("no such file");
    assert!(refused.contains("/no/such.tar is not an image archive"), "{refused}");
    let late =
        cluster.skiff("create --nodes 2 --timeout 0").expect_err("the timeout is too short to succeed");
    assert!(late.contains("not ready within 0ns: node-1 has not joined"), "{late}");
    assert_eq!(traces(&cluster), before);
}
