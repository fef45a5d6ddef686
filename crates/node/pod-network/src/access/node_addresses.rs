//! The addresses that nodes send from.
//!
//! Through a tunnel that is the node's address. Over direct routes the kernel may choose any other of the link, such as its
//! primary one or a temporary IPv6 address, so a node publishes those too.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_client::Api;
use api_client::informer::Informer;
use host::network::links::{LinkError, Monitor, RouteSocket};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::Notify;

use super::Settings;

/// The Node annotation with the further addresses, separated by commas.
const ANNOTATION: &str = "skiff.local/source-addresses";
/// One node must not fill the others' rules.
const MAX_PUBLISHED: usize = 64;
/// The addresses are compared at most this often, however many pods come and go.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses of all Nodes.
pub(super) fn of_all(nodes: &[Arc<Node>]) -> BTreeSet<IpAddr> {
    let mut all = BTreeSet::new();
    for node in nodes {
        let listed = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let listed = listed.filter(|one| ["InternalIP", "ExternalIP"].contains(&one.type_.as_str()));
        let further = published(node).unwrap_or_default().split(',').take(MAX_PUBLISHED);

        let texts = listed.map(|one| one.address.as_str()).chain(further);
        all.extend(texts.filter_map(|text| text.parse::<IpAddr>().ok()));
    }
    all
}

fn published(node: &Node) -> Option<&str> {
    node.metadata.annotations.as_ref()?.get(ANNOTATION).map(String::as_str)
}

/// Keeps this node's annotation up to date. It has none without further addresses.
pub(super) async fn publish(
    settings: &Settings,
    nodes: &Informer<Node>,
    own: &Api<Node>,
    name: &str,
) -> Result<Infallible, LinkError> {
    let changed = Arc::new(Notify::new());
    let (notify, own_name) = (changed.clone(), name.to_owned());
    nodes.on_change(move |change| {
        if change.latest().metadata.name.as_ref() == Some(&own_name) {
            notify.notify_one();
        }
    });

    let mut monitor = Monitor::without_neighbours()?;
    let mut backoff = super::RETRY;
    loop {
        let wanted = offload::in_place(|| further_addresses(settings))?;
        let node = nodes.list().into_iter().find(|node| node.metadata.name.as_deref() == Some(name));
        if node.is_some_and(|node| published(&node) != wanted.as_deref()) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: wanted}}}));
            if let Err(error) = own.patch(name, &PatchParams::default(), &patch).await {
                tracing::warn!(%error, node = name, "failed to publish the node's source addresses; retrying");
                backoff.wait().await;
                continue;
            }
        }

        tokio::time::sleep(MIN_INTERVAL).await;
        tokio::select! {
            () = changed.notified() => {}
            seen = monitor.changed() => seen?,
        }
    }
}

fn further_addresses(settings: &Settings) -> Result<Option<String>, LinkError> {
    let socket = RouteSocket::open()?;
    let mut further = Vec::new();
    for link in &settings.direct_links {
        for address in socket.global_addresses(link)? {
            if !settings.addresses.contains(&address.addr()) {
                further.push(address.addr().to_string());
            }
        }
    }

    further.truncate(MAX_PUBLISHED);
    Ok(if further.is_empty() { None } else { Some(further.join(",")) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_its_listed_and_its_published_addresses() {
        let node = json!({
            "metadata": {"annotations": {"skiff.local/source-addresses": "192.0.2.3,0.0.0.0/0,fd00::3"}},
            "status": {"addresses": [
                {"type": "InternalIP", "address": "192.0.2.1"},
                {"type": "ExternalIP", "address": "192.0.2.2"},
                {"type": "Hostname", "address": "192.0.2.9"},
            ]},
        });

        let found = of_all(&[Arc::new(serde_json::from_value(node).unwrap())]);
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(found, ["192.0.2.1", "192.0.2.2", "192.0.2.3", "fd00::3"]);
    }
}
