//! Pulls an image: resolves its name, downloads its layers in parallel, and unpacks them in order meanwhile.

use std::path::PathBuf;
use std::sync::Arc;

use cri::messages::PullProgressResponse;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use offload::Mutex;
use small_code::spawn_blocking;
use tokio::sync::{Semaphore, mpsc};

use crate::catalog::{Catalog, HeldLayer, Layers};
use crate::digest::Digest;
use crate::downloads::{Download, Downloads};
use crate::error::{AtPath, Error, Result};
use crate::file_range::FileRange;
use crate::layer_builder::LayerBuilder;
use crate::manifest::{
    Descriptor, Document, ImageConfig, LayerId, MAX_DOCUMENT_BYTES, Manifest, select_for_node,
};
use crate::reference::{Reference, Version};
use crate::registry_client::Repository;

/// For each pull, so that a slow registry does not hold up the others.
const MAX_CONCURRENT_DOWNLOADS: usize = 4;

/// How far the layers of an image are. Those that the node already has count as downloaded.
#[derive(Default)]
pub struct Progress(Mutex<Vec<LayerProgress>>);

struct LayerProgress {
    total_bytes: u64,
    received_bytes: Box<dyn Fn() -> u64 + Send>,
}

impl Progress {
    pub fn report(&self) -> PullProgressResponse {
        let layers = self.0.lock();
        PullProgressResponse {
            downloaded_bytes: layers.iter().map(|layer| (layer.received_bytes)()).sum(),
            total_bytes: layers.iter().map(|layer| layer.total_bytes).sum(),
        }
    }
}

/// An attempt to pull an image from one endpoint.
pub struct Pull<'a> {
    pub image: &'a Reference,
    pub repository: Repository<'a>,
    pub catalog: &'a Arc<Catalog>,
    pub downloads: &'a Downloads,
    pub builder: &'a LayerBuilder,
    pub progress: &'a Progress,
}

enum FetchedLayer {
    Present { layer: Arc<HeldLayer>, blob: PathBuf },
    Downloaded { id: LayerId, download: Box<Download>, content: FileRange },
}

struct Unpacked {
    layers: Layers,
    /// The downloads of the layers that may be unsaved. After a restart, those are unpacked from them again.
    blobs: Vec<PathBuf>,
}

impl Pull<'_> {
    /// Returns the image's ID. The registry is always asked, because the kubelet pulls to check a pod's credentials.
    pub async fn run(&self) -> Result<Digest> {
        let version = self.image.version.to_name();
        if let Some(id) = self.reuse_unchanged_image(&version).await? {
            return Ok(id);
        }

        let document = self.repository.read_manifest(&version).await?;
        let digest = Digest::of(&document);
        let manifest = self.select_manifest(Document::parse(&document)?).await?;

        let response = self.repository.open_blob(&manifest.config.digest, 0).await?;
        let config_bytes = response.read_body(MAX_DOCUMENT_BYTES).await?;
        manifest.config.verify(&config_bytes)?;
        let config = ImageConfig::parse(config_bytes)?;
        config.check_layer_count(manifest.layers.len())?;

        let Unpacked { layers, blobs } = self.fetch_and_unpack(&config.layers, manifest.layers).await?;
        let names = vec![self.image.clone(), self.image.with_digest(digest)];
        let id = self.builder.commit_image(config, layers, names).await?;
        remove_blobs(blobs).await?;
        Ok(id)
    }

    /// Finds the image among those of its repository with a HEAD request, which Docker Hub does not count as a pull.
    async fn reuse_unchanged_image(&self, version: &str) -> Result<Option<Digest>> {
        if !self.catalog.has_pulled_from(&self.image.repository) {
            return Ok(None);
        }
        let Some(digest) = self.repository.peek_manifest_digest(version).await? else { return Ok(None) };
        if matches!(&self.image.version, Version::Digest(expected) if *expected != digest) {
            return Ok(None);
        }

        let catalog = self.catalog.clone();
        let name = self.image.clone();
        spawn_blocking(move || catalog.add_name(&name.with_digest(digest), name)).await?
    }

    async fn select_manifest(&self, mut document: Document) -> Result<Manifest> {
        let mut depth = 0;
        loop {
            let entries = match document {
                Document::Manifest(manifest) => return Ok(manifest),
                Document::Index(entries) => entries,
            };

            let entry = select_for_node(&entries, depth)?;
            let bytes = self.repository.read_manifest(&entry.digest.to_string()).await?;
            entry.verify(&bytes)?;
            document = Document::parse(&bytes)?;
            depth += 1;
        }
    }

    async fn fetch_and_unpack(&self, ids: &[LayerId], blobs: Vec<Descriptor>) -> Result<Unpacked> {
        let slots = Semaphore::new(MAX_CONCURRENT_DOWNLOADS);
        let mut fetches = FuturesOrdered::new();
        let mut progress = Vec::new();
        for (id, blob) in ids.iter().zip(blobs) {
            let download = self.downloads.join(&self.image.registry.0, blob);
            progress.push(LayerProgress {
                total_bytes: download.blob.size,
                received_bytes: Box::new(download.progress_reader()),
            });
            fetches.push_back(self.fetch_layer(id, download, &slots));
        }
        *self.progress.0.lock() = progress;

        // The channel keeps the downloads going while a layer is unpacked. It holds at most the image's layers.
        let (sender, receiver) = mpsc::unbounded_channel();
        let fetching = async move {
            while let Some(fetched) = fetches.next().await {
                if sender.send(fetched?).is_err() {
                    break;
                }
            }
            Ok::<(), Error>(())
        };
        let ((), unpacked) = tokio::try_join!(fetching, self.unpack_in_order(receiver))?;
        Ok(unpacked)
    }

    async fn fetch_layer(&self, id: &LayerId, download: Download, slots: &Semaphore) -> Result<FetchedLayer> {
        let _slot = slots.acquire().await.expect("the semaphore is never closed");
        // A manifest can name any digest. It is believed if this registry has served the layer, and would do so again.
        if let Some(layer) = self.catalog.hold_layer(&id.chain_id)
            && layer.has_source(&download.source)
        {
            download.check_access(&self.repository).await?;
            return Ok(FetchedLayer::Present { layer, blob: download.into_path() });
        }

        let content = download.fetch(&self.repository).await?;
        Ok(FetchedLayer::Downloaded { id: id.clone(), download: Box::new(download), content })
    }

    async fn unpack_in_order(&self, mut fetched: mpsc::UnboundedReceiver<FetchedLayer>) -> Result<Unpacked> {
        let mut layers = Layers::default();
        let mut blobs = Vec::new();
        while let Some(layer) = fetched.recv().await {
            match layer {
                FetchedLayer::Present { layer, blob } => {
                    layers.bottom_up.push(layer);
                    blobs.push(blob);
                }
                FetchedLayer::Downloaded { id, download, content } => {
                    self.builder
                        .push_layer(&mut layers, &id, Box::new(content), Some(download.source.clone()))
                        .await?;
                    blobs.push(download.into_path());
                }
            }

            if self.builder.save_if_large(&layers).await? {
                remove_blobs(std::mem::take(&mut blobs)).await?;
            }
        }
        Ok(Unpacked { layers, blobs })
    }
}

async fn remove_blobs(paths: Vec<PathBuf>) -> Result<()> {
    spawn_blocking(move || {
        paths.iter().try_for_each(|path| host::files::remove::remove_tree(path).at_path(path))
    })
    .await?
}
