//! Running programs, locating the checkout and removing build output.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

/// Runs a program and returns its standard output. A failure includes its standard error.
pub fn run(program: &str, arguments: &[&str], directory: &Path) -> Result<Vec<u8>> {
    #[expect(clippy::disallowed_methods, reason = "a build task, not part of the product")]
    let output = Command::new(program)
        .args(arguments)
        .current_dir(directory)
        .output()
        .with_context(|| format!("cannot start {program}"))?;
    if !output.status.success() {
        bail!("{program} {arguments:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(output.stdout)
}

/// Removes a directory that a task created and filled itself.
#[expect(
    clippy::disallowed_methods,
    reason = "nothing is mounted in build output, and xtask does not link `host`"
)]
pub fn remove_build_output(directory: impl AsRef<Path>) -> std::io::Result<()> {
    std::fs::remove_dir_all(directory)
}

/// The root of the checkout: the directory above this crate.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask lives in the workspace").to_path_buf()
}

/// The path as an argument for [`run`].
pub fn text(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))
}
