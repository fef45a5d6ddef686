//! An archive's images as configurations and separate layers, so that a node can be sent only the layers that it lacks.

use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;

use offload::fs::File;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::archive::{Archive, ArchivedImage};
use crate::compression::decompress;
use crate::digest::{Digest, DigestReader};
use crate::error::{AtPath, Error, Result, invalid_data};
use crate::file_range::FileRange;
use crate::manifest::{ImageConfig, no_matching_platform};
use crate::platform::Platform;
use crate::reference::{Reference, Version};
use crate::tar_reader::TarReader;

/// Stands in for the repository of an image that has only a tag.
const NO_REPOSITORY: &str = "unnamed.invalid/image";

/// An image without the contents of its layers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageParts {
    /// Its full names, each with a tag.
    pub names: Vec<String>,
    /// Its configuration.
    pub config: String,
    /// From the bottom.
    pub layers: Vec<LayerBlob>,
}

/// A layer's file, which may be compressed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerBlob {
    /// The digest of the file.
    pub digest: Digest,
    /// The size of the file.
    pub size: u64,
    /// The size of the uncompressed tar.
    pub tar_size: u64,
    /// The number of files, directories and links in it.
    #[serde(default)]
    pub entry_count: u64,
}

impl LayerBlob {
    /// The most disk space that it takes once unpacked. A small file has 1 KiB in a tar, and a block of 4 KiB on a disk.
    pub fn unpacked_size(&self) -> u64 {
        self.tar_size.saturating_add(self.entry_count.saturating_mul(3 << 10))
    }
}

impl ImageParts {
    /// The image's ID.
    pub fn id(&self) -> Digest {
        Digest::of(self.config.as_bytes())
    }

    /// The digests of the uncompressed layers. Fails if the parts do not form an image with valid names.
    pub fn diff_ids(&self) -> Result<Vec<Digest>> {
        if self.names.is_empty() {
            return Err(Error::Unnamed(self.id().to_string()));
        }
        for name in &self.names {
            let reference = Reference::parse(name)?;
            if !is_tag(&reference) || reference.to_string() != *name {
                return Err(Error::Unnamed(self.id().to_string()));
            }
        }

        let config = ImageConfig::parse(self.config.clone().into_bytes())?;
        config.check_layer_count(self.layers.len())?;
        Ok(config.layers.into_iter().map(|layer| layer.diff_id).collect())
    }
}

/// An image whose layers match its configuration.
pub struct SourceImage {
    /// Its description.
    pub parts: ImageParts,
    contents: Vec<FileRange>,
}

impl SourceImage {
    /// Reads a range of a layer's file. It blocks.
    pub fn read_layer(&self, index: usize, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut content = self.contents.get(index).ok_or_else(|| invalid_data("no such layer"))?.clone();
        content.range.start += range.start.min(content.size());

        let mut bytes = Vec::new();
        content.take(range.end.saturating_sub(range.start)).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

/// What an archive has for the nodes of one architecture.
#[derive(Default)]
pub struct SourceImages {
    /// Those that such a node can run.
    pub images: Vec<SourceImage>,
    /// The names of the others, each with the reason.
    pub unsuitable: Vec<(String, Error)>,
}

/// A Docker or OCI archive. Its methods block.
pub struct SourceArchive(Archive);

impl SourceArchive {
    /// Reads an archive, which may be compressed. `spool` is the path for a temporary copy.
    pub fn read(input: &mut dyn Read, spool: &Path) -> Result<SourceArchive> {
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(spool);
        let file = file.at_path(spool)?;
        // Without a name, its space is released however the process ends.
        offload::fs::remove_file(spool).at_path(spool)?;

        match Archive::spool(input, file, &CancellationToken::new()) {
            Err(Error::Archive(cause)) if crate::error::is_disk_full(&cause) => Err(cause).at_path(spool),
            archive => archive.map(SourceArchive),
        }
    }

    /// Verifies the images for an architecture, which has Go's name.
    pub fn select(&mut self, architecture: &str) -> Result<SourceImages> {
        let selection = self.0.select(architecture, NO_REPOSITORY)?;
        let mut found = SourceImages::default();
        found.unsuitable.extend(selection.skipped.into_iter().filter(|(name, _)| !is_attachment(name)));

        for image in merge_names(selection.images) {
            let names: Vec<_> =
                image.names.iter().filter(|name| is_tag(name)).map(Reference::to_string).collect();
            if names.is_empty() {
                return Err(Error::Unnamed(image.config.id.to_string()));
            }

            // Unlike an import, a push reaches nodes that nobody chose, and could replace an image that works there.
            let platform = &image.config.platform;
            if runs_on(platform, architecture) {
                found.images.push(verify(image, names)?);
            } else {
                found
                    .unsuitable
                    .push((names.join(", "), no_matching_platform(architecture, [platform].into_iter())));
            }
        }
        Ok(found)
    }
}

/// Attestations have no name. Signatures and the like have the digest of their image as a tag, as in `sha256-HEX.sig`.
fn is_attachment(name: &str) -> bool {
    Digest::parse(name).is_ok() || name.contains(":sha256-")
}

fn is_tag(name: &Reference) -> bool {
    matches!(name.version, Version::Tag(_)) && name.repository != NO_REPOSITORY
}

/// An image that holds only data may name no architecture.
fn runs_on(platform: &Platform, architecture: &str) -> bool {
    let baseline = Platform { variant: None, ..platform.clone() };
    platform.architecture.is_empty() || baseline.rank_on(architecture).is_some()
}

/// An OCI index lists an image once for each of its names.
fn merge_names(images: Vec<ArchivedImage>) -> Vec<ArchivedImage> {
    let mut merged: Vec<ArchivedImage> = Vec::new();
    for image in images {
        match merged.iter_mut().find(|known| known.config.id == image.config.id) {
            Some(known) => known.names.extend(image.names),
            None => merged.push(image),
        }
    }
    merged
}

/// A damaged layer is found before it has crossed a slow link.
fn verify(image: ArchivedImage, names: Vec<String>) -> Result<SourceImage> {
    let mut layers = Vec::new();
    for (id, content) in image.config.layers.iter().zip(&image.layers) {
        let (diff_id, blob) = measure(content).map_err(Error::Archive)?;
        if diff_id != id.diff_id {
            return Err(Error::DiffIdMismatch {
                expected: id.diff_id.to_string(),
                actual: diff_id.to_string(),
            });
        }
        layers.push(blob);
    }

    let config = String::from_utf8(image.config.bytes);
    let config = config.map_err(|_| Error::InvalidImage("the configuration is not UTF-8"))?;
    Ok(SourceImage { parts: ImageParts { names, config, layers }, contents: image.layers })
}

/// Also returns the layer's diff ID.
fn measure(content: &FileRange) -> io::Result<(Digest, LayerBlob)> {
    let cancel = CancellationToken::new();
    let mut file = content.clone();
    let mut tar = decompress(&mut file, &cancel)?.take(u64::MAX);
    let mut hashed = DigestReader::new(&mut tar);

    let mut reader = TarReader::new(&mut hashed);
    let mut entry_count = 0;
    while reader.next_entry()?.is_some() {
        entry_count += 1;
    }

    let diff_id = hashed.finish()?;
    let tar_size = u64::MAX - tar.limit();
    Ok((diff_id, LayerBlob { digest: content.digest()?, size: content.size(), tar_size, entry_count }))
}

/// Decompresses gzip or zstd in memory, and fails beyond `limit` bytes.
pub fn decompress_bytes(mut input: &[u8], limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    decompress(&mut input, &CancellationToken::new())?.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(invalid_data(&format!("the content is larger than {limit} bytes")));
    }
    Ok(bytes)
}
