//! `nfs` volumes. A script stands in for `mount.nfs`: it binds a directory, so the test needs no NFS client in the kernel.

use std::path::Path;

use host::mount::{LinuxMounts, Mounts};
use serde_json::{Value, json};

use crate::machine::{Machine, is_ready, restarts, until};
use crate::pods::{FOREVER, kill_container, shell};
use crate::sandbox::{block_on, data_dir, isolated, run};

/// The server `down` never responds, and `liar` mounts nothing.
fn install_helper(data: &Path) {
    let script = format!(
        "#!/bin/sh\necho \"$1 $4\" >>{data}/calls\ncase $1 in down:*) exec sleep 600;; liar:*) exit;; esac\n\
         exec mount --bind \"{data}${{1#*:}}\" \"$2\"\n",
        data = data.display()
    );
    run("mount", &["-t", "tmpfs", "tmpfs", "/usr/local/sbin"]);
    host::files::write_atomic(Path::new("/usr/local/sbin/mount.nfs"), script.as_bytes(), 0o755)
        .expect("written");
}

/// A pod that appends a line to a file in its volume and to one in a subPath.
fn writer(mut volume: Value) -> Value {
    volume["name"] = json!("v");
    let mut container = shell(&format!("echo line >>/v/file && echo line >>/part/file || exit 3; {FOREVER}"));
    container["volumeMounts"] =
        json!([{"name": "v", "mountPath": "/v"}, {"name": "v", "mountPath": "/part", "subPath": "part"}]);
    json!({"containers": [container], "terminationGracePeriodSeconds": 1, "volumes": [volume]})
}

#[test]
fn exports_are_mounted_and_their_files_outlive_pods() {
    isolated("nfs::exports_are_mounted_and_their_files_outlive_pods", || {
        block_on(async {
            let (_guard, data) = data_dir();
            install_helper(&data);
            std::fs::create_dir(data.join("export")).expect("a directory");
            let lines =
                |file: &str| std::fs::read_to_string(data.join(file)).unwrap_or_default().lines().count();
            let mut machine = Machine::new(&data);
            machine.start();
            let source = |server: &str| json!({"nfs": {"server": server, "path": "/export"}});
            let hung = machine.pod("hung", writer(source("down")));
            let liar = machine.pod("liar", writer(source("liar")));
            machine.event("mount.nfs succeeded but mounted nothing").await;

            let mut spec = source("nas");
            spec["mountOptions"] = json!(["vers=4.1", "hard"]);
            machine.bound_claim("shared", spec);
            let inline = machine.pod("inline", writer(source("nas")));
            let claimed =
                machine.pod("claimed", writer(json!({"persistentVolumeClaim": {"claimName": "shared"}})));
            until("both pods write", || lines("export/file") == 2 && lines("export/part/file") == 2).await;
            let calls = std::fs::read_to_string(data.join("calls")).expect("there");
            assert!(
                calls.contains("nas:/export fg\n") && calls.contains("nas:/export vers=4.1,hard,fg\n"),
                "{calls}"
            );
            for pod in [&hung, &liar] {
                machine.api.delete_pod(pod, 1);
                machine.gone(pod).await;
            }

            // As after a reboot, the mounts are gone and the links remain. A new container must get the export again.
            let status = machine.status(&claimed, "ready", is_ready).await;
            machine.stop().await;
            host::mount::unmount_under(&LinuxMounts, &data.join("agent/pods")).expect("unmounted");
            kill_container(&status);
            machine.start();
            machine.status(&claimed, "restarted", |status| restarts(status) == 1).await;
            until("it writes to the export", || lines("export/part/file") == 3).await;

            for pod in [&inline, &claimed] {
                machine.api.delete_pod(pod, 1);
                machine.gone(pod).await;
            }
            assert_eq!(
                LinuxMounts.under(&data.join("agent/pods")).expect("the table"),
                Vec::<std::path::PathBuf>::new()
            );
            assert_eq!((lines("export/file"), lines("export/part/file")), (3, 3));
            machine.end().await;
        });
    });
}
