//! The contexts of the kubeconfig that have been opened.
//!
//! There is no current context: each request names its own, so switching in one tab cannot redirect another's action.
//! A name keeps its cluster and user until the console stops, whatever happens to the kubeconfig.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::session::KubeconfigFlags;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::actions::Forecaster;
use crate::cluster::{Cluster, Sampling};

const MAX_CONTEXTS: usize = 32;

pub struct Contexts {
    /// The context that the console was started with.
    pub initial: Arc<Cluster>,
    pub forecaster: Forecaster,
    others: Mutex<BTreeMap<String, Arc<Cluster>>>,
    /// A confined console has none, and so no way to other credentials.
    source: Option<ContextSource>,
    shutdown: CancellationToken,
}

/// Where further contexts are read from.
pub struct ContextSource {
    pub flags: KubeconfigFlags,
    pub data_dir: fn() -> Result<PathBuf>,
}

impl Contexts {
    pub fn new(
        initial: Arc<Cluster>,
        source: Option<ContextSource>,
        shutdown: CancellationToken,
    ) -> Contexts {
        Contexts { initial, forecaster: Forecaster::new(), others: Mutex::default(), source, shutdown }
    }

    /// The cluster of a context; the initial one if the name is empty.
    pub fn open(&self, name: &str) -> Result<Arc<Cluster>> {
        if name.is_empty() || name == self.initial.session.context {
            return Ok(self.initial.clone());
        }

        let Some(source) = &self.source else {
            bail!(
                "--context confines this console to {:?}; start it with --all-contexts to reach others",
                self.initial.name()
            );
        };

        let mut others = self.others.lock();
        if let Some(cluster) = others.get(name) {
            return Ok(cluster.clone());
        }
        ensure!(others.len() + 1 < MAX_CONTEXTS, "{MAX_CONTEXTS} contexts are open; start the console again");

        let session = source.flags.with_context(name).connect(None, source.data_dir);
        let session = session.with_context(|| format!("cannot use the context {name:?}"))?;
        let cluster =
            Cluster::start(session, Sampling::WhileViewed, self.initial.is_read_only, self.shutdown.clone())?;
        others.insert(name.to_owned(), cluster.clone());
        Ok(cluster)
    }
}
