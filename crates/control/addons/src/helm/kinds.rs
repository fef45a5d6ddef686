//! Installs the CRDs of HelmChart and HelmChartConfig, unless the cluster has its own.

use std::collections::BTreeMap;

use anyhow::Result;
use api_machinery::clock::Clock;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use pod_rules::helm::{CRD_LABEL, GROUP};
use serde_json::{Value, json};

use super::chart::{CHARTS, CONFIGS};
use crate::api::{Metadata, ObjectClient};
use crate::crds::{self, CRDS};

/// Marks the Lease of an API server that has the admission check.
pub(super) const ADMISSION_ANNOTATION: &str = "skiff.dev/helm-admission";
pub(super) const API_SERVER_SELECTOR: &str = "apiserver.kubernetes.io/identity=kube-apiserver";
pub(super) const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
/// The Lease of a stock API server outlives it.
const MAX_LEASE_AGE: SignedDuration = SignedDuration::from_mins(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Availability {
    Ours,
    Foreign,
    UnguardedServer,
}

impl Availability {
    pub fn obstacle(self) -> Option<&'static str> {
        match self {
            Self::Ours => None,
            Self::Foreign => Some(
                "the CRDs of helm.cattle.io lack the label skiff.dev/helm-controller=true, so they are another controller's",
            ),
            Self::UnguardedServer => {
                Some("another API server, such as upstream's, does not check who writes HelmCharts; stop it")
            }
        }
    }
}

fn crd_path(plural: &str) -> String {
    format!("{CRDS}/{plural}.{GROUP}")
}

fn is_ours(crd: &Metadata) -> bool {
    crd.labels.get(CRD_LABEL).is_some_and(|value| value == "true")
}

/// Whether writes of both kinds are guarded by admission, so that their objects can be trusted.
pub(crate) async fn are_guarded(client: &ObjectClient) -> Result<bool> {
    for plural in [CHARTS, CONFIGS] {
        if !client.get_metadata(&crd_path(plural)).await?.as_ref().is_some_and(is_ours) {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) async fn is_being_removed(client: &ObjectClient) -> Result<bool> {
    Ok(client.get_metadata(&crd_path(CHARTS)).await?.is_none_or(|crd| crd.deletion_timestamp.is_some()))
}

/// Creates or restores the CRDs. `applied_versions` remembers their resourceVersions between calls.
pub(super) async fn install(
    client: &ObjectClient,
    clock: &Clock,
    applied_versions: &mut BTreeMap<String, String>,
) -> Result<Availability> {
    let mut outdated = Vec::new();
    for plural in [CHARTS, CONFIGS] {
        match client.get_metadata(&crd_path(plural)).await? {
            Some(live) if !is_ours(&live) => return Ok(Availability::Foreign),
            Some(live) if applied_versions.get(plural) == Some(&live.resource_version) => {}
            _ => outdated.push(plural),
        }
    }

    let servers = client.list(LEASES, API_SERVER_SELECTOR).await?;
    if servers.iter().any(|lease| is_unguarded_server(lease, clock.now())) {
        return Ok(Availability::UnguardedServer);
    }

    for plural in outdated {
        let applied = client.apply(&crd_path(plural), &build_crd(plural)?).await?;
        applied_versions.insert(plural.to_owned(), applied.resource_version);
    }
    Ok(Availability::Ours)
}

fn is_unguarded_server(lease: &Value, now: Timestamp) -> bool {
    let renewed = lease.str_at("/spec/renewTime").parse::<Timestamp>();
    let is_gone = renewed.is_ok_and(|renewed| renewed.duration_until(now) > MAX_LEASE_AGE);
    !is_gone && meta::annotation(lease, ADMISSION_ANNOTATION).is_none()
}

fn build_crd(plural: &str) -> Result<Value> {
    let (kind, short_name) = if plural == CHARTS { ("HelmChart", "hc") } else { ("HelmChartConfig", "hcc") };
    let mut crd = crds::build(GROUP, "v1", kind, &crds::parse_table(include_str!("kinds.yaml"))?[kind]);
    meta::set_label(&mut crd, CRD_LABEL, "true");
    crd["spec"]["names"]["shortNames"] = json!([short_name]);

    let mut columns = Vec::new();
    if plural == CHARTS {
        columns.extend([
            ("Chart", ".spec.chart"),
            ("Version", ".spec.version"),
            ("TargetNamespace", ".status.releaseNamespace"),
        ]);
    }
    columns.push(("Ready", ".status.conditions[?(@.type==\"Ready\")].status"));
    columns.push(("Reason", ".status.conditions[?(@.type==\"Ready\")].reason"));

    let version = &mut crd["spec"]["versions"][0];
    version["subresources"]["status"] = json!({});
    version["additionalPrinterColumns"] = columns
        .iter()
        .map(|(name, path)| json!({"name": name, "type": "string", "jsonPath": path}))
        .collect();
    Ok(crd)
}
