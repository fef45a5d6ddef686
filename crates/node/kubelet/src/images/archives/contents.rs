//! Which archive has which image, so that an image that was damaged or removed comes back when a pod needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::image_name::full_image_name;
use host::files::damage::{self, Format};
use offload::{Mutex, PathExt};
use serde::{Deserialize, Serialize};
use small_code::{CollectBTree, StableSort};
use tokio::time::Instant;

use super::loader::ImageLoader;
use super::names::read_image_names;
use super::pushed::PushedImages;

const FORMAT: u32 = 1;
/// An archive that fails, or does not bring its image, is not read for every pod and attempt.
const REIMPORT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Archive {
    fingerprint: String,
    names: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    archives: BTreeMap<PathBuf, Archive>,
}

#[derive(Default)]
struct Known {
    loader: Option<ImageLoader>,
    archives: BTreeMap<PathBuf, Archive>,
}

/// The images in the imported archives. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct ArchivedImages {
    known: Arc<Mutex<Known>>,
    /// When each archive's last import for a pod ended. Held during such an import.
    reimported: Arc<tokio::sync::Mutex<BTreeMap<PathBuf, Instant>>>,
    pushed: Option<PushedImages>,
}

impl ArchivedImages {
    /// Archives that are older than one of the `pushed` images leave it its names.
    pub fn beside(pushed: PushedImages) -> Self {
        Self { pushed: Some(pushed), ..Self::default() }
    }

    /// Imports an archive of the images directory.
    pub(super) async fn import(&self, loader: &ImageLoader, path: &Path) -> anyhow::Result<Vec<String>> {
        match &self.pushed {
            Some(pushed) => pushed.import_archive(loader, path).await,
            None => super::import_archive(loader, path).await,
        }
    }

    /// Completes an [`import`](Self::import) that an earlier kubelet began.
    pub(super) async fn restore_pushed_names(&self, loader: &ImageLoader) {
        if let Some(pushed) = &self.pushed
            && let Err(error) = pushed.resume(loader).await
        {
            tracing::error!(error = format!("{error:#}"), "failed to check the names of pushed images");
        }
    }

    /// Begins with what an earlier kubelet has saved in `file`.
    pub(super) fn load(&self, loader: ImageLoader, file: Option<&Path>) {
        let mut archives = BTreeMap::new();
        match file.map(|file| damage::read_json::<Record>(file, Some(Format("format", FORMAT)))) {
            Some(Ok(Some(record))) => archives = record.archives,
            Some(Err(error)) => {
                tracing::warn!(%error, "reading the names of images from their archives again")
            }
            _ => {}
        }
        *self.known.lock() = Known { loader: Some(loader), archives };
    }

    /// Notes the names that an import has reported.
    pub(super) fn insert(&self, path: &Path, fingerprint: &str, names: impl IntoIterator<Item = String>) {
        let names = names.into_iter().map(|name| full_image_name(&name)).collect_btree();
        self.known
            .lock()
            .archives
            .insert(path.to_owned(), Archive { fingerprint: fingerprint.to_owned(), names });
    }

    /// Forgets all but the `imported` archives, which have these fingerprints. With a `file`, it also reads the archives whose
    /// names are unknown, and saves them all. Returns whether it read any.
    pub(super) async fn update(&self, imported: &BTreeMap<PathBuf, String>, file: Option<&Path>) -> bool {
        self.known.lock().archives.retain(|path, archive| imported.get(path) == Some(&archive.fingerprint));
        let Some(file) = file else { return false };

        let mut has_read = false;
        for (path, fingerprint) in imported {
            if self.known.lock().archives.contains_key(path) {
                continue;
            }

            let archive = path.clone();
            match small_code::spawn_blocking(move || read_image_names(&archive))
                .await
                .unwrap_or_else(|error| Err(error.into()))
            {
                Ok(names) => self.insert(path, fingerprint, names),
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), archive = ?path, "failed to list an archive's images")
                }
            }
            has_read = true;
        }

        if let Err(error) = self.save(file) {
            tracing::warn!(%error, path = %file.display(), "failed to record which images the archives have");
        }
        has_read
    }

    fn save(&self, file: &Path) -> std::io::Result<()> {
        let record = Record { format: FORMAT, archives: self.known.lock().archives.clone() };
        let bytes = damage::with_checksum(serde_json::to_vec(&record)?);
        if offload::fs::read(file).is_ok_and(|saved| saved == bytes) {
            return Ok(());
        }
        host::files::write_atomic(file, &bytes, 0o600)
    }

    /// Imports the archives with an image that the runtime lacks. Returns whether there are any.
    pub async fn restore(&self, image: &str) -> bool {
        let mut archives = archives_to_import(&self.known.lock().archives, &full_image_name(image));
        let Some(loader) = self.known.lock().loader.clone() else { return false };
        archives.retain(|path| path.is_present());
        if archives.is_empty() {
            return false;
        }
        // The newest archive keeps a name that several have.
        archives.stable_sort_by_key(|path| path.stat().and_then(|file| file.modified()).ok());

        let mut reimported = self.reimported.lock().await;
        reimported.retain(|_, at| at.elapsed() < REIMPORT_INTERVAL);
        archives.retain(|path| !reimported.contains_key(path));
        for path in archives {
            match self.import(&loader, &path).await {
                Ok(_) => {
                    tracing::info!(image, archive = ?path, "imported an archive again for a missing image")
                }
                Err(error) => {
                    tracing::error!(error = format!("{error:#}"), image, archive = ?path, "failed to import an archive again")
                }
            }
            reimported.insert(path, Instant::now());
        }
        true
    }
}

/// Those with the image, and those from which they would take a name.
fn archives_to_import(archives: &BTreeMap<PathBuf, Archive>, image: &str) -> Vec<PathBuf> {
    let mut names = BTreeSet::new();
    for archive in archives.values().filter(|archive| archive.names.contains(image)) {
        names.extend(archive.names.iter().cloned());
    }
    archives
        .iter()
        .filter(|(_, archive)| !archive.names.is_disjoint(&names))
        .map(|(path, _)| path.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_format_1_names_the_archives_of_an_image() {
        let fixture =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../testing/e2e/fixtures/node-state/imported.names");
        let images = ArchivedImages::default();
        images.load(ImageLoader::Builtin { socket: PathBuf::new() }, Some(Path::new(fixture)));
        let archives_of = |image| archives_to_import(&images.known.lock().archives, &full_image_name(image));

        assert_eq!(archives_of("db:1"), [Path::new("/images/all.tar"), Path::new("/images/web.tar")]);
        assert_eq!(archives_of("example.test/tool"), [Path::new("/images/tool.tar")]);
        assert!(archives_of("db:2").is_empty());
    }
}
