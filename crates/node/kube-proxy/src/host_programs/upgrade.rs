//! Stored data: the Services of an earlier release keep the ports that they took, until a server has annotated them.
//!
//! That may be after this node's first sync, or never: an admission policy can refuse the annotation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_client::api::to_json_value;
use api_client::{Api, selector};
use k8s_openapi::api::core::v1::{Namespace, Service};
use pod_rules::host_ports::{self, PROTECTED, Port};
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
    if is_upgrade_pending(client).await {
        for changed in services {
            if let Some(ports) = changed.service.as_deref().and_then(taken_before) {
                found.insert(changed.name.clone(), ports);
            }
        }
    }
    found
}

fn taken_before(service: &Service) -> Option<BTreeSet<Port>> {
    let value = host_ports::taken_before(&to_json_value(service).ok()?)?;
    Some(host_ports::parse(&value).flatten().collect_btree())
}

/// In doubt it is not, so that no program loses its port.
async fn is_upgrade_pending(client: &kube::Client) -> bool {
    // A node may list Namespaces, but not get one.
    let api: Api<Namespace> = Api::all(client.clone());
    let system = selector::list_params(&selector::named("kube-system"));
    let error = match tokio::time::timeout(LIST_TIMEOUT, api.list(&system)).await {
        Ok(Ok(list)) => {
            return list.items.iter().any(|system| annotation(&system.metadata, PROTECTED.0).is_none());
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };

    tracing::warn!(
        error,
        "failed to read Namespace kube-system; only annotated Services take ports from programs"
    );
    false
}
