//! The informers that run only while the cluster has a NetworkPolicy.

use std::sync::Arc;

use api_client::api::Object;
use api_client::informer::{Informer, Selection};
use api_client::selector::{self, FieldSelector};
use api_client::{Api, Context};
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use small_code::{CollectBTree, SpawnBoxed};
use tokio::sync::Notify;
use tokio_util::sync::DropGuard;

use crate::intervals::Intervals;
use crate::plan::ClusterSnapshot;
use crate::pod::{DNS_NAME, DNS_NAMESPACE, PolicyPod, one_per_family};
use crate::policy::Policy;

/// Starts an informer that notifies when it has synced, and on every change except updates that are `equivalent`.
pub(crate) fn watch<K: Object<DynamicType = ()>>(
    context: &Context,
    fields: Option<FieldSelector>,
    changed: &Arc<Notify>,
    equivalent: fn(&K, &K) -> bool,
) -> Informer<K> {
    let api = Api::<K>::all(context.client.clone());
    let selection = Selection { labels: None, fields };
    let informer = Informer::start(&context.tasks, context.shutdown.clone(), api, selection);

    let notify = changed.clone();
    informer.on_change(move |change| {
        let is_irrelevant =
            matches!((change.old, change.new), (Some(old), Some(new)) if equivalent(old, new));
        if !is_irrelevant {
            notify.notify_one();
        }
    });

    let waiting = informer.clone();
    let notify = changed.clone();
    context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(async move {
        waiting.synced().await;
        notify.notify_one();
    }));
    informer
}

/// Stops watching when dropped.
pub(crate) struct PeerInformers {
    pods: Informer<PolicyPod>,
    namespaces: Informer<Namespace>,
    own_node: Informer<Node>,
    dns_service: Informer<Service>,
    _stop: DropGuard,
}

impl PeerInformers {
    pub fn start(context: &Context, node_name: &str, changed: &Arc<Notify>) -> Self {
        let context = Context { shutdown: context.shutdown.child_token(), ..context.clone() };
        let node = selector::named(node_name);
        let dns = selector::all_of(&[
            selector::equal("metadata.namespace", DNS_NAMESPACE),
            selector::named(DNS_NAME),
        ]);

        Self {
            pods: watch::<PolicyPod>(&context, None, changed, |old, new| {
                old.network == new.network && old.metadata.labels == new.metadata.labels
            }),
            namespaces: watch::<Namespace>(&context, None, changed, |old, new| {
                old.metadata.labels == new.metadata.labels
            }),
            own_node: watch::<Node>(&context, Some(node), changed, |old, new| old.spec == new.spec),
            dns_service: watch::<Service>(&context, Some(dns), changed, |old, new| old.spec == new.spec),
            _stop: context.shutdown.drop_guard(),
        }
    }

    /// `None` until every informer has synced.
    pub fn snapshot(&self, node_name: &str, policies: Vec<Arc<Policy>>) -> Option<ClusterSnapshot> {
        let Self { pods, namespaces, own_node, dns_service, .. } = self;
        if !(pods.has_synced()
            && namespaces.has_synced()
            && own_node.has_synced()
            && dns_service.has_synced())
        {
            return None;
        }

        let node = own_node.list().pop().and_then(|node| node.spec.clone()).unwrap_or_default();
        let cidrs = node.pod_cidr.iter().chain(node.pod_cidrs.iter().flatten());
        let dns = dns_service.list().pop().and_then(|service| service.spec.clone()).unwrap_or_default();
        let labels = namespaces.list().into_iter().filter_map(|namespace| {
            Some((namespace.metadata.name.clone()?, namespace.metadata.labels.clone().unwrap_or_default()))
        });

        Some(ClusterSnapshot {
            node_name: node_name.to_owned(),
            pod_cidr: Intervals::from_cidrs(cidrs).unwrap_or_default(),
            cluster_dns: one_per_family(dns.cluster_ip.iter().chain(dns.cluster_ips.iter().flatten())),
            policies,
            pods: pods.list(),
            namespaces: labels.collect_btree(),
        })
    }
}
