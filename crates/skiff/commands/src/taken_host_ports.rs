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
use pod_rules::host_ports::{self, PROTECTED, Report, TAKE, UNCHECKED};
use pod_rules::volumes::annotation;
use serde_json::json;
use small_code::CollectBTree;

const SYSTEM_NAMESPACE: &str = "kube-system";
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The UIDs that the first attempt has listed. A Service that is created before a retry must not get the annotation.
pub type EarlierServices = OnceLock<BTreeSet<Option<String>>>;

/// Returns when no Service is left to convert, which takes until the last node is upgraded.
pub async fn convert(client: &kube::Client, has_kube_proxy: bool, earlier: &EarlierServices) -> Result<()> {
    annotate_once(client, earlier).await?;
    if list_unchecked(client).await?.is_empty() {
        return Ok(());
    }

    let reports = if has_kube_proxy { wait_for_reports(client).await? } else { Vec::new() };
    for service in list_unchecked(client).await? {
        set_annotations(client, &service, checked_value(&service, &reports), None).await?;
    }
    Ok(())
}

async fn annotate_once(client: &kube::Client, earlier: &EarlierServices) -> Result<()> {
    let (key, value) = PROTECTED;
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let system = namespaces.get(SYSTEM_NAMESPACE).await.context("cannot read Namespace kube-system")?;
    if annotation(&system.metadata, key).is_some() {
        return Ok(());
    }

    let mut services = list_services(client).await?;
    let uids =
        earlier.get_or_init(|| services.iter().map(|service| service.metadata.uid.clone()).collect_btree());
    services.retain(|service| uids.contains(&service.metadata.uid));

    // A webhook that refuses one Service must not cost the others their ports.
    let mut outcome = Ok(());
    for service in services {
        if let Some(ports) = host_ports::taken_before(&to_json_value(&service)?) {
            outcome = outcome.and(set_annotations(client, &service, Some(ports.clone()), Some(ports)).await);
        }
    }
    outcome?;

    let patch = json!({"metadata": {"annotations": {key: value}}});
    namespaces.merge(SYSTEM_NAMESPACE, patch).await.map(drop).context("cannot annotate Namespace kube-system")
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

async fn wait_for_reports(client: &kube::Client) -> Result<Vec<Report>> {
    let api: Api<Node> = Api::all(client.clone());
    loop {
        // First, since the agents of a restored cluster may still have to replace their reports.
        tokio::time::sleep(POLL_INTERVAL).await;
        let nodes = api.list(&ListParams::default()).await.context("cannot list Nodes")?.items;
        if !nodes.is_empty()
            && let Some(reports) = nodes.iter().map(Report::of).collect()
        {
            return Ok(reports);
        }
    }
}

/// The annotation without the ports on which no node has a program. One that somebody has changed stays as it is.
fn checked_value(service: &Service, reports: &[Report]) -> Option<String> {
    let value = annotation(&service.metadata, TAKE);
    if value != annotation(&service.metadata, UNCHECKED) {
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
}
