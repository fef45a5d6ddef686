//! The record of pushed images. It keeps an older archive from taking their names, and remembers the images that they replaced.
//!
//! On a server, the API server's process receives pushes while the agent's imports archives. So both hold a lock on a file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::image_name::full_image_name;
use cri::messages::Image;
use host::files::damage::{self, Format};
use image_store::parts::ImageParts;
use node_files::files;
use node_files::paths::agent_dir_in;
use offload::PathExt;
use offload::fs::{File, TryLockError};
use serde::{Deserialize, Serialize};
use small_code::CollectBTree;

use super::separate_layers::LayerLoader;
use super::{ImageLoader, fingerprint_of, import_archive, read_image_names};

const FORMAT: u32 = 1;
const LOCK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Record {
    format: u32,
    images: Vec<PushedImage>,
    /// The IDs of images that have lost a name to a push, or their last pushed name.
    replaced: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct PushedImage {
    parts: ImageParts,
    /// The files of the images directory at the time of the push, with their fingerprints. A node's clock cannot tell which
    /// came first.
    older_archives: BTreeMap<String, String>,
    /// An older archive is taking its names.
    is_displaced: bool,
}

impl Record {
    /// Forgets the names that the runtime no longer lists for their images, and the images without any.
    fn forget_lost_names(&mut self, listed: &[Image]) {
        for image in self.images.iter_mut().filter(|image| !image.is_displaced) {
            let id = image.parts.id().to_string();
            let tags = listed.iter().find(|listed| listed.id == id).map(|listed| &listed.repo_tags);
            image.parts.names.retain(|name| tags.is_some_and(|tags| tags.contains(name)));
            if image.parts.names.is_empty() {
                self.replaced.insert(id);
            }
        }
        self.images.retain(|image| !image.parts.names.is_empty());
    }
}

/// Where a node keeps what it knows of pushes.
#[derive(Clone, Debug)]
pub(crate) struct PushedImages {
    agent_dir: PathBuf,
}

impl PushedImages {
    pub fn of(data_dir: &Path) -> Self {
        Self { agent_dir: agent_dir_in(data_dir) }
    }

    pub fn directory(&self) -> PathBuf {
        self.agent_dir.join("pushed-images")
    }

    fn file(&self) -> PathBuf {
        self.directory().join("record.json")
    }

    /// Whether the node has ever been pushed an image.
    pub fn has_record(&self) -> bool {
        self.file().is_present()
    }

    fn read(&self) -> Result<Record> {
        let read = damage::read_json(&self.file(), Some(Format("format", FORMAT)));
        let empty = Record { format: FORMAT, images: Vec::new(), replaced: BTreeSet::new() };
        Ok(damage::or_set_aside(read, &self.agent_dir)?.unwrap_or(empty))
    }

    /// The IDs of the pushed images.
    pub fn ids(&self) -> Vec<String> {
        match self.read() {
            Ok(record) => record.images.iter().map(|image| image.parts.id().to_string()).collect(),
            Err(error) => {
                tracing::warn!(%error, "failed to read which images were pushed");
                Vec::new()
            }
        }
    }

    /// Waits for pushes and imports, which have their own timeouts.
    pub async fn lock(&self) -> Result<LockedRecord> {
        // Outside the directory, whose changes the kubelet watches.
        let path = self.agent_dir.join("pushed-images.lock");
        let failed = || format!("failed to lock {}", path.display());
        let lock = host::files::lock::open_private(&path).with_context(failed)?;
        loop {
            match lock.try_lock() {
                Ok(()) => break,
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_INTERVAL).await,
                Err(TryLockError::Error(error)) => return Err(error).with_context(failed),
            }
        }

        let record = self.read()?;
        Ok(LockedRecord { location: self.clone(), saved: record.clone(), record, _lock: lock })
    }

    /// Returns their names to the images from which an interrupted import has taken them.
    pub(super) async fn resume(&self, loader: &ImageLoader) -> Result<()> {
        match LayerLoader::new(loader) {
            Ok(layers) if self.has_record() => self.lock().await?.reconcile(&layers).await,
            _ => Ok(()),
        }
    }

    /// Imports an archive of the images directory. Images that were pushed after it came there keep their names.
    pub(super) async fn import_archive(&self, loader: &ImageLoader, path: &Path) -> Result<Vec<String>> {
        let Ok(layers) = LayerLoader::new(loader) else { return import_archive(loader, path).await };
        let mut locked = self.lock().await?;
        if !locked.mark_displaced_by(path, &layers).await? {
            return import_archive(loader, path).await;
        }

        let imported = import_archive(loader, path).await;
        if imported.is_ok() {
            // Otherwise the archive's image would lose its name unnoticed, and stay forever.
            for image in locked.record.images.iter().filter(|image| image.is_displaced) {
                layers.wait_until_displaced(&image.parts).await?;
            }
        }
        locked.reconcile(&layers).await.context("failed to return its names to a pushed image")?;
        imported
    }

    fn list_archives(&self) -> Result<BTreeMap<String, String>> {
        let paths = files::list(&self.agent_dir.join("images")).context("failed to list agent/images")?;
        Ok(paths.iter().map(|path| (file_name(path), fingerprint_of(path))).collect_btree())
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The record, while nothing else pushes or imports.
pub(crate) struct LockedRecord {
    location: PushedImages,
    record: Record,
    saved: Record,
    _lock: File,
}

impl LockedRecord {
    pub fn has_name(&self, name: &String) -> bool {
        self.record.images.iter().any(|image| image.parts.names.contains(name))
    }

    /// The IDs of the images that may have become useless.
    pub fn replaced(&mut self) -> &mut BTreeSet<String> {
        &mut self.record.replaced
    }

    pub fn save(&mut self) -> Result<()> {
        if self.record != self.saved {
            host::files::create_dir_if_missing(&self.location.directory(), 0o700)?;
            files::write_record(&self.location.file(), &self.record)?;
            self.saved = self.record.clone();
        }
        Ok(())
    }

    /// Records an image before it is loaded. If that fails or is interrupted, [`Self::reconcile`] forgets it again.
    pub async fn add(&mut self, parts: ImageParts, layers: &LayerLoader) -> Result<()> {
        self.note_holders(&parts.names, layers).await?;
        for earlier in self.record.images.iter_mut().filter(|earlier| earlier.parts.config == parts.config) {
            earlier.parts.names.retain(|name| !parts.names.contains(name));
        }

        let older_archives = self.location.list_archives()?;
        self.record.images.push(PushedImage { parts, older_archives, is_displaced: false });
        self.save()
    }

    async fn note_holders(&mut self, names: &[String], layers: &LayerLoader) -> Result<()> {
        for name in names {
            self.record.replaced.extend(layers.runtime().image(name).await?.map(|holder| holder.id));
        }
        Ok(())
    }

    /// Returns whether the archive is older than a pushed image whose name it has.
    async fn mark_displaced_by(&mut self, archive: &Path, layers: &LayerLoader) -> Result<bool> {
        let (name, fingerprint) = (file_name(archive), fingerprint_of(archive));
        let is_newer = |image: &PushedImage| image.older_archives.get(&name) == Some(&fingerprint);
        if !self.record.images.iter().any(is_newer) {
            return Ok(false);
        }

        // A name that has moved on since the push is not taken back.
        self.reconcile(layers).await?;
        let path = archive.to_owned();
        let names = small_code::spawn_blocking(move || read_image_names(&path)).await??;
        let names: BTreeSet<String> = names.iter().map(|name| full_image_name(name)).collect_btree();
        for image in self.record.images.iter_mut().filter(|image| is_newer(image)) {
            image.is_displaced = image.parts.names.iter().any(|name| names.contains(name));
        }

        self.save()?;
        Ok(self.record.images.iter().any(|image| image.is_displaced))
    }

    /// Returns their names to displaced images, and then brings the record in line with the runtime.
    pub async fn reconcile(&mut self, layers: &LayerLoader) -> Result<()> {
        for index in 0..self.record.images.len() {
            if !self.record.images[index].is_displaced {
                continue;
            }

            let parts = self.record.images[index].parts.clone();
            if layers.runtime().image(&parts.id().to_string()).await?.is_some() {
                self.note_holders(&parts.names, layers).await?;
                layers.rename(&parts).await?;
            }
            self.record.images[index].is_displaced = false;
        }

        self.record.forget_lost_names(&layers.runtime().images().await?);
        self.save()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_format_1_follows_the_names_in_the_runtime() {
        let fixture =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../testing/e2e/fixtures/node-state/pushed-images.json");
        let read = damage::read_json(Path::new(fixture), Some(Format("format", FORMAT)));
        let mut record: Record = read.expect("valid").expect("present");
        let ids: Vec<_> = record.images.iter().map(|image| image.parts.id().to_string()).collect();

        let listed =
            Image { id: ids[0].clone(), repo_tags: vec!["a.test/web:1".to_owned()], ..Image::default() };
        record.forget_lost_names(&[listed]);

        let names: Vec<_> = record.images.iter().flat_map(|image| &image.parts.names).collect();
        assert_eq!(names, ["a.test/web:1", "a.test/displaced:1"]);
        assert_eq!(record.replaced, BTreeSet::from([ids[1].clone()]));
    }
}
