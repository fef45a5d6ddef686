//! What a cluster needs of this machine, checked before anything is created.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use nix::unistd::geteuid;
use offload::PathExt;
use preflight::Status;

use crate::layout::{Description, Layout};
use crate::owner::user_namespace::{self, SubordinateIds};
use crate::owner::{delegation, process, sudo};
use crate::progress;

/// Every user may create directories in it.
const SHARED_DIRECTORY: &str = "/tmp";

const LOW_SPACE_BYTES: u64 = 1 << 30;
const SYSTEM_PATH: &str = ":/usr/sbin:/sbin";

/// Starts this command again with the directory of `nft` in `PATH`, which Debian leaves out for ordinary users.
pub fn ensure_system_path() -> Result<()> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    if geteuid().is_root()
        || host::system::access::find_program("nft").is_some()
        || path.to_string_lossy().ends_with(SYSTEM_PATH)
    {
        return Ok(());
    }

    path.push(SYSTEM_PATH);
    let program = std::env::current_exe().context("cannot find the running executable")?;
    let arguments: Vec<_> = host::process::hidden_arguments::own()?.into_iter().skip(1).collect();
    Err(host::process::exec(&program, &arguments, &[("PATH", path)]).into())
}

/// Refuses at once what would otherwise end in a timeout, with nodes that are not ready.
pub fn check_machine(layout: &Layout, description: &Description) -> Result<()> {
    check_shared_directory(&layout.directory)?;
    check_programs(description)?;
    ensure!(
        user_namespace::is_privileged() || Path::new("/proc/sys/net/bridge").exists(),
        "Services need a kernel module that only root can load; run `sudo modprobe br_netfilter`, and add it to \
         /etc/modules-load.d for later boots"
    );

    let existing = layout.directory.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    if let Err(error) = host::system::access::check_writable(existing) {
        bail!("cannot write to {}: {error}; choose another --data-dir", existing.display());
    }
    if description.container_runtime.as_deref() != Some("containerd") {
        let kind = host::mount::filesystem_of(existing)?;
        ensure!(
            !matches!(kind.as_str(), "cifs" | "ecryptfs" | "nfs" | "nfs4" | "overlay"),
            "{} is on {kind}, which cannot hold containers; choose a --data-dir on a local disk or a volume",
            existing.display()
        );
    }

    let space = rustix::fs::statvfs(existing)?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    if free < LOW_SPACE_BYTES {
        progress::note(&format!(
            "warning: only {} MiB are free in {}; images may not fit",
            free >> 20,
            existing.display()
        ));
    }
    Ok(())
}

/// Warns an ordinary user who has no subordinate IDs. Under sudo that is an error, so that root runs the cluster.
pub fn check_subordinate_ids() -> Result<()> {
    match SubordinateIds::find() {
        Err(error) if sudo::has_dropped_root() => return Err(error),
        Err(error) if !geteuid().is_root() => progress::note(&format!(
            "warning: containers that use any user but root will fail, such as nginx and PostgreSQL: {error}"
        )),
        _ => {}
    }
    Ok(())
}

/// Gets cgroups for the nodes that an ordinary user is about to start, or says what is missing without them.
pub fn request_cgroups(layout: &Layout) {
    let outcome = if user_namespace::is_inside() {
        Err(anyhow::anyhow!("this command runs in a user namespace, such as a rootless container"))
    } else if user_namespace::is_privileged() {
        Ok(())
    } else {
        process::block_on(delegation::enter_scope(layout))
    };
    if let Err(error) = outcome {
        progress::note(&format!(
            "warning: CPU and memory limits are not enforced, and pods have no metrics: {error}"
        ));
    }
}

/// Refuses another user's cluster. Root would otherwise run what that user has put into its directory.
pub fn check_owner(layout: &Layout) -> Result<()> {
    let name = &layout.name;
    match layout.directory.stat().map(|found| found.uid()) {
        Ok(owner) if owner == geteuid().as_raw() => Ok(()),
        Ok(0) => bail!("cluster {name:?} belongs to root; run this command with sudo"),
        Ok(owner) => bail!("cluster {name:?} belongs to user {owner}; run this command as that user"),
        // The command says that the cluster was not found.
        Err(_) => Ok(()),
    }
}

fn check_programs(description: &Description) -> Result<()> {
    let runtime = match description.container_runtime.as_deref() {
        Some("containerd") => preflight::Runtime::Containerd,
        _ => preflight::Runtime::Builtin { oci_programs: Vec::new() },
    };
    let findings = preflight::check_local_cluster(description.servers > 1, runtime);

    let failures = findings.iter().filter(|finding| finding.status == Status::Failure);
    let failures: Vec<String> = failures.map(ToString::to_string).collect();
    if !failures.is_empty() {
        bail!("this machine cannot run nodes:\n{}", failures.join("\n"));
    }
    Ok(())
}

/// Refuses a directory below /tmp that another user has prepared: its contents would run with this user's rights.
fn check_shared_directory(directory: &Path) -> Result<()> {
    let invoker = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let trusted = |uid| uid == 0 || uid == geteuid().as_raw() || Some(uid) == invoker;
    let below = |path: &&Path| path.parent().is_some_and(|parent| parent.starts_with(SHARED_DIRECTORY));

    for path in directory.ancestors().filter(below) {
        let owner = match path.symlink_metadata() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            found => found.with_context(|| format!("cannot read {}", path.display()))?.uid(),
        };
        if !trusted(owner) {
            bail!(
                "{} belongs to user {owner}, who could run programs with your rights through it; choose another --data-dir",
                path.display()
            );
        }
    }
    Ok(())
}
