//! Keeps pods away from paths whose file system does not respond, such as a share on a NAS that is asleep.
//!
//! A call into such a file system cannot be cancelled, and holds its thread. So a volume's path is probed before it is used, and
//! a probe that hangs is not repeated. The pod gets an error, can be deleted, and starts once the path responds.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use offload::keyed_lock::KeyedLock;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Beyond this many probes, the paths of one mount share a single further thread.
const MAX_SEPARATE_PROBES: usize = 16;

/// `skiff why` recognizes this message.
#[derive(Debug, thiserror::Error)]
#[error("the file system of {path:?} is not responding (no result within {TIMEOUT:?})")]
pub struct NotResponding {
    path: PathBuf,
}

/// Probes paths, with at most one thread for each that hangs.
#[derive(Default)]
pub struct PathProber {
    /// Each probe holds the lock of its path or its mount point until it returns.
    probes: KeyedLock<PathBuf>,
}

impl PathProber {
    /// Any result counts as a response. What is wrong with the path is reported by whatever uses it.
    pub async fn check_responds(&self, path: &Path) -> Result<(), NotResponding> {
        self.run(path, host::files::query_server_of).await.map(drop)
    }

    /// Gives up on `work` if it hangs. A frozen file system still responds to a probe, and holds up only writes.
    pub async fn run(
        &self,
        path: &Path,
        work: fn(&Path) -> io::Result<()>,
    ) -> Result<io::Result<()>, NotResponding> {
        let key = if self.probes.keys_in_use() < MAX_SEPARATE_PROBES {
            path.to_owned()
        } else {
            mount_point_of(path)
        };

        let probe = async {
            let lock = self.probes.lock(key).await;
            let path = path.to_owned();
            small_code::spawn_blocking(move || {
                let _lock = lock;
                work(&path)
            })
            .await
        };

        match tokio::time::timeout(TIMEOUT, probe).await {
            Ok(finished) => Ok(finished.unwrap_or_else(|panic| Err(io::Error::other(panic)))),
            Err(_) => Err(NotResponding { path: path.to_owned() }),
        }
    }
}

/// From the mount table alone, because resolving the path could hang. Without the table, all paths share one key.
fn mount_point_of(path: &Path) -> PathBuf {
    let mount_points = host::mount::table().unwrap_or_default().into_iter().map(|mount| mount.at);
    mount_points.filter(|at| path.starts_with(at)).max().unwrap_or_default()
}
