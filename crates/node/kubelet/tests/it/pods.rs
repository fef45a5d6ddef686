//! Pods in real containers.

use std::time::Duration;

use host::cgroup::{Hierarchy, Limits};
use serde_json::{Value, json};

use crate::machine::{IMAGE, Machine, busybox, is_ready, restarts, until, within};
use crate::sandbox::{block_on, data_dir, isolated};

/// A container that runs a script.
pub fn shell(script: &str) -> Value {
    json!({"name": "main", "image": IMAGE, "imagePullPolicy": "IfNotPresent",
        "command": ["/bin/sh", "-c", script], "terminationMessagePath": "/dev/termination-log",
        "terminationMessagePolicy": "File"})
}

#[test]
fn a_pod_is_run_configured_probed_healed_and_removed() {
    isolated("pods::a_pod_is_run_configured_probed_healed_and_removed", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.api.put(
                "namespaces/default/configmaps/page",
                json!({"data": {"index.html": "hello", "COLOR": "red"}}),
            );
            machine.start();
            assert_eq!(machine.node_ready(true).await, "kubelet is posting ready status");
            let mut container = shell("echo $COLOR $POD_IP; exec httpd -f -p 8080 -h /page");
            container["env"] = json!([
                {"name": "COLOR", "valueFrom": {"configMapKeyRef": {"name": "page", "key": "COLOR"}}},
                {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            ]);
            container["volumeMounts"] = json!([{"name": "page", "mountPath": "/page"}]);
            container["readinessProbe"] =
                json!({"httpGet": {"port": 8080, "path": "/index.html"}, "periodSeconds": 1});
            let amounts = json!({"memory": "64Mi", "cpu": "500m"});
            container["resources"] = json!({"limits": amounts, "requests": amounts});
            let path = machine.pod(
                "web",
                json!({
                    "containers": [container], "terminationGracePeriodSeconds": 1,
                    "volumes": [{"name": "page", "configMap": {"name": "page"}}],
                }),
            );
            let status = machine.status(&path, "ready", is_ready).await;
            let ip = status["podIP"].as_str().expect("an address").to_owned();
            assert!(ip.starts_with("10.42.0."), "{ip}");
            assert_eq!((restarts(&status), &status["qosClass"]), (0, &json!("Guaranteed")));

            machine.api.put(
                "namespaces/default/configmaps/page",
                json!({"data": {"index.html": "bye", "COLOR": "red"}}),
            );
            within(fetch_until(&ip, "bye"), "the new page").await;

            kill_container(&status);
            let healed =
                machine.status(&path, "healed", |status| is_ready(status) && restarts(status) == 1).await;
            assert_eq!(healed["podIP"], json!(ip), "the same sandbox");
            let ended = healed.pointer("/containerStatuses/0/lastState/terminated").expect("how it ended");
            assert_eq!(ended["exitCode"], 137);

            forget_a_process(&machine, &path);
            machine.api.delete_pod(&path, 1);
            machine.gone(&path).await;
            let left = || std::fs::read_dir(data.join("agent/pods")).expect("it is there").count();
            until("nothing is left of it", || left() == 0).await;
            for reason in ["Pulled", "Created", "Started", "Killing"] {
                assert!(
                    machine.events().iter().any(|event| event.contains(reason)),
                    "{reason}: {:#?}",
                    machine.events()
                );
            }
            machine.end().await;
        });
    });
}

/// Starts a process that the runtime does not know in a Guaranteed pod's cgroup, as a runtime killed during creation
/// leaves one.
fn forget_a_process(machine: &Machine, path: &str) {
    let pod = machine.api.get(path).expect("a pod");
    let uid = pod["metadata"]["uid"].as_str().expect("a uid");
    let group = format!("{}/kubepods/pod{uid}/forgotten", machine.config.cgroup_root);
    let hierarchy = Hierarchy::detect().expect("cgroups");
    hierarchy.apply(&group, &Limits::default()).expect("a cgroup");
    let root = match &hierarchy {
        Hierarchy::V1(controllers) => &controllers["memory"],
        Hierarchy::V2(root) => root,
    };
    let line = format!("echo $$ >{}{group}/cgroup.procs; sleep 1000 >/dev/null 2>&1 &", root.display());
    crate::sandbox::run("sh", &["-c", &line]);
}

/// A script that runs until SIGTERM, and then exits quickly.
pub const FOREVER: &str = "trap 'exit 0' TERM; while :; do sleep 1000 & wait $!; done";

#[test]
fn a_restarted_kubelet_adopts_pods_and_removes_orphans() {
    isolated("pods::a_restarted_kubelet_adopts_pods_and_removes_orphans", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.start();
            let spec = json!({"containers": [shell(FOREVER)], "terminationGracePeriodSeconds": 5});
            let kept = machine.pod("kept", spec.clone());
            let lost = machine.pod("lost", spec);
            let before = machine.status(&kept, "ready", is_ready).await;
            kill_container(&before);
            let before =
                machine.status(&kept, "healed", |status| is_ready(status) && restarts(status) == 1).await;
            let of_lost = machine.status(&lost, "ready", is_ready).await;
            let pid = pid_of(container_id(&before));

            machine.stop().await;
            assert_eq!(pid_of(container_id(&before)), pid, "the kubelet's exit had no effect");
            machine.api.delete_pod(&lost, 0);
            machine.api.set_away(true);
            let writes = machine.api.history(&kept).len();
            machine.start();
            within(responds(machine.runtime()), "the runtime").await;
            until("the kubelet saw that the API server is unreachable", || machine.api.refused() > 5).await;
            assert!(find_pid(container_id(&of_lost)).is_some(), "it keeps running without the API server");

            machine.api.set_away(false);
            until("the forgotten pod ends", || find_pid(container_id(&of_lost)).is_none()).await;
            until("its directory is gone", || {
                std::fs::read_dir(data.join("agent/pods")).expect("it is there").count() == 1
            })
            .await;
            assert_eq!(pid_of(container_id(&before)), pid, "the same process as before");
            let after = machine.api.get(&kept).expect("it is there");
            assert_eq!((restarts(&after["status"]), is_ready(&after["status"])), (1, true));
            let unready =
                machine.api.history(&kept).into_iter().skip(writes).any(|pod| !is_ready(&pod["status"]));
            assert!(!unready, "it never left its services");
            machine.api.delete_pod(&kept, 1);
            machine.gone(&kept).await;
            machine.end().await;
        });
    });
}

#[test]
fn containers_restart_without_the_control_plane() {
    isolated("pods::containers_restart_without_the_control_plane", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.api.put("namespaces/default/secrets/key", json!({"data": {"word": "c2VzYW1l"}}));
            machine.start();
            let mut container = shell(&format!("echo said $WORD; {FOREVER}"));
            container["env"] =
                json!([{"name": "WORD", "valueFrom": {"secretKeyRef": {"name": "key", "key": "word"}}}]);
            let path =
                machine.pod("app", json!({"containers": [container], "terminationGracePeriodSeconds": 1}));
            let before = machine.status(&path, "ready", is_ready).await;

            machine.api.set_away(true);
            kill_container(&before);
            let uid = machine.api.get(&path).expect("it is there")["metadata"]["uid"].clone();
            let log =
                data.join(format!("agent/pod-logs/default_app_{}/main/1.log", uid.as_str().expect("text")));
            until("it was started again", || {
                std::fs::read_to_string(&log).is_ok_and(|log| log.contains("said sesame"))
            })
            .await;
            assert_eq!(
                restarts(&machine.api.get(&path).expect("it is there")["status"]),
                0,
                "the status could not be reported"
            );

            // The node controller marks a silent node as lost. The kubelet corrects that at once.
            let node = "nodes/node-1";
            let ready = |node: Option<&Value>| {
                let conditions = node?["status"]["conditions"].as_array()?;
                let ready = conditions.iter().find(|condition| condition["type"] == "Ready")?;
                Some(ready["status"] == "True")
            };
            let mut lost = machine.api.get(node).expect("it is registered");
            for condition in lost["status"]["conditions"].as_array_mut().expect("conditions") {
                condition["status"] = json!("Unknown");
            }
            machine.api.put(node, lost);
            assert_eq!(ready(machine.api.get(node).as_ref()), Some(false));

            machine.api.set_away(false);
            machine.status(&path, "told", |status| restarts(status) == 1 && is_ready(status)).await;
            machine.api.until(node, "ready again", |node| ready(node).filter(|ready| *ready)).await;
            machine.api.delete_pod(&path, 1);
            machine.gone(&path).await;
            machine.end().await;
        });
    });
}

#[test]
fn a_runtime_restart_loses_no_pod() {
    isolated("pods::a_runtime_restart_loses_no_pod", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.start();
            let path = machine
                .pod("app", json!({"containers": [shell(FOREVER)], "terminationGracePeriodSeconds": 5}));
            let before = machine.status(&path, "ready", is_ready).await;
            let pid = pid_of(container_id(&before));
            machine.stop().await;

            let check_with = |machine: &Machine, endpoint: Option<&str>| {
                let mut config = machine.config.clone();
                config.runtime_endpoint = endpoint.map(Into::into);
                kubelet::check_host(&config).map_err(|error| error.to_string())
            };
            let refusal = check_with(&machine, Some("/run/other.sock")).expect_err("the pod would run twice");
            assert!(refusal.contains("has containers. Run `skiff stop"), "{refusal}");

            // The same daemon as an external runtime, which the kubelet does not restart.
            let runtime = managed_runtime::lookup::daemon_of(machine.config.runtime_kind, &data);
            machine.config.runtime_endpoint = Some(runtime.socket.clone());
            machine.start();
            machine.node_ready(true).await;
            let process = host::process::Identity::read(&runtime.pid_file).expect("it was noted");
            let arguments = process.arguments();
            process.kill().expect("killed");
            within(process.exited(), "its end").await.expect("gone");
            let words = machine.node_ready(false).await;
            assert!(words.starts_with("container runtime is down"), "{words}");
            assert_eq!(pid_of(container_id(&before)), pid);
            host::process::Daemon::new(&arguments[0], runtime.log_file)
                .args(&arguments[1..])
                .spawn()
                .expect("started");
            assert_eq!(machine.node_ready(true).await, "kubelet is posting ready status");
            assert_eq!(pid_of(container_id(&before)), pid, "the same process as before");
            let after = machine.api.get(&path).expect("it is there");
            assert_eq!((restarts(&after["status"]), is_ready(&after["status"])), (0, true));

            let refusal = check_with(&machine, Some("/run/other.sock")).expect_err("the pod would run twice");
            assert!(refusal.contains("rmp --all --force"), "{refusal}");
            check_with(&machine, None).expect("it is the same daemon");

            kill_container(&before);
            machine.status(&path, "healed", |status| restarts(status) == 1 && is_ready(status)).await;
            machine.api.delete_pod(&path, 1);
            machine.gone(&path).await;
            machine.end().await;
        });
    });
}

#[test]
fn containerd_1_7_works_as_our_own_and_as_an_external_runtime() {
    isolated("pods::containerd_1_7_works_as_our_own_and_as_an_external_runtime", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.prefer(&["containerd-1.7/usr/bin"]);
            machine.start();
            let path = machine.pod("app", json!({"containers": [shell(FOREVER)]}));
            let before = machine.status(&path, "ready", is_ready).await;
            let version = machine.runtime().version(Default::default()).await.expect("it responds");
            assert!(version.runtime_version.starts_with("1.7."), "{version:?}");
            machine.stop().await;

            let layout = managed_runtime::containerd::Layout::under(&data);
            let network = layout.cni_config.join("10-skiff.conflist");
            std::fs::remove_file(&network).expect("it was written");
            std::fs::write(data.join("agent/images/later.tar"), busybox("test.local/later:1"))
                .expect("an archive");
            machine.config.runtime_endpoint = Some(layout.socket);
            let relists_before = relists();
            machine.start();
            until("the CNI configuration is written", || network.exists()).await;
            until("the kubelet has subscribed to events", || relists() > relists_before).await;
            skip_frequent_relisting().await;
            // From here on only an event reveals an exit. 1.7 would send a CRI event to the stream of the first kubelet.
            kill_container(&before);
            machine.status(&path, "healed", |status| restarts(status) == 1 && is_ready(status)).await;

            let mut container = shell(FOREVER);
            (container["image"], container["imagePullPolicy"]) =
                (json!("test.local/later:1"), json!("Never"));
            let later = machine.pod("later", json!({"containers": [container]}));
            machine.status(&later, "ready", is_ready).await;
            for path in [path, later] {
                machine.api.delete_pod(&path, 1);
                machine.gone(&path).await;
            }
            machine.end().await;
        });
    });
}

/// How many PLEG relists the kubelets of this process have finished.
fn relists() -> f64 {
    let page = instrumentation::Component::Kubelet.page("test").text();
    let line = page.lines().find(|line| line.starts_with("kubelet_pleg_relist_duration_seconds_count"));
    let (_, count) = line.and_then(|line| line.rsplit_once(' ')).expect("the metric exists");
    count.parse().expect("a number")
}

/// Advances virtual time past the 10 s after subscribing in which PLEG relists every second, and awaits the last relist.
async fn skip_frequent_relisting() {
    let before = relists();
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(11)).await;
    tokio::time::resume();
    until("the last frequent relist", || relists() > before).await;
}

async fn responds(client: cri::Client) {
    while client.version(cri::messages::VersionRequest::default()).await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub fn container_id(status: &Value) -> &str {
    status.pointer("/containerStatuses/0/containerID").and_then(Value::as_str).expect("an id")
}

/// Kills a container's process as the OOM killer would.
pub fn kill_container(status: &Value) {
    kill_process_of(container_id(status));
}

/// Kills the first process of a container or sandbox.
pub fn kill_process_of(id: &str) {
    signal_process_of(id, "KILL");
}

/// Signals the first process of a container or sandbox.
pub fn signal_process_of(id: &str, signal: &str) {
    crate::sandbox::run("kill", &["-s", signal, &pid_of(id).to_string()]);
}

pub fn pid_of(id: &str) -> i32 {
    find_pid(id).unwrap_or_else(|| panic!("no process of {id}"))
}

/// The first process of a container, by the name of its cgroup.
fn find_pid(id: &str) -> Option<i32> {
    let id = id.rsplit('/').next().expect("an id");
    let mut found: Vec<i32> = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("proc").flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else { continue };
        let cgroup = std::fs::read_to_string(entry.path().join("cgroup")).unwrap_or_default();
        // CRI-O's monitor process has the ID in its cgroup's name too.
        if cgroup.contains(id) && !cgroup.contains("conmon") {
            found.push(pid);
        }
    }
    found.into_iter().min()
}

async fn fetch_until(ip: &str, text: &str) {
    loop {
        if fetch(ip).await.is_ok_and(|page| page.ends_with(text)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn fetch(ip: &str) -> std::io::Result<String> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = tokio::net::TcpStream::connect((ip, 8080)).await?;
    stream.write_all(b"GET /index.html HTTP/1.0\r\n\r\n").await?;
    let mut page = String::new();
    stream.read_to_string(&mut page).await?;
    Ok(page)
}
