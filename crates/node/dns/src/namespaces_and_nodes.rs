//! Follows the names of Namespaces and the addresses of Nodes. The zone does not wait for them, and works without.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api_client::api::Object;
use api_client::informer::{Informer, Selection};
use api_client::{Api, Context};
use k8s_openapi::api::core::v1::{Namespace, Node};
use kube::api::ListParams;
use small_code::CollectBTree;
use tokio::sync::Notify;

use crate::zone::NodeAddresses;

/// How often a missing permission is checked again. Only Skiff's API server grants it by default.
const PERMISSION_INTERVAL: Duration = Duration::from_secs(60);

/// The informers, each once it has synced.
#[derive(Default)]
pub(crate) struct NamespacesAndNodes {
    namespaces: OnceLock<Informer<Namespace>>,
    nodes: OnceLock<Informer<Node>>,
}

impl NamespacesAndNodes {
    /// Starts the informers, and returns when both have synced. They notify `changed` of what concerns the zone.
    pub async fn start(&self, context: &Context, changed: &Arc<Notify>) {
        tokio::join!(
            follow(context, &self.namespaces, changed, |_| Vec::new()),
            follow(context, &self.nodes, changed, internal_addresses),
        );
    }

    pub fn namespace_names(&self) -> Option<BTreeSet<String>> {
        let all = self.namespaces.get()?.list();
        Some(all.iter().filter_map(|namespace| namespace.metadata.name.clone()).collect_btree())
    }

    /// Only a Node's own name is served. Its kubelet could put any name into an address of the type Hostname.
    pub fn node_addresses(&self) -> NodeAddresses {
        let all = self.nodes.get().map(Informer::list).unwrap_or_default();
        all.iter()
            .filter_map(|node| Some((node.metadata.name.clone()?, internal_addresses(node))))
            .filter(|(_, addresses)| !addresses.is_empty())
            .collect_btree()
    }
}

fn internal_addresses(node: &Node) -> Vec<IpAddr> {
    let listed = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    listed
        .filter(|entry| entry.type_ == "InternalIP")
        .filter_map(|entry| entry.address.parse().ok())
        .collect()
}

/// An update counts only if it changes the object's `addresses`, since Nodes are written all the time.
async fn follow<K>(
    context: &Context,
    synced: &OnceLock<Informer<K>>,
    changed: &Arc<Notify>,
    addresses: fn(&K) -> Vec<IpAddr>,
) where
    K: kube::Resource<DynamicType = ()> + Object,
{
    let api: Api<K> = Api::all(context.client.clone());
    let one_object = ListParams::default().limit(1);
    let mut has_warned = false;
    while matches!(api.list(&one_object).await, Err(kube::Error::Api(status)) if status.code == 403) {
        if !has_warned {
            has_warned = true;
            tracing::warn!("not allowed to list {}; their DNS names are not served", K::plural(&()));
        }
        tokio::time::sleep(PERMISSION_INTERVAL).await;
    }

    let informer = Informer::start(&context.tasks, context.shutdown.clone(), api, Selection::default());
    let notify = changed.clone();
    informer.on_change(move |change| {
        if change.old.map(|old| addresses(old)) != change.new.map(|new| addresses(new)) {
            notify.notify_one();
        }
    });

    informer.synced().await;
    synced.get_or_init(|| informer);
    changed.notify_one();
}
