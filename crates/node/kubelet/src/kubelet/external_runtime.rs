//! Gives a container runtime that Skiff does not run what it gives its own containerd: the pod network's CNI
//! configuration, and the archives in the images directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::anyhow;
use api_client::events::EventType;
use cri::messages::StringMap;
use host::process::{LinuxRunner, Runner as _};
use host_setup::cni_config;
use managed_runtime::archive::{PAUSE_IMAGE, pause_image};
use managed_runtime::containerd::Layout;
use serde_json::Value;
use tokio::sync::watch;
use transport::retry::Backoff;

use crate::config::Config;
use crate::images::archives::{ArchiveImporter, ArchivedImages, ImageLoader, ImportedNames};
use crate::shared::events::EventRecorder;
use crate::shared::runtime::Runtime;
use crate::shared::worker_registry::{Signal, WorkerRegistry};

const RETRY: Backoff = Backoff::from_millis(100, 10_000);
/// Backoff while the runtime does not respond, which the PLEG reports.
const CONNECT_RETRY: Backoff = Backoff::from_millis(50, 2000);

pub(crate) struct ExternalRuntimeManager {
    pub config: Config,
    pub socket: PathBuf,
    pub runtime: Arc<dyn Runtime>,
    pub events: EventRecorder,
    pub workers: WorkerRegistry,
    pub names: ImportedNames,
    pub archived: ArchivedImages,
    /// The node's pod CIDRs; empty until they are known.
    pub pod_cidrs: watch::Receiver<Vec<String>>,
    /// Set when the first imports are done and pods can run.
    pub ready: watch::Sender<bool>,
}

impl ExternalRuntimeManager {
    pub async fn run(self) {
        let mut backoff = CONNECT_RETRY;
        let (version, status) = loop {
            match futures::try_join!(self.runtime.version(), self.runtime.status(true)) {
                Ok(both) => break both,
                Err(error) if error.is_unavailable() || error.is_unimplemented() => {
                    tracing::debug!(%error, "the container runtime is not responding yet")
                }
                Err(error) => tracing::warn!(%error, "failed to query the container runtime; retrying"),
            }
            backoff.wait().await;
        };

        let directory = cni_directory(&status.info);
        tokio::join!(
            self.import_images(&version.runtime_name, &status.info),
            self.verify_imports(),
            self.sync_cni_config(&directory)
        );
    }

    async fn import_images(&self, runtime_name: &str, info: &StringMap) {
        let loader = ImageLoader::detect(self.runtime.as_ref(), runtime_name, &self.socket).await;
        if info.get("config").is_some_and(|config| config.contains(PAUSE_IMAGE))
            && let Err(error) = self.import_pause_image(&loader).await
        {
            let note = format!("Failed to import the sandbox image {PAUSE_IMAGE}: {error:#}");
            tracing::error!(error = note, "failed to import the sandbox image");
            self.events.node_event(EventType::Warning, "ImageImportFailed", note);
        }

        // Nothing is remembered between starts: the runtime's store may have been emptied or replaced.
        let archives =
            ArchiveImporter::new(loader, self.config.paths().images_dir(), None, self.events.clone());
        archives.with_names(self.names.clone()).run(&self.archived, &self.ready, &self.workers).await;
    }

    /// Reports images that were loaded into another store than the runtime's. Never returns.
    async fn verify_imports(&self) {
        let mut names = self.names.subscribe();
        let mut checked = BTreeSet::<String>::new();
        loop {
            let loaded = names.borrow_and_update().clone();
            for name in loaded.difference(&checked) {
                if let Ok(None) = self.runtime.image(name).await {
                    let note = format!(
                        "The image {name:?} was loaded, but the container runtime does not have it. Check that docker \
                         or podman uses the runtime's image store"
                    );
                    tracing::error!(error = note, "failed to import an image archive");
                    self.events.node_event(EventType::Warning, "ImageImportFailed", note);
                }
            }
            checked = loaded;

            if names.changed().await.is_err() {
                return;
            }
        }
    }

    async fn import_pause_image(&self, loader: &ImageLoader) -> anyhow::Result<()> {
        if self.runtime.image(PAUSE_IMAGE).await?.is_none() {
            let archive = pause_image(&host::system::machine()?.architecture)?;
            LinuxRunner.run(&loader.command(None)?.stdin(archive)).await?;
        }
        Ok(())
    }

    /// Keeps the CNI configuration up to date. `directory` is where the runtime is expected to read it.
    async fn sync_cni_config(&self, directory: &Path) {
        let mut pod_cidrs = self.pod_cidrs.clone();
        let mut backoff = RETRY;
        let mut reported = None;
        loop {
            let cidrs = pod_cidrs.borrow_and_update().clone();
            let problem = self.write_cni_config(&cidrs, directory).err().map(|error| error.to_string());
            match &problem {
                None => self.workers.raise_all(Signal::RuntimeRecovered),
                Some(note) if problem != reported => {
                    tracing::error!(error = note, "the pod network's CNI configuration is not installed");
                    self.events.node_event(EventType::Warning, "CNIConfigNotInstalled", note);
                }
                Some(_) => {}
            }
            reported = problem;

            tokio::select! {
                Ok(()) = pod_cidrs.changed() => {}
                () = backoff.wait(), if reported.is_some() => {}
                else => return,
            }
        }
    }

    fn write_cni_config(&self, cidrs: &[String], directory: &Path) -> anyhow::Result<()> {
        let config = &self.config;
        let own = Layout::under(&config.configured_data_dir).cni_config;
        if config.external_cni {
            return cni_config::uninstall(&own, directory).map_err(|error| update_error(directory, &error));
        }
        if cidrs.is_empty() {
            return Ok(());
        }

        let addresses = config.paths().ipam_dir();
        let write = |directory: &Path| {
            cni_config::write(directory, cidrs, config.pod_mtu, &addresses)
                .map_err(|error| update_error(directory, &error))
        };
        write(&own)?;
        if !config.install_cni_config {
            return Ok(());
        }

        match cni_config::conflicting_config(directory).map_err(|error| update_error(directory, &error))? {
            None => write(directory),
            Some(other) => Err(anyhow!(
                "{other:?} configures another pod network. Remove it, or pass --flannel-backend=none to use it. \
                 It does no harm if the container runtime reads {own:?} instead"
            )),
        }
    }
}

fn update_error(directory: &Path, error: &std::io::Error) -> anyhow::Error {
    anyhow!("Failed to update {directory:?}: {error}")
}

/// The directory from which the runtime reads CNI configuration. Only containerd reports it.
fn cni_directory(info: &StringMap) -> PathBuf {
    let cni: Value =
        info.get("cniconfig").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let reported = cni["PluginConfDir"].as_str().filter(|path| path.starts_with('/'));
    reported.unwrap_or(cni_config::STANDARD_CONFIG_DIR).into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use api_machinery::clock::Clock;
    use serde_json::json;

    use super::*;
    use crate::fake_api::FakeApi;
    use crate::shared::runtime::fake::FakeRuntime;

    #[tokio::test(start_paused = true)]
    async fn the_cni_configuration_is_installed_unless_there_is_another_and_archives_are_not_ignored() {
        let api = FakeApi::default();
        let data = tempfile::tempdir().expect("a directory");
        let context = api.context(Clock::simulated(jiff::Timestamp::UNIX_EPOCH));
        let mut config = Config::new("node-1", data.path());
        config.install_cni_config = true;
        let directory = data.path().join("net.d");
        let images = config.paths().images_dir();
        for (parent, file) in
            [(&directory, "20-calico.conflist"), (&directory, "87-podman.conflist"), (&images, "a.tar")]
        {
            std::fs::create_dir_all(parent).expect("a directory");
            std::fs::write(parent.join(file), "").expect("a file");
        }
        let runtime = Arc::new(FakeRuntime::new(context.clock.clone(), context.tasks.clone()));
        runtime.set_info("cniconfig", json!({"PluginConfDir": directory}).to_string());
        let (cidr, pod_cidrs) = watch::channel(vec!["10.42.0.0/24".to_owned()]);
        let (ready, mut imported) = watch::channel(false);
        let events = EventRecorder::new(&context, "node-1", None);
        let workers = WorkerRegistry::default();
        let socket = PathBuf::from("/r.sock");
        let names = ImportedNames::new(["image:1", "elsewhere:1"].map(String::from).into());
        let manager = ExternalRuntimeManager {
            config,
            socket,
            runtime,
            events,
            workers,
            names,
            archived: ArchivedImages::default(),
            pod_cidrs,
            ready,
        };
        context.tasks.spawn(context.shutdown.clone().run_until_cancelled_owned(manager.run()));
        imported.wait_for(|done| *done).await.expect("the first imports end");
        tokio::time::sleep(Duration::from_secs(5)).await;

        let events = Value::from(api.under("namespaces/default/events/")).to_string();
        assert!(events.contains("CNIConfigNotInstalled") && events.contains("20-calico"), "{events}");
        assert!(events.contains("archives cannot be imported into the container runtime"), "{events}");
        assert!(events.contains("elsewhere:1") && !events.contains("image:1"), "{events}");
        let installed = || std::fs::read_to_string(directory.join("10-skiff.conflist")).unwrap_or_default();
        assert_eq!(installed(), "");

        std::fs::remove_file(directory.join("20-calico.conflist")).expect("removed");
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert!(installed().contains("10.42.0.0/24"));
        cidr.send_replace(vec!["10.42.1.0/24".to_owned()]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(installed().contains("10.42.1.0/24"));

        cni_config::uninstall(&data.path().join("another"), &directory).expect("nothing to do");
        assert_ne!(installed(), "", "it belongs to another data directory");
        cni_config::uninstall(&Layout::under(data.path()).cni_config, &directory).expect("removed");
        assert_eq!(installed(), "");
        context.shutdown.cancel();
    }
}
