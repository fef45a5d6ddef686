//! The store's files: see `docs/reference/image-store.md`.
//!
//! Each layer and image has a record of its own, so that removing one needs no free space.

use std::io;
use std::path::{Path, PathBuf};

use offload::PathExt;
use offload::fs::{self, File};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::error::{AtPath, Error, Result};

const FORMAT: u32 = 1;
const RECORD_EXTENSION: &str = "json";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct FormatRecord {
    format: u32,
    /// Whether opaque directories are marked for a mount with `userxattr`.
    #[serde(default)]
    user_xattrs: bool,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LayerRecord {
    pub chain_id: Digest,
    /// The name of its directory. It is short because all layers of a mount must fit into one page of options.
    pub number: u64,
    pub bytes: u64,
    pub inodes: u64,
    /// The blobs, as `REGISTRY@DIGEST`, that were downloaded and found to hold this layer.
    pub sources: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageRecord {
    pub id: Digest,
    /// If a crash leaves a name on two images, it belongs to the one with the higher generation.
    pub generation: u64,
    /// With a tag or a digest, from the oldest.
    pub names: Vec<String>,
    /// Chain IDs, from the bottom.
    pub layers: Vec<Digest>,
    /// Of the configuration and the unpacked layers.
    pub bytes: u64,
    pub user: String,
}

impl ImageRecord {
    pub fn repo_tags(&self) -> impl Iterator<Item = &String> {
        self.names.iter().filter(|name| !name.contains('@'))
    }

    pub fn repo_digests(&self) -> impl Iterator<Item = &String> {
        self.names.iter().filter(|name| name.contains('@'))
    }
}

pub struct Layout {
    pub root: PathBuf,
    pub layers: PathBuf,
    pub images: PathBuf,
    pub downloads: PathBuf,
}

impl Layout {
    /// Checks the format, and creates what is missing.
    pub fn open(root: &Path, user_xattrs: bool) -> Result<Layout> {
        let root = std::path::absolute(root).at_path(root)?;
        let format_path = root.join("format.json");
        if format_path.try_is_present().at_path(&format_path)? {
            let stored: FormatRecord = read_record(&format_path)?;
            if stored.format != FORMAT {
                return Err(Error::UnknownFormat { path: root, found: stored.format });
            }
            if stored.user_xattrs != user_xattrs {
                return Err(Error::OtherNamespace(root));
            }
        }

        let layout = Layout {
            layers: root.join("layers"),
            images: root.join("images"),
            downloads: root.join("downloads"),
            root,
        };
        // Layers hold set-user-ID programs and device nodes, which the host's users must not reach.
        for directory in [&layout.root, &layout.layers, &layout.images, &layout.downloads] {
            host::files::create_dir(directory, 0o700).at_path(directory)?;
        }

        if !format_path.is_present() {
            write_record(&format_path, &FormatRecord { format: FORMAT, user_xattrs })?;
        }
        Ok(layout)
    }

    pub fn layer_directory(&self, number: u64) -> PathBuf {
        self.layers.join(number.to_string())
    }

    pub fn image_config(&self, id: &Digest) -> PathBuf {
        self.images.join(id.hex())
    }
}

/// Writes the record of `content`, a layer's directory or an image's configuration.
pub fn write_record(content: &Path, record: &impl Serialize) -> Result<()> {
    let path = content.with_extension(RECORD_EXTENSION);
    let bytes = serde_json::to_vec(record).at_path(&path)?;
    host::files::write_atomic(&path, &bytes, 0o600).at_path(&path)
}

fn read_record<T: DeserializeOwned>(path: &Path) -> Result<T> {
    serde_json::from_slice(&fs::read(path).at_path(path)?).at_path(path)
}

/// Removes the record durably before its content, so that a crash leaves no record of half a layer.
pub fn remove_with_record(content: &Path) -> Result<()> {
    let record = content.with_extension(RECORD_EXTENSION);
    host::remove::remove_tree(&record).at_path(&record)?;
    if let Some(directory) = content.parent() {
        File::open(directory).and_then(|directory| directory.sync_all()).at_path(directory)?;
    }
    host::remove::remove_tree(content).at_path(content)
}

/// Reads the records in a directory, and removes what a crash left without one.
pub fn recover_records<T: DeserializeOwned>(directory: &Path) -> Result<Vec<T>> {
    let mut records = Vec::new();
    for path in list_directory(directory)? {
        let is_record = path.extension().is_some_and(|extension| extension == RECORD_EXTENSION);
        let counterpart = path.with_extension(if is_record { "" } else { RECORD_EXTENSION });
        if !counterpart.try_is_present().at_path(&counterpart)? {
            host::remove::remove_tree(&path).at_path(&path)?;
        } else if is_record {
            match read_record(&path) {
                Ok(record) => records.push(record),
                // Its content stays, since a container may be using it.
                Err(error) => tracing::warn!(%error, "ignoring a damaged record of the image store"),
            }
        }
    }
    Ok(records)
}

pub fn list_directory(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).at_path(directory)?;
    entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>().at_path(directory)
}
