//! Keeps the licence notices of the Debian packages in an image.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::debian;
use crate::system::{remove_build_output, run, text};

/// Removes the packages' documentation, except for their copyright files.
pub fn remove_other_documentation(root: &Path) -> Result<()> {
    for name in ["usr/share/man", "usr/share/lintian", "usr/share/info"] {
        let directory = root.join(name);
        if directory.exists() {
            remove_build_output(directory)?;
        }
    }

    run("find", &["usr/share/doc", "-mindepth", "2", "-not", "-name", "copyright", "-delete"], root)?;
    Ok(())
}

/// Adds the licence texts that the copyright files refer to, and a list of the packages with their sources.
pub fn add_notices(root: &Path, packages: &[PathBuf], cache: &Path) -> Result<()> {
    let base_files = root.join("base-files");
    debian::extract(&debian::fetch("base-files", cache)?, &base_files)?;
    fs::rename(base_files.join("usr/share/common-licenses"), root.join("usr/share/common-licenses"))?;
    remove_build_output(base_files)?;

    let documentation = root.join("usr/share/doc");
    let mut list =
        String::from("# Package and version in Debian 12, and the argument for `apt-get source`.\n");
    for package in packages {
        let format = "--showformat=${Package} ${Version} ${source:Package}=${source:Version}\n";
        let line = String::from_utf8(run("dpkg-deb", &["--show", format, text(package)?], cache)?)?;

        // Some packages only link to the copyright file of a package that they depend on.
        let name = line.split(' ').next().unwrap_or_default();
        ensure!(
            documentation.join(name).join("copyright").exists(),
            "the image lacks the copyright file of {name}; add the package that /usr/share/doc/{name} links to"
        );
        list.push_str(&line);
    }
    Ok(fs::write(documentation.join("packages.txt"), list)?)
}
