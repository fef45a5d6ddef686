//! Copies of the admin kubeconfig that belong to the user: `--write-kubeconfig`, and that of `skiff cluster`.
//!
//! Users edit these files and change their owner, so a renewal replaces the certificate, the key and the CA, and nothing else.

use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use offload::PathExt;
use offload::fs;
use serde_json::Value;

/// Fails unless a kubeconfig with these contents is at `path` or can be written there. Leaves no file behind.
pub fn check_writable(path: &Path, text: &str) -> Result<()> {
    if path.is_directory() {
        bail!("{} is a directory", path.display());
    }
    if path.is_regular_file() && fs::read_to_string(path).is_ok_and(|found| found == text) {
        return Ok(());
    }

    let directory = path.ancestors().skip(1).find(|parent| parent.is_present()).unwrap_or(Path::new("."));
    let probe = directory.join(format!(".skiff-{}", std::process::id()));
    let failed = || format!("cannot write {}", path.display());

    // An interrupted process may have had the same PID, as before a reboot.
    if probe.is_present() {
        fs::remove_file(&probe).with_context(failed)?;
    }
    fs::File::create_new(&probe).with_context(failed)?;
    fs::remove_file(&probe).with_context(failed)
}

/// Applies `--write-kubeconfig-mode`. When the flag is dropped the file becomes private again, once: a mode that the user
/// has set is otherwise kept.
pub fn set_mode(data_dir: &Path, path: &Path, mode: Option<u32>) -> Result<()> {
    // The marker is a symlink to the file whose mode was set.
    let marker = data_dir.join("server/cred/kubeconfig-mode");
    let earlier = fs::read_link(&marker).ok();
    if let Some(earlier) = &earlier
        && (mode.is_none() || earlier != path)
    {
        if earlier.is_present() {
            chmod(earlier, 0o600)?;
        }
        fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))?;
    }

    let Some(mode) = mode else { return Ok(()) };
    if earlier.as_deref() != Some(path) {
        offload::fs::symlink(path, &marker).with_context(|| format!("cannot create {}", marker.display()))?;
    }
    chmod(path, mode)
}

/// Never follows a symlink out of the directory, which may be a user's.
fn chmod(path: &Path, mode: u32) -> Result<()> {
    let (directory, name) = path.parent().zip(path.file_name()).context("the kubeconfig has no file name")?;
    host::files::read_regular_beneath(directory, name.as_ref())
        .and_then(|file| file.set_permissions(fs::Permissions::from_mode(mode)))
        .with_context(|| format!("cannot set the mode of {}", path.display()))
}

/// Puts the credentials of the kubeconfig `current` into the file. Returns false if the file is gone, or no longer has this
/// cluster's user.
pub fn refresh(path: &Path, current: &str) -> Result<bool> {
    let old = match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };

    let Some(new) = with_credentials(&old, current) else { return Ok(false) };
    if new != old {
        replace_keeping_owner(path, &new).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(true)
}

/// Replaces a file atomically with one of the same owner and mode. Never writes through a symlink: the directory may be a
/// user's.
fn replace_keeping_owner(path: &Path, text: &str) -> std::io::Result<()> {
    let metadata = fs::metadata(path)?;
    let temporary = path.with_added_extension("renewed");
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    offload::in_place(|| std::os::unix::fs::fchown(&file, Some(metadata.uid()), Some(metadata.gid())))?;
    file.set_permissions(metadata.permissions())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

fn with_credentials(text: &str, current: &str) -> Option<String> {
    let old = api_machinery::decode::yaml(text.as_bytes(), None).ok()?.value;
    let new = api_machinery::decode::yaml(current.as_bytes(), None).ok()?.value;
    let name = &new["current-context"];

    let old_ca = entry_field(&old, "cluster", name, "certificate-authority-data")?;
    let new_ca = entry_field(&new, "cluster", name, "certificate-authority-data")?;
    // The bundles of two consecutive stages of a rotation have a CA in common.
    if old_ca != new_ca && !share_certificate(old_ca, new_ca) {
        return None;
    }

    let mut text = text.replace(old_ca, new_ca);
    for field in ["client-certificate-data", "client-key-data"] {
        let old_data = entry_field(&old, "user", name, field)?;
        let new_data = entry_field(&new, "user", name, field)?;
        text = text.replace(old_data, new_data);
    }
    Some(text)
}

/// A non-empty field of a kubeconfig's `cluster` or `user` with this name.
fn entry_field<'a>(config: &'a Value, kind: &str, name: &Value, field: &str) -> Option<&'a str> {
    let entries = config[format!("{kind}s")].as_array()?;
    let entry = entries.iter().find(|entry| entry["name"] == *name)?;
    entry[kind][field].as_str().filter(|data| !data.is_empty())
}

/// Compares two PEM bundles in base64.
fn share_certificate(old_bundle: &str, new_bundle: &str) -> bool {
    let decode = |data: &str| {
        let pem = STANDARD.decode(data).unwrap_or_default();
        pki::rotation::certificates(&String::from_utf8_lossy(&pem))
    };

    let new_certificates = decode(new_bundle);
    decode(old_bundle).iter().any(|certificate| new_certificates.contains(certificate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_lasts_as_long_as_its_flag() {
        let data = tempfile::tempdir().expect("a directory");
        let path = data.path().join("server/cred/copy");
        pki::write_private(&path, b"text").expect("written");
        let mode_with = |mode: Option<u32>| {
            set_mode(data.path(), &path, mode).expect("set");
            fs::metadata(&path).expect("metadata").mode() & 0o777
        };
        assert_eq!([Some(0o644), Some(0o640), None].map(mode_with), [0o644, 0o640, 0o600]);
        chmod(&path, 0o660).expect("changed by the user");
        assert_eq!(mode_with(None), 0o660);
    }

    #[test]
    fn a_refresh_keeps_edits_and_leaves_other_clusters_alone() {
        let config = |ca: &str, server: &str, version: u8| {
            format!(
                "current-context: skiff\n\
                 clusters: [{{name: skiff, cluster: {{server: {server}, certificate-authority-data: {ca}}}}}]\n\
                 users: [{{name: skiff, user: {{client-certificate-data: C{version}, client-key-data: K{version}}}}}]\n"
            )
        };
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("config");
        host::files::write_atomic(&path, config("ours", "edited", 1).as_bytes(), 0o640).expect("written");
        assert!(refresh(&path, &config("ours", "local", 2)).expect("refreshed"));
        assert!(!refresh(&path, &config("other", "local", 3)).expect("skipped"));
        assert_eq!(fs::read_to_string(&path).expect("read"), config("ours", "edited", 2));
        assert_eq!(fs::metadata(&path).expect("metadata").mode() & 0o777, 0o640);
    }
}
