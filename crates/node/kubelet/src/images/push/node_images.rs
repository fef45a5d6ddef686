//! Adds pushed images to the node's runtime, and removes them and those that they replaced.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use image_store::parts::{ImageParts, LayerBlob};
use managed_runtime::choice::RuntimeChoice;
use small_code::spawn_blocking;

use super::protocol::Progress;
use super::uploads::Uploads;
use crate::images::archives::ImageLoader;
use crate::images::archives::pushed::{LockedRecord, PushedImages};
use crate::images::archives::separate_layers::LayerLoader;
use crate::images::gc;
use crate::shared::runtime::Runtime;

/// The node's images, while nothing else pushes or imports.
pub(super) struct NodeImages {
    layers: LayerLoader,
    record: LockedRecord,
    uploads: Uploads,
}

impl NodeImages {
    pub async fn lock(data_dir: &Path) -> Result<Self> {
        let data_dir = std::path::absolute(data_dir)?;
        let socket =
            RuntimeChoice::read(&data_dir)?.socket(&data_dir).context("its node has not started yet")?;
        let runtime: &dyn Runtime = &cri::Client::new(&socket);
        let version = runtime.version().await.context("cannot reach its container runtime")?;
        let layers = LayerLoader::new(&ImageLoader::detect(runtime, &version.runtime_name, &socket).await)?;

        let pushed = PushedImages::of(&data_dir);
        Ok(Self { layers, record: pushed.lock().await?, uploads: Uploads::of(&pushed) })
    }

    /// Imports an image, or says which layers must be uploaded first.
    pub async fn import(&mut self, mut image: ImageParts) -> Result<Progress> {
        self.record.reconcile(&self.layers).await?;
        let found = self.layers.find_layers(&image).await?;
        let mut lacking: Vec<(usize, LayerBlob)> = Vec::new();
        for (index, (blob, found)) in image.layers.iter().zip(&found).enumerate() {
            if found.is_none() && lacking.iter().all(|(_, other)| other != blob) {
                lacking.push((index, blob.clone()));
            }
        }

        let (uploads, keeps_blobs) = (self.uploads.clone(), self.layers.keeps_blobs());
        let missing = spawn_blocking(move || find_missing(&uploads, &lacking, keeps_blobs)).await??;
        if !missing.is_empty() {
            return Ok(Progress::Missing(missing));
        }

        let pushed_layers = image.layers.clone();
        let mut files = Vec::new();
        for (blob, found) in image.layers.iter_mut().zip(found) {
            files.push(found.is_none().then(|| self.uploads.path(&blob.digest)));
            if let Some(found) = found {
                *blob = found;
            }
        }

        self.record.add(image.clone(), &self.layers).await?;
        // After a failure the uploads stay for the next attempt.
        self.layers.load(&image, files).await?;
        tracing::info!(names = image.names.join(", "), id = %image.id(), "imported an image that an administrator pushed");

        pushed_layers.iter().try_for_each(|blob| self.uploads.remove(&blob.digest))?;
        if let Err(error) = self.clean_up().await {
            tracing::warn!(error = format!("{error:#}"), "failed to remove replaced images; retrying later");
        }
        Ok(Progress::Imported)
    }

    /// Removes pushed images, or none if one of them is needed.
    pub async fn remove(&mut self, names: &[String]) -> Result<Progress> {
        let runtime = self.layers.runtime();
        let used = gc::used_images(runtime).await?;
        let mut found = Vec::new();
        for (position, name) in names.iter().enumerate() {
            let Some(image) = runtime.image(name).await? else { continue };
            ensure!(
                self.record.has_name(name),
                "{name} was not pushed; use `skiff images remove` on the node"
            );
            ensure!(!gc::is_used(&image, &used), "a container uses {name}; delete its pod first");
            ensure!(!gc::is_needed_by_node(&image), "the node needs {name}");

            // The CRI removes an image with all of its names.
            let others: Vec<_> = image.repo_tags.iter().filter(|tag| !names.contains(tag)).cloned().collect();
            ensure!(others.is_empty(), "{name} is the same image as {}; name all or none", others.join(", "));
            found.push((position, image.id));
        }

        for (position, id) in &found {
            runtime.remove_image(id).await?;
            tracing::info!(name = names[*position], id, "removed a pushed image for an administrator");
        }
        runtime.wait_for_deletions().await?;
        self.clean_up().await?;
        Ok(Progress::Removed(found.into_iter().map(|(position, _)| position).collect()))
    }

    /// Removes the replaced images that no container uses. Garbage collection would keep them as imported ones.
    pub async fn clean_up(&mut self) -> Result<()> {
        self.record.reconcile(&self.layers).await?;
        if self.record.replaced().is_empty() {
            return Ok(());
        }

        let runtime = self.layers.runtime();
        let mut images = runtime.images().await?;
        // One with a digest was pulled, and is left to garbage collection.
        images.retain(|image| image.repo_tags.is_empty() && gc::is_imported(image));
        images.retain(|image| self.record.replaced().contains(&image.id));
        self.record.replaced().retain(|id| images.iter().any(|image| image.id == *id));

        let used = gc::used_images(runtime).await?;
        for image in images.iter().filter(|image| !gc::is_used(image, &used)) {
            runtime.remove_image(&image.id).await?;
            tracing::info!(id = image.id, size = image.size, "removed an image that a push has replaced");
            self.record.replaced().remove(&image.id);
        }
        self.record.save()
    }
}

/// Those of the `lacking` layers whose uploads are not complete and intact. Fails if they would not fit once unpacked.
fn find_missing(
    uploads: &Uploads,
    lacking: &[(usize, LayerBlob)],
    keeps_blobs: bool,
) -> Result<Vec<(usize, u64)>> {
    let mut missing = Vec::new();
    let mut needed_bytes: u64 = 0;
    for (index, blob) in lacking {
        let received = uploads.received(&blob.digest)?;
        if received.is_none_or(|received| received < blob.size) {
            missing.push((*index, received.unwrap_or(0)));
        }

        let to_come = blob.size.saturating_sub(received.unwrap_or(0));
        let copy = if keeps_blobs { blob.size } else { 0 };
        needed_bytes =
            [to_come, copy, blob.unpacked_size()].into_iter().fold(needed_bytes, u64::saturating_add);
    }
    uploads.check_inodes(lacking.iter().map(|(_, blob)| blob.entry_count).fold(0, u64::saturating_add))?;
    uploads.reserve(needed_bytes, &Vec::from_iter(lacking.iter().map(|(_, blob)| blob.clone())))?;

    if missing.is_empty() {
        for (index, blob) in lacking {
            if !uploads.verify(blob)? {
                missing.push((*index, 0));
            }
        }
    }
    Ok(missing)
}
