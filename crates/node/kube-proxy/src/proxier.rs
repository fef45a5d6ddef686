//! The interface of the proxy modes, which apply only the difference to a plan. A mode caches the kernel's state, and
//! reads it again at startup, after a failure, and after an external change.

use anyhow::{Result, bail};
use async_trait::async_trait;
use host::network::ipvs::IpvsError;
use host::network::nft::NftError;
use host::process::ProcessError;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::plan::{Changes, Plan, Ranges};

/// The proxy mode (`--proxy-mode`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProxyMode {
    /// nftables maps: the cost per packet is independent of the number of Services.
    #[default]
    Nftables,
    /// iptables chains in upstream's layout, for hosts that expect them.
    Iptables,
    /// IPVS, which `ipvsadm` can inspect.
    Ipvs,
}

impl std::str::FromStr for ProxyMode {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "nftables" | "" => Ok(Self::Nftables),
            "iptables" => Ok(Self::Iptables),
            "ipvs" => Ok(Self::Ipvs),
            other => bail!("unknown proxy mode {other:?}: must be nftables, iptables or ipvs"),
        }
    }
}

/// A failure to sync the rules. The sync is retried.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// nftables failed.
    #[error(transparent)]
    Nft(#[from] NftError),
    /// IPVS failed.
    #[error(transparent)]
    Ipvs(#[from] IpvsError),
    /// A program failed.
    #[error(transparent)]
    Program(#[from] ProcessError),
}

/// Programs Services into the kernel.
#[async_trait]
pub trait Proxier: Send {
    /// Signals whenever another process changes this mode's rules.
    fn monitor(&self) -> Result<mpsc::Receiver<()>, ApplyError>;

    /// Invalidates the cached kernel state.
    fn invalidate(&mut self);

    /// Replaces the ranges, from the next sync on. Only their Service CIDRs may differ.
    fn set_ranges(&mut self, ranges: &Ranges);

    /// When to resync without a trigger, for a mode that is not notified of every change.
    fn next_resync(&self) -> Option<Instant> {
        None
    }

    /// Installs the base rules before Services are synced, so that packets to unknown ClusterIPs are rejected. Rules of
    /// an earlier run are kept, so that Services keep working meanwhile.
    async fn install_base_rules(&mut self) -> Result<(), ApplyError>;

    /// Records `changes`, which led to `plan`, and syncs the kernel. After a failure the changes stay recorded and the
    /// cached kernel state is invalid.
    async fn reconcile(&mut self, plan: &Plan, changes: &Changes) -> Result<(), ApplyError>;
}
