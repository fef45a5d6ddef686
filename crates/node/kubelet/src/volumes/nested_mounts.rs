//! Mount points inside configMap, secret, downwardAPI and projected volumes.
//!
//! Containers get these volumes read-only, so the runtime cannot create the directory for another volume that is mounted below.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, VolumeMount};
use node_files::paths::clean_path;

use super::payload::Files;
use crate::rules::pod::{all_containers, ephemeral_containers};

/// By volume name, the mount points directly below the volume's mounts, relative to its root.
#[derive(Default)]
pub(super) struct NestedMounts<'a>(BTreeMap<&'a str, BTreeSet<PathBuf>>);

impl<'a> NestedMounts<'a> {
    pub fn of(pod: &'a Pod) -> Self {
        let of_containers = all_containers(pod).map(|container| &container.volume_mounts);
        let of_ephemeral_containers =
            ephemeral_containers(pod).iter().map(|container| &container.volume_mounts);

        let mut nested = Self::default();
        for mounts in of_containers.chain(of_ephemeral_containers).flatten() {
            nested.add_container(mounts);
        }
        nested
    }

    fn add_container(&mut self, mounts: &'a [VolumeMount]) {
        let mut volumes_at: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for mount in mounts {
            volumes_at.entry(clean_path(&mount.mount_path)).or_default().push(&mount.name);
        }

        for path in volumes_at.keys().map(Path::new) {
            // Only the nearest mount above has to provide the directory.
            let nearest = path
                .ancestors()
                .skip(1)
                .find_map(|outer| Some((volumes_at.get(outer.to_str()?)?, path.strip_prefix(outer).ok()?)));
            let Some((volumes, relative)) = nearest else { continue };
            for volume in volumes {
                self.0.entry(volume).or_default().insert(relative.to_owned());
            }
        }
    }

    /// The directories that a volume needs beside its `files`.
    pub fn mount_points(&self, volume: &str, files: &Files) -> Vec<&Path> {
        let directories = self.0.get(volume).into_iter().flatten().map(PathBuf::as_path);
        // A projected file or directory is a mount point already, and a directory of its name would hide it.
        directories
            .filter(|directory| !files.keys().any(|file| Path::new(file).starts_with(directory)))
            .collect()
    }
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
        assert_eq!(NestedMounts::of(&pod).mount_points("outer", &files), ["b", "d/e"].map(Path::new));
    }
}
