//! Volumes on real mounts: image volumes from containerd, and subPaths under symlink races.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use host::mount::{LinuxMounts, Mounts, bind_beneath};
use managed_runtime::containerd::Layout;
use offload::PathExt;
use serde_json::json;

use crate::machine::{IMAGE, Machine, is_ready};
use crate::pods::{FOREVER, shell};
use crate::sandbox::{block_on, command, data_dir, isolated};

#[test]
fn image_volumes_are_read_only() {
    isolated("volumes::image_volumes_are_read_only", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.start();
            let script = format!(
                "cat /whole/bin/busybox | busybox cmp - /bin/busybox && busybox cmp /part/busybox /bin/busybox || exit 3
                 touch /whole/new 2>/dev/null && exit 4; touch /part/new 2>/dev/null && exit 5
                 /whole/bin/busybox true || exit 6; touch /dev/shm/checked || exit 7; {FOREVER}"
            );
            let mut container = shell(&script);
            // Without a probe, the pod would be ready before its checks have run.
            container["readinessProbe"] =
                json!({"exec": {"command": ["test", "-e", "/dev/shm/checked"]}, "periodSeconds": 1});
            container["volumeMounts"] = json!([
                {"name": "image", "mountPath": "/whole"}, {"name": "image", "mountPath": "/part", "subPath": "bin"},
            ]);
            let path = machine.pod(
                "reader",
                json!({"containers": [container], "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
                "volumes": [{"name": "image", "image": {"reference": IMAGE, "pullPolicy": "Never"}}]}),
            );
            let status = machine
                .status(&path, "ready or over", |status| is_ready(status) || status["phase"] == "Failed")
                .await;
            assert!(is_ready(&status), "{status:#}");
            // The built-in runtime mounts image volumes itself, without a view that the kubelet must release.
            let assert_views = |expected: usize| {
                if !machine.config.runs_builtin_runtime() {
                    let listed = snapshots(&data);
                    assert_eq!(
                        listed.lines().filter(|line| line.contains("volume-")).count(),
                        expected,
                        "{listed}"
                    );
                }
            };
            assert_views(1);
            machine.api.delete_pod(&path, 1);
            machine.gone(&path).await;
            assert_views(0);
            machine.end().await;
        });
    });
}

#[test]
fn projected_volumes_take_nested_mounts_and_unclean_paths() {
    isolated("volumes::projected_volumes_take_nested_mounts_and_unclean_paths", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let mut machine = Machine::new(&data);
            machine.start();
            machine.api.put("namespaces/default/configmaps/files", json!({"data": {"a": "1", "b": "2"}}));
            let mut container = shell("[ $(cat /c/a /c/x/b /c/in/deep/b /file /c/replaced) = 12212 ]");
            container["volumeMounts"] = json!([
                {"name": "items", "mountPath": "/c"},
                {"name": "whole", "mountPath": "/c/in/deep/"},
                {"name": "whole", "mountPath": "/file", "subPath": "a/"},
                {"name": "whole", "mountPath": "/c/replaced", "subPath": "b"},
            ]);
            let items = [("a", "./a"), ("b", "x//b/"), ("a", "replaced")];
            let items = items.map(|(key, path)| json!({"key": key, "path": path}));
            let volumes = json!([
                {"name": "items", "configMap": {"name": "files", "items": items}},
                {"name": "whole", "configMap": {"name": "files"}},
            ]);
            let spec = json!({"containers": [container], "restartPolicy": "Never", "volumes": volumes});
            let path = machine.pod("reader", spec);
            let is_over =
                |status: &serde_json::Value| status["phase"] == "Succeeded" || status["phase"] == "Failed";
            let status = machine.status(&path, "over", is_over).await;
            assert_eq!(status["phase"], "Succeeded", "{status:#}");
            machine.api.delete_pod(&path, 1);
            machine.gone(&path).await;
            machine.end().await;
        });
    });
}

/// containerd's snapshots, as `ctr` lists them.
fn snapshots(data: &Path) -> String {
    let layout = Layout::under(data);
    let root = std::fs::read_dir(layout.directory.join("root")).expect("containerd's files");
    let names = root.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut text = String::new();
    for name in names {
        let Some(snapshotter) = name.strip_prefix("io.containerd.snapshotter.v1.") else { continue };
        let output = command("ctr")
            .args(["--address", &layout.socket.to_string_lossy(), "--namespace", "k8s.io", "snapshots"])
            .args(["--snapshotter", snapshotter, "list"])
            .output()
            .expect("ctr runs");
        text.push_str(&String::from_utf8_lossy(&output.stdout));
    }
    text
}

#[test]
fn a_hundred_layers_are_shown_as_one() {
    isolated("volumes::a_hundred_layers_are_shown_as_one", || {
        let (_guard, data) = data_dir();
        // As long as containerd's own paths can get.
        let root = data.join("a".repeat(100)).join("snapshots");
        let layers: Vec<_> = (0..100).map(|number| root.join(number.to_string()).join("fs")).collect();
        for (number, layer) in layers.iter().enumerate() {
            std::fs::create_dir_all(layer).expect("a layer");
            std::fs::write(layer.join("top"), number.to_string()).expect("a file in all of them");
            std::fs::write(layer.join(format!("own-{number}")), "").expect("a file of its own");
        }
        for shown in [&layers[..], &layers[..1]] {
            let at = data.join(format!("at-{}", shown.len()));
            std::fs::create_dir(&at).expect("a directory");
            LinuxMounts.layers(shown, &at).expect("mounted");
            assert_eq!(
                std::fs::read_to_string(at.join("top")).expect("a file"),
                "0",
                "the first hides the others"
            );
            assert_eq!(std::fs::read_dir(&at).expect("it is there").count(), shown.len() + 1);
            let error = std::fs::write(at.join("new"), "").expect_err("read only");
            assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
            LinuxMounts.unmount(&at).expect("unmounted");
        }
    });
}

/// The minimum number of symlink swaps, the number of mounts meanwhile, and the number of pods.
const SWAPS: u32 = 10_000;
const MOUNTS: u32 = 500;
const PODS: u32 = 4;

/// A volume with the directories `part` and `steady`, and secret files beside the volume; all files have the same names.
fn guarded_volume(data: &Path) -> std::path::PathBuf {
    for (directory, word) in [("volume/part", "inside"), ("volume/steady", "inside"), ("outside", "secret")] {
        let directory = data.join(directory);
        std::fs::create_dir_all(&directory).expect("a folder");
        std::fs::write(directory.join("file"), word).expect("a file");
    }
    data.join("volume")
}

/// Atomically swaps `part` with symlinks that lead out of the volume until `ended`, and counts the swaps.
#[expect(clippy::disallowed_methods, reason = "pods need a processor, too")]
fn swap(volume: &Path, pause: Duration, ended: &AtomicBool, swaps: &AtomicU32) {
    let outside = volume.with_file_name("outside");
    let through_root = Path::new("/proc/self/root").join(outside.strip_prefix("/").expect("absolute"));
    let part = volume.join("part");
    let link = volume.join("link");
    let exchange = || {
        let here = rustix::fs::CWD;
        let flags = rustix::fs::RenameFlags::EXCHANGE;
        rustix::fs::renameat_with(here, &part, here, &link, flags).expect("swapped");
        swaps.fetch_add(1, Ordering::Relaxed);
        if !pause.is_zero() {
            std::thread::sleep(pause);
        }
    };
    for target in [outside.as_path(), Path::new("../outside"), &through_root].iter().cycle() {
        std::os::unix::fs::symlink(target, &link).expect("a link");
        for _ in 0..50 {
            exchange();
        }
        std::fs::remove_file(&link).expect("the link is back");
        if ended.load(Ordering::Relaxed) {
            return;
        }
    }
}

/// Runs `body` while links are swapped in. Afterwards nothing was written outside either.
fn while_swapping(volume: &Path, pause: Duration, body: impl FnOnce(&AtomicU32)) {
    let ended = AtomicBool::new(false);
    let swaps = AtomicU32::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| swap(volume, pause, &ended, &swaps));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| body(&swaps)));
        ended.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    assert!(swaps.load(Ordering::Relaxed) >= SWAPS, "{swaps:?} swaps");
    let outside = std::fs::read_dir(volume.with_file_name("outside")).expect("it is there");
    assert_eq!(outside.count(), 1, "nothing was made outside");
}

#[test]
fn sub_path_mounts_resist_symlink_races() {
    isolated("volumes::sub_path_mounts_resist_symlink_races", || {
        let (_guard, data) = data_dir();
        let volume = guarded_volume(&data);
        let place = data.join("place");
        let mut mounted = 0;
        let mut refused = 0;
        while_swapping(&volume, Duration::ZERO, |swaps| {
            for part in ["part", "part/file", "part/made/below"].iter().cycle() {
                if mounted + refused >= MOUNTS && swaps.load(Ordering::Relaxed) >= SWAPS {
                    break;
                }
                // An existing link is rejected at once; the race needs one that appears midway.
                if volume.join("part").is_link() {
                    continue;
                }
                if bind_beneath(&LinuxMounts, &volume, Path::new(part), &place).is_err() {
                    refused += 1;
                    continue;
                }
                mounted += 1;
                let file = if place.is_directory() { place.join("file") } else { place.clone() };
                match std::fs::read_to_string(&file) {
                    Ok(seen) => assert_eq!(seen, "inside", "{part}"),
                    Err(error) => assert_eq!(*part, "part/made/below", "{error}"),
                }
            }
        });
        println!("{mounted} mounted, {refused} refused");
        assert!(mounted > 20 && refused > 20, "{mounted} mounted, {refused} refused: there was no race");
        LinuxMounts.unmount(&place).expect("the last one is there");
    });
}

#[test]
fn starting_pods_resist_symlink_races() {
    isolated("volumes::starting_pods_resist_symlink_races", || {
        let (_guard, data) = data_dir();
        let volume = guarded_volume(&data);
        // The number of swaps while a few pods start depends on the machine.
        while_swapping(&volume, Duration::from_micros(20), |swaps| {
            loop {
                block_on(pods_read(&data, &volume));
                if swaps.load(Ordering::Relaxed) >= SWAPS {
                    break;
                }
            }
        });
    });
}

/// Each pod reads the file in its subPath, or fails because the subPath does not exist.
async fn pods_read(data: &Path, volume: &Path) {
    let mut machine = Machine::new(data);
    machine.start();
    let mut container = shell("cat /part/file >/dev/termination-log");
    container["volumeMounts"] = json!([{"name": "volume", "mountPath": "/part", "subPath": "part"}]);
    let spec = json!({"containers": [container], "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "volume", "hostPath": {"path": volume, "type": "Directory"}}]});
    let pods: Vec<_> =
        (0..PODS).map(|number| machine.pod(&format!("reader-{number}"), spec.clone())).collect();

    // Each of those may lose its race. One whose subPath is never swapped shows that nothing else gets them refused.
    let mut steady_spec = spec;
    steady_spec["containers"][0]["volumeMounts"][0]["subPath"] = json!("steady");
    let steady = machine.pod("steady-reader", steady_spec);
    let status = machine.status(&steady, "succeeded", |status| status["phase"] == "Succeeded").await;
    assert_eq!(status["containerStatuses"][0]["state"]["terminated"]["message"], "inside", "{status:#}");
    machine.api.delete_pod(&steady, 1);
    machine.gone(&steady).await;

    for path in &pods {
        let state = |status: &serde_json::Value, path: &str| {
            status.pointer(&format!("/containerStatuses/0/state/{path}")).cloned()
        };
        let waits = |status: &serde_json::Value| state(status, "waiting/message");
        let is_reported = |status: &serde_json::Value| {
            waits(status).is_some_and(|words| words.to_string().contains("failed to prepare subPath"))
        };
        let has_read = |status: &serde_json::Value| state(status, "terminated").is_some();
        let status =
            machine.status(path, "over or refused", |status| has_read(status) || is_reported(status)).await;
        if has_read(&status) {
            assert_eq!(state(&status, "terminated/message"), Some(json!("inside")), "{status:#}");
        }
        machine.api.delete_pod(path, 1);
    }
    for path in &pods {
        machine.gone(path).await;
    }
    machine.end().await;
}
