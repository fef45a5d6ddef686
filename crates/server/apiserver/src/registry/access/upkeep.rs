//! Follows the records in the store, keeps the journal in step with them, and tells other servers how far this one is.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use pki::access::{AccessRecords, Standing, is_person};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use store::{Revision, StoreError, Txn};
use tokio::sync::watch;
use transport::retry::Backoff;

use super::Access;
use crate::auth::authn::ClientCertificate;
use crate::auth::authz::node::user_of_node;

/// Below a key that no snapshot has. The value is the revision up to which a server has applied and saved removals of people.
const APPLIED: &str = "/skiff/cluster/access-applied/";
const RETRY: Backoff = Backoff::from_millis(200, 5_000);
/// Many deletions in a row are read together.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// How often a server whose Node was once deleted looks for a new certificate of its own.
const OWN_NODE_INTERVAL: Duration = Duration::from_secs(5);

/// What the journal and the other servers know.
#[derive(Default)]
pub(super) struct Progress {
    saved: Option<AccessRecords>,
    acknowledged: Revision,
}

impl Access {
    /// Reads the records, and adds what the store has lost. It must succeed before any connection is accepted.
    pub async fn load(&self) -> Result<()> {
        self.read_all().await?;
        let Some(config) = &self.config else { return Ok(()) };

        for (name, remembered) in config.journal.load()? {
            let stored = self.state.lock().record(&name).cloned().unwrap_or_default();
            let mut merged = stored.clone();
            merged.merge(&remembered, self.now());
            if merged != stored {
                tracing::info!(name, "applying a removal again that the store has lost");
                self.update(&name, &|record, _| record.merge(&remembered, self.now())).await?;
            }
        }

        if config.journal.has_gap() {
            self.suspend().await?;
            config.journal.close_gap()?;
            tracing::info!("after this recovery, users' certificates are suspended; see `skiff user list`");
        }
        Ok(())
    }

    /// Never returns. `changes` tells of every write to a record.
    pub async fn follow(self: Arc<Self>, mut changes: watch::Receiver<()>) {
        let mut backoff = RETRY;
        loop {
            changes.mark_unchanged();
            if let Err(error) = self.sync().await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to follow the removals of users and nodes; retrying"
                );
                backoff.wait().await;
                continue;
            }
            backoff.reset();

            tokio::time::sleep(MIN_INTERVAL).await;
            self.wait_for_work(&mut changes).await;
        }
    }

    async fn wait_for_work(&self, changes: &mut watch::Receiver<()>) {
        let own_node_is_refused = async {
            while self.has_deleted_own_node() {
                tokio::time::sleep(OWN_NODE_INTERVAL).await;
                if !matches!(self.refused_own_certificate(), Ok(None)) {
                    return;
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            Ok(()) = changes.changed() => {}
            () = own_node_is_refused => {}
        }
    }

    /// Applies all that the store has now, and saves the removals.
    pub async fn sync(&self) -> Result<()> {
        let mut progress = self.progress.lock().await;
        let revision = self.read_all().await?;
        let Some(config) = &self.config else { return Ok(self.acknowledge(&mut progress, revision).await?) };

        let mut removals = AccessRecords::new();
        for (name, stored) in &self.state.lock().records {
            if stored.record.removed.is_some() {
                removals.insert(name.clone(), stored.record.clone());
            }
        }
        if progress.saved.as_ref() != Some(&removals) {
            config.journal.save(&removals)?;
            progress.saved = Some(removals);
        }
        self.acknowledge(&mut progress, revision).await?;
        self.reinstate_own_node().await
    }

    /// Lists the certificate of this server's node if it is refused. The server signs that itself, without a CSR.
    pub(super) async fn reinstate_own_node(&self) -> Result<()> {
        if let Some(certificate) = self.refused_own_certificate()? {
            self.record_issued(&certificate).await?;
        }
        Ok(())
    }

    async fn acknowledge(&self, progress: &mut Progress, revision: Revision) -> Result<(), StoreError> {
        let Some(address) = self.shared_as else { return Ok(()) };
        let has_news = self.state.lock().records.iter().any(|(name, stored)| {
            is_person(name) && stored.record.removed.is_some() && stored.revision > progress.acknowledged
        });

        if has_news {
            self.store.commit(Txn::new().put(format!("{APPLIED}{address}"), revision.to_string())).await?;
            progress.acknowledged = revision;
        }
        Ok(())
    }

    /// Whether the server at this address has applied the removals up to a revision.
    pub async fn has_applied(&self, server: SocketAddr, revision: Revision) -> Result<bool, StoreError> {
        let Some(item) = self.store.get(&format!("{APPLIED}{server}")).await? else { return Ok(false) };
        Ok(String::from_utf8_lossy(&item.value).parse::<Revision>().is_ok_and(|applied| applied >= revision))
    }

    fn has_deleted_own_node(&self) -> bool {
        self.own_node().is_some_and(|node| self.state.lock().records.contains_key(&user_of_node(&node.name)))
    }

    /// The certificate of this server's node, if the deletion of an earlier Node with its name refuses it.
    fn refused_own_certificate(&self) -> Result<Option<ClientCertificate>> {
        let Some(node) = self.own_node() else { return Ok(None) };
        if !self.has_deleted_own_node() {
            return Ok(None);
        }

        let describe = || format!("cannot read {}", node.certificate.display());
        let pem = match offload::fs::read(&node.certificate) {
            // A new server writes it once it has started.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(describe)?,
        };
        let der = CertificateDer::from_pem_slice(&pem).with_context(describe)?;
        let certificate = ClientCertificate::read(&der).with_context(describe)?;

        let is_refused =
            self.state.lock().standing(certificate.name(), certificate.facts()) != Standing::Valid;
        Ok(is_refused.then_some(certificate))
    }
}
