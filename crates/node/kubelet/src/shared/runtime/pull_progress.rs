//! Image pull progress. The CRI has none, but containerd's content API has the manifest first, and then the downloaded
//! size of each layer. The built-in runtime has a call for it. Other runtimes report no progress.

use api_machinery::image_name::repository_of;
use cri::Error;
use cri::messages::{ContentInfo, Ingest, ListIngestsRequest};
use serde::Deserialize;

/// The label in which containerd records a blob's repository; the registry's name follows.
const SOURCE_LABEL_PREFIX: &str = "containerd.io/distribution.source.";
/// The label that only manifests have: it references the image configuration.
const CONFIG_LABEL: &str = "containerd.io/gc.ref.content.config";

/// The compressed size of an image's layers, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Downloaded.
    pub downloaded: u64,
    /// Total.
    pub total: u64,
}

impl std::fmt::Display for Progress {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            formatter,
            "{}% of {} bytes",
            self.downloaded.saturating_mul(100) / self.total.max(1),
            self.total
        )
    }
}

#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    layers: Vec<Layer>,
}

#[derive(Deserialize)]
struct Layer {
    digest: String,
    size: u64,
}

impl Manifest {
    fn is_under_way(&self, ingests: &[Ingest]) -> bool {
        self.layers.iter().any(|layer| ingests.iter().any(|ingest| is_ingest_of(ingest, layer)))
    }

    fn progress(&self, stored: &[ContentInfo], ingests: &[Ingest]) -> Progress {
        let downloaded = self.layers.iter().map(|layer| downloaded_bytes(layer, stored, ingests));
        Progress { downloaded: downloaded.sum(), total: self.layers.iter().map(|layer| layer.size).sum() }
    }
}

fn downloaded_bytes(layer: &Layer, stored: &[ContentInfo], ingests: &[Ingest]) -> u64 {
    if stored.iter().any(|info| info.digest == layer.digest) {
        return layer.size;
    }

    let Some(ingest) = ingests.iter().find(|ingest| is_ingest_of(ingest, layer)) else { return 0 };
    u64::try_from(ingest.offset).unwrap_or(0).min(layer.size)
}

fn is_ingest_of(ingest: &Ingest, layer: &Layer) -> bool {
    ingest.r#ref.ends_with(&layer.digest)
}

/// A registry's name without its port, as containerd records it.
fn registry_host(registry: &str) -> &str {
    let host = match registry.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => registry,
    };
    host.trim_matches(['[', ']'])
}

/// The progress of an image's pull; `None` if it is unknown or no layer is being fetched.
pub(crate) async fn query(client: &cri::Client, image: &str) -> Result<Option<Progress>, Error> {
    match client.pull_progress(image).await {
        Ok(response) if response.total_bytes == 0 => Ok(None),
        Ok(response) => {
            Ok(Some(Progress { downloaded: response.downloaded_bytes, total: response.total_bytes }))
        }
        Err(error) if error.is_unimplemented() => query_containerd(client, &repository_of(image)).await,
        Err(error) => Err(error),
    }
}

/// The same for a repository such as `docker.io/library/nginx`.
async fn query_containerd(client: &cri::Client, repository: &str) -> Result<Option<Progress>, Error> {
    let Some((registry, path)) = repository.split_once('/') else { return Ok(None) };
    let ingests = match client.list_ingests(ListIngestsRequest::default()).await {
        Err(error) if error.is_unimplemented() => return Ok(None),
        other => other?.statuses,
    };
    if ingests.is_empty() {
        return Ok(None);
    }

    let source = format!("{SOURCE_LABEL_PREFIX}{}", registry_host(registry));
    let found = client.list_content(vec![format!("labels.\"{source}\"")]).await?;
    let is_from_repository = |info: &ContentInfo| {
        info.labels.get(&source).is_some_and(|paths| paths.split(',').any(|stored| stored == path))
    };
    for info in found {
        if !info.labels.contains_key(CONFIG_LABEL) || !is_from_repository(&info) {
            continue;
        }

        let manifest = client.read_content(info.digest).await?;
        let Ok(manifest) = serde_json::from_slice::<Manifest>(&manifest) else { continue };
        if manifest.is_under_way(&ingests) {
            let layers = manifest.layers.iter().map(|layer| format!("digest==\"{}\"", layer.digest));
            let stored = client.list_content(layers.collect()).await?;
            return Ok(Some(manifest.progress(&stored, &ingests)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registries_are_noted_without_their_ports() {
        for (registry, noted) in [
            ("docker.io", "docker.io"),
            ("127.0.0.1:5000", "127.0.0.1"),
            ("[::1]:5000", "::1"),
            ("[::1]", "::1"),
        ] {
            assert_eq!(registry_host(registry), noted);
        }
    }

    #[test]
    fn partly_downloaded_layers_are_counted() {
        let text =
            br#"{"config": {"digest": "sha256:0", "size": 9}, "layers": [{"digest": "sha256:1", "size": 100},
            {"digest": "sha256:2", "size": 200}, {"digest": "sha256:3", "size": 100}]}"#;
        let manifest: Manifest = serde_json::from_slice(text).expect("a manifest");
        let stored = [ContentInfo { digest: "sha256:1".into(), size: 100, ..ContentInfo::default() }];
        let ingest = |digest: &str| Ingest { r#ref: format!("layer-{digest}"), offset: 60 };
        let ingests = [ingest("sha256:2"), ingest("sha256:4")];
        assert!(manifest.is_under_way(&ingests) && !manifest.is_under_way(&ingests[1..]));
        let progress = manifest.progress(&stored, &ingests);
        assert_eq!(progress, Progress { downloaded: 160, total: 400 });
        assert_eq!(progress.to_string(), "40% of 400 bytes");
    }
}
