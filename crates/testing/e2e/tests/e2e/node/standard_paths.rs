//! The paths of upstream's kubelet and containerd, as add-ons and programs on the host use them.

use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::runtime::{Runtime, TASKS};

const CNI_FILE: &str = "/etc/cni/net.d/10-skiff.conflist";
/// Longhorn's search: by the first argument of each process.
const FIND_KUBELET: &str = "pgrep --list-full --full '^kubelet ' | cut -d ' ' -f 2-";

/// Like a service mesh's plugin: it logs the pod that it is chained for, and passes the result on.
const CHAINED_PLUGIN: &str = r#"#!/usr/bin/python3
import json, os, sys
result = json.load(sys.stdin).get("prevResult") or sys.exit()
with open("/opt/cni/calls", "a") as log:
    print(os.environ["CNI_COMMAND"], os.environ["CNI_NETNS"], result["ips"][0]["address"], file=log)
print(json.dumps(result))
"#;

/// Like Multus: it runs the default network's plugins from /opt/cni/bin, and adds an interface.
const DELEGATING_PLUGIN: &str = r#"#!/usr/bin/python3
import json, os, subprocess
if os.environ["CNI_COMMAND"] == "ADD":
    subprocess.run("nsenter --net=$CNI_NETNS ip link add net1 type bridge", shell=True, check=True)
network = json.load(open("/etc/cni/net.d/10-skiff.conflist"))
os.environ["CNI_PATH"] = "/opt/cni/bin"
for plugin in network.pop("plugins"):
    result = subprocess.check_output("/opt/cni/bin/" + plugin["type"], input=json.dumps(plugin | network), text=True)
    network["prevResult"] = json.loads(result or "null")
print(result)
"#;

/// A running pod with each volume at `/NAME`. Returns its UID.
fn run_pod(cluster: &Cluster, name: &str, volumes: &[Value], security_context: &Value) -> String {
    let mount = |volume: &Value| {
        let name = volume["name"].as_str().expect("a name");
        let propagation = if security_context["privileged"] == true { "Bidirectional" } else { "None" };
        json!({"name": name, "mountPath": format!("/{name}"), "mountPropagation": propagation})
    };
    let container = json!({
        "name": "main", "image": "skiff.local/busybox:1.35", "command": ["sleep", "9999"],
        "volumeMounts": volumes.iter().map(mount).collect::<Vec<_>>(), "securityContext": security_context,
    });
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes});

    cluster.api().wait_until_created::<ServiceAccount>("default");
    cluster.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string(),
    );
    cluster.wait_for(120, &format!("pod {name}"), ".status.phase", |phase| phase == "Running");
    cluster.kubectl(&format!("get pod {name} -o jsonpath={{.metadata.uid}}"))
}

fn host_path(name: &str, path: &str) -> Value {
    json!({"name": name, "hostPath": {"path": path}})
}

/// A pod with the local PersistentVolume `data`, which has the same name in the pod. Returns the pod's UID and the directory.
fn run_pod_with_local_volume(cluster: &Cluster) -> (String, String) {
    let disk = cluster.state().join("disk").display().to_string();
    cluster.inside(&format!("mkdir -p {disk}/inner && echo precious >{disk}/file"));
    cluster.apply(&format!(
        "apiVersion: v1\nkind: PersistentVolume\nmetadata: {{name: data}}\nspec: {{capacity: {{storage: 1Mi}}, \
         accessModes: [ReadWriteOnce], local: {{path: {disk}}}, \
         nodeAffinity: {{required: {{nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/os, operator: Exists}}]}}]}}}}}}\n\
         ---\n{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: claim}}, spec: {{storageClassName: '', \
         accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}"
    ));
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "claim"}});
    (run_pod(cluster, "app", &[volume], &json!({})), disk)
}

fn stop_and_uninstall(cluster: &Cluster) {
    // The host's installation is not this machine's.
    cluster.inside("for own in /etc/systemd /etc/skiff /usr/local/bin; do [ ! -d $own ] || mount -t tmpfs own $own; done");
    let flags = format!("--data-dir {} --cgroup-root /skiff-{}", cluster.data().display(), cluster.name());
    cluster.inside(&format!("timeout 200 {} stop --grace-period 1 {flags}", binary().display()));
    assert_eq!(cluster.inside("ls /var/lib/kubelet/pods"), "");
    cluster.inside(&format!("timeout 200 {} uninstall {flags}", binary().display()));
}

#[test]
fn the_host_and_pods_share_the_kubelets_root() {
    let cluster = Cluster::machine("kubelet-root", Form::Server).with_runtime(Runtime::Builtin);
    cluster.inside(r#"mkdir /var/lib/kubelet/seccomp && echo '{"defaultAction": "SCMP_ACT_ALLOW"}' >/var/lib/kubelet/seccomp/all"#);
    cluster.begin();
    run_pod(&cluster, "driver", &[host_path("kubelet", "/var/lib/kubelet")], &json!({"privileged": true}));
    run_pod(
        &cluster,
        "confined",
        &[],
        &json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "all"}}),
    );
    let (uid, disk) = run_pod_with_local_volume(&cluster);

    let entries = "device-plugins\nplugins\nplugins_registry\npod-resources\npods\nseccomp";
    assert_eq!(cluster.kubectl("exec driver -- ls /kubelet"), entries);
    cluster.inside("test -S /var/lib/kubelet/device-plugins/kubelet.sock -a -S /var/lib/kubelet/pod-resources/kubelet.sock");
    until(30, "Longhorn finds the kubelet", || {
        cluster.inside(FIND_KUBELET) == "kubelet --root-dir=/var/lib/kubelet"
    });

    // Velero needs exactly one match.
    let volume = format!("pods/{uid}/volumes/*/data");
    assert_eq!(cluster.inside(&format!("cat /var/lib/kubelet/{volume}/file")), "precious");
    assert_eq!(cluster.kubectl(&format!("exec driver -- sh -c 'cat /kubelet/{volume}/file'")), "precious");

    // Some drivers mount in the host's namespace, and unmount in their own.
    let staged = "/var/lib/kubelet/plugins/staged";
    let documented = cluster.data().join("agent/plugins/staged");
    cluster.inside(&format!(
        "mkdir {staged} && mount -t tmpfs volume {staged} && mountpoint {}",
        documented.display()
    ));
    cluster.kubectl("exec driver -- busybox umount /kubelet/plugins/staged");
    cluster.inside(&format!("rmdir {staged}"));

    cluster.inside(&format!("mount -t tmpfs mine {disk}/inner"));
    cluster.kubectl("delete pod app --timeout=90s");
    until(60, "the pod's directory is gone", || !cluster.data().join("agent/pods").join(&uid).exists());
    cluster.inside(&format!("mountpoint {disk}/inner && test -s {disk}/file"));

    cluster.inside("echo mine >/etc/cni/net.d/README");
    stop_and_uninstall(&cluster);
    assert_eq!(cluster.inside("ls /var/lib/kubelet; ls /etc/cni/net.d; ls /run/netns"), "seccomp\nREADME");
    until(30, "the marker process is gone", || cluster.inside(FIND_KUBELET).is_empty());
}

#[test]
fn another_kubelets_paths_are_left_alone_and_taken_once_they_are_free() {
    let cluster = Cluster::machine("other-kubelet", Form::Server).with_runtime(Runtime::Builtin);
    cluster.inside(
        "mkdir -p /var/lib/kubelet/pods/other /etc/cni/net.d && echo {} >/etc/cni/net.d/05-other.conf",
    );
    let listing = "find /var/lib/kubelet /etc/cni -ls";
    let before = cluster.inside(listing);
    cluster.begin();

    let (uid, _) = run_pod_with_local_volume(&cluster);
    run_pod(
        &cluster,
        "agent",
        &[host_path("kubelet", "/var/lib/kubelet"), host_path("cni", "/etc/cni/net.d")],
        &json!({}),
    );
    let file = format!("pods/{uid}/volumes/*/data/file");
    cluster.kubectl(&format!(
        "exec agent -- sh -c 'mkdir /kubelet/state && cat /kubelet/{file} >/kubelet/state/file'"
    ));
    until(60, "the pod is told where the CNI configuration is", || {
        cluster.kubectl("get events --field-selector reason=CNIDirectory").contains("agent/cni/net.d")
    });
    assert_eq!(cluster.inside(listing), before);
    assert_eq!(cluster.inside(FIND_KUBELET), "");

    // Now the pod's directory is as an earlier release left it, and the paths are free.
    let containers = cluster.inside(TASKS);
    cluster.inside("pkill -STOP --full '[s]kiff agent'");
    cluster.inside(&format!(
        "cd {}/agent/pods/{uid} && umount volumes/*/data && mv volume-claims volumes/kubernetes.io~claim && \
         rm -r /var/lib/kubelet/pods /etc/cni/net.d",
        cluster.data().display()
    ));
    cluster.replace_node();

    let read = format!("cat /var/lib/kubelet/{file} /var/lib/kubelet/state/file");
    until(90, "the running pod's volume is at its standard path", || {
        cluster.try_inside(&read).is_ok_and(|text| text == "precious\nprecious")
    });
    cluster
        .inside(&format!("test -s {CNI_FILE} -a -s /var/lib/kubelet/pods/{uid}/volumes/*projected/*/token"));
    assert_eq!(cluster.inside(TASKS), containers);

    // Mounts from before the standard paths are unmounted there too.
    cluster.kubectl("delete pod app --timeout=90s");
    until(60, "the pod's directory is gone", || !cluster.data().join("agent/pods").join(&uid).exists());
}

fn install_plugin(cluster: &Cluster, name: &str, script: &str) {
    let file = cluster.state().join(name);
    std::fs::write(&file, script).expect("a file");
    cluster.inside(&format!("install {} /opt/cni/bin/", file.display()));
}

fn cni_add_ons_extend_the_pod_network(name: &str, runtime: Runtime) {
    let cluster = Cluster::machine(name, Form::Server).with_runtime(runtime);
    cluster.inside("mkdir -p /opt/cni && mount -t tmpfs own /opt/cni");
    let has_no_plugins = cluster.runtime() == Runtime::Builtin;
    if has_no_plugins {
        cluster.inside("mount -t tmpfs none /usr/lib/cni");
    }
    cluster.begin();
    run_pod(&cluster, "installer", &[host_path("plugins", "/opt/cni/bin")], &json!({}));

    install_plugin(&cluster, "mesh", CHAINED_PLUGIN);
    let mut network: Value = serde_json::from_str(&cluster.inside(&format!("cat {CNI_FILE}"))).expect("JSON");
    network["plugins"].as_array_mut().expect("a list").push(json!({"type": "mesh"}));
    cluster.inside(&format!("echo '{network}' >{CNI_FILE}.new && mv {CNI_FILE}.new {CNI_FILE}"));
    cluster.replace_node();
    run_pod(&cluster, "meshed", &[], &json!({}));

    let address = cluster.wait_for(60, "pod meshed", ".status.podIP", |address| !address.is_empty()) + "/24";
    let call = cluster.inside("grep ADD /opt/cni/calls | tail -n 1");
    let namespace = call.split(' ').nth(1).expect("a namespace");
    assert!(namespace.starts_with("/var/run/netns/cni-") && call.ends_with(&address), "{call}");
    assert!(cluster.inside(&format!("nsenter --net={namespace} ip address")).contains(&address));
    cluster.kubectl("delete pod meshed --timeout=90s");
    until(60, "the plugin is undone", || {
        cluster.try_inside(&format!("grep 'DEL {namespace}' /opt/cni/calls && test ! -e {namespace}")).is_ok()
    });

    install_plugin(&cluster, "multi", DELEGATING_PLUGIN);
    cluster.inside(r#"cd /etc/cni/net.d && echo '{"cniVersion": "0.4.0", "name": "multi", "type": "multi"}' >new && mv new 00-multi.conf"#);
    // containerd notices the file a moment later, and certainly at its start.
    let daemon = cluster.process(cluster.runtime().daemon()).expect("it runs");
    cluster.kill_nine(cluster.runtime().daemon());
    cluster.wait_for_successor(cluster.runtime().daemon(), &daemon);
    run_pod(&cluster, "two-links", &[], &json!({}));
    cluster.kubectl("exec two-links -- ls /sys/class/net/eth0 /sys/class/net/net1");

    if has_no_plugins {
        cluster.apply(
            "{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: main, image: 'skiff.local/busybox:1.35', \
             command: [httpd, -f], ports: [{containerPort: 80, hostPort: 8081}]}]}}",
        );
        until(120, "the hostPort leads to the pod", || {
            cluster.try_inside(&format!("curl -s --max-time 5 {NODE}:8081")).is_ok()
        });
    }

    // Pods outlive the add-on that connected them.
    let address = cluster.wait_for(60, "pod two-links", ".status.podIP", |address| !address.is_empty());
    cluster.inside("rm /etc/cni/net.d/00-multi.conf /opt/cni/bin/multi");
    cluster.kubectl("delete pod two-links --timeout=90s");
    until(60, "its address is released", || {
        !cluster.data().join("agent/cni/addresses/skiff").join(&address).exists()
    });
}

#[test]
fn cni_add_ons_work_on_the_built_in_runtime() {
    cni_add_ons_extend_the_pod_network("cni-builtin", Runtime::Builtin);
}

#[test]
fn cni_add_ons_work_on_containerd() {
    cni_add_ons_extend_the_pod_network("cni-containerd", Runtime::Containerd);
}
