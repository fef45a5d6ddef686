//! Lets pod and Service traffic through an iptables firewall that drops by default, as Docker's and ufw's do.
//!
//! An accepted packet still traverses every other table, so NetworkPolicy is unaffected. The rules come after the
//! administrator's, whose explicit drops keep applying. A host that drops nothing by default is left alone.

mod rules;

use std::collections::BTreeSet;
use std::net::IpAddr;

use component::Context;
use host::ip_family::IpFamily;
use host::iptables::{Iptables, TableMonitor};
use host::nft::NftError;
use host::process::ProcessError;
use ipnet::IpNet;
use retry::Backoff;

const TABLE: &str = "filter";
const RETRY: Backoff = Backoff::from_millis(500, 60_000);

/// The traffic to allow.
#[derive(Clone, Debug)]
pub struct Config {
    /// The bridge that pods are attached to.
    pub bridge: &'static str,
    /// The families that pods have addresses of.
    pub families: Vec<IpFamily>,
    /// The Service CIDRs, if they are known.
    pub services: Vec<IpNet>,
    /// The addresses at which this node serves the cluster DNS.
    pub dns: Vec<IpAddr>,
}

/// Keeps the rules in place until shutdown, and leaves them. Failed syncs are retried.
pub async fn run(context: Context, config: Config) -> Result<(), NftError> {
    let mut monitor = TableMonitor::start(TABLE, context.tasks.clone())?;
    let follow = async {
        let (mut backoff, mut reported) = (RETRY, BTreeSet::new());
        loop {
            let errors = sync(&config).await;
            for error in errors.difference(&reported) {
                tracing::warn!(error, "failed to allow pod traffic in the host's firewall; retrying");
            }
            reported = errors;
            tokio::select! {
                () = monitor.changed() => {}
                () = backoff.wait(), if !reported.is_empty() => {}
            }
        }
    };
    context.shutdown.run_until_cancelled(follow).await;
    Ok(())
}

/// Syncs every implementation and family once, and returns the errors.
pub async fn sync(config: &Config) -> BTreeSet<String> {
    let mut errors = BTreeSet::new();
    let all: Vec<Iptables> =
        config.families.iter().flat_map(|family| Iptables::in_use(*family, TABLE)).collect();
    for iptables in all {
        errors.extend(sync_one(iptables, config).await.err().map(|error| error.to_string()));
    }
    errors
}

async fn sync_one(iptables: Iptables, config: &Config) -> Result<(), ProcessError> {
    let Config { bridge, services, dns, .. } = config;
    let chains = rules::chains(iptables.family, bridge, services, dns);
    if let Some(script) = rules::repair(&iptables.save(TABLE).await?, &chains) {
        iptables.restore(&script).await?;
        tracing::info!(program = iptables.name(), "allowed pod and Service traffic in the host's firewall");
    }
    Ok(())
}
