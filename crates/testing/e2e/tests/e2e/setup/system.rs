//! Skiff on a system: a running server and its node process are replaced by a newer version and no container notices, and an
//! uninstalled one leaves nothing.

use std::path::{Path, PathBuf};

use api_machinery::VERSION;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Node;

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::runtime::{Runtime, TASKS};
use crate::setup::versions::{other_binary, version};

const APPLICATION: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: skiff.local/busybox:1.35
          command: [sh, -c, "mkdir /www; hostname > /www/index.html; exec httpd -f -p 8080 -h /www"]
          ports: [{containerPort: 8080, hostPort: 8099}]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
          volumeMounts: [{name: memory, mountPath: /memory}]
      volumes: [{name: memory, emptyDir: {medium: Memory}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
"#;

/// Deploys, and returns the pods' processes.
fn deploy(cluster: &Cluster, replicas: u32, host_port: bool) -> String {
    let port = if host_port { "{containerPort: 8080, hostPort: 8099}" } else { "{containerPort: 8080}" };
    let manifest = APPLICATION.replace("{containerPort: 8080, hostPort: 8099}", port);
    cluster.apply(&manifest.replace("replicas: 2", &format!("replicas: {replicas}")));
    cluster.api().wait_until_ready::<Deployment>("web");
    tasks(cluster)
}

/// Containers and their processes.
fn tasks(cluster: &Cluster) -> String {
    cluster.inside(TASKS)
}

/// A process that sends requests through a Service until it is stopped.
struct Load<'a> {
    cluster: &'a Cluster,
    results: PathBuf,
}

impl<'a> Load<'a> {
    fn begin(cluster: &'a Cluster, url: &str) -> Load<'a> {
        let results = cluster.state().join("results");
        let file = results.display();
        cluster.inside(&format!(
            "setsid sh -c 'while [ ! -e {file}.stop ]; do curl -s -o /dev/null --max-time 5 {url} && echo ok || echo failed; \
             done >{file}; touch {file}.complete' </dev/null >/dev/null 2>&1 &"
        ));
        Load { cluster, results }
    }

    /// Stops the load and asserts that no request failed.
    fn end(self) {
        self.cluster.inside(&format!("touch {}.stop", self.results.display()));
        until(30, "the load has ended", || self.results.with_extension("complete").exists());
        let responses = std::fs::read_to_string(&self.results).expect("results");
        let failed = responses.lines().filter(|line| *line != "ok").count();
        assert!(responses.lines().count() > 20, "too few requests:\n{responses}");
        assert_eq!(failed, 0, "of {} requests", responses.lines().count());
    }
}

/// A fake systemctl, since these machines have no systemd. It restarts a unit as `KillMode=process` does.
pub const SYSTEMCTL: &str = r#"#!/bin/sh
[ "$1" = restart ] || exit 0
line=$(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$2")
if main=$(cat /run/main 2>/dev/null) && kill "$main" 2>/dev/null; then
  while kill -0 "$main" 2>/dev/null; do sleep 0.05; done
fi
setsid sh -c "echo \$\$ >/run/main; exec $line" </dev/null >>LOG 2>&1 &
"#;

/// The machine shares the host's files: what is installed and removed lies on file systems of its own.
pub fn use_private_directories(cluster: &Cluster) {
    cluster.inside(
        "for folder in /run /etc/systemd/system /usr/local/bin /var/lib/cni; do \
         mkdir -p $folder && mount -t tmpfs skiff-test $folder; done; \
         mkdir -p /run/netns",
    );
}

/// The versions of the server and of the node's kubelet.
fn versions(cluster: &Cluster) -> [String; 2] {
    let server = cluster.kubectl("get --raw /version");
    let server: serde_json::Value = serde_json::from_str(&server).expect("a version");
    let node = cluster.kubectl("get node skiff-node -o jsonpath='{.status.nodeInfo.kubeletVersion}'");
    [server["gitVersion"].as_str().expect("a version").to_owned(), node]
}

/// `skiff upgrade` with this file.
fn upgrade(cluster: &Cluster, file: &Path, arguments: &str) -> Result<String, String> {
    cluster.try_inside(&format!("/usr/local/bin/skiff upgrade --binary {} {arguments}", file.display()))
}

/// An upgrade that cannot take over is rejected or rolled back, and changes nothing.
fn what_cannot_take_over_is_refused(cluster: &Cluster, older: &str) {
    let file = cluster.state().join("candidate");
    let write = |text: &str, mode: &str| {
        std::fs::write(&file, text).expect("a file");
        cluster.inside(&format!("chmod {mode} {}", file.display()));
    };
    let script = |version: &str| format!("#!/bin/sh\n[ \"$1\" = --version ] && echo skiff {version}");
    let oldest = version(-2);
    let cases = [
        (script(&oldest), "755", "is older than"),
        (script(&version(1)), "755", "one minor version at a time; upgrade to"),
        (script(VERSION), "644", "is not executable"),
        ("#!/bin/sh\necho something else".to_owned(), "755", "is not Skiff"),
    ];
    let server = cluster.process("skiff server").expect("a server");
    for (text, mode, words) in cases {
        write(&text, mode);
        let output = upgrade(cluster, &file, "").expect_err(words);
        assert!(output.contains(words), "{output}");
    }
    assert_eq!(cluster.process("skiff server").expect("a server"), server, "it is unchanged");

    write(&script(VERSION), "755");
    let output = upgrade(cluster, &file, "--timeout 3").expect_err("it ends at once");
    assert!(
        output.contains(&format!("upgrade to {VERSION} failed; rolled back to {older}, which is ready")),
        "{output}"
    );
    assert_eq!(versions(cluster), [older, older]);
    assert_eq!(cluster.inside("ls /usr/local/bin"), "skiff\nsystemctl");
}

#[test]
fn an_upgrade_takes_over_and_no_container_notices() {
    let mut cluster = Cluster::machine("upgrade", Form::Server);
    use_private_directories(&cluster);
    let systemctl = cluster.state().join("systemctl");
    let log = cluster.state().join("server.log");
    std::fs::write(&systemctl, SYSTEMCTL.replace("LOG", &log.display().to_string())).expect("a script");
    cluster.inside(&format!(
        "mkdir -p /run/systemd/system; install -m 755 {} /usr/local/bin/systemctl",
        systemctl.display()
    ));
    let old = cluster.state().join("old");
    let older = other_binary(&cluster, &old, -1);
    cluster.prepare();
    cluster.inside(&format!("{} install {}", old.display(), cluster.server_arguments()));
    cluster.set_program(Path::new("/usr/local/bin/skiff"));
    cluster.wait_for_server();
    cluster.api().wait_until_created::<Node>("skiff-node");
    cluster.api().wait_until_all_ready::<Node>();
    let before = deploy(&cluster, 2, false);
    assert_eq!(versions(&cluster), [older.as_str(), older.as_str()]);
    let url = format!("http://{}/", cluster.kubectl("get service web -o jsonpath='{.spec.clusterIP}'"));
    until(30, "the Service responds", || cluster.try_inside(&format!("curl -s --max-time 1 {url}")).is_ok());
    let states = "get pods -o jsonpath='{.items[*].metadata.uid} {.items[*].status.containerStatuses[*].state} \
                  {.items[*].status.containerStatuses[*].restartCount}'";
    let containers = cluster.kubectl(states);

    let not_ready = || cluster.kubectl("get events --field-selector reason=NodeNotReady -o name");
    let not_ready_before = not_ready();
    let load = Load::begin(&cluster, &url);
    what_cannot_take_over_is_refused(&cluster, &older);
    let output = upgrade(&cluster, &binary(), "").expect("upgraded");
    assert!(output.contains(&format!("upgraded skiff-server.service from {older} to {VERSION}")), "{output}");
    assert_eq!(versions(&cluster), [VERSION, VERSION]);
    assert_eq!(cluster.kubectl(states), containers, "the same pods, started then, restarted never");
    // The new processes work.
    cluster.kubectl("scale deployment/web --replicas=3");
    cluster.api().wait_until_ready::<Deployment>("web");
    assert_eq!(not_ready(), not_ready_before, "the node stays Ready");
    load.end();
    let after = tasks(&cluster);
    for line in before.lines() {
        assert!(after.lines().any(|found| found == line), "{line:?} is no more:\n{after}");
    }
}

/// The machine's state that uninstalling must restore.
fn machine(cluster: &Cluster) -> String {
    // `ps` runs before the pipeline, whose programs it would otherwise see under any name while they start.
    cluster.inside(
        "processes=$(ps -e -o args=); echo \"$processes\" | grep -v -e 'ps -e' -e 'sh -c' -e 'sleep 3600' | sort; \
         ip -br link; ip -4 address; ip route; ip rule; \
         nft list ruleset; findmnt -rn -o TARGET; ls -A /run/netns /etc/systemd/system /usr/local/bin /run/skiff 2>/dev/null; true",
    )
}

#[test]
fn an_uninstalled_skiff_leaves_nothing() {
    uninstall_leaves_nothing("builtin-uninstall", Runtime::Builtin);
}

#[test]
fn an_uninstalled_skiff_leaves_nothing_of_containerd() {
    uninstall_leaves_nothing("ctr-uninstall", Runtime::Containerd);
}

fn uninstall_leaves_nothing(name: &str, runtime: Runtime) {
    let mut cluster = Cluster::machine(name, Form::Server).with_runtime(runtime);
    use_private_directories(&cluster);
    let before = machine(&cluster);
    let output = cluster.inside(&format!(
        "{} install server --data-dir {} --node-ip {NODE}",
        binary().display(),
        cluster.data().display()
    ));
    assert!(output.contains("systemctl enable --now skiff-server.service"), "{output}");
    let unit = cluster.inside("cat /etc/systemd/system/skiff-server.service");
    assert!(unit.contains("KillMode=process") && unit.contains("Delegate=yes"), "{unit}");
    cluster.set_program(Path::new("/usr/local/bin/skiff"));
    cluster.begin();
    deploy(&cluster, 1, true);
    assert_ne!(machine(&cluster), before);

    let uninstall = format!(
        "{} uninstall --data-dir {} --cgroup-root /skiff-{}",
        binary().display(),
        cluster.data().display(),
        cluster.name()
    );
    let kept = cluster.inside(&format!("{uninstall} --keep-data"));
    assert!(kept.contains("Skiff was uninstalled; its data directory was kept"), "{kept}");
    assert_eq!(machine(&cluster), before);
    assert!(cluster.data().join("server/db").exists(), "the data is kept");
    assert_eq!(cluster.inside(&cluster.find_cgroups("/kubepods*")), "");

    cluster.inside(&format!("{uninstall} --delete-data"));
    assert_eq!(machine(&cluster), before);
    assert!(!cluster.data().exists());
}

#[test]
fn uninstall_keeps_files_that_are_not_skiffs() {
    let cluster = Cluster::machine("uninstall-mounts", Form::Server);
    use_private_directories(&cluster);
    let shell = |line: &str| cluster.inside(&format!("set -e; cd {}; {line}", cluster.state().display()));
    shell("mkdir disk user; ln -s disk link; echo rows >user/table; touch disk/photo");
    // The data directory is below a symlink, then a symlink itself.
    for data in ["link/data", "link"] {
        let mounts = format!("{data}/storage/volume {data}/agent/pods/uid/volume");
        shell(&format!("for at in {mounts}; do mkdir -p $at; mount --bind user $at; done"));
        let uninstall = format!(
            "{} uninstall --data-dir {data} --cgroup-root /skiff-{}",
            binary().display(),
            cluster.name()
        );
        shell(&format!("{uninstall} --keep-data"));
        assert_eq!(shell(&format!("find {mounts} -type f")), format!("{data}/storage/volume/table"));
        shell(&uninstall);
        assert_eq!(
            shell(&format!("cat {data}/storage/volume/table")),
            "rows",
            "a volume's disk stays mounted"
        );
        assert!(shell(&format!("{uninstall} --delete-data")).contains("its files are kept"));
        assert_eq!(shell("cat user/table; ls disk"), "rows\nphoto", "{data}");
    }
}

#[test]
fn uninstall_stops_a_renamed_server_and_refuses_an_unknown_lock_holder() {
    let mut cluster = Cluster::machine("uninstall-renamed", Form::Server);
    use_private_directories(&cluster);
    let renamed = cluster.state().join("download-1.2");
    cluster.inside(&format!("ln -s {} {}", binary().display(), renamed.display()));
    cluster.set_program(&renamed);
    cluster.start_skiff(
        "server.log",
        &format!("--log-level info {} --disable-agent", cluster.server_arguments()),
    );
    cluster.wait_for_server();
    let data = cluster.data();
    let uninstall = format!(
        "{} uninstall --data-dir {} --cgroup-root /skiff-{}",
        binary().display(),
        data.display(),
        cluster.name()
    );
    cluster.inside(&format!("{uninstall} --keep-data"));
    cluster.try_kubectl("get --raw /livez").expect_err("the server is stopped");

    let locked = format!("flock {}/server {uninstall}", data.display());
    let refusal = cluster.try_inside(&locked).expect_err("the directory is in use");
    assert!(refusal.contains("nothing was deleted"), "{refusal}");
    assert!(data.join("server/tls/ca.pem").exists());
}
