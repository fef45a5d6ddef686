//! The sysctls of a spec. They belong to the namespaces of the process that writes them, whichever /proc it uses.

use std::os::fd::OwnedFd;
use std::path::Path;

use anyhow::{Context, Result};
use host::files::descriptor_path;
use oci_spec::runtime::Linux;

/// `open` resolves a path in a writable /proc.
pub fn set_all(linux: &Linux, open: impl Fn(&Path) -> Result<OwnedFd>) -> Result<()> {
    for (name, value) in linux.sysctl().iter().flatten() {
        let file = open(Path::new(&format!("sys/{}", name.replace('.', "/"))));
        file.and_then(|file| Ok(std::fs::write(descriptor_path(&file), value)?))
            .with_context(|| format!("failed to set the sysctl {name:?}"))?;
    }
    Ok(())
}
