//! Shrinks a member's database before it reaches the quota or fills a small disk. Compaction only frees pages inside the file.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use store::EtcdAdmin;

const LOCK_KEY: &str = "/skiff/defragmentation-lock";
/// The lock is left to expire, so that a member has caught up before the next one pauses.
const LOCK_DURATION: Duration = Duration::from_mins(5);
/// Far from the quota, reclaiming less than this is not worth pausing the member.
const MIN_FREE_BYTES: u64 = 100 << 20;

fn is_due(file_bytes: u64, used_bytes: u64, quota_bytes: u64) -> bool {
    let free_bytes = file_bytes.saturating_sub(used_bytes);
    let is_mostly_free = free_bytes >= MIN_FREE_BYTES.max(used_bytes);
    let is_near_quota = file_bytes >= quota_bytes / 10 * 7 && free_bytes >= quota_bytes / 10;
    is_mostly_free || is_near_quota
}

/// Defragments the member with this data directory if that is worth it, and if no other member has just done so.
pub async fn run_if_due(admin: &EtcdAdmin, directory: &Path, quota_bytes: u64) -> Result<()> {
    let status = admin.status().await?;
    if !is_due(status.file_bytes, status.used_bytes, quota_bytes)
        || admin.try_lock(LOCK_KEY, LOCK_DURATION).await?.is_none()
    {
        return Ok(());
    }

    // etcd writes a copy, and exits if that fails.
    let needed = 2 * status.used_bytes;
    ensure!(
        host::system::disk(directory)?.available >= needed,
        "that needs {} MiB of free space in {}",
        needed >> 20,
        directory.display()
    );

    admin.defragment().await?;
    tracing::info!(
        from_bytes = status.file_bytes,
        to_bytes = status.used_bytes,
        "defragmented etcd's database"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_due_when_it_frees_much_or_the_quota_is_near() {
        for (file_mib, used_mib, expected) in
            [(90, 5, false), (300, 100, true), (1000, 700, false), (1500, 1200, true), (1900, 1850, false)]
        {
            assert_eq!(is_due(file_mib << 20, used_mib << 20, 2 << 30), expected, "{file_mib} {used_mib}");
        }
    }
}
