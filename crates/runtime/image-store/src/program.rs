//! Takes a static program, such as etcd or kubectl, out of an image.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use offload::PathExt;
use offload::fs::File;
use small_code::StableSort;

use crate::reference::Reference;
use crate::store::Store;

/// Where images have their programs. etcd's uses the first, and kubectl's has used the first and the last.
const PROGRAM_DIRS: [&str; 3] = ["usr/local/bin", "usr/bin", "bin"];
/// How long another process may take to fetch a program into the same directory.
const LOCK_TIMEOUT: Duration = Duration::from_mins(30);

/// Where a machine gets its images.
#[derive(Clone, Debug, Default)]
pub struct ImageSources {
    /// The directory of air-gap archives, which come first.
    pub archives_dir: PathBuf,
    /// `registries.yaml`.
    pub registries_file: Option<PathBuf>,
    /// Whether a registry that has mirrors is never contacted itself.
    pub mirrors_only: bool,
}

impl ImageSources {
    /// Copies the image's program `name` to `destination`, which is replaced only when all has succeeded. The image is not kept.
    pub async fn extract_program(&self, image: &str, name: &str, destination: &Path) -> Result<()> {
        let directory =
            std::path::absolute(destination.parent().context("the destination has no directory")?)?;
        let cannot_write = || format!("cannot write to {}", directory.display());
        host::files::create_dir_if_missing(&directory, 0o700).with_context(cannot_write)?;
        let lock = host::files::lock::open_private(&directory.join("lock")).with_context(cannot_write)?;
        let _lock =
            small_code::spawn_blocking(|| host::files::lock::acquire_within(lock, LOCK_TIMEOUT)).await??;

        // A store of its own, because the node's belongs to its runtime. After a failed pull, it lets the next one resume.
        let scratch = directory.join("download");
        let store =
            Store::open(&scratch, self.registries_file.as_deref())?.with_mirrors_only(self.mirrors_only);
        if !self.import_from_archives(&store, &Reference::parse(image)?, name).await {
            store.pull(image, None).await?;
        }

        let acquired = store.acquire(image)?;
        let program = find_in_layers(&acquired.layers.directories(), name);
        let installed =
            program.and_then(|program| install(program, &scratch, destination).with_context(cannot_write));
        host::files::remove::remove_tree(&scratch).with_context(cannot_write)?;
        installed
    }

    /// Returns whether an archive had the image.
    async fn import_from_archives(&self, store: &Store, image: &Reference, program: &str) -> bool {
        // The directory is often missing, and ordinary users cannot read it.
        let entries = offload::fs::read_dir(&self.archives_dir).into_iter().flatten().flatten();
        let mut archives: Vec<PathBuf> =
            entries.map(|entry| entry.path()).filter(|path| is_archive(path)).collect();
        // Each is read to its end, so the likeliest come first.
        archives.stable_sort_by_key(|path| {
            !path.file_name().unwrap_or_default().to_string_lossy().contains(program)
        });

        for archive in archives {
            match store.import_image(&archive, image).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, ?archive, "failed to read an image archive"),
            }
        }
        false
    }
}

/// The directory may also have lists of images to pull.
fn is_archive(path: &Path) -> bool {
    path.is_regular_file() && path.extension().is_none_or(|extension| extension != "txt")
}

/// `layers` begin with the topmost.
fn find_in_layers(layers: &[PathBuf], name: &str) -> Result<File> {
    for path in PROGRAM_DIRS.map(|directory| Path::new(directory).join(name)) {
        for layer in layers {
            match host::files::read_regular_beneath(layer, &path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => {
                    return opened.with_context(|| format!("cannot read the image's /{}", path.display()));
                }
            }
        }
    }
    bail!("the image has no {name} in /{}", PROGRAM_DIRS.join(", /"))
}

/// Streams the copy, since a small machine may not have the memory for the whole program.
fn install(mut program: File, scratch: &Path, destination: &Path) -> io::Result<()> {
    let path = scratch.join("program");
    let mut copy = File::options().write(true).create(true).truncate(true).mode(0o755).open(&path)?;
    offload::in_place(|| io::copy(&mut program, &mut copy))?;
    copy.sync_all()?;

    offload::fs::rename(&path, destination)?;
    File::open(scratch.join(".."))?.sync_all()
}
