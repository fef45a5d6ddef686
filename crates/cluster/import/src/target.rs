//! Writes an imported cluster into a new data directory, with new keys.
//!
//! From the first change to the last, the marker of a restore keeps servers from starting, and the import can be repeated.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use data_dir::checks::{self, StoreKind};
use data_dir::layout::{CA, EMBEDDED_STORE, RESTORE_MARKER, STORE_KIND_MARKER};
use data_dir::lock::RoleLock;
use offload::PathExt;
use offload::fs;
use pki::{Names, Pki};
use settings::cluster::ClusterSettings;
use store::FileDisk;

use crate::plan::Plan;

/// Tells an interrupted import from an interrupted restore, whose directory holds another cluster.
const MARKER: &[u8] = b"1 import\n";

/// A data directory that holds no cluster.
pub struct Target {
    data_dir: PathBuf,
    lock: RoleLock,
}

impl Target {
    /// Checks the directory, and writes nothing.
    pub fn open(data_dir: &Path) -> Result<Target> {
        let data_dir = std::path::absolute(data_dir).context("--data-dir")?;
        require_unused(&data_dir)?;
        let lock = RoleLock::acquire(&data_dir, "server")?;
        Ok(Target { data_dir, lock })
    }

    pub fn write(mut self, plan: &Plan) -> Result<()> {
        // A directory that did not exist was not locked, so a server may have started while the cluster was read.
        self.lock.create()?;
        require_unused(&self.data_dir)?;

        let marker = self.data_dir.join(RESTORE_MARKER);
        pki::write_private(&marker, MARKER)?;
        write_cluster(&self.data_dir, plan).context(
            "the import is incomplete, and no server starts on this data directory until it is run again",
        )?;
        fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))?;
        backup::sync_directory(&self.data_dir.join("server"))
    }
}

fn require_unused(data_dir: &Path) -> Result<()> {
    data_dir::ownership::refuse_foreign(data_dir)?;
    if fs::read(data_dir.join(RESTORE_MARKER)).is_ok_and(|marker| marker == MARKER) {
        return Ok(());
    }

    let signs = [CA, RESTORE_MARKER, STORE_KIND_MARKER, "server/etcd", "agent/agent.lock"];
    ensure!(
        !checks::has_embedded_store(data_dir)? && !signs.iter().any(|sign| data_dir.join(sign).is_present()),
        "{} already belongs to a cluster; nothing was changed. Import into an empty --data-dir",
        data_dir.display()
    );
    Ok(())
}

fn write_cluster(data_dir: &Path, plan: &Plan) -> Result<()> {
    let clock = Clock::system();
    // Only the CA and the service account key are saved. The first start issues the certificates, for the names of its flags.
    let names = Names {
        node_name: "import".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        ..Names::default()
    };
    Pki::load(data_dir, &names, pki::DEFAULT_LIFETIME, &clock, &Entropy::from_os())?.save_cluster_keys()?;
    let encryption = datastore::load_encryption_keys(data_dir)?;
    ClusterSettings::record_imported(plan.recorded.clone(), data_dir)?;

    // A higher revision supersedes what an interrupted import wrote.
    let disk = FileDisk::new(data_dir.join(EMBEDDED_STORE))?;
    let revision = backup::revision_after_recovery(store::files::highest_revision(&disk)?, &clock);
    let mut entries = plan.objects.0.iter().map(|(key, value)| Ok((key.clone(), value.clone())));
    store::files::create(&disk, &encryption, revision, &mut entries)?;

    checks::record_store(data_dir, StoreKind::Embedded);
    Ok(())
}
