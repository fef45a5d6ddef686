//! Stand-ins for the agents that add-ons run on a node. Each has the mounts of the real manifest, and repeats its look-ups.

use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, binary, until};
use crate::harness::runtime::Runtime;

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
";

/// Velero's node agent sees the pods' directories here.
const HOST_PODS: &str = "/host_pods";

/// A pod that logs one line, with each volume source at its mount path.
fn build_pod(name: &str, sources: &[(&str, Value)]) -> Value {
    let mut volumes = Vec::new();
    let mut mounts = Vec::new();
    for (index, (path, source)) in sources.iter().enumerate() {
        let mut volume = source.clone();
        volume["name"] = json!(format!("volume-{index}"));
        let propagation = if *path == HOST_PODS { "HostToContainer" } else { "None" };
        mounts.push(json!({"name": volume["name"], "mountPath": path, "mountPropagation": propagation}));
        volumes.push(volume);
    }

    let container = json!({
        "name": "main", "image": "skiff.local/busybox:1.35", "volumeMounts": mounts,
        "command": ["sh", "-c", "echo started; exec sleep 9999"],
    });
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes},
    })
}

fn run_pod(cluster: &Cluster, name: &str, sources: &[(&str, Value)]) {
    cluster.apply(&build_pod(name, sources).to_string());
    cluster.wait_for(120, &format!("pod {name}"), ".status.phase", |phase| phase == "Running");
}

fn host_path(path: &str) -> Value {
    json!({"hostPath": {"path": path}})
}

fn read_field(cluster: &Cluster, object: &str, path: &str) -> String {
    cluster.kubectl(&format!("get {object} -o jsonpath='{{{path}}}'"))
}

#[test]
fn backup_and_log_agents_find_the_files_of_later_pods() {
    let cluster = Cluster::machine("node-agents", Form::Server).with_runtime(Runtime::Builtin);
    cluster.prepare();
    cluster.start_skiff(
        "server.log",
        &format!("{} --reported-runtime-name containerd", cluster.server_arguments()),
    );
    cluster.wait_for_server();
    cluster.api().wait_until_created::<ServiceAccount>("default");
    run_pod(
        &cluster,
        "agent",
        &[(HOST_PODS, host_path("/var/lib/kubelet/pods")), ("/var/log", host_path("/var/log"))],
    );

    cluster.apply(CLAIM);
    let claim = json!({"persistentVolumeClaim": {"claimName": "data"}});
    run_pod(&cluster, "app", &[("/data", claim), ("/scratch", json!({"emptyDir": {}}))]);

    check_log_is_readable(&cluster);
    check_static_pod_has_directory(&cluster);
    check_volumes_can_be_restored(&cluster);
    check_missing_runtime_socket_is_explained(&cluster);
}

/// Spegel mounts containerd's socket. Creating the path, which is the advice for other hostPaths, would not help it.
fn check_missing_runtime_socket_is_explained(cluster: &Cluster) {
    let socket = json!({"hostPath": {"path": "/run/containerd/containerd.sock", "type": "Socket"}});
    cluster.apply(&build_pod("mirror", &[("/socket", socket)]).to_string());

    let why =
        format!("{} why pod/mirror --kubeconfig {}", binary().display(), cluster.kubeconfig().display());
    until(60, "why names the runtime", || {
        let text = cluster.try_inside(&why).unwrap_or_else(|text| text);
        text.contains("runs Skiff's built-in runtime") && !text.contains("Otherwise create the path")
    });
}

/// Fluent Bit mounts only /var/log, so links must stay within it. It matches the file's name with the pod's status.
fn check_log_is_readable(cluster: &Cluster) {
    let container = read_field(cluster, "pod app", ".status.containerStatuses[0].containerID");
    // Grafana's chart parses the CRI's log format only behind this prefix.
    let id = container.strip_prefix("containerd://").expect("the reported name");
    assert!(
        read_field(cluster, "node skiff-node", ".status.nodeInfo.containerRuntimeVersion")
            .starts_with("containerd://")
    );
    assert_eq!(id.len(), 64, "Fluent Bit's pattern does not match {id}");

    let read = format!("exec agent -- cat /var/log/containers/app_default_main-{id}.log");
    until(60, "the agent reads the log", || {
        cluster.try_kubectl(&read).is_ok_and(|log| log.ends_with(" stdout F started"))
    });
}

/// Velero's agent exits unless every running pod has a directory, even a static pod without volumes.
fn check_static_pod_has_directory(cluster: &Cluster) {
    let manifests = cluster.data().join("agent/pod-manifests");
    std::fs::create_dir_all(&manifests).expect("the manifest directory");
    std::fs::write(manifests.join("static.json"), build_pod("static", &[]).to_string()).expect("a manifest");
    cluster.wait_for(120, "pod static-skiff-node", ".status.phase", |phase| phase == "Running");

    let hash =
        read_field(cluster, "pod static-skiff-node", r".metadata.annotations.kubernetes\.io/config\.mirror");
    let directories = cluster.kubectl(&format!("exec agent -- busybox find {HOST_PODS} -maxdepth 1 -type d"));
    assert!(directories.lines().any(|path| path == format!("{HOST_PODS}/{hash}")), "{hash}: {directories}");
}

/// Velero's agent finds a volume by a pattern, and gives it to another pod as a hostPath.
fn check_volumes_can_be_restored(cluster: &Cluster) {
    let uid = read_field(cluster, "pod app", ".metadata.uid");
    let volume = read_field(cluster, "pvc data", ".spec.volumeName");
    assert_eq!(
        read_field(cluster, &format!("pv {volume}"), ".spec.hostPath"),
        "",
        "Velero skips such volumes"
    );

    let sources = [("/data", volume.as_str()), ("/scratch", "volume-1")].map(|(mount_path, name)| {
        let found =
            cluster.kubectl(&format!("exec agent -- sh -c 'ls -d {HOST_PODS}/{uid}/volumes/*/{name}'"));
        assert_eq!(found.lines().count(), 1, "{found}");
        (mount_path, host_path(&found.replace(HOST_PODS, "/var/lib/kubelet/pods")))
    });
    run_pod(cluster, "mover", &sources);

    cluster.kubectl("exec mover -- sh -c 'echo one >/data/file && echo two >/scratch/file'");
    cluster.kubectl("delete pod mover --timeout=90s");
    assert_eq!(cluster.kubectl("exec app -- cat /data/file /scratch/file"), "one\ntwo");
}
