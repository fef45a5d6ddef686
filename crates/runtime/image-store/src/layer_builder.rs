//! Turns blobs into verified, durable layers, and layers into images. Pulls and imports share it.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use small_code::spawn_blocking;
use tokio::sync::{Mutex, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::catalog::{Catalog, HeldLayer, Layers};
use crate::compression::decompress;
use crate::digest::{Digest, DigestReader};
use crate::error::{AtPath, Error, Result, is_disk_full};
use crate::layer_checksum;
use crate::manifest::{ImageConfig, LayerId};
use crate::platform::node_architecture;
use crate::records::{self, LayerRecord};
use crate::reference::Reference;
use crate::sharing::SharedByKey;
use crate::tar_reader::TarReader;
use crate::unpack::unpack_layer;

/// Each takes a thread, and for zstd a window of up to 128 MiB.
const MAX_CONCURRENT_UNPACKS: usize = 4;
/// An image's layers are saved together. A pull keeps their blobs until then, so it saves earlier at this size.
const MAX_UNSAVED_BYTES: u64 = 64 << 20;

pub struct LayerBuilder {
    catalog: Arc<Catalog>,
    /// By chain ID.
    layer_locks: SharedByKey<Mutex<()>>,
    unpack_slots: Arc<Semaphore>,
}

impl LayerBuilder {
    pub fn new(catalog: Arc<Catalog>) -> Self {
        LayerBuilder {
            catalog,
            layer_locks: SharedByKey::default(),
            unpack_slots: Arc::new(Semaphore::new(MAX_CONCURRENT_UNPACKS)),
        }
    }

    /// Puts the layer in `blob` on top of `layers`. `source` is where it was downloaded.
    pub async fn push_layer(
        &self,
        layers: &mut Layers,
        id: &LayerId,
        blob: Box<dyn Read + Send>,
        source: Option<String>,
    ) -> Result<()> {
        let layer_lock = self.layer_locks.get_or_create(id.chain_id.hex()).lock_owned().await;
        let slot = self.unpack_slots.clone().acquire_owned().await.expect("the semaphore is never closed");

        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let job = LayerJob {
            catalog: self.catalog.clone(),
            lower_layers: layers.clone(),
            id: id.clone(),
            blob,
            source,
            cancel,
        };

        // The thread owns the locks, because it outlives a cancelled call.
        let building = spawn_blocking(move || {
            let _layer_lock = layer_lock;
            let _slot = slot;
            job.reuse_or_create()
        });
        layers.bottom_up.push(building.await??);
        Ok(())
    }

    /// Saves the layers if enough of them have accumulated. Returns whether it did.
    pub async fn save_if_large(&self, layers: &Layers) -> Result<bool> {
        if layers.unsaved_bytes() < MAX_UNSAVED_BYTES {
            return Ok(false);
        }

        let (catalog, layers) = (self.catalog.clone(), layers.clone());
        spawn_blocking(move || catalog.save_layers(&layers)).await??;
        Ok(true)
    }

    /// Makes the image durable and visible, and returns its ID.
    pub async fn commit_image(
        &self,
        config: ImageConfig,
        mut layers: Layers,
        names: Vec<Reference>,
    ) -> Result<Digest> {
        if config.platform.rank_on(node_architecture()).is_none() {
            tracing::warn!(image = %config.id, platform = ?config.platform.to_string(), "the image is for another architecture");
        }

        // overlayfs needs a lower directory.
        if layers.bottom_up.is_empty() {
            let id = LayerId { diff_id: Digest::of(b""), chain_id: Digest::of(b"") };
            self.push_layer(&mut layers, &id, Box::new(io::empty()), None).await?;
        }

        let catalog = self.catalog.clone();
        spawn_blocking(move || catalog.add_image(&config, &layers, &names).map(|()| config.id)).await?
    }
}

struct LayerJob {
    catalog: Arc<Catalog>,
    lower_layers: Layers,
    id: LayerId,
    blob: Box<dyn Read + Send>,
    source: Option<String>,
    cancel: CancellationToken,
}

impl LayerJob {
    fn reuse_or_create(mut self) -> Result<Arc<HeldLayer>> {
        if let Some(existing) = self.catalog.hold_layer(&self.id.chain_id) {
            return self.reuse(existing);
        }

        let number = self.catalog.allocate_number();
        let directory = self.catalog.layout.layer_directory(number);
        let created = self.create(number, &directory);
        if created.is_err()
            && let Err(error) = records::remove_with_record(&directory)
        {
            tracing::warn!(%error, "failed to remove an incomplete layer");
        }
        created
    }

    /// An image gets an existing layer only if it has the content, since anybody can claim the diff ID of a private one.
    fn reuse(mut self, existing: Arc<HeldLayer>) -> Result<Arc<HeldLayer>> {
        if self.source.as_ref().is_some_and(|source| existing.has_source(source)) {
            return Ok(existing);
        }

        // It must be a tar: the text from which an upper layer's chain ID is computed has that ID as its digest.
        self.read_verified(&|tar| TarReader::new(tar).next_entry().map(drop))?;
        if let Some(source) = self.source {
            existing.add_source(source)?;
        }
        Ok(existing)
    }

    fn create(&mut self, number: u64, directory: &Path) -> Result<Arc<HeldLayer>> {
        let began = self.catalog.failed_syncs();
        let lower_directories = self.lower_layers.directories();
        self.read_verified(&|tar| unpack_layer(tar, directory, &lower_directories))?;

        let usage = host::files::disk_usage::taken(directory).at_path(directory)?;
        // An image with a path that is too long to be read back still works.
        let content_checksum = layer_checksum::compute(directory).inspect_err(|error| {
            tracing::warn!(%error, directory = %directory.display(), "failed to read a new layer; it is never verified");
        });
        let record = LayerRecord {
            chain_id: self.id.chain_id.clone(),
            number,
            bytes: usage.bytes,
            inodes: usage.inodes,
            sources: self.source.iter().cloned().collect(),
            content_checksum: content_checksum.ok(),
            is_damaged: false,
        };
        Ok(self.catalog.add_layer(record, began))
    }

    /// Passes the uncompressed blob to `consume`, and then checks its diff ID.
    fn read_verified(&mut self, consume: &dyn Fn(&mut dyn Read) -> io::Result<()>) -> Result<()> {
        let digest = decompress(&mut self.blob, &self.cancel).and_then(|mut tar| {
            let mut hashed = DigestReader::new(&mut tar);
            consume(&mut hashed)?;
            hashed.finish()
        });

        let expected = &self.id.diff_id;
        match digest {
            Ok(actual) if actual == *expected => Ok(()),
            Ok(actual) => {
                Err(Error::DiffIdMismatch { expected: expected.to_string(), actual: actual.to_string() })
            }
            // The image is not at fault.
            Err(cause) if is_disk_full(&cause) => Err(cause).at_path(&self.catalog.layout.layers),
            Err(cause) => Err(Error::Extract { diff_id: expected.to_string(), cause }),
        }
    }
}
