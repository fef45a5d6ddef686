//! Runs Skiff's own containerd: writes its CNI configuration, starts and restarts it, and imports the sandbox image and
//! the archives in the images directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use host::notify::Watch;
use host::process::{Identity, LinuxRunner};
use retry::Backoff;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Containerd, ContainerdError};
use crate::paths::Paths;
use crate::worker_registry::{Signal, WorkerRegistry};
use crate::{files, network};

const RETRY: Backoff = Backoff::from_millis(100, 10_000);

pub(crate) struct ContainerdManager {
    pub containerd: Containerd,
    pub paths: Paths,
    pub pod_mtu: Option<u32>,
    pub workers: WorkerRegistry,
    /// The node's pod CIDR, once it is known.
    pub range: watch::Receiver<Option<String>>,
    /// Set when the first imports are done and pods can run.
    pub ready: watch::Sender<bool>,
}

impl ContainerdManager {
    pub async fn run(mut self, shutdown: CancellationToken) {
        self.write_network();
        let running = self.start().await;
        let containerd = self.containerd.clone();
        tokio::join!(containerd.supervise(running, shutdown), containerd.clean_up_leaks(), self.provide());
    }

    /// Keeps images and the CNI configuration up to date.
    async fn provide(&mut self) {
        let mut watch = match Watch::new(&self.paths.images_dir()) {
            Ok(watch) => Some(watch),
            Err(error) => {
                tracing::warn!(%error, "failed to watch the images directory; new archives are imported at the next start");
                None
            }
        };
        self.until_pause_image().await;
        self.import().await;
        self.ready.send_replace(true);
        let mut range = self.range.clone();
        loop {
            let dropped = async {
                match watch.as_mut() {
                    Some(watch) => watch.changed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                seen = dropped => match seen {
                    Ok(()) => if self.import().await {
                        self.workers.raise_all(Signal::RuntimeRecovered);
                    },
                    Err(error) => {
                        tracing::warn!(%error, "stopped watching the images directory; new archives are imported at the next start");
                        watch = None;
                    }
                },
                changed = range.changed() => if changed.is_ok() {
                    self.write_network();
                    self.workers.raise_all(Signal::RuntimeRecovered);
                } else {
                    std::future::pending::<()>().await;
                },
            }
        }
    }

    fn write_network(&self) {
        let Some(range) = self.range.borrow().clone() else { return };
        let addresses = self.paths.agent_dir().join("cni/addresses");
        if let Err(error) =
            network::write(&self.containerd.layout().cni_config, &range, self.pod_mtu, &addresses)
        {
            tracing::error!(%error, "failed to write the CNI configuration");
        }
    }

    async fn start(&self) -> Identity {
        let mut backoff = RETRY;
        loop {
            match self.containerd.ensure().await {
                Ok(identity) => return identity,
                Err(error) => tracing::error!(%error, "failed to start containerd; retrying"),
            }
            backoff.wait().await;
        }
    }

    async fn until_pause_image(&self) {
        let client = cri::Client::new(&self.containerd.layout().socket);
        let mut backoff = RETRY;
        while let Err(error) = self.containerd.ensure_pause_image(&client, &LinuxRunner).await {
            tracing::error!(%error, "failed to import the sandbox image; retrying");
            backoff.wait().await;
        }
    }

    /// Imports new or changed archives. Returns whether there were any.
    async fn import(&self) -> bool {
        let marks = self.containerd.layout().directory.join("imported");
        let mut known = read_marks(&marks);
        let mut any = false;
        let found = match files::list(&self.paths.images_dir()) {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(%error, "failed to read the images directory");
                return false;
            }
        };
        for path in
            found.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "tar"))
        {
            match self.import_one(&path, &known).await {
                Ok(Some(mark)) => {
                    known.insert(path, mark);
                    any = true;
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::error!(%error, archive = %path.display(), "failed to import an image archive")
                }
            }
        }
        if any && let Err(error) = write_marks(&marks, &known) {
            tracing::warn!(%error, "failed to record imported archives; they are imported again at the next start");
        }
        any
    }

    async fn import_one(
        &self,
        path: &Path,
        known: &BTreeMap<PathBuf, String>,
    ) -> Result<Option<String>, ContainerdError> {
        let fail = |cause| ContainerdError::File { path: path.to_owned(), cause };
        let found = std::fs::metadata(path).map_err(fail)?;
        let mark = format!("{} {:?}", found.len(), found.modified().map_err(fail)?);
        if known.get(path) == Some(&mark) {
            return Ok(None);
        }
        self.containerd.import_file(path, &LinuxRunner).await?;
        tracing::info!(archive = %path.display(), "imported an image archive");
        Ok(Some(mark))
    }
}

/// The archives that were imported. The file is beside containerd's data, so both are removed together.
fn read_marks(path: &Path) -> BTreeMap<PathBuf, String> {
    let text = std::fs::read(path).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

fn write_marks(path: &Path, marks: &BTreeMap<PathBuf, String>) -> std::io::Result<()> {
    host::files::write_atomic(path, &serde_json::to_vec(marks).map_err(std::io::Error::other)?, 0o600)
}
