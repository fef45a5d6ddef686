//! Notices that the disk of a data directory is not mounted, or is another one. A start would then create a new cluster or node in
//! its place, or use an outdated copy that lies beneath the mount point.

use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::anyhow;
use api_machinery::entropy::Entropy;
use host::mount::known_mounts::KnownMounts;
use offload::PathExt;
use serde_json::{Value, json};

use crate::layout::CA;

/// Outside the data directory, since that is what goes missing.
const RECORDS: &str = "/var/lib/skiff-mounts";
const ROLES: [&str; 2] = ["server", "agent"];
/// In a role's directory on a disk of its own. It has the same random text as the disk's record, and a copy from before the last
/// start has not.
const LAST_START: &str = "last-start";

fn known_mounts(role_dir: &Path) -> io::Result<KnownMounts> {
    Ok(KnownMounts::new(RECORDS).owned_by(&std::path::absolute(role_dir)?))
}

/// A damaged record has no details, and still protects.
fn read_details(record: &Path) -> Value {
    offload::fs::read(record).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Why `role` must not start: its files of the last start are on a disk that is not here.
pub fn find_missing(data_dir: &Path, role: &str) -> Option<anyhow::Error> {
    // The start reports a directory that it cannot examine.
    let role_dir = data_dir.join(role);
    let known = known_mounts(&role_dir).ok()?;

    if let Some(missing) = known.find_missing(&role_dir).ok()? {
        let last_start = offload::fs::read_to_string(role_dir.join(LAST_START));
        let is_moved_off_the_disk =
            last_start.is_ok_and(|text| read_details(&missing.record)["lastStart"] == text);
        return (!is_moved_off_the_disk).then(|| missing.into());
    }

    // An agent may be on a scratch disk, and joins again. A server's files may have been restored on a new one, or wiped on purpose.
    if role != "server" || data_dir.join(CA).is_present() {
        return None;
    }
    let (at, record) = known.find_mounted(&role_dir).ok()??;
    let recorded = read_details(&record)["fileSystem"].as_u64()?;
    (host::system::file_system_id(&at).ok()?? != recorded).then(|| {
        let (at, record) = (at.display(), record.display());
        anyhow!("another disk is mounted at {at}, and it has no cluster; to start a new one on it, remove {record}")
    })
}

/// Records the disk of a role that is starting. An ordinary user cannot, and a full disk must not prevent a start.
pub fn remember(data_dir: &Path, role: &str) {
    match record_start(&data_dir.join(role)) {
        Err(error)
            if !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
        {
            tracing::warn!(%error, "failed to record the data directory's mount point in {RECORDS}");
        }
        _ => {}
    }
}

fn record_start(role_dir: &Path) -> io::Result<()> {
    let known = known_mounts(role_dir)?;
    if let Some(missing) = known.find_missing(role_dir)? {
        tracing::info!("{} has been moved off the disk at {}", role_dir.display(), missing.at.display());
        known.forget(role_dir)?;
    }

    known.remember(role_dir)?;
    let Some((at, record)) = known.find_mounted(role_dir)? else { return Ok(()) };

    let start = Entropy::from_os().uuid();
    let mut details = KnownMounts::describe(&at);
    details["lastStart"] = json!(start);
    details["fileSystem"] = json!(host::system::file_system_id(&at)?);

    // The record comes first: after a power cut in between, no copy counts as current.
    host::files::write_atomic(&record, details.to_string().as_bytes(), 0o600)?;
    host::files::write_atomic(&role_dir.join(LAST_START), start.as_bytes(), 0o600)
}

/// Removes the records of a data directory.
pub fn forget(data_dir: &Path) -> io::Result<()> {
    for role_dir in ROLES.map(|role| data_dir.join(role)) {
        known_mounts(&role_dir)?.forget(&role_dir)?;
    }
    Ok(())
}
