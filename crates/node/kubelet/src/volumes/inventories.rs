//! Keeps the inventories of the volumes that pods use up to date: every minute, at a pod's end, and at shutdown.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use local_volumes::volume_inventory;
use node_files::files;
use node_files::paths::Paths;
use offload::{Mutex, PathExt};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::claim_records::{CLAIMS_DIR, ClaimRecord};

const INTERVAL: Duration = Duration::from_mins(1);
/// After this time a refresh goes on by itself. An old inventory only notices less.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The volumes that are being refreshed, so that a disk that hangs holds one thread for each.
static RUNNING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Runs until shutdown, when a disk may be about to be copied.
pub(crate) async fn keep_inventories(paths: Paths, shutdown: CancellationToken) {
    while !shutdown.is_cancelled() {
        shutdown.run_until_cancelled(sleep(INTERVAL)).await;
        match files::list(&paths.pods_dir()) {
            Ok(pod_dirs) => refresh_inventories(&paths, &pod_dirs).await,
            Err(error) => tracing::warn!(%error, "failed to list the pods' directories"),
        }
    }
}

/// For the volumes that are set up for these pods.
pub(super) async fn refresh_inventories(paths: &Paths, pod_dirs: &[PathBuf]) {
    let mut volumes = BTreeSet::new();
    for pod_dir in pod_dirs.iter().filter(|pod_dir| pod_dir.is_directory()) {
        match volumes_of(pod_dir) {
            Ok(found) => volumes.extend(found),
            // The pod has just been torn down.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(%error, directory = %pod_dir.display(), "failed to read a pod's volumes")
            }
        }
    }

    // One after the other, unless a disk is slow.
    let deadline = Instant::now() + TIMEOUT;
    for volume in volumes {
        if !RUNNING.lock().insert(volume.clone()) {
            continue;
        }

        let paths = paths.clone();
        let refreshing = small_code::spawn_blocking(move || {
            if let Err(error) = volume_inventory::refresh(&paths, &volume) {
                tracing::warn!(%error, path = %volume.display(), "failed to record what a volume's directories hold");
            }
            RUNNING.lock().remove(&volume);
        });
        drop(timeout_at(deadline, refreshing).await);
    }
}

/// Their paths on the node. The link of a `local` volume with mount options leads to a mount.
fn volumes_of(pod_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut volumes = Vec::new();
    for link in files::list(&pod_dir.join(CLAIMS_DIR))?.iter().filter(|entry| entry.is_link()) {
        let name = link.file_name().unwrap_or_default().to_string_lossy();
        let recorded = ClaimRecord::read(pod_dir, &name)?.and_then(|record| record.local_path);
        volumes.push(recorded.map_or_else(|| offload::fs::read_link(link), Ok)?);
    }
    Ok(volumes)
}
