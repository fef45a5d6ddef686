//! Finds disk space for a restore or a repair, which are often needed because the disk filled up.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result};
use data_dir::layout::EMBEDDED_STORE;
use offload::PathExt;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use crate::directory::scratch_file;

/// A server creates them again when there is space.
const RESERVES: [&str; 3] = ["server/db/RESERVE", "server/start-reserve", "server/etcd/start-reserve"];
/// For markers, reports, and the blocks of small files.
const MARGIN_BYTES: u64 = 512 << 10;

/// Fails unless a store of `bytes` can be written. If the disk is too full for that, the server's reserves are released first.
pub(crate) fn require(data_dir: &Path, bytes: u64) -> Result<()> {
    let directory = data_dir.join(EMBEDDED_STORE);
    let bytes = bytes + MARGIN_BYTES;
    let Err(error) = try_to_allocate(&directory, bytes) else { return Ok(()) };

    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    if !matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)) {
        return Err(error.context(
            "the data directory is not writable. If its disk has failed, copy the directory to another one and pass --data-dir",
        ));
    }

    for path in RESERVES.map(|file| data_dir.join(file)).iter().filter(|path| path.is_regular_file()) {
        // A journalling file system reuses the blocks only after a sync.
        let file = offload::fs::File::options().write(true).truncate(true).open(path);
        file.and_then(|file| file.sync_all())
            .with_context(|| format!("cannot release {}", path.display()))?;
    }
    try_to_allocate(&directory, bytes).with_context(|| {
        format!(
            "the disk of {} needs {} MiB of free space; remove other files from it, such as old snapshots or server/history",
            directory.display(),
            bytes.div_ceil(1 << 20)
        )
    })
}

/// The free space that a file system reports says little about root's share, quotas and inodes.
fn try_to_allocate(near: &Path, bytes: u64) -> Result<()> {
    let file = scratch_file(near)?;
    match offload::in_place(|| rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)) {
        Ok(()) | Err(Errno::OPNOTSUPP) => {}
        Err(error) => return Err(std::io::Error::from(error).into()),
    }
    Ok(file.set_len(0).and_then(|()| file.sync_all())?)
}

/// Whether a write has failed because its disk is full or read-only.
pub(crate) fn lacks_space(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    causes.any(|cause| {
        matches!(
            cause.kind(),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::ReadOnlyFilesystem
        )
    })
}
