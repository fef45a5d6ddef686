//! What a pod has on the node outside the container runtime: directories, a cgroup, volumes and a user namespace range.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use host::cgroup::Limits;
use host::mount::Mounts;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use node_files::files;
use node_files::io_error::NodeIoError;
use node_files::paths::{Paths, unmount_and_remove};
use offload::PathExt;

use crate::config::self_test_link;
use crate::resources::cgroups::CgroupManager;
use crate::resources::dra::DraManager;
use crate::resources::user_namespaces;
use crate::rules::pod::uid;
use crate::shared::log_links::log_directory;
use crate::volumes::VolumeManager;

pub(crate) struct PodSetup {
    pub paths: Paths,
    pub mounts: Arc<dyn Mounts>,
    pub cgroups: Arc<CgroupManager>,
    pub volumes: Arc<VolumeManager>,
    pub dra: Arc<DraManager>,
}

impl PodSetup {
    /// Creates the pod's directories, its volumes and, if `limits` are given, its cgroup. Returns when the volumes must be refreshed.
    pub async fn prepare(
        &self,
        pod: &Pod,
        pod_ips: &[String],
        limits: Option<Limits>,
    ) -> anyhow::Result<Option<Timestamp>> {
        let directory = self.paths.pod_dir(uid(pod));
        files::create_dir(&directory, 0o750)?;
        files::create_dir(&directory.join("volumes"), 0o750)?;
        // Logs often have a file system of their own, which may be frozen.
        let log_dir = log_directory(&self.paths, pod);
        if !log_dir.is_directory() {
            let created =
                self.volumes.path_prober.run(&log_dir, |path| host::files::create_dir(path, 0o755)).await;
            created
                .unwrap_or_else(|hung| Err(std::io::Error::new(std::io::ErrorKind::TimedOut, hung)))
                .map_err(NodeIoError::during("create", &log_dir))?;
        }

        if let Some(limits) = limits {
            self.cgroups.apply(pod, limits).await?;
        }
        Ok(self.volumes.prepare(pod, pod_ips).await?)
    }

    /// Unprepares ResourceClaims, unmounts volumes and removes the cgroup.
    pub async fn teardown(&self, uid: &str) -> anyhow::Result<()> {
        // A failing DRA driver must not keep volumes mounted.
        let unprepared = self.dra.unprepare(uid).await;
        self.volumes.teardown(uid).await?;
        unprepared?;

        self.cgroups.remove(uid).await?;
        Ok(user_namespaces::release(&self.paths.pod_dir(uid))?)
    }

    /// Removes the directories of a pod that was torn down. After a failure the next kubelet start tries again.
    pub fn remove_directories(&self, pod: &Pod) {
        for directory in [log_directory(&self.paths, pod), self.paths.pod_dir(uid(pod))] {
            if let Err(error) = unmount_and_remove(self.mounts.as_ref(), &directory) {
                tracing::warn!(%error, directory = %directory.display(), "failed to remove a pod directory");
            }
        }
        self.paths.remove_dead_links();
    }

    /// The UIDs of the pod directories whose teardown may take long.
    pub fn slow_to_tear_down(&self) -> std::io::Result<Vec<String>> {
        let mut uids = Vec::new();
        for entry in offload::fs::read_dir(self.paths.pods_dir())? {
            if let Ok(uid) = entry?.file_name().into_string()
                && self.volumes.may_be_slow_to_tear_down(&uid)
            {
                uids.push(uid);
            }
        }
        Ok(uids)
    }

    /// Removes the logs of pods whose UIDs are not `known`. Call it before their directories are removed.
    pub fn remove_orphaned_logs(&self, known: &BTreeSet<String>) {
        for parent in BTreeSet::from([self.paths.logs_dir(), self.paths.own_logs_dir()]) {
            for name in directory_names(&parent) {
                let Some((_, uid)) = name.rsplit_once('_') else { continue };
                // /var/log/pods may hold another kubelet's logs. Ours have a pod directory.
                let is_ours =
                    parent.starts_with(&self.paths.data_dir) || self.paths.pod_dir(uid).is_present();
                if is_ours
                    && !known.contains(uid)
                    && let Err(error) = unmount_and_remove(self.mounts.as_ref(), &parent.join(&name))
                {
                    tracing::warn!(%error, uid, "failed to remove the logs of an orphaned pod");
                }
            }
        }

        self.paths.remove_dead_links();
    }

    /// Tears down the pods whose UIDs are not `known`, and removes their directories.
    pub async fn remove_orphans(&self, known: &BTreeSet<String>) {
        for uid in directory_names(&self.paths.pods_dir()) {
            if known.contains(&uid) || uid == self_test_link::POD_DIRECTORY {
                continue;
            }

            let directory = self.paths.pod_dir(&uid);
            let torn_down = self.teardown(&uid).await;
            let removed = torn_down.and_then(|()| Ok(unmount_and_remove(self.mounts.as_ref(), &directory)?));
            if let Err(error) = removed {
                tracing::warn!(%error, directory = %directory.display(), "failed to remove the directory of an orphaned pod");
            }
        }
    }
}

fn directory_names(parent: &Path) -> Vec<String> {
    match offload::fs::read_dir(parent) {
        Ok(entries) => {
            entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
        }
        Err(error) => {
            tracing::debug!(%error, directory = %parent.display(), "failed to list pod directories");
            Vec::new()
        }
    }
}
