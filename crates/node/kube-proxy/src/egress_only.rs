//! What remains of kube-proxy on a node where another program implements Services: masquerading of pod egress.

use std::sync::Arc;

use api_client::Context;
use host::network::nft::NftProgram;

use crate::nftables::Nftables;
use crate::plan::{Changes, Plan, Ranges};
use crate::proxier::Proxier;
use crate::rules::Translator;
use crate::{Error, SYNC_BACKOFF};

/// Keeps only the masquerading rule in kube-proxy's tables, until shutdown. iptables chains and IPVS are left alone:
/// they may be the other program's.
pub async fn run_without_services(
    context: Context,
    ranges: Ranges,
    nft: Arc<NftProgram>,
) -> Result<(), Error> {
    let families = ranges.per_family().map_err(Error::Ranges)?;
    crate::localhost::disable_or_warn(&*nft).await;
    if let Err(error) = crate::listener_guard::remove_table(&*nft).await {
        tracing::warn!(%error, "failed to remove the rules for Skiff's listeners");
    }

    let mut tables: Vec<_> =
        families.iter().map(|one| Nftables::with_translator(nft.clone(), Translator::None, one)).collect();
    let mut monitor = tables[0].monitor().map_err(Error::Monitor)?;
    let mut backoff = SYNC_BACKOFF;
    loop {
        let mut failed = false;
        for table in &mut tables {
            table.invalidate();
            if let Err(error) = table.reconcile(&Plan::default(), &Changes::new()).await {
                tracing::warn!(%error, "failed to sync the masquerading rules; retrying");
                failed = true;
            }
        }

        tokio::select! {
            () = context.shutdown.cancelled() => return Ok(()),
            touched = monitor.recv() => touched.ok_or(Error::MonitorEnded)?,
            () = backoff.wait(), if failed => {}
        }
    }
}
