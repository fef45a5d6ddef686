//! Docker and OCI indexes, manifests and image configurations. Pure.
//!
//! Only the needed fields are decoded, and by Go's rules: `oci-spec` refuses or misreads documents that containerd runs.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::digest::Digest;
use crate::error::{Error, Result, check_limit};
use crate::platform::{Platform, node_architecture};

/// The limit on an index, a manifest or a configuration.
pub(crate) const MAX_DOCUMENT_BYTES: u64 = 8 << 20;
/// The limit on a layer or an archive, compressed or not.
pub(crate) const MAX_BLOB_BYTES: u64 = 256 << 30;
const MAX_INDEX_DEPTH: u64 = 4;
const MAX_LAYERS: u64 = 256;
const MAX_PLATFORMS_IN_ERROR: usize = 16;

pub(crate) const MANIFEST_TYPES: &str = "application/vnd.docker.distribution.manifest.v2+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.oci.image.index.v1+json, */*";
/// Early versions of Docker pushed configurations with the last type.
const CONFIG_TYPES: [&str; 3] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",
];
const LAYER_TYPE_PREFIXES: [&str; 2] =
    ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."];

/// A pointer to a blob or a manifest.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    media_type: String,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) platform: Option<Platform>,
    annotations: Option<BTreeMap<String, String>>,
}

impl Descriptor {
    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(key).map(String::as_str)
    }

    pub(crate) fn size_mismatch(&self) -> Error {
        Error::SizeMismatch { digest: self.digest.to_string(), expected: self.size }
    }

    pub(crate) fn verify(&self, bytes: &[u8]) -> Result<()> {
        if bytes.len() as u64 != self.size {
            return Err(self.size_mismatch());
        }
        self.digest.verify(&Digest::of(bytes))
    }

    fn unsupported(&self) -> Error {
        Error::UnsupportedMediaType(format!("{:.255}", self.media_type))
    }
}

/// The parts of one image.
pub struct Manifest {
    pub(crate) config: Descriptor,
    /// From the bottom.
    pub(crate) layers: Vec<Descriptor>,
}

/// What a name in a registry leads to.
pub enum Document {
    /// Manifests for several platforms.
    Index(Vec<Descriptor>),
    /// One image.
    Manifest(Manifest),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DocumentFields {
    schema_version: u32,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

impl Document {
    /// Tells the kind from the content, which the digest covers, and not from a `Content-Type`, which it does not.
    pub fn parse(bytes: &[u8]) -> Result<Document> {
        match parse_json("manifest", bytes)? {
            DocumentFields { schema_version: 1, .. } => Err(Error::Schema1),
            DocumentFields { schema_version: 2, manifests: Some(manifests), config: None, layers: None } => {
                Ok(Document::Index(manifests))
            }
            DocumentFields { schema_version: 2, manifests: None, config: Some(config), layers } => {
                let manifest = Manifest { config, layers: layers.unwrap_or_default() };
                manifest.validate()?;
                Ok(Document::Manifest(manifest))
            }
            _ => Err(Error::InvalidImage(
                "a manifest must have schemaVersion 2, and either manifests or a config",
            )),
        }
    }
}

impl Manifest {
    fn validate(&self) -> Result<()> {
        if !CONFIG_TYPES.contains(&self.config.media_type.as_str()) {
            return Err(self.config.unsupported());
        }

        for layer in &self.layers {
            let is_layer = LAYER_TYPE_PREFIXES.iter().any(|prefix| layer.media_type.starts_with(prefix));
            if !is_layer || layer.media_type.ends_with("+encrypted") {
                return Err(layer.unsupported());
            }
            check_limit("the size of a layer in bytes", layer.size, MAX_BLOB_BYTES)?;
        }
        Ok(())
    }
}

/// The entry that suits this node best, in an index that is inside `depth` others. An entry without a platform comes last.
pub fn select_for_node(entries: &[Descriptor], depth: u64) -> Result<&Descriptor> {
    select_for(node_architecture(), entries, depth)
}

/// Like [`select_for_node`], for a node of any architecture.
pub(crate) fn select_for<'a>(
    architecture: &str,
    entries: &'a [Descriptor],
    depth: u64,
) -> Result<&'a Descriptor> {
    check_limit("the nesting of indexes", depth, MAX_INDEX_DEPTH)?;

    let rank = |entry: &Descriptor| match &entry.platform {
        Some(platform) => platform.rank_on(architecture),
        None => Some(usize::MAX),
    };
    let best = entries.iter().filter(|entry| rank(entry).is_some()).min_by_key(|entry| rank(entry));
    best.ok_or_else(|| {
        no_matching_platform(architecture, entries.iter().filter_map(|entry| entry.platform.as_ref()))
    })
}

pub(crate) fn no_matching_platform<'a>(
    architecture: &str,
    offered: impl Iterator<Item = &'a Platform>,
) -> Error {
    Error::NoMatchingPlatform {
        node: format!("linux/{architecture}"),
        offered: offered.take(MAX_PLATFORMS_IN_ERROR).map(Platform::to_string).collect(),
    }
}

/// An image's configuration.
pub struct ImageConfig {
    pub(crate) id: Digest,
    pub(crate) bytes: Vec<u8>,
    pub(crate) platform: Platform,
    pub(crate) defaults: ContainerDefaults,
    /// From the bottom.
    pub(crate) layers: Vec<LayerId>,
}

/// What an image prescribes for its containers. An empty value is unset.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ContainerDefaults {
    /// A name or an ID, optionally followed by `:GROUP`.
    pub user: String,
    /// Each as `NAME=value`.
    pub env: Vec<String>,
    /// The start of the command line.
    pub entrypoint: Vec<String>,
    /// The rest of the command line.
    pub cmd: Vec<String>,
    /// The keys are the paths of `VOLUME`.
    pub volumes: BTreeMap<String, IgnoredAny>,
    /// The working directory.
    pub working_dir: String,
    /// A signal's name or number.
    pub stop_signal: String,
}

#[derive(Clone)]
pub(crate) struct LayerId {
    /// The digest of the uncompressed tar.
    pub diff_id: Digest,
    /// Covers the layers below too, on which the result of unpacking depends.
    pub chain_id: Digest,
}

#[derive(Deserialize)]
struct ConfigFields {
    config: Option<ContainerDefaults>,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<Digest>>,
}

impl ImageConfig {
    /// As in containerd, another architecture is accepted: the image may hold only data, or run under emulation.
    pub fn parse(bytes: Vec<u8>) -> Result<ImageConfig> {
        let platform: Platform = parse_json("image configuration", &bytes)?;
        if !platform.is_linux() {
            return Err(no_matching_platform(node_architecture(), [&platform].into_iter()));
        }

        let fields: ConfigFields = parse_json("image configuration", &bytes)?;
        let diff_ids = fields.rootfs.diff_ids.unwrap_or_default();
        check_limit("the number of layers", diff_ids.len() as u64, MAX_LAYERS)?;

        let mut layers: Vec<LayerId> = Vec::new();
        for diff_id in diff_ids {
            let chain_id = match layers.last() {
                Some(parent) => Digest::of(format!("{} {diff_id}", parent.chain_id).as_bytes()),
                None => diff_id.clone(),
            };
            layers.push(LayerId { diff_id, chain_id });
        }

        let defaults = fields.config.unwrap_or_default();
        // The user stays in memory, and is part of every list of images.
        check_limit("the length of the image's user", defaults.user.len() as u64, 1024)?;
        Ok(ImageConfig { id: Digest::of(&bytes), bytes, platform, defaults, layers })
    }

    pub(crate) fn check_layer_count(&self, in_manifest: usize) -> Result<()> {
        if self.layers.len() != in_manifest {
            return Err(Error::InvalidImage(
                "the manifest's layers and the configuration's diff IDs differ in number",
            ));
        }
        Ok(())
    }
}

pub(crate) fn parse_json<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T> {
    crate::go_json::from_slice(bytes).map_err(|cause| Error::InvalidJson { what, cause })
}
