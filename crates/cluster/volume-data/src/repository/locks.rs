//! restic's locks. Each that Skiff takes has a marker, since a lock says whose it is only to restic, which goes by process IDs.

use anyhow::Result;
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};

use super::files::Files;

const MARKERS: &str = "skiff-locks";
/// restic renews a lock every five minutes, and calls it stale at this age.
const MAX_AGE: SignedDuration = SignedDuration::from_mins(30);

pub async fn take(files: &Files, id: &str, contents: Bytes) -> Result<()> {
    files.write(&format!("{MARKERS}/{id}"), Bytes::new()).await?;
    files.write(&format!("locks/{id}"), contents).await
}

pub async fn release(files: &Files, id: &str) -> Result<()> {
    files.delete(&format!("locks/{id}")).await?;
    files.delete(&format!("{MARKERS}/{id}")).await
}

/// Removes Skiff's own locks, and the stale ones of others. Only the volume's job may call this, while it runs no restic.
pub async fn clear_dead(files: &Files, now: Timestamp) -> Result<()> {
    for marker in files.list(MARKERS).await? {
        release(files, &marker.name).await?;
    }

    for lock in files.list("locks").await? {
        if lock.modified.is_some_and(|modified| now.duration_since(modified) > MAX_AGE) {
            release(files, &lock.name).await?;
        }
    }
    Ok(())
}
