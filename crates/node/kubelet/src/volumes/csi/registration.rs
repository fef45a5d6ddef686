//! Registration of CSI drivers, which the node's CSINode lists while they are registered.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::bail;
use api_client::informer::{Change, Informer};
use api_client::{Api, ObjectKey};
use grpc::Connection;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, CSINodeSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use node_files::paths::{UPSTREAM_ROOT, resolve_plugin_path};
use serde_json::json;
use small_code::CollectBTree;
use tokio::sync::watch;
use transport::retry::Backoff;

use super::messages::*;
use super::{CsiManager, Driver, INFO_TIMEOUT};
use crate::shared::api::with_request_timeout;

const RETRY: Backoff = Backoff::from_millis(250, 10_000);
/// The node's ID per driver, as a JSON object.
const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";

/// Removes a driver from the CSINode, unless it has registered again.
pub(crate) async fn deregister(csi: &CsiManager, name: &str, registration_id: u64) {
    tracing::info!(driver = name, "deregistering CSI driver");
    let mut backoff = RETRY;
    loop {
        let write_lock = csi.csi_node_lock.lock().await;
        if csi.lock().drivers.get(name).is_none_or(|current| current.registration_id != registration_id) {
            return;
        }

        match update_node_and_csi_node(csi, name, None).await {
            Ok(()) => {
                csi.lock().drivers.remove(name);
                return;
            }
            Err(error) => tracing::warn!(%error, "failed to update the CSINode; retrying"),
        }

        drop(write_lock);
        backoff.wait().await;
    }
}

/// Registers a CSI driver, and returns the number of the registration.
pub(crate) async fn register(csi: &CsiManager, info: &PluginInfo) -> anyhow::Result<u64> {
    let PluginInfo { r#type: kind, name, endpoint, supported_versions } = info;
    if kind != CSI_PLUGIN {
        bail!("no handler registered for plugin type: {kind}");
    }
    if !supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
        bail!(
            "none of the CSI versions [{}] of {name} is supported, only 1.x is",
            supported_versions.join(" ")
        );
    }

    let endpoint = Path::new(endpoint.strip_prefix("unix://").unwrap_or(endpoint));
    let socket = resolve_plugin_path(&csi.paths.data_dir, endpoint);
    let connection = Connection::new(socket.as_deref().unwrap_or(endpoint));
    // Some drivers keep their sockets in a directory of their own, such as `csi-plugins`.
    let is_in_upstream_root =
        endpoint.starts_with(UPSTREAM_ROOT) && !endpoint.starts_with(&csi.paths.configured_data_dir);
    let mut driver = Driver {
        name: name.clone(),
        connection,
        capabilities: BTreeSet::new(),
        uses_upstream_root: socket.is_some() || is_in_upstream_root,
        registration_id: 0,
    };

    let NodeGetCapabilitiesResponse { capabilities } =
        driver.call("/csi.v1.Node/NodeGetCapabilities", Empty {}, INFO_TIMEOUT).await?;
    driver.capabilities =
        capabilities.iter().filter_map(|capability| Some(capability.rpc?.r#type)).collect_btree();
    let node_info: NodeGetInfoResponse =
        driver.call("/csi.v1.Node/NodeGetInfo", Empty {}, INFO_TIMEOUT).await?;

    let _write_lock = csi.csi_node_lock.lock().await;
    let own_node = Api::<Node>::all(csi.context.client.clone()).get(&csi.node).await?;
    check_topology(&own_node, &node_info)?;
    match update_node_and_csi_node(csi, name, Some(&node_info)).await {
        // A CSINode's entries are immutable, so that of a driver with a new node ID or volume limit must be replaced.
        Err(kube::Error::Api(status)) if status.code == 422 => {
            update_node_and_csi_node(csi, name, None).await?;
            update_node_and_csi_node(csi, name, Some(&node_info)).await?;
        }
        written => written?,
    }

    let mut state = csi.lock();
    state.registrations += 1;
    driver.registration_id = state.registrations;
    let registration_id = driver.registration_id;
    state.drivers.insert(name.clone(), driver);
    tracing::info!(driver = name, "registered CSI driver");
    Ok(registration_id)
}

/// A driver may add topology labels to its node, but not change existing ones. See upstream's `updateTopologyLabels`.
fn check_topology(node: &Node, info: &NodeGetInfoResponse) -> anyhow::Result<()> {
    for (key, value) in info.accessible_topology.iter().flat_map(|topology| &topology.segments) {
        let existing = node.metadata.labels.as_ref().and_then(|labels| labels.get(key));
        if let Some(existing) = existing.filter(|existing| *existing != value) {
            bail!(
                "detected topology value collision: driver reported {key:?}:{value:?} but existing label is {key:?}:{existing:?}"
            );
        }
    }
    Ok(())
}

/// Keeps a CSINode for the Node that `own_node` watches, with or without drivers: schedulers and autoscalers take a missing one for
/// a node that is still starting. Runs until shutdown.
pub(crate) async fn reconcile_csi_node(csi: Arc<CsiManager>, own_node: Informer<Node>) {
    let (sender, mut replaced) = watch::channel(());
    own_node.on_change(move |change: Change<'_, Node>| {
        if change.old.map(|node| &node.metadata.uid) != change.new.map(|node| &node.metadata.uid) {
            sender.send_replace(());
        }
    });

    let key = ObjectKey::new("", &csi.node);
    loop {
        let mut backoff = RETRY;
        replaced.mark_unchanged();
        while let Some(node) = own_node.get(&key) {
            let write_lock = csi.csi_node_lock.lock().await;
            let Err(error) = with_request_timeout(adopt_csi_node(&csi, &node)).await else { break };
            tracing::warn!(error = error.to_string(), "failed to create the CSINode; retrying");
            drop(write_lock);
            backoff.wait().await;
        }

        if replaced.changed().await.is_err() {
            return;
        }
    }
}

/// Creates the CSINode, or takes over that of an earlier Node of this name before it is garbage collected.
async fn adopt_csi_node(csi: &CsiManager, node: &Node) -> kube::Result<()> {
    let api = Api::<CSINode>::all(csi.context.client.clone());
    let desired = new_csi_node(node, Vec::new());
    let Some(existing) = api.get_opt(&csi.node).await? else {
        return api.create(&PostParams::default(), &desired).await.map(drop);
    };

    if existing.metadata.owner_references == desired.metadata.owner_references {
        return Ok(());
    }
    let change = json!({"metadata": {"ownerReferences": desired.metadata.owner_references}});
    api.patch(&csi.node, &PatchParams::default(), &Patch::Merge(change)).await.map(drop)
}

fn new_csi_node(node: &Node, drivers: Vec<CSINodeDriver>) -> CSINode {
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.metadata.name.clone().unwrap_or_default(),
        uid: node.metadata.uid.clone().unwrap_or_default(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        name: node.metadata.name.clone(),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    CSINode { metadata, spec: CSINodeSpec { drivers }, status: None }
}

/// The node's ID for each driver. An unreadable annotation counts as empty.
fn annotated_node_ids(node: &Node) -> BTreeMap<String, String> {
    let annotation = node.metadata.annotations.as_ref().and_then(|all| all.get(NODE_ID_ANNOTATION));
    annotation.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Adds a driver to the Node and the CSINode, or with `None` removes it. The caller holds `csi_node_lock`.
async fn update_node_and_csi_node(
    csi: &CsiManager,
    name: &str,
    node_info: Option<&NodeGetInfoResponse>,
) -> kube::Result<()> {
    let client = &csi.context.client;
    let nodes = Api::<Node>::all(client.clone());
    let node = nodes.get(&csi.node).await?;
    let topology_labels = node_info
        .and_then(|node_info| node_info.accessible_topology.as_ref())
        .map(|topology| &topology.segments);

    let mut node_ids = annotated_node_ids(&node);
    match node_info {
        Some(node_info) => node_ids.insert(name.to_owned(), node_info.node_id.clone()),
        None => node_ids.remove(name),
    };
    let annotation = if node_ids.is_empty() { None } else { Some(json!(node_ids).to_string()) };

    // In a merge patch, `labels: null` would delete every label.
    let labels = topology_labels.cloned().unwrap_or_default();
    let patch = json!({"metadata": {"annotations": {NODE_ID_ANNOTATION: annotation}, "labels": labels}});
    nodes.patch(&csi.node, &PatchParams::default(), &Patch::Merge(patch)).await?;

    let api = Api::<CSINode>::all(client.clone());
    let existing = api.get_opt(&csi.node).await?;
    let mut drivers = existing.as_ref().map(|existing| existing.spec.drivers.clone()).unwrap_or_default();
    drivers.retain(|driver| driver.name != name);
    if let Some(node_info) = node_info {
        drivers.push(CSINodeDriver {
            name: name.to_owned(),
            node_id: node_info.node_id.clone(),
            topology_keys: topology_labels.map(|labels| labels.keys().cloned().collect()),
            allocatable: super::volume_limit::allocatable(node_info),
        });
    }

    let Some(existing) = existing else {
        return api.create(&PostParams::default(), &new_csi_node(&node, drivers)).await.map(drop);
    };
    let patch = json!({"metadata": {"resourceVersion": existing.metadata.resource_version}, "spec": {"drivers": drivers}});
    api.patch(&csi.node, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_cannot_overwrite_a_node_label() {
        let node: Node = serde_json::from_value(json!({"metadata": {"labels": {"zone": "a"}}})).unwrap();
        for (key, value, accepted) in [("zone", "a", true), ("rack", "b", true), ("zone", "b", false)] {
            let topology = Topology { segments: [(key.to_owned(), value.to_owned())].into() };
            let info = NodeGetInfoResponse { accessible_topology: Some(topology), ..Default::default() };
            assert_eq!(check_topology(&node, &info).is_ok(), accepted, "{key}={value}");
        }
    }
}
