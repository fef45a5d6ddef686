//! `local` PersistentVolumes that the kubelet mounts: block devices, and directories with mount options.

use std::fs::File;
use std::path::Path;

use host::mount::{LinuxMounts, Mounts};
use serde_json::json;

use crate::isolation::exec;
use crate::machine::Machine;
use crate::pods::{FOREVER, shell};
use crate::sandbox::{block_on, command, data_dir, isolated, run};

/// A blank loop device, which goes away when the file and its last mount are closed.
fn loop_device(backing: &Path) -> (String, File) {
    File::create(backing).and_then(|file| file.set_len(32 << 20)).expect("a file");
    let output = command("losetup").args(["--find", "--show"]).arg(backing).output().expect("losetup runs");
    let device = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let held = File::open(&device).expect("a loop device");
    run("losetup", &["--detach", &device]);
    (device, held)
}

/// A pod with the PVC at `/data`.
fn pod_with_claim(machine: &Machine, name: &str, claim: &str) -> String {
    let mut container = shell(FOREVER);
    container["volumeMounts"] = json!([{"name": "v", "mountPath": "/data"}]);
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}});
    machine.pod(
        name,
        json!({"containers": [container], "terminationGracePeriodSeconds": 1, "volumes": [volume]}),
    )
}

#[test]
fn devices_are_formatted_once_and_mount_options_apply() {
    isolated("local::devices_are_formatted_once_and_mount_options_apply", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let (device, _held) = loop_device(&data.join("backing"));
            let directory = data.join("directory");
            std::fs::create_dir(&directory).expect("a directory");
            let mut machine = Machine::new(&data);
            machine.start();
            for (claim, path) in [("device", Path::new(&device)), ("directory", &directory)] {
                machine.bound_claim(claim, json!({"local": {"path": path}, "mountOptions": ["noexec"]}));
                let writer = pod_with_claim(&machine, "writer", claim);
                let mount =
                    exec(&machine, &writer, "echo kept >/data/file; busybox grep ' /data ' /proc/mounts")
                        .await;
                assert!(mount.contains("noexec"), "{mount}");
                let beside = pod_with_claim(&machine, "beside", claim);
                assert_eq!(exec(&machine, &beside, "cat /data/file").await, "kept");
                for pod in [&writer, &beside] {
                    machine.api.delete_pod(pod, 1);
                    machine.gone(pod).await;
                }

                let later = pod_with_claim(&machine, "later", claim);
                assert_eq!(exec(&machine, &later, "cat /data/file").await, "kept");
                machine.api.delete_pod(&later, 1);
                machine.gone(&later).await;
            }
            assert!(LinuxMounts.under(&data.join("agent/pods")).expect("the table").is_empty());
            machine.end().await;
        });
    });
}
