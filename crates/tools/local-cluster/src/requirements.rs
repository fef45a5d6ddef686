//! What a cluster needs of this machine, checked before anything is created.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use preflight::Status;

/// Every user may create directories in it.
const SHARED_DIRECTORY: &str = "/tmp";

pub fn check_privileges() -> Result<()> {
    if !host::access::administers_system() || !host::access::administers_network() {
        bail!("skiff cluster needs root, to create namespaces, mounts and links; run it with sudo");
    }
    Ok(())
}

/// Refuses at once what would otherwise end in a timeout, with nodes that are not ready.
pub fn check_programs(etcd: bool, runtime: preflight::Runtime) -> Result<()> {
    let findings = preflight::check_local_cluster(etcd, runtime);
    let failures = findings.iter().filter(|finding| finding.status == Status::Failure);
    let failures: Vec<String> = failures.map(ToString::to_string).collect();
    if !failures.is_empty() {
        bail!("this machine cannot run nodes:\n{}", failures.join("\n"));
    }
    Ok(())
}

/// Refuses a directory below /tmp that another user has prepared: its contents would run as root.
pub fn check_owners(directory: &Path) -> Result<()> {
    let invoker = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let trusted = |uid| uid == 0 || Some(uid) == invoker;
    let below = |path: &&Path| path.parent().is_some_and(|parent| parent.starts_with(SHARED_DIRECTORY));
    for path in directory.ancestors().filter(below) {
        let owner = match path.symlink_metadata() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            found => found.with_context(|| format!("cannot read {}", path.display()))?.uid(),
        };
        if !trusted(owner) {
            bail!(
                "{} belongs to user {owner}, who could run programs as root through it; choose another --data-dir",
                path.display()
            );
        }
    }
    Ok(())
}
