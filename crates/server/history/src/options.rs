//! The flags of `skiff server` that bound the history.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::clock::Clock;
use api_machinery::duration::parse_setting;
use api_machinery::quantity::Quantity;
use apiserver::types::history::{History, HistoryPeers};
use clap::Args;
use store::Store;

use crate::peers::{OwnServer, Peers};
use crate::recorder::Recorder;
use crate::segments::Limits;

/// The history's directory below the data directory.
const DIRECTORY: &str = "server/history";
const MIN_BYTES: u64 = 1 << 20;

/// Flags of `skiff server`.
#[derive(Args, Clone, Debug)]
pub struct HistoryFlags {
    /// How long `skiff history` keeps changes; 0 records none
    #[arg(long, default_value = "168h", value_parser = parse_setting)]
    history_max_age: Duration,
    /// Disk space for `skiff history`, such as 1Gi; the oldest changes are dropped first
    #[arg(long, default_value = "256Mi", value_parser = parse_size, value_name = "SIZE")]
    history_max_size: u64,
}

impl HistoryFlags {
    /// The recorder for a server, unless the history is off. No file is touched until it runs.
    pub fn recorder(&self, data_dir: &Path, is_shared: bool) -> Option<Arc<dyn History>> {
        let limits = Limits { max_age_seconds: self.max_age_seconds()?, max_bytes: self.history_max_size };
        Some(Arc::new(Recorder::new(data_dir.join(DIRECTORY), limits, is_shared, Clock::system())))
    }

    /// The way to the other servers of a shared store, unless the history is off.
    pub fn peers(&self, own: OwnServer, store: Arc<dyn Store>) -> Option<Arc<dyn HistoryPeers>> {
        Some(Arc::new(Peers::new(own, store, self.max_age_seconds()?, Clock::system())))
    }

    fn max_age_seconds(&self) -> Option<i64> {
        let seconds = i64::try_from(self.history_max_age.as_secs().max(1)).unwrap_or(i64::MAX);
        (!self.history_max_age.is_zero()).then_some(seconds)
    }
}

fn parse_size(text: &str) -> Result<u64> {
    let bytes = Quantity::parse(text).ok().and_then(|size| u64::try_from(size.units()).ok());
    bytes.filter(|bytes| *bytes >= MIN_BYTES).context(
        "must be a size of at least 1Mi, such as 256Mi or 1Gi; --history-max-age=0 turns the history off",
    )
}
