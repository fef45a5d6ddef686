//! The managed containerd: start, adoption, restart and the sandbox image.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Read as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use cri::messages::*;
use host::process::LinuxRunner;
use managed_runtime::ManagedRuntime;
use managed_runtime::containerd::Containerd;
use supervisor::{Reports, State, Supervisor};
use tokio_util::sync::CancellationToken;

use crate::sandbox::{block_on, command, data_dir, isolated, run, write_cni_config};

fn managed(containerd: &Containerd) -> ManagedRuntime {
    ManagedRuntime::Containerd(containerd.clone())
}

#[test]
fn a_sandbox_runs_in_our_own_containerd_and_outlives_it() {
    isolated("containerd::a_sandbox_runs_in_our_own_containerd_and_outlives_it", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let ours = Containerd::new(&data, "containerd".into(), "/usr/lib/cni".into()).expect("layout");
            write_cni_config(&ours.layout().cni_config, &data.join("cni-addresses"));
            let first = managed(&ours).ensure_running().await.expect("started");
            let again = managed(&ours).ensure_running().await.expect("adopted");
            assert_eq!(first, again, "a second start adopts the first");

            let client = cri::Client::new(&ours.layout().socket);
            ours.ensure_pause_image(&client, &LinuxRunner).await.expect("imported");
            let id = run_sandbox(&client).await;
            let status = sandbox(&client, &id).await;
            assert_eq!(status.state(), PodSandboxState::SandboxReady);
            assert!(status.network.expect("an address").ip.starts_with("10.42.0."));

            let shutdown = CancellationToken::new();
            let runtime = managed(&ours);
            let process = runtime.process();
            let supervisor = Supervisor::new(&process, &Reports::default());
            let mut state = supervisor.state();
            let supervisor = shutdown.run_until_cancelled(supervisor.keep_running());
            let watch = async {
                state.wait_for(|state| *state == State::Running(first)).await.expect("adopted");
                first.kill().expect("killed");
                first.exited().await.expect("gone");
                let second = loop {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    if client.version(VersionRequest::default()).await.is_ok() {
                        break managed(&ours).ensure_running().await.expect("it answers");
                    }
                };
                assert_ne!(first, second);
                assert_eq!(
                    sandbox(&client, &id).await.state(),
                    PodSandboxState::SandboxReady,
                    "nothing happened to it"
                );
                shutdown.cancel();
            };
            tokio::time::timeout(Duration::from_secs(60), async { tokio::join!(supervisor, watch) })
                .await
                .expect("restarted in time");
            client
                .stop_pod_sandbox(StopPodSandboxRequest { pod_sandbox_id: id.clone() })
                .await
                .expect("stopped");
            client.remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: id }).await.expect("removed");
        });
    });
}

/// As when containerd dies while it creates a sandbox.
#[test]
fn only_leaked_networks_are_released() {
    isolated("containerd::only_leaked_networks_are_released", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let ours = Containerd::new(&data, "containerd".into(), "/usr/lib/cni".into()).expect("layout");
            let addresses = ours.layout().ipam_dir();
            let namespaces = Path::new("/run/netns");
            write_cni_config(&ours.layout().cni_config, addresses.parent().expect("a folder"));
            let running = managed(&ours).ensure_running().await.expect("started");
            let client = cri::Client::new(&ours.layout().socket);
            ours.ensure_pause_image(&client, &LinuxRunner).await.expect("imported");
            let id = run_sandbox(&client).await;
            add_namespace("cni-of-another-runtime", &add_address("10.88.0.2"));
            let before = (names(&addresses), names(namespaces));
            ours.layout().daemon().stop(running).await.expect("ended");
            std::fs::write(addresses.join("10.42.0.200"), "nobody\r\neth0").expect("an address");
            add_namespace("cni-lost", &add_address("10.42.0.200"));
            managed(&ours).ensure_running().await.expect("started again");
            assert_eq!((names(&addresses), names(namespaces)), before);
            client.remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: id }).await.expect("removed");
        });
    });
}

/// As when containerd dies before it has called the CNI plugin, and the kubelet that restarts it dies too.
#[test]
fn only_abandoned_empty_namespaces_are_removed() {
    isolated("containerd::only_abandoned_empty_namespaces_are_removed", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let ours = Containerd::new(&data, "containerd".into(), "/usr/lib/cni".into()).expect("layout");
            let namespaces = Path::new("/run/netns");
            std::fs::create_dir_all(namespaces).expect("created");
            let [connected, inhabited, being_set_up, mounted_elsewhere, empty, never_mounted, new] =
                std::array::from_fn(|index| format!("cni-0a1b2c3d-0a1b-2c3d-4e5f-{index:012}"));

            add_namespace("cni-of-an-administrator", "true");
            add_namespace(&connected, "ip link add net1 up type bridge");
            add_namespace(&inhabited, "true");
            add_namespace(&being_set_up, "true");
            std::fs::write(namespaces.join(&mounted_elsewhere), "").expect("a mount point");
            let users = [
                sleep_under(&format!("nsenter --net=/run/netns/{inhabited}")),
                sleep_under(&format!("env CNI_NETNS=/var/run/netns/{being_set_up}")),
                sleep_under(&format!("unshare --mount unshare --net=/run/netns/{mounted_elsewhere}")),
            ];
            let mut kept = names(namespaces);

            add_namespace(&empty, "true");
            std::fs::write(namespaces.join(&never_mounted), "").expect("a mount point");
            managed(&ours).ensure_running().await.expect("started");
            add_namespace(&new, "true");
            kept.insert(new.into());

            // An allocation that the start has missed. Addresses are released last, so it also marks the end.
            let address = ours.layout().ipam_dir().join("10.42.0.200");
            std::fs::create_dir_all(ours.layout().ipam_dir()).expect("created");
            std::fs::write(&address, "nobody\r\neth0").expect("an address");
            run("touch", &["--date=yesterday", &address.to_string_lossy()]);
            let released = tokio::time::timeout(Duration::from_secs(60), async {
                while address.exists() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            });
            tokio::select! {
                () = ours.clean_up_leaks() => unreachable!("it runs until it is dropped"),
                released = released => released.expect("the address is released"),
            }

            assert_eq!(names(namespaces), kept);
            for mut user in users {
                user.kill().and_then(|()| user.wait()).expect("killed");
            }
        });
    });
}

fn names(directory: &Path) -> BTreeSet<OsString> {
    let entries = std::fs::read_dir(directory).expect("a directory");
    entries.map(|entry| entry.expect("an entry").file_name()).collect()
}

/// Creates a named network namespace, and runs the shell command `set_up` in it.
fn add_namespace(name: &str, set_up: &str) {
    let script =
        format!("{set_up} && touch /run/netns/{name} && mount --bind /proc/self/ns/net /run/netns/{name}");
    run("unshare", &["--net", "sh", "-c", &script]);
}

fn add_address(address: &str) -> String {
    format!("ip link add eth0 type bridge && ip address add {address}/24 dev eth0")
}

/// Starts an idle process through a command such as `env`, and returns once that has taken effect.
fn sleep_under(wrapper: &str) -> Child {
    let script = format!("exec {wrapper} sh -c 'echo; exec sleep 1000'");
    let mut child = command("sh").args(["-c", &script]).stdout(Stdio::piped()).spawn().expect("it starts");
    child.stdout.as_mut().expect("piped").read_exact(&mut [0]).expect("it has started");
    child
}

#[test]
fn only_leaked_shims_are_killed() {
    isolated("containerd::only_leaked_shims_are_killed", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let ours = Containerd::new(&data, "containerd".into(), "/usr/lib/cni".into()).expect("layout");
            write_cni_config(&ours.layout().cni_config, &data.join("cni-addresses"));
            managed(&ours).ensure_running().await.expect("started");
            let client = cri::Client::new(&ours.layout().socket);
            ours.ensure_pause_image(&client, &LinuxRunner).await.expect("imported");
            let id = run_sandbox(&client).await;
            assert_eq!(ours.kill_leaked_processes().await.expect("looked"), Vec::<String>::new());

            // It looks like a shim that containerd started but died before recording, and it has a child.
            let line = "exec -a containerd-shim-runc-v2 sh -c 'sh -c \"echo; exec sleep 1000\"; :' -namespace k8s.io -id lost -address \"$0\"";
            let address = ours.layout().socket.to_string_lossy().into_owned();
            let mut shim = command("bash");
            let mut shim =
                shim.args(["-c", line, &address]).stdout(Stdio::piped()).spawn().expect("it starts");
            // Until their exec, the shim and its child look like their parents.
            shim.stdout.as_mut().expect("piped").read_exact(&mut [0]).expect("the child has started");
            assert_eq!(ours.kill_leaked_processes().await.expect("looked"), ["lost"]);
            assert!(!shim.wait().expect("a child").success(), "it was killed");
            assert_eq!(ours.kill_leaked_processes().await.expect("looked"), Vec::<String>::new());
            assert_eq!(sandbox(&client, &id).await.state(), PodSandboxState::SandboxReady);
            client.remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: id }).await.expect("removed");
        });
    });
}

#[test]
fn a_forgotten_container_that_never_started_is_killed() {
    isolated("containerd::a_forgotten_container_that_never_started_is_killed", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let ours = Containerd::new(&data, "containerd".into(), "/usr/lib/cni".into()).expect("layout");
            managed(&ours).ensure_running().await.expect("started");

            let (forgotten, foreign) = ("a".repeat(64), "b".repeat(64));
            let bundles = [ours.layout().bundle(&forgotten), data.join(&foreign)];
            for bundle in &bundles {
                create_with_runc(bundle);
            }

            let killed = ours.kill_leaked_processes().await.expect("looked");
            for bundle in &bundles {
                runc(bundle, &["delete", "--force"]);
            }
            assert_eq!(killed, [forgotten]);
        });
    });
}

/// Creates a container whose cgroup is named after its bundle, as containerd's are.
fn create_with_runc(bundle: &Path) {
    let spec = serde_json::json!({
        "ociVersion": "1.0.2",
        "root": {"path": "rootfs"},
        "mounts": [{"destination": "/proc", "type": "proc", "source": "proc"}],
        "process": {"cwd": "/", "args": ["/true"]},
        "linux": {
            "namespaces": [{"type": "mount"}, {"type": "pid"}],
            "cgroupsPath": Path::new("/skiff-test").join(bundle.file_name().expect("a name")),
        },
    });
    std::fs::create_dir_all(bundle.join("rootfs")).expect("a directory");
    std::fs::copy("/bin/true", bundle.join("rootfs/true")).expect("a program");
    std::fs::write(bundle.join("config.json"), spec.to_string()).expect("written");

    runc(bundle, &["create"]);
}

/// Its output is not captured, because the container would keep the pipe open.
fn runc(bundle: &Path, arguments: &[&str]) {
    let status =
        command("runc").args(["--root", "state"]).args(arguments).arg("test").current_dir(bundle).status();
    assert!(status.expect("it runs").success(), "runc {arguments:?}");
}

async fn run_sandbox(client: &cri::Client) -> String {
    let metadata =
        PodSandboxMetadata { name: "a".into(), uid: "u".into(), namespace: "default".into(), attempt: 0 };
    let config = PodSandboxConfig {
        metadata: Some(metadata),
        hostname: "a".into(),
        linux: Some(LinuxPodSandboxConfig { cgroup_parent: "/skiff-test".into(), ..Default::default() }),
        ..PodSandboxConfig::default()
    };
    let request = RunPodSandboxRequest { config: Some(config), runtime_handler: String::new() };
    client.run_pod_sandbox(request).await.expect("a sandbox").pod_sandbox_id
}

async fn sandbox(client: &cri::Client, id: &str) -> PodSandboxStatus {
    let request = PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
    client.pod_sandbox_status(request).await.expect("known").status.expect("a status")
}
