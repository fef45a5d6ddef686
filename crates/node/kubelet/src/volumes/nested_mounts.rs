//! Mount points inside configMap, secret, downwardAPI and projected volumes.
//!
//! Containers get these volumes read-only, so the runtime cannot create the directory for another volume that is mounted below.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, VolumeMount};

use super::payload::Files;
use crate::paths::clean_path;
use crate::pod::{all_containers, ephemeral_containers};

/// The directories that the volume named `volume` needs beside its `files`, relative to its root.
pub(super) fn mount_points(pod: &Pod, volume: &str, files: &Files) -> BTreeSet<PathBuf> {
    let of_containers = all_containers(pod).map(|container| &container.volume_mounts);
    let of_ephemeral_containers = ephemeral_containers(pod).iter().map(|container| &container.volume_mounts);

    let mut directories = BTreeSet::new();
    for mounts in of_containers.chain(of_ephemeral_containers).flatten() {
        for outer in mounts.iter().filter(|mount| mount.name == volume) {
            directories.extend(directly_below(outer, mounts));
        }
    }

    // A projected file or directory is a mount point already, and a directory of its name would hide it.
    directories.retain(|directory| !files.keys().any(|file| Path::new(file).starts_with(directory)));
    directories
}

/// The mounts below `outer` that are not below another such mount, relative to `outer`.
fn directly_below(outer: &VolumeMount, mounts: &[VolumeMount]) -> Vec<PathBuf> {
    let path_of = |mount: &VolumeMount| PathBuf::from(clean_path(&mount.mount_path));
    let root = path_of(outer);
    let below: Vec<PathBuf> = mounts
        .iter()
        .filter_map(|mount| Some(path_of(mount).strip_prefix(&root).ok()?.to_owned()))
        .filter(|relative| !relative.as_os_str().is_empty())
        .collect();

    let is_in_another = |path: &PathBuf| below.iter().any(|other| other != path && path.starts_with(other));
    below.iter().filter(|path| !is_in_another(path)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use host::files::ProjectedFile;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_outermost_nested_mounts_need_a_directory() {
        let others = ["/etc/a/b/", "etc/a/b/c", "/etc/a//d/./e", "/etc/a/../x", "/etc/ab", "/etc/a/key"];
        let mut mounts = vec![json!({"name": "outer", "mountPath": "/etc/a/"})];
        mounts.extend(others.map(|path| json!({"name": "inner", "mountPath": path})));
        let pod = json!({"spec": {"containers": [{"name": "c", "volumeMounts": mounts}]}});
        let pod = serde_json::from_value(pod).expect("a pod");
        let files =
            Files::from([("key".to_owned(), ProjectedFile { bytes: Vec::new(), mode: 0o644, user: None })]);
        assert_eq!(mount_points(&pod, "outer", &files), ["b", "d/e"].map(PathBuf::from).into());
    }
}
