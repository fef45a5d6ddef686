//! What this node can do, and the cgroups of its containers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use host::cgroup::{Driver, Hierarchy};
use oci_runtime::cgroup::{MOUNT_POINT, directory};
use oci_spec::runtime::{Capabilities, Capability};
use offload::PathExt;
use tokio::sync::Mutex;
use transport::retry::Backoff;

use crate::error::blocking;
use crate::records::Instance;

/// Monitors inherit it. Killing one would cost a container and free nothing.
const OWN_OOM_SCORE: &str = "-999";
const OOM_SCORE_FILE: &str = "/proc/self/oom_score_adj";
/// What the launcher needs in a container's cgroup.
const PIDS_OF_A_START: u64 = 2;
const BYTES_OF_A_START: u64 = 1 << 20;
/// How long killed processes may take to leave their cgroup.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Node {
    pub boot_id: String,
    pub cgroup_driver: Driver,
    /// Requested devices belong to the container's user and group, instead of their owners on the host.
    pub nonroot_devices: bool,
    /// `None` in a user namespace to which no cgroup is delegated.
    pub hierarchy: Option<Hierarchy>,
    /// What a privileged container gets.
    pub capabilities: Capabilities,
    pub lowest_oom_score: i32,
    pub limits_huge_pages: bool,
    pub is_in_user_namespace: bool,
    /// Its user namespace maps only root.
    pub has_single_id: bool,
    pub has_selinux: bool,
    pub has_app_armor: bool,
    pub has_loaded_app_armor_profile: Mutex<bool>,
}

impl Node {
    pub fn detect(cgroup_driver: Driver, nonroot_devices: bool) -> Result<Self> {
        let effective = rustix::thread::capabilities(None)?.effective;
        let capabilities: Capabilities =
            effective.iter_names().filter_map(|(name, _)| name.parse().ok()).collect();
        ensure!(capabilities.contains(&Capability::SysAdmin), "the container runtime must run as root");

        let is_in_user_namespace = image_store::Store::uses_user_xattrs();
        if capabilities.contains(&Capability::SysResource) && !is_in_user_namespace {
            offload::fs::write(OOM_SCORE_FILE, OWN_OOM_SCORE).context("failed to lower the OOM score")?;
        }

        let has_selinux = host::system::kernel_features::has_container_selinux();
        if has_selinux {
            tracing::warn!(
                "SELinux does not confine the containers of the built-in runtime; containerd applies labels"
            );
        }

        let cgroups = Path::new(MOUNT_POINT);
        let controllers = offload::fs::read_to_string(cgroups.join("cgroup.controllers")).unwrap_or_default();
        let has_hugetlb = controllers.contains("hugetlb") || cgroups.join("hugetlb").is_present();
        let uid_map = offload::fs::read_to_string("/proc/self/uid_map")?;

        Ok(Self {
            boot_id: host::system::machine()?.boot_id,
            cgroup_driver,
            nonroot_devices,
            hierarchy: detect_hierarchy(is_in_user_namespace)?,
            capabilities,
            lowest_oom_score: offload::fs::read_to_string(OOM_SCORE_FILE)?.trim().parse()?,
            limits_huge_pages: has_hugetlb
                && host::system::kernel_features::huge_pages()?.values().any(|bytes| *bytes > 0),
            is_in_user_namespace,
            has_single_id: uid_map.split_whitespace().skip(2).eq(["1"]),
            has_selinux,
            has_app_armor: host::system::kernel_features::has_app_armor(),
            has_loaded_app_armor_profile: Mutex::new(false),
        })
    }

    pub fn has_cgroup_v2(&self) -> bool {
        matches!(self.hierarchy, Some(Hierarchy::V2(_)))
    }

    /// The cgroup for a sandbox or container. As in containerd, a parent that is a slice selects systemd.
    pub fn cgroup_path(&self, parent: &str, id: &str) -> Result<Option<String>> {
        let parent = match (parent.trim_matches('/'), self.cgroup_driver) {
            ("", Driver::Systemd) => "system.slice",
            ("", Driver::Cgroupfs) => "k8s.io",
            (parent, _) => parent,
        };
        ensure!(
            !parent.split('/').any(|name| matches!(name, "" | "." | "..")),
            "invalid cgroup parent {parent:?}"
        );

        let path = match parent.rsplit('/').next().and_then(|name| name.strip_suffix(".slice")) {
            Some(slice) => {
                Driver::Systemd.container_path(&Driver::Systemd.cgroup_path(&slice.replace('-', "/")), id)
            }
            None => Driver::Cgroupfs.container_path(&format!("/{parent}"), id),
        };
        Ok(if self.hierarchy.is_some() { Some(path) } else { None })
    }

    /// Fails if the cgroups above a sandbox's are so tight that no container could start. Only a refused sandbox shows the
    /// kubelet that this is not the fault of a container (ADR 47).
    pub fn check_admits_process(&self, instance: &Instance) -> Result<()> {
        let (Some(hierarchy), Some(cgroup)) = (&self.hierarchy, &instance.cgroup) else {
            return Ok(());
        };

        for group in Path::new(cgroup).ancestors().skip(1).filter_map(Path::to_str) {
            let Some(pids) = hierarchy.pid_ceiling(group).context("failed to read a PID limit")? else {
                continue;
            };
            ensure!(
                pids.available() >= PIDS_OF_A_START,
                "no container can start in the cgroup {group}: {} of its {} PIDs are in use",
                pids.used,
                pids.limit
            );
        }

        if let Some(bytes) =
            hierarchy.memory_ceiling_above(cgroup).context("failed to read a memory limit")?
        {
            ensure!(
                bytes >= BYTES_OF_A_START,
                "no container can start: the pod, or a cgroup above it, has a memory limit below 1 MiB"
            );
        }
        Ok(())
    }

    /// The file that counts a container's OOM kills.
    pub fn oom_events_file(&self, instance: &Instance) -> Option<PathBuf> {
        let cgroup = instance.cgroup.as_ref()?;
        Some(match self.hierarchy.as_ref()? {
            Hierarchy::V1(controllers) => {
                directory(controllers.get("memory")?, cgroup).join("memory.oom_control")
            }
            Hierarchy::V2(root) => directory(root, cgroup).join("memory.events"),
        })
    }

    /// Kills the remaining processes of a sandbox or container, and removes its cgroup. There are some if it shared a PID namespace.
    pub async fn remove_cgroup(&self, instance: &Instance) -> Result<()> {
        let (Some(hierarchy), Some(cgroup)) = (&self.hierarchy, &instance.cgroup) else {
            return Ok(());
        };

        let deadline = tokio::time::Instant::now() + KILL_TIMEOUT;
        let mut backoff = Backoff::from_millis(2, 200);
        loop {
            let hierarchy = hierarchy.clone();
            let path = cgroup.clone();
            let removed = blocking(move || {
                let Err(error) = hierarchy.remove(&path) else { return Ok(()) };
                hierarchy.kill(&path)?;
                Err(error.into())
            });
            match removed.await {
                Ok(()) => break,
                Err(_) if tokio::time::Instant::now() < deadline => backoff.wait().await,
                Err(error) => return Err(error.context(format!("failed to remove the cgroup {cgroup}"))),
            }
        }

        if instance.is_systemd_scope() {
            host::cgroup::stop_scope(cgroup).await?;
        }
        Ok(())
    }
}

fn detect_hierarchy(is_in_user_namespace: bool) -> Result<Option<Hierarchy>> {
    let hierarchy = Hierarchy::detect();
    let is_delegated =
        matches!(&hierarchy, Ok(Hierarchy::V2(root)) if host::system::access::check_writable(root).is_ok());
    if is_in_user_namespace && !is_delegated {
        tracing::warn!("no cgroup is delegated to this node, so the limits of containers are not enforced");
        return Ok(None);
    }
    Ok(Some(hierarchy?))
}
