//! The packaged Traefik manifest, which `--enable traefik` writes into the manifests directory.

use std::io;
use std::path::{Path, PathBuf};

pub(crate) const TRAEFIK: &str = "traefik";
pub(crate) const DEFAULT_TRAEFIK_IMAGE: &str = "traefik:v3.7.1";
const TEMPLATE: &str = include_str!("traefik.yaml");
/// The start of a file that Skiff may rewrite and remove.
const MARKER: &[u8] = b"# Managed by Skiff";

pub(crate) fn traefik_path(directory: &Path) -> PathBuf {
    directory.join("traefik.yaml")
}

/// Whether the directory has a Traefik manifest that Skiff wrote.
pub(crate) fn has_traefik(directory: &Path) -> bool {
    std::fs::read(traefik_path(directory)).is_ok_and(|bytes| bytes.starts_with(MARKER))
}

/// Writes the manifest unless it is current, or the user has taken the file over.
pub(crate) fn write_traefik(directory: &Path, image: &str) -> io::Result<()> {
    let path = traefik_path(directory);
    let wanted = traefik_manifest(image);
    match std::fs::read(&path) {
        Ok(bytes) if bytes == wanted.as_bytes() => Ok(()),
        Ok(bytes) if !bytes.starts_with(MARKER) => {
            tracing::warn!(file = ?path, "using this file in place of the packaged Traefik manifest and --traefik-image");
            Ok(())
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => host::files::write_atomic(&path, wanted.as_bytes(), 0o600),
    }
}

fn traefik_manifest(image: &str) -> String {
    TEMPLATE.replace("TRAEFIK_IMAGE", &serde_json::Value::from(image).to_string())
}
