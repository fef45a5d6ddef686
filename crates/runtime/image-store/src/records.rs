//! The store's files: see `docs/reference/image-store.md`.
//!
//! Each layer and image has a record of its own, so that removing one needs no free space.

use std::io;
use std::path::{Path, PathBuf};

use host::files::damage::{self, Damage, FileError, Format, spare};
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
    /// Of its files.
    ///
    /// Stored data: the layers of an earlier release have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_checksum: Option<u32>,
    /// It belongs to no image any more, and stays only for the containers that have mounted it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
}

impl LayerRecord {
    /// The record for a directory whose own is lost.
    fn of_unknown(number: u64) -> Self {
        LayerRecord {
            chain_id: Digest::of(format!("unknown layer {number}").as_bytes()),
            number,
            bytes: 0,
            inodes: 0,
            sources: Vec::new(),
            content_checksum: None,
            is_damaged: true,
        }
    }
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
        let stored = damage::read_json::<FormatRecord>(&format_path, Some(Format("format", FORMAT)));
        if damage::or_set_aside(stored, &root)?.is_some_and(|stored| stored.user_xattrs != user_xattrs) {
            return Err(Error::OtherNamespace(root));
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
            let bytes = encode(&format_path, &FormatRecord { format: FORMAT, user_xattrs })?;
            host::files::write_atomic(&format_path, &bytes, 0o600).at_path(&format_path)?;
        }
        Ok(layout)
    }

    pub fn layer_directory(&self, number: u64) -> PathBuf {
        self.layers.join(number.to_string())
    }

    pub fn image_config(&self, id: &Digest) -> PathBuf {
        self.images.join(id.hex())
    }

    /// The configuration of an image; `None` if it was removed.
    pub fn read_config(&self, id: &Digest) -> Result<Option<Vec<u8>>, FileError> {
        let verify = |path: &Path, bytes: &[u8]| {
            if Digest::of(bytes) == *id { Ok(bytes.to_vec()) } else { Err(Damage::Checksum.at(path)) }
        };
        spare::read_and_mend(&self.image_config(id), &verify, &self.root)
    }

    /// The records of all layers. One that is lost is replaced, since a container may be using its directory.
    pub fn recover_layers(&self) -> Result<Vec<LayerRecord>> {
        let mut layers = Vec::new();
        for path in recover_record_paths(&self.layers)? {
            let directory = path.with_extension("");
            let number = directory.file_name().and_then(|name| name.to_str()?.parse().ok());
            let Some(number) = number else {
                remove_with_record(&directory)?;
                continue;
            };
            if !directory.is_directory() {
                damage::set_aside(&directory, &Damage::IsNoDirectory, &self.root)?;
                remove_with_record(&directory)?;
                continue;
            }

            match self.read_record::<LayerRecord>(&path) {
                Ok(record) => layers.extend(record.map(|record| LayerRecord { number, ..record })),
                Err(FileError::Damaged { damage, .. }) => {
                    let record = LayerRecord::of_unknown(number);
                    if let Err(error) = damage::replace(&path, &encode(&path, &record)?, &damage, &self.root)
                    {
                        tracing::warn!(%error, "failed to replace the damaged record of a layer");
                    }
                    layers.push(record);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(layers)
    }

    /// The records of all images, each with its configuration. An image that has lost either is removed.
    pub fn recover_images(&self, found: &mut dyn FnMut(ImageRecord, Vec<u8>)) -> Result<()> {
        for path in recover_record_paths(&self.images)? {
            let record = damage::or_set_aside(self.read_record::<ImageRecord>(&path), &self.root)?;
            if let Some(record) = record
                && let Some(config) = damage::or_set_aside(self.read_config(&record.id), &self.root)?
            {
                found(record, config);
            } else {
                remove_with_record(&path.with_extension(""))?;
            }
        }
        Ok(())
    }

    fn read_record<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>, FileError> {
        spare::read_and_mend(path, &|path, bytes| damage::decode_json(path, bytes, None), &self.root)
    }
}

/// Writes the record of `content`, a layer's directory or an image's configuration.
pub fn write_record(content: &Path, record: &impl Serialize) -> Result<()> {
    let path = content.with_extension(RECORD_EXTENSION);
    spare::write(&path, &encode(&path, record)?).at_path(&path)
}

fn encode(path: &Path, record: &impl Serialize) -> Result<Vec<u8>> {
    Ok(damage::with_checksum(serde_json::to_vec(record).at_path(path)?))
}

/// Removes the record durably before its content, so that a crash leaves no record of half a layer.
pub fn remove_with_record(content: &Path) -> Result<()> {
    let record = content.with_extension(RECORD_EXTENSION);
    host::files::remove::remove_tree(&record).at_path(&record)?;
    if let Some(directory) = content.parent() {
        File::open(directory).and_then(|directory| directory.sync_all()).at_path(directory)?;
    }
    spare::remove(&record).and_then(|()| spare::remove(content)).at_path(content)?;
    host::files::remove::remove_tree(content).at_path(content)
}

/// Lists the records in a directory, and removes what a crash left without one.
fn recover_record_paths(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut records = Vec::new();
    for path in list_directory(directory)? {
        let original = spare::record_of(&path).unwrap_or_else(|| path.clone());
        let content = original.with_extension("");
        let record = original.with_extension(RECORD_EXTENSION);

        let is_complete =
            content.try_is_present().at_path(&content)? && record.try_is_present().at_path(&record)?;
        if !is_complete || (original != content && original != record) {
            host::files::remove::remove_tree(&path).at_path(&path)?;
        } else if path == record {
            records.push(path);
        }
    }
    Ok(records)
}

pub fn list_directory(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).at_path(directory)?;
    entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>().at_path(directory)
}
