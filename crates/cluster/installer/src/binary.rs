//! Identifies a binary without running it: its SHA-256 and its architecture.

use std::io::{self, Read as _};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use offload::fs::File;
use ring::digest::{Context, SHA256};

/// Parses a SHA-256 as `sha256sum` prints it.
pub fn parse_digest(text: &str) -> Result<String> {
    ensure!(
        text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()),
        "must be 64 hexadecimal digits"
    );
    Ok(text.to_ascii_lowercase())
}

/// The SHA-256 of a file, which is read in pieces since a node may have little memory.
pub async fn read_digest(path: &Path) -> Result<String> {
    let failed = || format!("cannot read {}", path.display());
    let mut file = File::open(path).with_context(failed)?;

    let hashing = small_code::spawn_blocking(move || {
        let mut hash = Context::new(&SHA256);
        let mut buffer = vec![0; 64 << 10];
        loop {
            match file.read(&mut buffer)? {
                0 => return io::Result::Ok(hash.finish()),
                length => hash.update(&buffer[..length]),
            }
        }
    });

    let digest = hashing.await?.with_context(failed)?;
    Ok(hex::encode(digest))
}

/// Fails unless the file has this SHA-256.
pub async fn check_digest(path: &Path, expected: &str) -> Result<()> {
    let found = read_digest(path).await?;
    ensure!(found == expected, "{} has the SHA-256 {found}, not {expected}", path.display());
    Ok(())
}

/// The architecture in an ELF header, as Kubernetes names it. `None` for any other file.
pub fn architecture(contents: &[u8]) -> Option<&'static str> {
    const MACHINE_FIELD: std::ops::Range<usize> = 18..20;
    if !contents.starts_with(b"\x7fELF") {
        return None;
    }

    Some(match contents.get(MACHINE_FIELD)? {
        [3, 0] => "386",
        [40, 0] => "arm",
        [62, 0] => "amd64",
        [183, 0] => "arm64",
        [243, 0] => "riscv64",
        _ => "an unknown architecture",
    })
}
