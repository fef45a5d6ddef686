//! Stored data: the Services of earlier releases, and imported ones, took ports from the hosts' programs, and must go on doing so.
//!
//! Only a node knows what a Service hides there, and it must not give up a port until then. So every Service first gets the
//! annotation for all its ports, and loses those that hide nothing once all nodes have reported.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Api;
use api_client::api::to_json_value;
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use kube::api::ListParams;
use pod_rules::host_ports::{self, PROTECTED, REFUSED, Report, TAKE, UNCHECKED};
use pod_rules::volumes::annotation;
use serde_json::json;
use small_code::CollectBTree;

const SYSTEM_NAMESPACE: &str = "kube-system";
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The UIDs that the first attempt has listed. A Service that is created before a retry must not get the annotation.
pub type EarlierServices = OnceLock<BTreeSet<String>>;

/// Returns when no Service is left to convert, which takes until the last node is upgraded.
pub async fn convert(client: &kube::Client, has_kube_proxy: bool, earlier: &EarlierServices) -> Result<()> {
    let refusal = annotate_once(client, earlier).await?;

    let mut has_unchecked = !list_unchecked(client).await?.is_empty();
    while has_unchecked {
        let reports = if has_kube_proxy { poll_reports(client).await? } else { Some(Vec::new()) };
        if let Some(reports) = reports {
            shorten_annotations(client, &reports).await?;
            has_unchecked = false;
        }
        // The retry comes back here, once it has tried the refused Services again.
        if refusal.is_some() {
            break;
        }
    }
    refusal.map_or(Ok(()), Err)
}

/// Annotates the Services that need it, and records those that are left. Returns the error for the first of them.
async fn annotate_once(client: &kube::Client, earlier: &EarlierServices) -> Result<Option<anyhow::Error>> {
    let (key, value) = PROTECTED;
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let system = namespaces.get(SYSTEM_NAMESPACE).await.context("cannot read Namespace kube-system")?;
    if annotation(&system.metadata, key).is_some() {
        return Ok(None);
    }

    let services = list_services(client).await?;
    let uids = match annotation(&system.metadata, REFUSED) {
        Some(refused) => refused.split(',').map(str::to_owned).collect_btree(),
        None => earlier.get_or_init(|| services.iter().map(uid).collect_btree()).clone(),
    };

    // A webhook that refuses one Service must not cost the others their ports.
    let mut refused = Vec::new();
    let mut refusal = None;
    for service in services.iter().filter(|service| uids.contains(&uid(service))) {
        let Some(ports) = host_ports::taken_before(&to_json_value(service)?) else { continue };
        if let Err(error) = set_annotations(client, service, Some(ports.clone()), Some(ports)).await {
            refused.push(uid(service));
            refusal.get_or_insert(error);
        }
    }

    let annotations = if refused.is_empty() {
        json!({key: value, REFUSED: null})
    } else {
        json!({REFUSED: refused.join(",")})
    };
    let patch = json!({"metadata": {"annotations": annotations}});
    namespaces.merge(SYSTEM_NAMESPACE, patch).await.context("cannot annotate Namespace kube-system")?;
    Ok(refusal)
}

fn uid(service: &Service) -> String {
    service.metadata.uid.clone().unwrap_or_default()
}

async fn shorten_annotations(client: &kube::Client, reports: &[Report]) -> Result<()> {
    let mut outcome = Ok(());
    for service in list_unchecked(client).await? {
        outcome =
            outcome.and(set_annotations(client, &service, checked_value(&service, reports), None).await);
    }
    outcome
}

async fn list_services(client: &kube::Client) -> Result<Vec<Service>> {
    let api: Api<Service> = Api::all(client.clone());
    Ok(api.list(&ListParams::default()).await.context("cannot list Services")?.items)
}

async fn list_unchecked(client: &kube::Client) -> Result<Vec<Service>> {
    let mut services = list_services(client).await?;
    services.retain(|service| annotation(&service.metadata, UNCHECKED).is_some());
    Ok(services)
}

/// `None` unless every Node has a report.
async fn poll_reports(client: &kube::Client) -> Result<Option<Vec<Report>>> {
    // First, since the agents of a restored cluster may still have to replace their reports.
    tokio::time::sleep(POLL_INTERVAL).await;

    let api: Api<Node> = Api::all(client.clone());
    let nodes = api.list(&ListParams::default()).await.context("cannot list Nodes")?.items;
    if nodes.is_empty() {
        return Ok(None);
    }
    Ok(nodes.iter().map(Report::of).collect())
}

/// The annotation without the ports on which no node has a program. It stays as it is if somebody has changed it, or a
/// report has no space for all programs.
fn checked_value(service: &Service, reports: &[Report]) -> Option<String> {
    let value = annotation(&service.metadata, TAKE);
    if value != annotation(&service.metadata, UNCHECKED) || reports.iter().any(Report::is_full) {
        return value.map(str::to_owned);
    }

    // A node may have reported before it saw the annotation.
    let conflicts = reports.iter().flat_map(|report| report.taken.iter().chain(&report.kept));
    let own = conflicts.filter(|conflict| service.metadata.uid.as_ref() == Some(&conflict.service));
    let needed: BTreeSet<_> = own.map(|conflict| conflict.port).collect_btree();

    let mut ports = host_ports::taken_by(service);
    ports.retain(|port| needed.contains(port));
    host_ports::format(&ports)
}

async fn set_annotations(
    client: &kube::Client,
    service: &Service,
    taken: Option<String>,
    unchecked: Option<String>,
) -> Result<()> {
    let key = api_client::ObjectKey::of(service);
    let annotations = json!({TAKE: taken, UNCHECKED: unchecked});
    let patch = json!({"metadata": {"resourceVersion": service.metadata.resource_version, "annotations": annotations}});

    let api: Api<Service> = Api::namespaced(client.clone(), &key.namespace);
    api.merge(&key.name, patch).await.map(drop).with_context(|| format!("cannot annotate Service {key}"))
}

#[cfg(test)]
mod tests {
    use pod_rules::host_ports::Conflict;

    use super::*;

    #[test]
    fn only_the_ports_that_hide_a_program_stay_in_the_annotation() {
        let conflict = |uid: &str, port: &str| Conflict {
            service: uid.to_owned(),
            port: port.parse().unwrap(),
            address: [0, 0, 0, 0].into(),
        };
        let reports = [
            Report::new(vec![conflict("git", "25"), conflict("git", "26")], vec![conflict("other", "80")]),
            Report::new(Vec::new(), vec![conflict("git", "22")]),
        ];

        for (taken, unchecked, expected) in [
            ("22/TCP,25/TCP,80/TCP", "22/TCP,25/TCP,80/TCP", Some("22/TCP,25/TCP")),
            ("80/TCP", "80/TCP", None),
            ("80/TCP,443/TCP", "80/TCP", Some("80/TCP,443/TCP")),
        ] {
            let service =
                json!({"metadata": {"uid": "git", "annotations": {TAKE: taken, UNCHECKED: unchecked}}});
            assert_eq!(
                checked_value(&serde_json::from_value(service).unwrap(), &reports).as_deref(),
                expected
            );
        }
    }

    #[test]
    fn a_report_that_left_conflicts_out_shortens_no_annotation() {
        let conflict = |number: u16| Conflict {
            service: "games".to_owned(),
            port: host_ports::Port { number, is_udp: true },
            address: [0, 0, 0, 0].into(),
        };
        let reports = [Report::new(Vec::new(), (1..=200).map(conflict).collect())];

        let ports = "1/UDP,200/UDP";
        let service = json!({"metadata": {"uid": "games", "annotations": {TAKE: ports, UNCHECKED: ports}}});
        assert_eq!(
            checked_value(&serde_json::from_value(service).unwrap(), &reports).as_deref(),
            Some(ports)
        );
    }
}
