//! Reads the names of an archive's images without importing it.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use api_machinery::untrusted_json;
use offload::fs::File;
use serde_json::Value;

use super::decompress::{decompress, is_compressed};

const MAX_INDEX_BYTES: u64 = 4 << 20;

/// The names as the archive spells them. An image that `docker save` exported by its ID is named by that.
pub(crate) fn read_image_names(path: &Path) -> Result<BTreeSet<String>> {
    let file = File::open(path)?;
    if !is_compressed(path)? {
        return read_tar(file);
    }

    let (mut reader, writer) = io::pipe()?;
    let decompression = std::thread::Builder::new().spawn(move || decompress(file, writer))?;
    let names = read_tar(&mut reader);

    // The checksum comes last.
    io::copy(&mut reader, &mut io::sink())?;
    decompression.join().map_err(|_| anyhow!("decompression failed"))?.context("damaged or incomplete")?;
    names
}

fn read_tar(input: impl Read) -> Result<BTreeSet<String>> {
    let mut docker_names = None;
    let mut oci_names = None;
    for entry in tar::Archive::new(BufReader::with_capacity(1 << 16, input)).entries()? {
        let entry = entry.context("damaged or incomplete")?;
        let path = entry.path()?.to_string_lossy().into_owned();
        match path.trim_start_matches("./") {
            "manifest.json" => docker_names = Some(names_in_manifest(&read_json(entry)?)),
            "index.json" => oci_names = Some(names_in_index(&read_json(entry)?)),
            _ => {}
        }
    }

    docker_names.or(oci_names).context("not an image archive: it has no manifest.json or index.json")
}

fn read_json(entry: impl Read) -> Result<Value> {
    let text = io::read_to_string(entry.take(MAX_INDEX_BYTES))?;
    untrusted_json::from_str(&text).context("its list of images is damaged or larger than 4 MiB")
}

fn names_in_manifest(manifest: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for image in manifest.as_array().into_iter().flatten() {
        if let Some(tags) = image["RepoTags"].as_array().filter(|tags| !tags.is_empty()) {
            names.extend(tags.iter().filter_map(Value::as_str).map(str::to_owned));
        } else if let Some(file) = image["Config"].as_str().and_then(|path| path.rsplit(['/', ':']).next()) {
            names.insert(format!("sha256:{}", file.trim_end_matches(".json")));
        }
    }
    names
}

fn names_in_index(index: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for image in index["manifests"].as_array().into_iter().flatten() {
        let annotation = |key: &str| image["annotations"][key].as_str();
        // It may be only a tag, for which the runtime invents a repository.
        let reference =
            annotation("org.opencontainers.image.ref.name").filter(|name| name.contains(['/', ':']));
        names.extend(annotation("io.containerd.image.name").or(reference).map(str::to_owned));
    }
    names
}
