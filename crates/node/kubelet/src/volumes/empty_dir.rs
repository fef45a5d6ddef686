//! emptyDir volumes on disk, in memory and in huge pages.

use std::io;
use std::path::Path;

use anyhow::bail;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use node_files::io_error::NodeIoError;
use offload::PathExt;

use super::VolumeManager;
use crate::rules::podspec::{huge_pages, pod_limits};
use crate::volumes::ownership;

/// What backs a volume's directory. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Medium {
    Disk,
    Memory { size: Option<u64> },
    HugePages { page_size: u64, size: u64 },
}

impl VolumeManager {
    /// Sets up the volume. One that exists keeps the mode and owner that containers gave it.
    pub(super) fn set_up_empty_dir(
        &self,
        pod: &Pod,
        source: &EmptyDirVolumeSource,
        path: &Path,
    ) -> anyhow::Result<()> {
        let positive = |bytes: i64| u64::try_from(bytes).ok().filter(|bytes| *bytes > 0);
        let limit =
            source.size_limit.as_ref().and_then(|limit| Quantity::parse(&limit.0).ok()).map(Quantity::units);
        let (medium, default_mode) = match source.medium.as_deref().unwrap_or_default() {
            "" => (Medium::Disk, 0o777),
            "Memory" => {
                // The smallest of these applies, as in upstream's `calculateEmptyDirMemorySize`.
                let limits = [limit, pod_limits(pod).memory, Some(self.node.resources.memory)];
                (Medium::Memory { size: limits.into_iter().flatten().filter_map(positive).min() }, 0o1777)
            }
            name if name == "HugePages" || name.starts_with("HugePages-") => {
                let (page_size, size) = huge_pages::volume_size(pod, name)?;
                let size = limit.and_then(positive).map_or(size, |limit| limit.min(size));
                (Medium::HugePages { page_size, size }, 0o777)
            }
            other => bail!("unknown storage medium {other:?}"),
        };

        let mode = match source.mode.map(u32::try_from) {
            None => default_mode,
            Some(Ok(mode @ ..=0o1777)) => mode,
            Some(_) => bail!("mode must be between 0 and 01777"),
        };

        if self.create_directory(path, medium).map_err(NodeIoError::during("create", path))? {
            ownership::set_root(pod, path, mode).map_err(NodeIoError::during("set the owner of", path))?;
        }
        Ok(())
    }

    /// Creates the directory and mounts its medium. Returns whether the volume is new, as one in memory is after a reboot.
    pub(super) fn create_directory(&self, path: &Path, medium: Medium) -> io::Result<bool> {
        let missing = !path.is_directory();
        host::files::create_dir_if_missing(path, 0o777)?;

        match medium {
            Medium::Disk => return Ok(missing),
            // Not from the mount table, which grows with every such volume.
            _ if !missing && host::mount::bind_mounts::is_mount_point(path)? => return Ok(false),
            Medium::Memory { size } => self.mounts.tmpfs(path, size)?,
            Medium::HugePages { page_size, size } => self.mounts.hugetlbfs(path, page_size, size)?,
        }
        Ok(true)
    }
}
