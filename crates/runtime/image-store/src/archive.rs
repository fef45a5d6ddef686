//! Finds the images in the output of `docker save`, or in a tar of an OCI layout.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use offload::fs::File;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use crate::compression::decompress;
use crate::error::{Error, Result, check_limit, invalid_data};
use crate::file_range::FileRange;
use crate::manifest::{Descriptor, Document, ImageConfig, MAX_DOCUMENT_BYTES, parse_json, select_for};
use crate::platform::node_architecture;
use crate::reference::Reference;
use crate::tar_reader::{Kind, TarReader, clean_path};

const MAX_MEMBERS: usize = 16_384;
const MAX_IMAGES: u64 = 1024;
const MAX_TOTAL_CONFIG_BYTES: u64 = 64 << 20;
const MAX_LINKS: usize = 8;

/// An image whose layers have yet to be checked against their diff IDs.
pub struct ArchivedImage {
    pub(crate) names: Vec<Reference>,
    pub(crate) config: ImageConfig,
    pub(crate) layers: Vec<FileRange>,
}

/// Reads an archive, which may be compressed. Its files are copied to the empty file `spool`, because the list of images
/// usually comes last. An image that has a tag but no repository gets `default_repository`.
pub fn read_images(
    input: &mut dyn Read,
    spool: File,
    default_repository: &str,
    cancel: &CancellationToken,
) -> Result<Vec<ArchivedImage>> {
    let Selection { images, skipped } =
        Archive::spool(input, spool, cancel)?.select(node_architecture(), default_repository)?;
    for (name, error) in skipped {
        tracing::warn!(?name, %error, "skipping an entry of an image archive");
    }
    Ok(images)
}

/// What an archive has for one architecture.
pub(crate) struct Selection {
    /// There is at least one.
    pub images: Vec<ArchivedImage>,
    /// Signatures, attestations and images for other platforms, each with its name or else its digest.
    pub skipped: Vec<(String, Error)>,
}

enum Member {
    File(FileRange),
    /// Docker stores a repeated layer as a link.
    Link(PathBuf),
}

fn spool_members(
    input: &mut dyn Read,
    spool: File,
    cancel: &CancellationToken,
) -> io::Result<BTreeMap<PathBuf, Member>> {
    let spool = Arc::new(spool);
    let mut tar = decompress(input, cancel)?;
    let mut reader = TarReader::new(&mut tar);

    let mut members = BTreeMap::new();
    while let Some(entry) = reader.next_entry()? {
        let member = match entry.kind {
            Kind::File => {
                let start = spool.as_ref().stream_position()?;
                reader.append_content_to(&spool)?;
                let end = spool.as_ref().stream_position()?;
                Member::File(FileRange { range: start..end, file: spool.clone() })
            }
            Kind::Symlink(target) => Member::Link(clean_path(&entry.path.with_file_name(target))),
            Kind::HardLink(target) => Member::Link(target),
            _ => continue,
        };

        members.insert(entry.path, member);
        if members.len() > MAX_MEMBERS {
            return Err(invalid_data(&format!("there are more than {MAX_MEMBERS} files")));
        }
    }

    // The checksum of the compression is at the very end.
    io::copy(&mut tar, &mut io::sink())?;
    Ok(members)
}

pub(crate) struct Archive {
    members: BTreeMap<PathBuf, Member>,
    config_bytes: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Option<Vec<String>>,
}

impl Archive {
    /// Copies the files of an archive to the empty file `spool`.
    pub fn spool(input: &mut dyn Read, spool: File, cancel: &CancellationToken) -> Result<Archive> {
        Ok(Archive { members: spool_members(input, spool, cancel).map_err(Error::Archive)?, config_bytes: 0 })
    }

    pub fn select(&mut self, architecture: &str, default_repository: &str) -> Result<Selection> {
        self.config_bytes = 0;
        // Current versions of Docker write both formats. containerd prefers this one too.
        let mut selection = if self.members.contains_key(Path::new("oci-layout")) {
            self.read_oci_images(architecture, default_repository)?
        } else {
            Selection { images: self.read_docker_images()?, skipped: Vec::new() }
        };

        if !selection.images.is_empty() {
            return Ok(selection);
        }
        match selection.skipped.pop() {
            Some((_, error)) => Err(error),
            None => Err(Error::InvalidImage("the archive lists no image")),
        }
    }

    fn open_member(&self, name: &str) -> Result<FileRange> {
        let mut path = &clean_path(Path::new(name));
        for _ in 0..MAX_LINKS {
            match self.members.get(path) {
                Some(Member::File(content)) => return Ok(content.clone()),
                Some(Member::Link(target)) => path = target,
                None => break,
            }
        }
        Err(Error::MissingMember(format!("{name:.255}")))
    }

    fn open_verified_blob(&self, descriptor: &Descriptor) -> Result<FileRange> {
        let blob = self.open_member(&blob_path(descriptor))?;
        if blob.size() != descriptor.size {
            return Err(descriptor.size_mismatch());
        }
        descriptor.digest.verify(&blob.digest().map_err(Error::Archive)?)?;
        Ok(blob)
    }

    fn read_config(&mut self, content: FileRange, layer_count: usize) -> Result<ImageConfig> {
        self.config_bytes += content.size();
        check_limit("the size of all configurations in bytes", self.config_bytes, MAX_TOTAL_CONFIG_BYTES)?;
        let config = ImageConfig::parse(read_document(content)?)?;
        config.check_layer_count(layer_count)?;
        Ok(config)
    }

    fn read_docker_images(&mut self) -> Result<Vec<ArchivedImage>> {
        let listed: Vec<DockerImage> =
            parse_json("manifest.json", &read_document(self.open_member("manifest.json")?)?)?;
        check_limit("the number of images", listed.len() as u64, MAX_IMAGES)?;

        let mut images = Vec::new();
        for image in listed {
            let layers = image.layers.unwrap_or_default();
            let tags = image.repo_tags.unwrap_or_default();
            images.push(ArchivedImage {
                config: self.read_config(self.open_member(&image.config)?, layers.len())?,
                names: tags.iter().map(|name| Reference::parse(name)).collect::<Result<_>>()?,
                layers: layers.iter().map(|name| self.open_member(name)).collect::<Result<_>>()?,
            });
        }
        Ok(images)
    }

    fn read_oci_images(&mut self, architecture: &str, default_repository: &str) -> Result<Selection> {
        let index = read_document(self.open_member("index.json")?)?;
        let Document::Index(entries) = Document::parse(&index)? else {
            return Err(Error::InvalidImage("index.json is not an index"));
        };
        check_limit("the number of images", entries.len() as u64, MAX_IMAGES)?;

        // Entries of the same name are one image for several platforms.
        let mut groups: BTreeMap<String, Vec<Descriptor>> = BTreeMap::new();
        for entry in entries {
            let key = annotated_name(&entry, default_repository).unwrap_or_else(|| entry.digest.to_string());
            groups.entry(key).or_default().push(entry);
        }

        let mut images = Vec::new();
        let mut skipped = Vec::new();
        for (name, entries) in groups {
            match self.read_oci_image(&entries, architecture, default_repository) {
                Err(error @ (Error::NoMatchingPlatform { .. } | Error::UnsupportedMediaType(_))) => {
                    skipped.push((name, error));
                }
                image => images.push(image?),
            }
        }
        Ok(Selection { images, skipped })
    }

    /// Docker and containerd save an image's whole index, but only the platforms that they have pulled.
    fn select_saved(&self, architecture: &str, entries: &[Descriptor], depth: u64) -> Result<Descriptor> {
        let mut saved = entries.to_vec();
        saved.retain(|entry| self.members.contains_key(Path::new(&blob_path(entry))));
        // Without any, the archive is incomplete, which reading the entry reports.
        select_for(architecture, if saved.is_empty() { entries } else { &saved }, depth).cloned()
    }

    fn read_oci_image(
        &mut self,
        entries: &[Descriptor],
        architecture: &str,
        default_repository: &str,
    ) -> Result<ArchivedImage> {
        let mut depth = 0;
        let mut descriptor = self.select_saved(architecture, entries, depth)?;
        let name = annotated_name(&descriptor, default_repository);
        let manifest = loop {
            depth += 1;
            match Document::parse(&read_document(self.open_verified_blob(&descriptor)?)?)? {
                Document::Index(entries) => descriptor = self.select_saved(architecture, &entries, depth)?,
                Document::Manifest(manifest) => break manifest,
            }
        };

        // `ctr images export` can name an image by its ID.
        let name = name.filter(|name| *name != manifest.config.digest.to_string());
        Ok(ArchivedImage {
            names: name.iter().map(|name| Reference::parse(name)).collect::<Result<_>>()?,
            config: self.read_config(self.open_verified_blob(&manifest.config)?, manifest.layers.len())?,
            layers: manifest
                .layers
                .iter()
                .map(|layer| self.open_verified_blob(layer))
                .collect::<Result<_>>()?,
        })
    }
}

fn blob_path(descriptor: &Descriptor) -> String {
    format!("blobs/sha256/{}", descriptor.digest.hex())
}

/// The name that `ctr images import` gives an entry of `index.json`.
fn annotated_name(entry: &Descriptor, default_repository: &str) -> Option<String> {
    if let Some(name) = entry.annotation("io.containerd.image.name") {
        return Some(name.to_owned());
    }
    let name = entry.annotation("org.opencontainers.image.ref.name")?;
    Some(if name.contains(['/', ':', '@']) {
        name.to_owned()
    } else {
        format!("{default_repository}:{name}")
    })
}

fn read_document(mut content: FileRange) -> Result<Vec<u8>> {
    check_limit("the size of a manifest or configuration in bytes", content.size(), MAX_DOCUMENT_BYTES)?;
    let mut bytes = Vec::new();
    content.read_to_end(&mut bytes).map_err(Error::Archive)?;
    Ok(bytes)
}
