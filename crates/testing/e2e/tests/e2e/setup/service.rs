//! Skiff as a service, with the test in systemd's place. `scripts/checks/systemd-vm` has a real one.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, ServiceAccount};

use crate::harness::machine::{Cluster, Form, NODE, binary, repository, until};
use crate::setup::system::{SYSTEMCTL, use_private_directories};

const UNITS: &str = "/etc/systemd/system";

/// Its containers record their lives, and exit with 0 at SIGTERM.
const WITNESS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: witness}
spec:
  restartPolicy: OnFailure
  initContainers:
    - name: sidecar
      restartPolicy: Always
      image: skiff.local/busybox:1.35
      command: [sh, -c, "trap 'echo sidecar >>/host/life; exit 0' TERM; echo started >>/host/life; sleep 999 & wait"]
      volumeMounts: [{name: host, mountPath: /host}]
  containers:
    - name: main
      image: skiff.local/busybox:1.35
      command: [sh, -c, "trap 'echo main >>/host/life; exit 0' TERM; echo started >>/host/life; sleep 999 & wait"]
      lifecycle: {preStop: {exec: {command: [sh, -c, "echo preStop >>/host/life"]}}}
      volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: STATE}}]
"#;

/// A machine whose `systemctl is-system-running` prints /run/state.
fn machine_with_systemctl(name: &str) -> Cluster {
    let cluster = Cluster::machine(name, Form::Server);
    let state = cluster.state().display();

    // An agent's token is installed in /etc itself, from where the uninstall of another test would remove it.
    cluster.inside(&format!(
        "set -e; cd {state}; mkdir etc; mount -t tmpfs etc etc; mkdir etc/upper etc/work; \
         mount -t overlay etc -o lowerdir=/etc,upperdir={state}/etc/upper,workdir={state}/etc/work /etc"
    ));
    use_private_directories(&cluster);

    let script = SYSTEMCTL.replace("LOG", &format!("{state}/service.log"));
    let script = script.replacen('\n', "\n[ \"$1\" != is-system-running ] || cat /run/state\n", 1);
    std::fs::write(cluster.state().join("systemctl"), script).expect("a script");
    cluster.inside(&format!("mkdir -p /run/systemd/system; install {state}/systemctl /usr/local/bin"));
    cluster
}

#[test]
fn a_shutdown_stops_pods_gracefully_and_they_return() {
    let cluster = machine_with_systemctl("shutdown");
    cluster.prepare();
    cluster.inside(&format!("{} install {}", binary().display(), cluster.server_arguments()));
    let stop = cluster.inside(&format!("sed -n 's/^ExecStop=-//p' {UNITS}/skiff-server-shutdown.service"));
    cluster.wait_for_server();
    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.apply(&WITNESS.replace("STATE", &cluster.state().display().to_string()));
    let life =
        || std::fs::read_to_string(cluster.state().join("life")).unwrap_or_default().replace('\n', " ");
    cluster.api().wait_until_ready::<Pod>("witness");
    until(60, "both containers run", || life() == "started started ");

    cluster.inside(&format!("echo running >/run/state; {stop}"));
    assert_eq!(life(), "started started ");

    cluster.inside(&format!("echo stopping >/run/state; {stop}"));
    assert_eq!(life(), "started started preStop main sidecar ");

    cluster.inside("systemctl restart skiff-server.service");
    until(90, "both containers run again", || life().ends_with("sidecar started started "));
}

#[test]
fn a_new_binary_updates_a_released_unit_and_reports_to_systemd() {
    let cluster = machine_with_systemctl("notify");
    let released = repository().join("crates/testing/e2e/fixtures/skiff-server-b6b25c32.service");
    cluster.inside(&format!(
        "ln -s {} /usr/local/bin/skiff; sed 's/\"server\"/& \"--disable-agent\"/' {} >{UNITS}/skiff-server.service",
        binary().display(),
        released.display()
    ));
    let path = cluster.state().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
    let wait_for = |wanted: &str| {
        until(60, wanted, || {
            let mut message = [0; 256];
            let length = socket.recv(&mut message).expect("a report");
            &message[..length] == wanted.as_bytes()
        });
    };

    let data = cluster.data();
    let variables =
        format!("SKIFF_DATA_DIR={} NOTIFY_SOCKET={} WATCHDOG_USEC=4000000", data.display(), path.display());
    cluster.inside(&format!("{variables} systemctl restart skiff-server.service"));
    wait_for("READY=1\nSTATUS=Ready");
    cluster.kubectl("get --raw /livez");
    wait_for("WATCHDOG=1");

    let unit = cluster.inside(&format!("cat {UNITS}/skiff-server.service"));
    let disk = format!("RequiresMountsFor={}", data.display());
    for line in ["Type=notify", "StartLimitIntervalSec=0", "OOMScoreAdjust=-999", &disk] {
        assert!(unit.lines().any(|found| found == line), "{line} is not in\n{unit}");
    }
}

#[test]
fn a_new_binary_rewrites_only_its_blocks_in_a_released_unit() {
    let cluster = machine_with_systemctl("unit-blocks");
    cluster.inside(&format!(
        "ln -s {} /usr/local/bin/skiff; tar -xzf crates/testing/e2e/fixtures/machine-f59f7a7e.tar.gz -C / etc/systemd",
        binary().display()
    ));
    let read_unit = || cluster.inside(&format!("cat {UNITS}/skiff-server.service"));
    let released = read_unit();

    let data = cluster.data().display().to_string();
    let socket = cluster.state().join("notify");
    let _systemd = UnixDatagram::bind(&socket).expect("a socket");
    cluster.inside(&format!(
        "SKIFF_DATA_DIR={data} NOTIFY_SOCKET={} systemctl restart skiff-server.service",
        socket.display()
    ));

    until(60, "the unit names the data directory", || read_unit().contains(&data));
    let without_blocks = |unit: &str| -> Vec<String> {
        let parts = unit.split("# Skiff rewrites this block.");
        parts.map(|part| part.rsplit("# End of Skiff's block.").next().unwrap_or(part).to_owned()).collect()
    };
    assert_eq!(without_blocks(&read_unit()), without_blocks(&released));
}

#[test]
fn installing_an_agent_says_whether_it_has_joined() {
    let cluster = machine_with_systemctl("install-agent");
    let install = |token: &str| {
        cluster.try_inside(&format!(
            "{} install agent --server https://{NODE}:6443 --token {token} --node-ip {NODE} --data-dir {}/node \
             --cgroup-root /skiff-{}",
            binary().display(),
            cluster.state().display(),
            cluster.name()
        ))
    };
    let early = install("another-secret-of-some-length").expect("the server may come later");
    assert!(early.contains("has not joined yet"), "{early}");

    let token = "the-secret-of-this-cluster";
    cluster.start_skiff(
        "server.log",
        &format!("{} --disable-agent --token {token}", cluster.server_arguments()),
    );
    cluster.wait_for_server();
    // As systemd does, report an agent that has exited.
    cluster.inside(
        "sed -i '1a [ $1 != is-active ] || exec test -e /proc/$(cat /run/main)/exe' /usr/local/bin/systemctl",
    );
    let refusal = install("another-secret-of-some-length").expect_err("a wrong token");
    assert!(refusal.contains("has not joined"), "{refusal}");

    let joined = install(token).expect("it joins");
    assert!(joined.contains("has joined"), "{joined}");
    cluster.kubectl("get node skiff-node");
}

#[test]
fn the_kubelet_alone_feeds_the_watchdog() {
    let cluster = Cluster::machine("kubelet-watchdog", Form::Server);
    let socket = UnixDatagram::bind(cluster.state().join("notify")).expect("a socket");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
    // Nothing listens there: a kubelet that waits for its API server and its runtime is alive too.
    let kubeconfig = "{current-context: c, contexts: [{name: c, context: {cluster: c, user: u}}], \
                      clusters: [{name: c, cluster: {server: 'https://127.0.0.1:1', certificate-authority: ca.crt}}], \
                      users: [{name: u, user: {token: t}}]}";
    std::fs::write(cluster.state().join("kubeconfig"), kubeconfig).expect("written");

    let state = cluster.state().display();
    cluster.inside(&format!(
        "cd {state}; openssl req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout ca.key -out ca.crt"
    ));
    let variables =
        format!("unset SKIFF_CONTAINER_RUNTIME; NOTIFY_SOCKET={state}/notify WATCHDOG_USEC=400000");
    let arguments = format!(
        "kubelet --root-dir {state}/kubelet --cert-dir {state}/certs --node-ip {NODE} --enable-server=false \
         --kubeconfig {state}/kubeconfig --container-runtime-endpoint unix://{state}/runtime.sock"
    );
    cluster.start_skiff_with(&variables, "kubelet.log", &arguments);
    for wanted in ["READY=1\nSTATUS=Ready", "WATCHDOG=1", "WATCHDOG=1"] {
        until(60, wanted, || {
            let mut message = [0; 256];
            let length = socket.recv(&mut message).expect("a report");
            &message[..length] == wanted.as_bytes()
        });
    }
}
