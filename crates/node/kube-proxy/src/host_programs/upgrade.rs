//! Stored data: the Services of an earlier release keep the ports that they took, until a server has annotated them.
//!
//! That may be after this node's first sync, or never: an admission policy can refuse the annotation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_client::api::to_json_value;
use api_client::{Api, selector};
use k8s_openapi::api::core::v1::{Namespace, Service};
use pod_rules::host_ports::{self, PROTECTED, Port, REFUSED};
use pod_rules::volumes::annotation;
use small_code::CollectBTree;

use crate::change_tracker::ChangedService;
use crate::plan::ServiceName;

/// The first sync waits for the response.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The ports that a server has yet to put into the annotations of these Services.
pub(super) async fn list_unannotated(
    client: &kube::Client,
    services: &[ChangedService],
) -> BTreeMap<ServiceName, BTreeSet<Port>> {
    let mut found = BTreeMap::new();
    let Some(system) = read_if_upgrade_is_pending(client).await else { return found };
    let refused = annotation(&system.metadata, REFUSED);
    let is_left = |service: &&Service| {
        refused.is_none_or(|uids| uids.split(',').any(|uid| service.metadata.uid.as_deref() == Some(uid)))
    };

    for changed in services {
        if let Some(ports) = changed.service.as_deref().filter(is_left).and_then(taken_before) {
            found.insert(changed.name.clone(), ports);
        }
    }
    found
}

fn taken_before(service: &Service) -> Option<BTreeSet<Port>> {
    let value = host_ports::taken_before(&to_json_value(service).ok()?)?;
    Some(host_ports::parse(&value).flatten().collect_btree())
}

/// The Namespace `kube-system`. In doubt no upgrade is pending, so that no program loses its port.
async fn read_if_upgrade_is_pending(client: &kube::Client) -> Option<Namespace> {
    // A node may list Namespaces, but not get one.
    let api: Api<Namespace> = Api::all(client.clone());
    let system = selector::list_params(&selector::named("kube-system"));
    let error = match tokio::time::timeout(LIST_TIMEOUT, api.list(&system)).await {
        Ok(Ok(list)) => {
            return list.items.into_iter().find(|system| annotation(&system.metadata, PROTECTED.0).is_none());
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };

    tracing::warn!(
        error,
        "failed to read Namespace kube-system; only annotated Services take ports from programs"
    );
    None
}
