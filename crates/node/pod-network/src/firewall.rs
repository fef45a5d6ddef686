//! Lets pod and Service traffic through an iptables firewall that drops by default, as Docker's and ufw's do.
//!
//! An accepted packet still traverses every other table, so NetworkPolicy is unaffected. The rules come after the
//! administrator's, whose explicit drops keep applying. A host that drops nothing by default is left alone.

mod rules;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use api_client::informer::{Informer, Selection};
use api_client::{Api, Context};
use host::network::ip_family::IpFamily;
use host::network::iptables::{Iptables, TableMonitor};
use host::network::nft::NftError;
use host::process::ProcessError;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use tokio::sync::Notify;
use transport::retry::Backoff;

const TABLE: &str = "filter";
const RETRY: Backoff = Backoff::from_millis(500, 60_000);

/// The traffic to allow.
#[derive(Clone, Debug)]
pub struct Config {
    /// The bridge that pods are attached to.
    pub bridge: &'static str,
    /// The families that pods have addresses of.
    pub families: Vec<IpFamily>,
    /// The Service CIDRs, if they are known. Those of ServiceCIDR objects are then added.
    pub services: Vec<IpNet>,
    /// The addresses at which this node serves the cluster DNS.
    pub dns: Vec<IpAddr>,
}

/// Keeps the rules in place until shutdown, and leaves them. Failed syncs are retried.
pub async fn run(
    context: Context,
    mut config: Config,
    service_cidrs: Option<Informer<ServiceCIDR>>,
) -> Result<(), NftError> {
    let mut monitor = TableMonitor::start(TABLE, context.tasks.clone())?;
    let configured = config.services.clone();
    let changed = Arc::new(Notify::new());
    if let Some(service_cidrs) = &service_cidrs {
        let changed = changed.clone();
        service_cidrs.on_change(move |_| changed.notify_one());
    }

    let follow = async {
        let mut backoff = RETRY;
        let mut reported = BTreeSet::new();
        loop {
            config.services = with_added_cidrs(&configured, service_cidrs.iter().flat_map(Informer::list));
            let errors = sync(&config).await;
            for error in errors.difference(&reported) {
                tracing::warn!(error, "failed to allow pod traffic in the host's firewall; retrying");
            }
            reported = errors;

            tokio::select! {
                () = monitor.changed() => {}
                () = changed.notified() => {}
                () = backoff.wait(), if !reported.is_empty() => {}
            }
        }
    };
    context.shutdown.run_until_cancelled(follow).await;
    Ok(())
}

pub(crate) fn follow_service_cidrs(context: &Context) -> Informer<ServiceCIDR> {
    let api = Api::all(context.client.clone());
    Informer::start(&context.tasks, context.shutdown.clone(), api, Selection::default())
}

/// The configured Service CIDRs and those of the ServiceCIDR objects, without overlaps.
pub(crate) fn with_added_cidrs(
    configured: &[IpNet],
    objects: impl Iterator<Item = Arc<ServiceCIDR>>,
) -> Vec<IpNet> {
    let mut all = configured.to_vec();
    for object in objects {
        let cidrs = object.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
        all.extend(cidrs.filter_map(|cidr| host::network::parse_cidr(cidr)));
    }
    IpNet::aggregate(&all)
}

/// Syncs every implementation and family once, and returns the errors.
pub async fn sync(config: &Config) -> BTreeSet<String> {
    let mut errors = BTreeSet::new();
    let all: Vec<Iptables> =
        config.families.iter().flat_map(|family| Iptables::in_use(*family, TABLE)).collect();
    for iptables in all {
        if let Err(error) = sync_one(iptables, config).await {
            errors.insert(error.to_string());
        }
    }
    errors
}

async fn sync_one(iptables: Iptables, config: &Config) -> Result<(), ProcessError> {
    let Config { bridge, services, dns, .. } = config;
    let chains = rules::chains(iptables.family, bridge, services, dns);
    if let Some(script) = rules::repair_script(&iptables.save(TABLE).await?, &chains) {
        iptables.restore(&script).await?;
        tracing::info!(program = iptables.name(), "allowed pod and Service traffic in the host's firewall");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::networking::v1::ServiceCIDRSpec;

    use super::*;

    #[test]
    fn service_cidrs_add_to_the_configured_ones_without_repeating_them() {
        let object = |cidr: &str| {
            let spec = ServiceCIDRSpec { cidrs: Some(vec![cidr.to_owned()]) };
            Arc::new(ServiceCIDR { spec: Some(spec), ..ServiceCIDR::default() })
        };
        let [first, added] = ["10.43.0.0/16", "10.44.0.0/24"];
        let all = with_added_cidrs(&[first.parse().unwrap()], [object(added), object(first)].into_iter());
        assert_eq!(all, [first, added].map(|cidr| cidr.parse::<IpNet>().unwrap()));
    }
}
