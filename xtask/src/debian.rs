//! Downloads and unpacks Debian 12's packages, on any distribution.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::system::{repository, run, text};

const RELEASE: &str = "bookworm";

/// The package's file, downloaded once.
pub fn fetch(package: &str, directory: &Path) -> Result<PathBuf> {
    Ok(fetch_all(&[package], directory)?.remove(0))
}

/// The packages' files, in their order. Those that `directory` lacks are downloaded together.
pub fn fetch_all(packages: &[&str], directory: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;

    let mut missing = Vec::new();
    for package in packages {
        if find(package, directory)?.is_none() {
            missing.push(*package);
        }
    }
    if !missing.is_empty() {
        let script = repository().join("scripts/dependencies/debian-download");
        run(text(&script)?, &[&[RELEASE, "."], missing.as_slice()].concat(), directory)?;
    }

    packages
        .iter()
        .map(|package| find(package, directory)?.with_context(|| format!("{package} was not downloaded")))
        .collect()
}

fn find(package: &str, directory: &Path) -> Result<Option<PathBuf>> {
    let prefix = format!("{package}_");
    let mut newest = None;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(|name| name.starts_with(&prefix) && name.ends_with(".deb"))
        {
            newest = newest.max(Some(entry.path()));
        }
    }
    Ok(newest)
}

/// Unpacks a package's files below `root`, without running its scripts.
pub fn extract(package: &Path, root: &Path) -> Result<()> {
    run("dpkg-deb", &["--extract", text(package)?, text(root)?], &repository())?;
    Ok(())
}
