//! Checks that a data directory is complete and not in use, before a start writes to it.
//!
//! A first start writes the cluster's keys, then the store, then the marker, then everything else. So whatever an interrupted
//! first start leaves is accepted, and a later file without an earlier one means that something was lost.

use std::fs::{DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

/// The cluster's CA, below the data directory.
pub const CA: &str = "server/tls/ca.pem";
/// The key that signs service account tokens.
pub const SERVICE_ACCOUNT_KEY: &str = "server/tls/service-account.key";
const EMBEDDED_STORE: &str = "server/db";
const NODE_TOKEN: &str = "server/node-token";
/// Records which kind of store the directory was last used with.
const MARKER: &str = "server/datastore";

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

/// An exclusive lock on `DATA_DIR/server` or `DATA_DIR/agent`. It is taken on the directory itself and creates no file.
pub struct RoleLock {
    data_dir: PathBuf,
    role: &'static str,
    held: Option<File>,
}

impl RoleLock {
    /// Takes the lock if the directory exists; otherwise [`RoleLock::create`] does later.
    pub fn acquire(data_dir: &Path, role: &'static str) -> Result<RoleLock> {
        let mut lock = RoleLock { data_dir: data_dir.to_owned(), role, held: None };
        if exists(&data_dir.join(role))? {
            lock.create()?;
        }
        Ok(lock)
    }

    /// Creates the directory and takes the lock, unless it is held already.
    pub fn create(&mut self) -> Result<()> {
        if self.held.is_some() {
            return Ok(());
        }
        let path = self.data_dir.join(self.role);
        // Pods in user namespaces must be able to search the parents.
        host::files::make_dir_if_missing(&self.data_dir, 0o700)
            .with_context(|| format!("cannot create {}", self.data_dir.display()))?;
        let opened =
            DirBuilder::new().recursive(true).mode(0o700).create(&path).and_then(|()| File::open(&path));
        let directory = opened.with_context(|| format!("cannot open {}", path.display()))?;
        match directory.try_lock() {
            Ok(()) => self.held = Some(directory),
            Err(TryLockError::WouldBlock) => bail!(
                "another {} runs on {}, which is in use by another process; stop it first, or give this one a --data-dir \
                 of its own",
                self.role,
                self.data_dir.display()
            ),
            Err(TryLockError::Error(error)) => bail!("cannot lock {}: {error}", path.display()),
        }
        Ok(())
    }
}

fn exists(path: &Path) -> Result<bool> {
    path.try_exists().with_context(|| format!("cannot read {}", path.display()))
}

/// Whether the embedded store has a WAL segment or a snapshot.
pub fn has_embedded_store(data_dir: &Path) -> Result<bool> {
    let path = data_dir.join(EMBEDDED_STORE);
    let entries = match std::fs::read_dir(&path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries.with_context(|| format!("cannot read {}", path.display()))?,
    };
    Ok(entries
        .iter()
        .any(|entry| entry.path().extension().is_some_and(|kind| kind == "log" || kind == "snap")))
}

/// Refuses to go on without key files that existing data depends on. `evidence` says what that data is.
pub fn require_keys(data_dir: &Path, keys: &[&str], evidence: &str) -> Result<()> {
    let mut missing = Vec::new();
    for path in keys.iter().map(|key| data_dir.join(key)) {
        if !exists(&path)? || path.metadata()?.len() == 0 {
            missing.push(path.display().to_string());
        }
    }
    if !missing.is_empty() {
        bail!(
            "missing or empty: {}, but {evidence}. New keys would lock out clients or leave Secrets unreadable. Restore \
             the files from a backup or copy them from another server of the cluster; for a new cluster, use an empty \
             --data-dir and an empty store",
            missing.join(", ")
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
    let [ca, client] =
        ["ca", "client"].map(|name| data_dir.join(format!("server/tls/front-proxy-{name}.pem")));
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
    let (marker, token) = (data_dir.join(MARKER), data_dir.join(NODE_TOKEN));
    let recorded = match std::fs::read(&marker) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(read.with_context(|| format!("cannot read {}", marker.display()))?),
    };
    // Older versions wrote no marker. A token without this server's own certificate was copied from another server.
    let was_used =
        recorded.is_some() || (exists(&token)? && exists(&data_dir.join("server/tls/server.pem"))?);
    let used_etcd = recorded.as_deref() == Some(StoreKind::Etcd.marker().as_bytes());
    let problem = match kind {
        _ if !was_used => return Ok(()),
        // A move from the embedded store to etcd, which leaves the old store in place.
        StoreKind::Etcd if !used_etcd && has_embedded_store(data_dir)? => return Ok(()),
        StoreKind::Etcd => "this etcd is empty. Check its endpoints, or restore it from a backup".to_owned(),
        StoreKind::Embedded if used_etcd => "its store is an etcd. Give its endpoints again".to_owned(),
        StoreKind::Embedded => format!(
            "its store {} is missing or empty. Mount it, or restore it from a backup",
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
    let marker = data_dir.join(MARKER);
    if exists(&marker)? && std::fs::read(&marker)? == StoreKind::Etcd.marker().as_bytes() {
        bail!(
            "{} was last used with etcd. Give its endpoints again, or remove {} to return to the older embedded store",
            data_dir.display(),
            marker.display()
        );
    }
    Ok(())
}

/// Records that the directory has a store. A full disk must not prevent a start, so a failure is only logged.
pub fn record_store(data_dir: &Path, kind: StoreKind) {
    if let Err(error) = apiserver::pki::write_if_changed(&data_dir.join(MARKER), kind.marker()) {
        tracing::warn!(%error, "failed to record that the data directory has a store");
    }
}

#[cfg(test)]
mod tests;
