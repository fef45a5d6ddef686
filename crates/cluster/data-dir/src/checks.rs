//! Checks that a data directory is complete and not in use, before a start writes to it.
//!
//! A first start writes the cluster's keys, then the store, then the marker, then everything else. So whatever an interrupted
//! first start leaves is accepted, and a later file without an earlier one means that something was lost.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use host::files::damage::FileError;
use offload::PathExt;

use crate::layout::{CA, EMBEDDED_STORE, NODE_TOKEN, RESTORE_MARKER, STORE_KIND_MARKER};

/// Where a cluster's objects are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// In the data directory.
    Embedded,
    /// In an etcd cluster.
    Etcd,
}

impl StoreKind {
    /// The contents of the marker: a format number and the kind.
    fn marker(self) -> &'static str {
        match self {
            StoreKind::Embedded => "1 embedded\n",
            StoreKind::Etcd => "1 etcd\n",
        }
    }
}

pub(crate) fn exists(path: &Path) -> Result<bool> {
    path.try_is_present().with_context(|| format!("cannot read {}", path.display()))
}

fn read_marker(path: &Path) -> Result<Option<Vec<u8>>> {
    match host::files::damage::read(path) {
        // A damaged marker still shows that the directory was used.
        Err(FileError::Damaged { .. }) => Ok(Some(Vec::new())),
        read => Ok(read?),
    }
}

/// Whether the embedded store has a WAL segment or a snapshot.
pub fn has_embedded_store(data_dir: &Path) -> Result<bool> {
    let path = data_dir.join(EMBEDDED_STORE);
    let entries = match offload::fs::read_dir(&path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries.with_context(|| format!("cannot read {}", path.display()))?,
    };

    Ok(entries
        .iter()
        .any(|entry| entry.path().extension().is_some_and(|kind| kind == "log" || kind == "snap")))
}

/// Fails if key files that existing data depends on are missing. `evidence` describes that data.
pub fn require_keys(data_dir: &Path, keys: &[&str], evidence: &str) -> Result<()> {
    let mut missing = Vec::new();
    for path in keys.iter().map(|key| data_dir.join(key)) {
        if !exists(&path)? || path.stat()?.len() == 0 {
            missing.push(path.display().to_string());
        }
    }

    if !missing.is_empty() {
        bail!(
            "missing or empty: {}, but {evidence}. New keys would lock out clients or leave Secrets unreadable. Restore \
             the files from a backup (`skiff snapshot restore SNAPSHOT --only FILE`) or copy them from another server of the cluster; for a new cluster, use an empty \
             --data-dir and an empty store",
            missing.join(", ")
        );
    }
    Ok(())
}

/// Refuses a directory that a restore has only partly written: nodes would terminate the pods that are missing.
pub fn refuse_interrupted_restore(data_dir: &Path) -> Result<()> {
    if exists(&data_dir.join(RESTORE_MARKER))? {
        bail!(
            "a restore into {} is running or was interrupted; run `skiff snapshot restore` again, or `skiff import` if that began it",
            data_dir.display()
        );
    }
    Ok(())
}

/// Refuses a missing CA beside certificates that it signed.
pub fn require_issuers(data_dir: &Path) -> Result<()> {
    for issued in ["server/tls/server.pem", "agent/kubelet.kubeconfig"].map(|file| data_dir.join(file)) {
        if exists(&issued)? {
            require_keys(data_dir, &[CA], &format!("it signed {}", issued.display()))?;
        }
    }

    let ca = data_dir.join("server/tls/front-proxy-ca.pem");
    let client = data_dir.join("server/tls/front-proxy-client.pem");
    if exists(&client)? && !exists(&ca)? {
        bail!(
            "{} is missing. Restore it from a backup, or remove {} to have both created again and then restart aggregated \
             API servers",
            ca.display(),
            client.display()
        );
    }
    Ok(())
}

/// Refuses to create an empty store for a data directory that has had one.
pub fn allow_new_store(data_dir: &Path, kind: StoreKind) -> Result<()> {
    let marker = data_dir.join(STORE_KIND_MARKER);
    let token = data_dir.join(NODE_TOKEN);
    let recorded = read_marker(&marker)?;

    // Stored data: an earlier release wrote no marker. A token without this server's own certificate was copied from another server.
    let was_used =
        recorded.is_some() || (exists(&token)? && exists(&data_dir.join("server/tls/server.pem"))?);
    if !was_used {
        return Ok(());
    }

    let used_etcd = recorded.as_deref() == Some(StoreKind::Etcd.marker().as_bytes());
    let problem = match kind {
        // A move from the embedded store to etcd, which leaves the old store in place.
        StoreKind::Etcd if !used_etcd && has_embedded_store(data_dir)? => return Ok(()),
        StoreKind::Etcd => {
            "this etcd is empty. Check its endpoints, or restore it from a backup (`skiff snapshot restore`)"
                .to_owned()
        }
        StoreKind::Embedded if used_etcd => "its store is an etcd. Pass the etcd endpoints again".to_owned(),
        StoreKind::Embedded => format!(
            "its store {} is missing or empty. Mount it, or restore it from a backup (`skiff snapshot restore`)",
            data_dir.join(EMBEDDED_STORE).display()
        ),
    };
    bail!(
        "{} belongs to an existing cluster, but {problem}. To start with no objects instead, which terminates all pods, \
         remove {} and {}, and move away any remains of {EMBEDDED_STORE}",
        data_dir.display(),
        marker.display(),
        token.display()
    )
}

/// Refuses the embedded store that a move to etcd left behind: nodes would terminate every pod created since.
pub fn refuse_superseded_store(data_dir: &Path) -> Result<()> {
    let marker = data_dir.join(STORE_KIND_MARKER);
    if recorded_store(data_dir)? == Some(StoreKind::Etcd) {
        bail!(
            "{} was last used with etcd. Pass the etcd endpoints again, or remove {} to return to the older embedded store",
            data_dir.display(),
            marker.display()
        );
    }
    Ok(())
}

/// The kind of store that the directory was last used with, if that is recorded.
pub fn recorded_store(data_dir: &Path) -> Result<Option<StoreKind>> {
    let Some(recorded) = read_marker(&data_dir.join(STORE_KIND_MARKER))? else { return Ok(None) };
    Ok([StoreKind::Embedded, StoreKind::Etcd].into_iter().find(|kind| recorded == kind.marker().as_bytes()))
}

/// Records that the directory has a store. A full disk must not prevent a start, so a failure is only logged.
pub fn record_store(data_dir: &Path, kind: StoreKind) {
    if let Err(error) = pki::write_if_changed(&data_dir.join(STORE_KIND_MARKER), kind.marker()) {
        tracing::warn!(%error, "failed to record that the data directory has a store");
    }
}
