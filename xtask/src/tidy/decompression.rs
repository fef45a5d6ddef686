//! Product code may decompress only in the files that are listed here, each with what bounds its output.
//!
//! A few kilobytes that a user wrote can expand to gigabytes in the program that reads them.

use std::path::{Path, PathBuf};

use anyhow::Result;

/// Parts of the names by which the compression crates offer decompression.
const DECOMPRESSORS: [&str; 12] = [
    "GzDecoder",
    "DeflateDecoder",
    "ZlibDecoder",
    "Decompress::new",
    "zstd::Decoder",
    "zstd::stream",
    "zstd::bulk",
    "zstd::decode_all",
    "zstd_safe::decompress",
    "decompress_size_prepended",
    "block::decompress",
    "lz4_flex::frame",
];

enum Bound {
    /// The constant or function that limits the output. The file must use it.
    Limit(&'static str),
    /// No user of the cluster can write the input.
    OwnInput,
}

/// Files below `crates/`.
const ALLOWED: &[(&str, Bound)] = &[
    ("api/catalog/src/schemas.rs", Bound::OwnInput),
    ("base/unwind-tables/src/block.rs", Bound::Limit("MAX_BLOCK_BYTES")),
    ("cluster/backup/src/archive/reader.rs", Bound::Limit("MAX_CHUNK_BYTES")),
    ("cluster/preflight/src/kernel.rs", Bound::OwnInput),
    ("runtime/image-store/src/compression.rs", Bound::Limit("MAX_BLOB_BYTES")),
    ("runtime/image-store/src/registry_client/gzip.rs", Bound::Limit("STEP_BYTES")),
    ("runtime/stream-server/src/headers.rs", Bound::Limit("MAX_BLOCK_BYTES")),
    ("server/apiserver/src/egress/webhook.rs", Bound::Limit("MAX_RESPONSE_BYTES")),
    ("server/apiserver/src/proxy/html.rs", Bound::Limit("MAX_PAGE_BYTES")),
    ("support/api-client/src/objects/packing.rs", Bound::OwnInput),
    ("support/host/src/containers/mod.rs", Bound::OwnInput),
    ("tools/console/src/cluster/entry.rs", Bound::OwnInput),
    ("tools/console/src/helm.rs", Bound::Limit(".take(")),
];

pub fn check(repository: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for file in files {
        let Ok(path) = file.strip_prefix("crates") else { continue };
        if !path.iter().any(|part| part == "src") || path.ends_with("tests.rs") {
            continue;
        }
        if let Some(problem) = find_problem(path, &super::read(repository, file)?) {
            findings.push(format!("{}: {problem}", file.display()));
        }
    }
    Ok(findings)
}

fn find_problem(path: &Path, text: &str) -> Option<String> {
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    if !DECOMPRESSORS.iter().any(|name| product.contains(name)) {
        return None;
    }

    match ALLOWED.iter().find(|(allowed, _)| path == Path::new(allowed)) {
        None => Some(
            "decompresses: limit the output, and name the limit in xtask/src/tidy/decompression.rs"
                .to_owned(),
        ),
        Some((_, Bound::Limit(limit))) if !product.contains(limit) => {
            Some(format!("decompresses without {limit}"))
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decompressing_needs_an_entry_and_its_limit() {
        let is_refused = |path: &str, text: &str| find_problem(Path::new(path), text).is_some();
        let listed = "server/apiserver/src/proxy/html.rs";

        assert!(is_refused("control/new/src/lib.rs", "GzDecoder::new(bytes).take(MAX_PAGE_BYTES)"));
        assert!(is_refused(listed, "GzDecoder::new(bytes)"));
        assert!(!is_refused(listed, "GzDecoder::new(bytes).take(MAX_PAGE_BYTES)"));
        assert!(!is_refused("control/new/src/lib.rs", "#[cfg(test)]\nmod tests { GzDecoder }"));
    }
}
