//! The ConfigMap by which tools such as Tilt find a local registry (KEP-1755).

use anyhow::{Context, Result};
use api_client::Api;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::DeleteParams;
use serde_json::json;

use super::BRIDGE_PORT;
use crate::layout::Layout;

const NAME: &str = "local-registry-hosting";
const KEY: &str = "localRegistryHosting.v1";

/// Creates, updates or deletes it. One that the user has written for another registry stays.
pub async fn announce(layout: &Layout) -> Result<()> {
    let description = layout.description()?;
    let client = api_client::connect::from_kubeconfig(&layout.kubeconfig())?;
    let api = Api::<ConfigMap>::namespaced(client, "kube-public");
    let own_line = format!("hostFromClusterNetwork: {}:{BRIDGE_PORT}\n", description.subnet.switch());

    let wanted = description.registry_port.map(|port| format!("host: localhost:{port}\n{own_line}"));
    let found = api.get_opt(NAME).await.context("cannot read the ConfigMap local-registry-hosting")?;
    let found = found.map(|found| found.data.unwrap_or_default().remove(KEY).unwrap_or_default());
    if found == wanted || found.as_ref().is_some_and(|text| !text.ends_with(&own_line)) {
        return Ok(());
    }

    let object =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": {KEY: wanted}});
    let outcome = match (found, wanted) {
        (_, None) => api.delete(NAME, &DeleteParams::default()).await,
        (None, _) => api.post(&object).await,
        _ => api.merge(NAME, object).await.map(drop),
    };
    outcome.context("cannot announce the registry")
}
