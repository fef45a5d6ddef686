//! Gives the built-in runtime or containerd an image of which it has some layers already.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cri::messages::{ContentInfo, ImportLayersRequest};
use host::process::{LinuxRunner, Runner as _};
use image_store::Digest;
use image_store::parts::{ImageParts, LayerBlob};
use offload::fs::File;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::ImageLoader;
use crate::shared::runtime::Runtime;

/// The label by which containerd notes the diff ID of a blob that it has unpacked.
const DIFF_ID_LABEL: &str = "containerd.io/uncompressed";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// containerd's CRI plugin learns of an import through an event.
const LISTING_TIMEOUT: Duration = Duration::from_secs(30);
/// An archive that has the same image moves no name, so this wait may well end without one.
const DISPLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A runtime that takes an image in parts.
pub(crate) struct LayerLoader {
    client: cri::Client,
    loader: ImageLoader,
}

impl LayerLoader {
    pub fn new(loader: &ImageLoader) -> Result<Self> {
        let (ImageLoader::Builtin { socket } | ImageLoader::Ctr { socket, .. }) = loader else {
            bail!(
                "only the built-in runtime and containerd take pushed images; copy the archive to agent/images"
            );
        };
        Ok(Self { client: cri::Client::new(socket), loader: loader.clone() })
    }

    pub fn runtime(&self) -> &dyn Runtime {
        &self.client
    }

    /// Whether the runtime keeps a layer's file beside its unpacked contents.
    pub fn keeps_blobs(&self) -> bool {
        matches!(self.loader, ImageLoader::Ctr { .. })
    }

    /// For each of the image's layers, the blob as which the runtime has it. containerd may have it compressed differently.
    pub async fn find_layers(&self, image: &ImageParts) -> Result<Vec<Option<LayerBlob>>> {
        let diff_ids = image.diff_ids()?;
        if !self.keeps_blobs() {
            let present = self.client.find_layers(image.config.clone().into_bytes()).await?;
            return Ok(image
                .layers
                .iter()
                .zip(present)
                .map(|(blob, is_present)| is_present.then(|| blob.clone()))
                .collect());
        }

        let mut found = Vec::new();
        for (blob, diff_id) in image.layers.iter().zip(diff_ids) {
            let filters = vec![
                format!("digest==\"{}\"", blob.digest),
                format!("digest==\"{diff_id}\""),
                format!("labels.\"{DIFF_ID_LABEL}\"==\"{diff_id}\""),
            ];
            let contents = self.client.list_content(filters).await?;
            found.push(contents.iter().find_map(|content| as_layer(content, blob)));
        }
        Ok(found)
    }

    /// Creates the image, and waits until the runtime lists it by its names. `files` has the layers that the runtime lacks.
    pub async fn load(&self, image: &ImageParts, files: Vec<Option<PathBuf>>) -> Result<()> {
        if !self.keeps_blobs() {
            self.run_builtin(image, files).await?;
            return self.wait_until_listed(image).await;
        }

        // containerd moves a name before it unpacks, and does not sync what it unpacks. So the names move in a second import.
        self.run_ctr(image, vec![image.id().to_string()], files).await?;
        self.sync_image_filesystem().await.context("failed to sync containerd's files")?;
        self.rename(image).await
    }

    /// Gives an image that the runtime has its names.
    pub async fn rename(&self, image: &ImageParts) -> Result<()> {
        let files = vec![None; image.layers.len()];
        if self.keeps_blobs() {
            self.run_ctr(image, image.names.clone(), files).await?;
        } else {
            self.run_builtin(image, files).await?;
        }
        self.wait_until_listed(image).await
    }

    /// Waits until the runtime lists the image that an imported archive has given one of this image's names.
    pub async fn wait_until_displaced(&self, image: &ImageParts) -> Result<()> {
        let id = image.id().to_string();
        let deadline = Instant::now() + DISPLACEMENT_TIMEOUT;
        // The built-in runtime lists an image before its import returns.
        while matches!(self.loader, ImageLoader::Ctr { .. }) && Instant::now() < deadline {
            for name in &image.names {
                if self.client.image(name).await?.is_some_and(|listed| listed.id != id) {
                    return Ok(());
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn run_builtin(&self, image: &ImageParts, files: Vec<Option<PathBuf>>) -> Result<()> {
        let paths =
            files.into_iter().map(|file| file.unwrap_or_default().into_os_string().into_encoded_bytes());
        let config = image.config.clone().into_bytes();
        let request = ImportLayersRequest { config, names: image.names.clone(), paths: paths.collect() };
        self.client.import_layers(request).await?;
        Ok(())
    }

    async fn run_ctr(
        &self,
        image: &ImageParts,
        names: Vec<String>,
        files: Vec<Option<PathBuf>>,
    ) -> Result<()> {
        let (reader, writer) = io::pipe()?;
        let mut command = self.loader.command(None)?.timeout(cri::IMAGE_PULL_LIMIT);
        command.stdin_pipe = Some(Arc::new(reader));

        let image = image.clone();
        let written = small_code::spawn_blocking(move || write_archive(&image, &names, &files, writer));
        let imported = LinuxRunner.run(&command).await;
        // Closes the pipe, which stops the thread if the program did not read everything.
        drop(command);

        match written.await? {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(error).context("failed to read a layer")
            }
            _ => Ok(imported.map(drop)?),
        }
    }

    async fn sync_image_filesystem(&self) -> Result<()> {
        for filesystem in self.client.filesystems().await?.image_filesystems {
            let directory = File::open(filesystem.fs_id.unwrap_or_default().mountpoint)?;
            small_code::spawn_blocking(move || rustix::fs::syncfs(directory)).await??;
        }
        Ok(())
    }

    async fn wait_until_listed(&self, image: &ImageParts) -> Result<()> {
        let id = image.id().to_string();
        let deadline = Instant::now() + LISTING_TIMEOUT;
        for name in &image.names {
            while self.client.image(name).await?.is_none_or(|listed| listed.id != id) {
                ensure!(
                    Instant::now() < deadline,
                    "the runtime does not list {name} as the image that it imported"
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

fn as_layer(content: &ContentInfo, pushed: &LayerBlob) -> Option<LayerBlob> {
    Some(LayerBlob {
        digest: Digest::parse(&content.digest).ok()?,
        size: content.size.try_into().ok()?,
        ..*pushed
    })
}

/// Writes an OCI layout without the layers that have no file. containerd finds those in its content store.
fn write_archive(
    image: &ImageParts,
    names: &[String],
    files: &[Option<PathBuf>],
    output: impl Write,
) -> io::Result<()> {
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": describe("application/vnd.oci.image.config.v1+json", &image.config),
        "layers": Vec::from_iter(image.layers.iter().map(describe_layer)),
    });
    let manifest = manifest.to_string();

    let mut entries = Vec::new();
    for name in names {
        let mut entry = describe(MANIFEST_TYPE, &manifest);
        entry["annotations"] = json!({"io.containerd.image.name": name});
        entries.push(entry);
    }
    let index = json!({"schemaVersion": 2, "manifests": entries}).to_string();

    let mut archive = tar::Builder::new(output);
    let mut append = |path: &str, size: u64, content: &mut dyn Read| {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(size);
        archive.append_data(&mut header, path, content)
    };
    let blob_path = |digest: &Digest| format!("blobs/sha256/{}", digest.hex());

    let mut written = BTreeSet::new();
    for (blob, file) in image.layers.iter().zip(files) {
        if let Some(file) = file
            && written.insert(file)
        {
            append(&blob_path(&blob.digest), blob.size, &mut File::open(file)?.take(blob.size))?;
        }
    }
    for (path, text) in [
        (blob_path(&image.id()), image.config.as_str()),
        (blob_path(&Digest::of(manifest.as_bytes())), manifest.as_str()),
        ("oci-layout".to_owned(), r#"{"imageLayoutVersion":"1.0.0"}"#),
        ("index.json".to_owned(), index.as_str()),
    ] {
        append(&path, text.len() as u64, &mut text.as_bytes())?;
    }
    archive.finish()
}

fn describe(media_type: &str, text: &str) -> Value {
    json!({"mediaType": media_type, "digest": Digest::of(text.as_bytes()), "size": text.len()})
}

/// With Docker's type, containerd tells the compression from the first bytes.
fn describe_layer(blob: &LayerBlob) -> Value {
    json!({"mediaType": "application/vnd.docker.image.rootfs.diff.tar", "digest": blob.digest, "size": blob.size})
}
