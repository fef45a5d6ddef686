//! Access to a managed etcd that has lost its quorum, or has been reset to one member.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use apiserver::Foreign;
use apiserver::catalog::Catalog;
use store::{EtcdOptions, EtcdStore, Revision, Store};

use crate::{DatastoreFlags, identity, load_encryption_keys, read_ca};

impl DatastoreFlags {
    /// Reads what the member holds, without a quorum.
    pub async fn open_member_copy(&self, data_dir: &Path) -> Result<Arc<dyn Store>> {
        let foreign = Foreign::new(Catalog::built_in());
        let options = EtcdOptions {
            encryption: load_encryption_keys(data_dir)?,
            translate: Some(Arc::new(move |key, value| foreign.read(key, value))),
            ..self.etcd_options()?
        };
        Ok(store::offset::apply(Arc::new(EtcdStore::member_copy(&options)?)).await?)
    }

    /// Makes every client list again; see [`store::offset::skip_revisions`].
    pub async fn skip_revisions(&self, data_dir: &Path, at_least: Revision) -> Result<()> {
        let ca = read_ca(data_dir)?;
        let options = self.cluster_etcd_options(data_dir, &ca)?;
        Ok(store::offset::skip_revisions(&identity::open(options, &ca).await?, at_least).await?)
    }
}
