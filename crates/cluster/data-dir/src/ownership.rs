//! Whose data a directory holds. Skiff starts in no other program's directory, and removes only its own files from any.
//!
//! Skiff's files are known by their names. A first start records what already had such a name.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use host::files::damage::{self, Damage, FileError, Format};
use offload::PathExt;
use serde::Deserialize;
use serde_json::json;

use crate::kinds;
use crate::layout::{ENCRYPTION_KEYS, SERVICE_ACCOUNT_KEY, STORE_KIND_MARKER};

/// Marks a directory as Skiff's, and lists the files that were there first.
pub const RECORD: &str = "skiff-data.json";
const FORMAT: u32 = 1;

/// The upstream kubelet, as [`other_program`] names it.
pub const KUBELET: &str = "a kubelet";

/// Files that Skiff never creates, by the program that does.
const OTHER_PROGRAMS: [(&str, &[&str]); 6] = [
    (
        "k3s or RKE2",
        &[
            "agent/client-kubelet.crt",
            "agent/client-kubelet.key",
            "agent/containerd/io.containerd.content.v1.content",
            "agent/containerd/io.containerd.metadata.v1.bolt",
            "agent/k3scontroller.kubeconfig",
            "agent/kubeproxy.kubeconfig",
            "agent/rke2controller.kubeconfig",
            "agent/server-ca.crt",
            "server/cred/passwd",
            "server/db/etcd",
            "server/db/state.db",
            "server/tls/client-ca.key",
            "server/tls/server-ca.crt",
            "server/tls/server-ca.key",
        ],
    ),
    ("k0s", &["db/state.db", "pki/admin.conf"]),
    ("etcd", &["member/snap", "member/wal"]),
    ("containerd", &["io.containerd.metadata.v1.bolt"]),
    ("Docker", &["engine-id", "overlay2"]),
    (KUBELET, &["kubeadm-flags.env", "memory_manager_state", "plugins_registry", "pods"]),
];

/// Any of these shows that a server or a node of some version of Skiff has used the directory.
const SIGNS_OF_USE: [&str; 8] = [
    ENCRYPTION_KEYS,
    SERVICE_ACCOUNT_KEY,
    STORE_KIND_MARKER,
    "agent/agent.lock",
    "agent/container-runtime.json",
    "agent/kube-proxy.kubeconfig",
    "agent/pki/kubelet-client.pem",
    "agent/pods",
];

/// A start replaces these, whoever wrote them.
const REPLACED_FILES: [&str; 3] =
    ["agent/client-ca.crt", "agent/kubelet.kubeconfig", "agent/serving-kubelet.key"];

/// The directories in which Skiff's entries may be beside those of others.
pub const MAIN_DIRECTORIES: [&str; 3] = ["agent", "server", "storage"];

/// Where users put files before a first start.
const USERS_DIRECTORIES: [&str; 5] =
    ["storage", "server/manifests", "agent/etc", "agent/images", "agent/pod-manifests"];

/// Another program that keeps its data in the directory, and a file that shows it.
pub fn other_program(data_dir: &Path) -> Option<(&'static str, &'static str)> {
    for (program, files) in OTHER_PROGRAMS {
        for file in files {
            // In /var/lib/kubelet, Skiff has symlinks under the upstream kubelet's names.
            if data_dir.join(file).lstat().is_ok_and(|found| !found.is_symlink()) {
                return Some((program, file));
            }
        }
    }
    None
}

pub(crate) fn was_used(data_dir: &Path) -> bool {
    SIGNS_OF_USE.iter().any(|file| data_dir.join(file).is_present())
}

/// Whether Skiff has written to the directory.
pub fn is_skiffs(data_dir: &Path) -> bool {
    data_dir.join(RECORD).is_present() || was_used(data_dir)
}

/// Refuses another program's directory.
///
/// Stored data: one that an earlier release already shares with another program keeps working.
pub fn refuse_foreign(data_dir: &Path) -> Result<()> {
    if was_used(data_dir) {
        return Ok(());
    }

    let mut found = other_program(data_dir);
    if found.is_none() && !data_dir.join(RECORD).is_present() {
        let replaced = REPLACED_FILES.into_iter().find(|file| data_dir.join(file).is_present());
        found = replaced.map(|file| ("another program", file));
    }

    if let Some((program, file)) = found {
        bail!(
            "{} holds the data of {program} ({file}); nothing was changed. Give Skiff a directory of its own, and check \
             data-dir in config.yaml",
            data_dir.display()
        );
    }
    Ok(())
}

/// The record for a directory that has none yet, or a damaged one.
pub struct Claim {
    earlier_files: Vec<String>,
    damage: Option<Damage>,
}

impl Claim {
    /// Looks at the directory before Skiff writes to it. `None` if it has a record.
    pub fn prepare(data_dir: &Path) -> Result<Option<Claim>> {
        let damage = match read_record(data_dir) {
            Err(FileError::Damaged { damage, .. }) => Some(damage),
            _ if data_dir.join(RECORD).is_present() => return Ok(None),
            _ => None,
        };

        let mut earlier_files = Vec::new();
        if damage.is_some() {
            earlier_files = users_files(data_dir)?;
        } else if !was_used(data_dir) {
            for entry in entries_with_own_names(data_dir)? {
                if is_directory(&data_dir.join(&entry)) && !entry.starts_with("storage") {
                    earlier_files.extend(list(data_dir, &entry)?);
                } else {
                    earlier_files.push(entry);
                }
            }
        }

        // Image archives are handed over to Skiff, usually before its first start.
        let earlier_files = earlier_files.iter().map(|path| path.to_string_lossy().into_owned());
        let is_archive = |path: &str| path.starts_with("agent/images/") && path.contains(".tar");
        Ok(Some(Claim { earlier_files: earlier_files.filter(|path| !is_archive(path)).collect(), damage }))
    }

    /// Writes the record. A full disk must not prevent a start, so a failure counts only if there are files to protect.
    pub fn record(&self, data_dir: &Path) -> Result<()> {
        let path = data_dir.join(RECORD);
        let text = json!({"format": FORMAT, "earlierFiles": self.earlier_files}).to_string();
        let bytes = damage::with_checksum(text.into_bytes());

        // Until it is replaced, the damaged record protects the same files.
        if let Some(damage) = &self.damage {
            if let Err(error) = damage::replace(&path, &bytes, damage, &data_dir.join("agent")) {
                tracing::warn!(%error, "failed to replace a damaged file");
            }
            return Ok(());
        }

        match host::files::write_atomic(&path, &bytes, 0o600) {
            Err(error) if self.earlier_files.is_empty() => {
                tracing::warn!(%error, path = %path.display(), "failed to mark the data directory as Skiff's");
                Ok(())
            }
            written => written.with_context(|| format!("cannot write {}", path.display())),
        }
    }
}

/// The files and directory trees that Skiff created, relative to its data directory, and without the record.
pub fn own_files(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let earlier_files = match read_record(data_dir) {
        Err(error @ FileError::Damaged { .. }) => {
            tracing::warn!("{error}; keeping all files that may be yours");
            users_files(data_dir)?
        }
        record => record?.map(|record| record.earlier_files).unwrap_or_default(),
    };

    let mut own = Vec::new();
    for entry in entries_with_own_names(data_dir)? {
        if earlier_files.iter().any(|earlier| earlier.parent() == Some(&entry)) {
            own.extend(list(data_dir, &entry)?);
        } else {
            own.push(entry);
        }
    }

    own.retain(|path| !earlier_files.contains(&PathBuf::from(path.to_string_lossy().as_ref())));
    Ok(own)
}

/// The directories in `agent` that Skiff did not create. Pods can create some where `/var/lib/kubelet` was mapped to it.
pub fn add_on_directories(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let own = entries_with_own_names(data_dir)?;

    let mut directories = Vec::new();
    for entry in list(data_dir, Path::new("agent"))? {
        let path = data_dir.join(&entry);
        if !own.contains(&entry) && is_directory(&path) && !path.ends_with("lost+found") {
            directories.push(path);
        }
    }
    Ok(directories)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    earlier_files: Vec<PathBuf>,
}

fn read_record(data_dir: &Path) -> Result<Option<Record>, FileError> {
    damage::read_json(&data_dir.join(RECORD), Some(Format("format", FORMAT)))
}

/// Without the record, any of these may have been there first.
fn users_files(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for directory in USERS_DIRECTORIES {
        files.extend(list(data_dir, Path::new(directory))?);
    }
    Ok(files)
}

fn entries_with_own_names(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = list(data_dir, Path::new(""))?;
    found.retain(|entry| {
        entry != Path::new(RECORD) && !MAIN_DIRECTORIES.iter().any(|main| entry == Path::new(main))
    });
    for directory in MAIN_DIRECTORIES {
        found.extend(list(data_dir, Path::new(directory))?);
    }

    found.retain(|entry| kinds::is_own_entry(entry));
    Ok(found)
}

fn is_directory(path: &Path) -> bool {
    path.is_directory() && !path.is_link()
}

/// The entries of a directory, relative to the data directory. No symlink below that is followed.
fn list(data_dir: &Path, directory: &Path) -> Result<Vec<PathBuf>> {
    let path = data_dir.join(directory);
    if !is_directory(&path) {
        return Ok(Vec::new());
    }

    let entries = offload::fs::read_dir(&path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(entries.iter().map(|entry| directory.join(entry.file_name())).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_record_of_format_1_protects_earlier_files() {
        let data = tempfile::tempdir().expect("a directory");
        let own = ["server/manifests/traefik.yaml", "storage/pvc-2_default_new", "agent/.servers.new"];
        let others = [
            "server/manifests/mine.yaml",
            "storage/pvc-1_default_old",
            "server/notes",
            "server/manifests.new",
            "agent/notes",
            "photo",
        ];
        for file in own.iter().chain(&others) {
            pki::write_private(&data.path().join(file), b"").expect("a file");
        }
        let record = include_str!("../../../testing/e2e/fixtures/node-state/skiff-data.json");
        std::fs::write(data.path().join(RECORD), record).expect("a record");

        let found = BTreeSet::from_iter(own_files(data.path()).expect("listed"));
        assert_eq!(found, own.map(PathBuf::from).into());

        std::fs::write(data.path().join(RECORD), r#"{"format":2}"#).expect("a record");
        own_files(data.path()).expect_err("an unknown format");

        std::fs::write(data.path().join(RECORD), "{").expect("a record");
        for _ in ["damaged", "rebuilt"] {
            let found = own_files(data.path()).expect("listed");
            assert!(found.iter().all(|path| path.starts_with("agent")), "{found:?}");
            if let Some(claim) = Claim::prepare(data.path()).expect("readable") {
                claim.record(data.path()).expect("replaced");
            }
        }
        assert!(read_record(data.path()).is_ok());
    }

    #[test]
    fn a_directory_that_is_already_shared_keeps_working() {
        let data = tempfile::tempdir().expect("a directory");
        pki::write_private(&data.path().join("server/db/state.db"), b"").expect("a file");
        refuse_foreign(data.path()).expect_err("it is k3s's");

        pki::write_private(&data.path().join(SERVICE_ACCOUNT_KEY), b"").expect("a file");
        refuse_foreign(data.path()).expect("a cluster runs in it");
    }
}
