//! What the kubelet does after pushes: it wakes the pods that wait for an image, and removes what has become useless.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use host::notify::Watch;

use super::node_images::NodeImages;
use super::uploads::Uploads;
use crate::images::archives::pushed::PushedImages;
use crate::shared::worker_registry::{Signal, WorkerRegistry};

const INTERVAL: Duration = Duration::from_secs(60);

/// Never returns.
pub(crate) async fn run(data_dir: PathBuf, workers: WorkerRegistry) {
    let pushed = PushedImages::of(&data_dir);
    let directory = pushed.directory();
    let mut watch =
        host::files::create_dir_if_missing(&directory, 0o700).and_then(|()| Watch::new(&directory));
    loop {
        let has_changed = match &mut watch {
            Ok(watched) => match tokio::time::timeout(INTERVAL, watched.changed()).await {
                Ok(Ok(())) => true,
                Ok(Err(error)) => {
                    watch = Err(error);
                    true
                }
                Err(_) => false,
            },
            Err(error) => {
                tracing::debug!(%error, "cannot watch for pushed images; pods find them at their next attempt");
                tokio::time::sleep(INTERVAL).await;
                false
            }
        };

        // A push changes the record before it imports, and holds the lock until it has finished.
        if let Err(error) = clean_up(&data_dir, &pushed).await {
            tracing::warn!(error = format!("{error:#}"), "failed to clean up after pushes of images");
        }
        if has_changed {
            workers.raise_all(Signal::RuntimeRecovered);
        }
    }
}

async fn clean_up(data_dir: &Path, pushed: &PushedImages) -> Result<()> {
    Uploads::of(pushed).remove_abandoned()?;
    if pushed.has_record() {
        NodeImages::lock(data_dir).await?.clean_up().await?;
    }
    Ok(())
}
