//! Watches the ConfigMaps with stub domains, applies them, and reports invalid entries as events.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Informer, Selection};
use api_client::selector;
use api_client::{Api, Context};
use k8s_openapi::api::core::v1::ConfigMap;
use tokio::sync::Notify;

use crate::forward::Forwarder;
use crate::role::NAMESPACE;
use crate::stub_domains::{COREDNS_CUSTOM, KUBE_DNS, Parser};

/// How often a missing permission is checked again. Another API server than Skiff's does not grant it by default.
const PERMISSION_INTERVAL: Duration = Duration::from_secs(60);
/// The most events for one version of a ConfigMap.
const MAX_EVENTS: usize = 10;

/// Keeps the stub domains of `forwarder` current. Never returns.
pub(crate) async fn follow(context: Context, domain: String, own: Vec<IpAddr>, forwarder: Arc<Forwarder>) {
    let api: Api<ConfigMap> = Api::namespaced(context.client.clone(), NAMESPACE);
    wait_for_permission(&api).await;
    let changed = Arc::new(Notify::new());
    let informers = [KUBE_DNS, COREDNS_CUSTOM].map(|name| {
        let selection = Selection::from(selector::named(name));
        let informer = Informer::start(&context.tasks, context.shutdown.clone(), api.clone(), selection);
        let changed = changed.clone();
        informer.on_change(move |_| changed.notify_one());
        (name, informer)
    });
    let events = Recorder::new(&context, "cluster-dns", None);
    let mut reported: BTreeMap<&str, Option<String>> = BTreeMap::new();
    loop {
        changed.notified().await;
        let mut parser = Parser::new(&domain, &own);
        for (name, informer) in &informers {
            let Some(config_map) = informer.list().pop() else { continue };
            let problems = config_map.data.as_ref().map(|data| parser.add(name, data)).unwrap_or_default();
            let version = config_map.metadata.resource_version.clone();
            if reported.insert(*name, version.clone()) == Some(version) {
                continue;
            }
            for problem in problems.into_iter().take(MAX_EVENTS) {
                tracing::warn!(config_map = *name, ?problem, "skipping an invalid DNS setting");
                events.event(&reference(&*config_map), EventType::Warning, "InvalidDNSConfig", problem);
            }
        }
        forwarder.set_stub_domains(parser.finish());
    }
}

async fn wait_for_permission(api: &Api<ConfigMap>) {
    let is_forbidden = || async {
        matches!(api.get_opt(KUBE_DNS).await, Err(kube::Error::Api(status)) if status.code == 403)
    };
    if !is_forbidden().await {
        return;
    }
    tracing::warn!("stub domains are off: not allowed to read the ConfigMap {NAMESPACE}/{KUBE_DNS}");
    while is_forbidden().await {
        tokio::time::sleep(PERMISSION_INTERVAL).await;
    }
}
