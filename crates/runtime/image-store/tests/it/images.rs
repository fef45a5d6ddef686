//! Builds layers, images and archives.

use image_store::{Error, Store};
use serde_json::{Value, json};
use tar::EntryType;

pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

pub fn digest_of(bytes: &[u8]) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, bytes);
    hash.as_ref().iter().fold("sha256:".to_owned(), |text, byte| format!("{text}{byte:02x}"))
}

pub fn descriptor(media_type: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": digest_of(bytes), "size": bytes.len()})
}

pub fn architecture() -> &'static str {
    host::system::architecture(std::env::consts::ARCH)
}

/// One entry of a tar, with its name unchecked. `data` is the content or a link's target.
pub fn tar_entry(kind: EntryType, name: &str, data: &[u8]) -> Vec<u8> {
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(0o750);
    let mut content = data.to_vec();
    if kind.is_symlink() || kind.is_hard_link() {
        header.set_link_name_literal(std::mem::take(&mut content)).unwrap();
    }
    header.set_size(content.len() as u64);
    header.set_cksum();
    content.resize(content.len().next_multiple_of(512), 0);
    [header.as_bytes().as_slice(), &content].concat()
}

pub fn tar_file(name: &str, content: impl AsRef<[u8]>) -> Vec<u8> {
    tar_entry(EntryType::Regular, name, content.as_ref())
}

#[derive(Clone)]
pub struct Image {
    pub config: Value,
    pub layers: Vec<Vec<u8>>,
}

impl Image {
    /// From uncompressed layers.
    pub fn new(layers: &[Vec<u8>]) -> Image {
        let diff_ids: Vec<String> = layers.iter().map(|layer| digest_of(layer)).collect();
        let config = json!({
            "os": "linux",
            "architecture": architecture(),
            "config": {"Cmd": ["sh"], "Env": null, "Volumes": null},
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
        });
        Image { config, layers: layers.to_vec() }
    }

    pub fn with_file(content: impl AsRef<[u8]>) -> Image {
        Image::new(&[tar_file("file", content)])
    }

    pub fn id(&self) -> String {
        digest_of(self.config.to_string().as_bytes())
    }

    pub fn manifest(&self) -> Vec<u8> {
        let layers: Vec<Value> = self
            .layers
            .iter()
            .map(|layer| descriptor("application/vnd.oci.image.layer.v1.tar", layer))
            .collect();
        let config =
            descriptor("application/vnd.oci.image.config.v1+json", self.config.to_string().as_bytes());
        json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers})
            .to_string()
            .into()
    }

    pub fn blobs(&self) -> Vec<Vec<u8>> {
        [self.layers.clone(), vec![self.config.to_string().into(), self.manifest()]].concat()
    }

    pub fn oci_archive(&self, name: &str) -> Vec<u8> {
        let mut archive = tar_file("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#);
        for blob in self.blobs() {
            archive.extend(tar_file(&format!("blobs/{}", digest_of(&blob).replace(':', "/")), blob));
        }
        let mut entry = descriptor(MANIFEST_TYPE, &self.manifest());
        entry["annotations"] = json!({"org.opencontainers.image.ref.name": name});
        archive.extend(tar_file("index.json", json!({"schemaVersion": 2, "manifests": [entry]}).to_string()));
        archive
    }

    /// Leaves the archive in `image.tar`.
    pub async fn import(&self, store: &Store, name: &str) -> Result<Vec<String>, Error> {
        std::fs::write("image.tar", self.oci_archive(name)).unwrap();
        import_file(store, "image.tar").await
    }
}

pub async fn import_file(store: &Store, file: &str) -> Result<Vec<String>, Error> {
    store.import_archive(&std::path::absolute(file).unwrap()).await
}
