//! The store's operations.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use cri::messages::{AuthConfig, PullProgressResponse};
use futures::future::BoxFuture;
use small_code::spawn_blocking;

use crate::catalog::{Catalog, Layers, RESUME_PERIOD};
use crate::digest::Digest;
use crate::downloads::Downloads;
use crate::error::{Error, Result};
use crate::layer_builder::LayerBuilder;
use crate::manifest::{ContainerDefaults, ImageConfig};
use crate::pull::{Progress, Pull};
use crate::records::Layout;
use crate::reference::Reference;
use crate::registries::Registries;
use crate::registry_client::{Repository, locations_of};
use crate::sharing::SharedByKey;

/// A caching mirror may be silent while it fetches a layer itself.
const DEFAULT_STALL_TIMEOUT: Duration = Duration::from_secs(100);
const SWEEP_INTERVAL: Duration = Duration::from_secs(900);

/// The images of a node. Clones share them. Only one process may have a directory open.
#[derive(Clone)]
pub struct Store {
    pub(crate) catalog: Arc<Catalog>,
    builder: Arc<LayerBuilder>,
    downloads: Arc<Downloads>,
    /// By the image's full name.
    pulls: Arc<SharedByKey<Progress>>,
    registries: Arc<Registries>,
    verifying: Arc<tokio::sync::Mutex<()>>,
    mirrors_only: bool,
    stall_timeout: Duration,
}

/// What a container needs of its image.
#[derive(Debug)]
pub struct AcquiredImage {
    /// The digest of the configuration.
    pub id: String,
    /// The first tag, or else `reference`.
    pub name: String,
    /// The first name with a digest, or else the ID.
    pub reference: String,
    /// The defaults for containers.
    pub config: ContainerDefaults,
    /// The root file system.
    pub layers: Layers,
}

impl Store {
    /// Opens or creates a store, and removes what a crash left incomplete.
    pub fn open(root: &Path, registries_file: Option<&Path>) -> Result<Store> {
        let registries = match registries_file {
            Some(path) => Registries::read(path)
                .with_context(|| path.display().to_string())
                .map_err(Error::Configuration)?,
            None => Registries::default(),
        };
        for warning in registries.warnings() {
            tracing::warn!("registries.yaml: {warning}");
        }

        let catalog = Arc::new(Catalog::load(Layout::open(root, Store::uses_user_xattrs())?)?);
        Ok(Store {
            builder: Arc::new(LayerBuilder::new(catalog.clone())),
            downloads: Arc::new(Downloads::new(catalog.layout.downloads.clone())),
            catalog,
            pulls: Arc::default(),
            registries: Arc::new(registries),
            verifying: Arc::default(),
            mirrors_only: false,
            stall_timeout: DEFAULT_STALL_TIMEOUT,
        })
    }

    /// Sets whether a registry that has mirrors is never contacted itself.
    #[must_use]
    pub fn with_mirrors_only(self, mirrors_only: bool) -> Store {
        Store { mirrors_only, ..self }
    }

    /// Sets how long a server may be silent before its connection is dropped.
    #[must_use]
    pub fn with_stall_timeout(self, stall_timeout: Duration) -> Store {
        Store { stall_timeout, ..self }
    }

    /// Whether overlays must be mounted with `userxattr`, as they must in a user namespace.
    pub fn uses_user_xattrs() -> bool {
        crate::unpack::lacks_real_root()
    }

    /// The parent of all layers' directories.
    pub fn layers_directory(&self) -> PathBuf {
        self.catalog.layout.layers.clone()
    }

    /// Finds an image by a name, its ID or the start of its ID, and holds its layers.
    pub fn acquire(&self, name_or_id: &str) -> Result<AcquiredImage> {
        let image = self.catalog.find_image(name_or_id)?;
        let held: Option<Vec<_>> =
            image.layers.iter().map(|chain_id| self.catalog.hold_layer(chain_id)).collect();
        // It may have been removed just now.
        let layers = Layers { bottom_up: held.ok_or_else(|| Error::ImageNotFound(name_or_id.to_owned()))? };
        let config = self.catalog.read_config(&image.id)?.defaults;

        let id = image.id.to_string();
        let reference = image.repo_digests().next().unwrap_or(&id).clone();
        let name = image.repo_tags().next().unwrap_or(&reference).clone();
        Ok(AcquiredImage { id, name, reference, config, layers })
    }

    /// Holds the layers of a container. After a restart, do so before anything can remove images.
    pub fn retain_layers(&self, ids: &[String]) -> Layers {
        let mut layers = Layers::default();
        for id in ids {
            let Some(layer) = Digest::parse(id).ok().and_then(|chain_id| self.catalog.hold_layer(&chain_id))
            else {
                tracing::warn!(layer = id, "a container's layer is missing from the image store");
                continue;
            };
            layer.mark_used_by_container();
            layers.bottom_up.push(layer);
        }
        layers
    }

    /// Like [`Store::retain_layers`], and also holds all damaged layers: which of them the container has mounted is unknown.
    pub fn recover_layers(&self, ids: &[String]) -> Layers {
        let mut layers = self.retain_layers(ids);
        for layer in self.catalog.hold_damaged_layers() {
            layer.mark_used_by_container();
            layers.bottom_up.push(layer);
        }
        layers
    }

    /// Reads the layers of a container that has failed, and removes the images of those that are damaged.
    pub async fn verify_layers(&self, layers: Layers) {
        // The replicas of a pod fail together. The first one's verification serves all.
        let _verifying = self.verifying.lock().await;
        let verified = spawn_blocking(move || layers.bottom_up.iter().try_for_each(|layer| layer.verify()));
        if let Err(error) = verified.await.map_err(Error::Task).flatten() {
            tracing::warn!(%error, "failed to verify the layers of a container");
        }
    }

    /// Pulls an image and returns its ID. Dropping the future stops the pull; the next one resumes it.
    pub fn pull<'a>(&'a self, name: &'a str, auth: Option<&'a AuthConfig>) -> BoxFuture<'a, Result<String>> {
        Box::pin(self.pull_from_any_location(name, auth))
    }

    async fn pull_from_any_location(&self, name: &str, auth: Option<&AuthConfig>) -> Result<String> {
        let image = Reference::parse(name)?;
        let mut failures = Vec::new();
        for location in locations_of(&image, &self.registries, self.mirrors_only)? {
            if location.is_useless_after(&failures) {
                continue;
            }

            let progress = self.pulls.get_or_create(&image.to_string());
            let repository =
                Repository::new(&location, &image.registry, auth, &self.registries, self.stall_timeout)?;
            let pull = Pull {
                image: &image,
                repository,
                catalog: &self.catalog,
                downloads: &self.downloads,
                builder: &self.builder,
                progress: &progress,
            };

            match pull.run().await {
                Ok(id) => return Ok(id.to_string()),
                // Another endpoint would not help.
                Err(error @ Error::Disk { .. }) => return Err(self.release_space_after(error).await),
                Err(error) => {
                    tracing::info!(%image, endpoint = location.base_url(), error = ?error.to_string(), "failed to pull from an endpoint");
                    failures.push(error);
                }
            }
        }
        Err(Error::AllEndpointsFailed(failures))
    }

    /// All zero unless the image's layers are being pulled.
    pub fn pull_progress(&self, name: &str) -> Result<PullProgressResponse> {
        let progress = self.pulls.get(&Reference::parse(name)?.to_string());
        Ok(progress.map(|progress| progress.report()).unwrap_or_default())
    }

    /// Imports a Docker or OCI archive. Returns the images' names, and the IDs of those that have none.
    pub async fn import_archive(&self, path: &Path) -> Result<Vec<String>> {
        match crate::import::import_archive(path, None, &self.catalog, &self.builder).await {
            Ok(names) => Ok(names),
            Err(error) => Err(self.release_space_after(error).await),
        }
    }

    /// Creates an image from the layers in the store and the files of the others.
    pub(crate) async fn import_layers(
        &self,
        config: ImageConfig,
        files: Vec<Option<PathBuf>>,
        names: Vec<Reference>,
    ) -> Result<()> {
        match crate::import::import_layers(config, files, names, &self.catalog, &self.builder).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.release_space_after(error).await),
        }
    }

    /// Imports one image of an archive. Returns whether the archive has it.
    pub(crate) async fn import_image(&self, path: &Path, name: &Reference) -> Result<bool> {
        Ok(!crate::import::import_archive(path, Some(name), &self.catalog, &self.builder).await?.is_empty())
    }

    /// Removes an image with all its names, and deletes the layers that nothing else uses. A missing image is no error.
    pub async fn remove(&self, name_or_id: &str) -> Result<()> {
        let catalog = self.catalog.clone();
        let name_or_id = name_or_id.to_owned();
        spawn_blocking(move || catalog.remove_image(&name_or_id).and_then(|()| catalog.sweep_layers()))
            .await?
    }

    /// Deletes layers when their last container goes, and what abandoned pulls left. Never returns.
    pub async fn collect_garbage(&self) {
        loop {
            self.sweep(RESUME_PERIOD).await;
            tokio::select! {
                () = self.catalog.has_garbage.notified() => {}
                () = tokio::time::sleep(SWEEP_INTERVAL) => {}
            }
        }
    }

    /// On a full disk, running pods need the space more than a later pull needs its head start.
    async fn release_space_after(&self, error: Error) -> Error {
        if error.is_disk_full() {
            self.catalog.expire_unfinished_pulls();
            self.sweep(Duration::ZERO).await;
        }
        error
    }

    async fn sweep(&self, download_age: Duration) {
        let store = self.clone();
        let swept =
            spawn_blocking(move || store.downloads.sweep(download_age).and(store.catalog.sweep_layers()));
        if let Err(error) = swept.await.map_err(Error::Task).flatten() {
            tracing::warn!(%error, "failed to delete unused layers and downloads");
        }
    }
}
