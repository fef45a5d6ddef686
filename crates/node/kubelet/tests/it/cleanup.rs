//! Cleanup never deletes files that it reaches through a mount.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;

use host::files::remove::remove_tree;
use host::mount::{LinuxMounts, Mounts};
use serde_json::json;

use crate::machine::{Machine, is_ready, until};
use crate::pods::{FOREVER, shell};
use crate::sandbox::{block_on, data_dir, isolated};

#[test]
fn removal_stops_at_bind_mounts_of_the_same_file_system() {
    isolated("cleanup::removal_stops_at_bind_mounts_of_the_same_file_system", || {
        let (_guard, root) = data_dir();
        fs::create_dir(root.join("volume")).unwrap();
        fs::write(root.join("volume/table"), "rows").unwrap();
        for (source, target) in [("volume", "tree"), ("volume", "tree/a/b"), ("volume/table", "tree/a/file")]
        {
            fs::create_dir_all(root.join("tree/a/b")).unwrap();
            fs::write(root.join("tree/a/file"), "").unwrap();
            LinuxMounts.bind(&root.join(source), &root.join(target)).unwrap();
            let error = remove_tree(&root.join("tree")).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ResourceBusy, "{target}: {error}");
            assert_eq!(fs::read_to_string(root.join("volume/table")).unwrap(), "rows");
            LinuxMounts.unmount(&root.join(target)).unwrap();
            remove_tree(&root.join("tree")).unwrap();
            assert!(!root.join("tree").exists());
        }
    });
}

#[test]
fn a_sub_path_survives_its_pod_in_symlinked_directories() {
    isolated("cleanup::a_sub_path_survives_its_pod_in_symlinked_directories", || {
        block_on(async {
            let (_guard, root) = data_dir();
            for directory in ["disk/agent", "pods", "host/files"] {
                fs::create_dir_all(root.join(directory)).unwrap();
            }
            fs::write(root.join("host/files/table"), "rows").unwrap();
            let data = root.join(root.file_name().unwrap());
            symlink(root.join("disk"), &data).unwrap();
            symlink(root.join("pods"), root.join("disk/agent/pods")).unwrap();
            let mut machine = Machine::new(&data);
            machine.start();

            let mut container = shell(FOREVER);
            container["volumeMounts"] =
                json!([{"name": "v", "mountPath": "/v", "subPath": "files", "readOnly": true}]);
            let volume = json!({"name": "v", "hostPath": {"path": root.join("host")}});
            let pod = machine.pod("reader", json!({"containers": [container], "volumes": [volume]}));
            machine.status(&pod, "ready", is_ready).await;
            machine.api.delete_pod(&pod, 1);
            machine.gone(&pod).await;
            until("the pod directory is removed", || fs::read_dir(root.join("pods")).unwrap().count() == 0)
                .await;
            assert_eq!(fs::read_to_string(root.join("host/files/table")).unwrap(), "rows");
            machine.end().await;
        });
    });
}
