//! Runs Skiff's own containerd: writes its CNI configuration, starts and restarts it, and imports the sandbox image and
//! the archives in the images directory.

use host::process::{Identity, LinuxRunner};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

use super::Containerd;
use crate::events::EventRecorder;
use crate::image_archives::{ArchiveImporter, ImageLoader};
use crate::network;
use crate::paths::Paths;
use crate::worker_registry::{Signal, WorkerRegistry};

const RETRY: Backoff = Backoff::from_millis(100, 10_000);

pub(crate) struct ContainerdManager {
    pub containerd: Containerd,
    pub events: EventRecorder,
    pub paths: Paths,
    pub pod_mtu: Option<u32>,
    /// Another pod network writes the CNI configuration.
    pub external_cni: bool,
    pub workers: WorkerRegistry,
    /// The node's pod CIDR, once it is known.
    pub pod_cidr: watch::Receiver<Option<String>>,
    /// Set when the first imports are done and pods can run.
    pub ready: watch::Sender<bool>,
}

impl ContainerdManager {
    pub async fn run(self, shutdown: CancellationToken) {
        self.write_cni_config();
        let running = self.start().await;
        let containerd = self.containerd.clone();
        tokio::join!(
            containerd.supervise(running, shutdown),
            containerd.clean_up_leaks(),
            host::daemon_log::keep_rotating(containerd.layout.log_file()),
            self.import_images(),
            self.sync_cni_config()
        );
    }

    async fn import_images(&self) {
        let Containerd { layout, facts, .. } = &self.containerd;
        let loader = ImageLoader::Ctr {
            socket: layout.socket.clone(),
            snapshotter: Some(facts.snapshotter.to_owned()),
        };
        // Beside containerd's data, so that both are removed together.
        let record = Some(layout.directory.join("imported"));
        let archives = ArchiveImporter::new(loader, self.paths.images_dir(), record, self.events.clone());
        self.import_pause_image_with_retries().await;
        archives.run(&self.ready, &self.workers).await;
    }

    /// Keeps the CNI configuration up to date.
    async fn sync_cni_config(&self) {
        let mut pod_cidr = self.pod_cidr.clone();
        while pod_cidr.changed().await.is_ok() {
            self.write_cni_config();
            self.workers.raise_all(Signal::RuntimeRecovered);
        }
    }

    fn write_cni_config(&self) {
        let Some(pod_cidr) = self.pod_cidr.borrow().clone().filter(|_| !self.external_cni) else { return };
        let addresses = self.paths.ipam_dir();
        if let Err(error) =
            network::write(&self.containerd.layout().cni_config, &pod_cidr, self.pod_mtu, &addresses)
        {
            tracing::error!(%error, "failed to write the CNI configuration");
        }
    }

    async fn start(&self) -> Identity {
        let mut backoff = RETRY;
        loop {
            match self.containerd.ensure_running().await {
                Ok(identity) => return identity,
                Err(error) => tracing::error!(%error, "failed to start containerd; retrying"),
            }
            backoff.wait().await;
        }
    }

    async fn import_pause_image_with_retries(&self) {
        let client = cri::Client::new(&self.containerd.layout().socket);
        let mut backoff = RETRY;
        while let Err(error) = self.containerd.ensure_pause_image(&client, &LinuxRunner).await {
            tracing::error!(%error, "failed to import the sandbox image; retrying");
            backoff.wait().await;
        }
    }
}
