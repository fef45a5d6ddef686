//! The ranges from which this node's pods get their addresses.

use api_client::informer::{Change, Informer};
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;

/// The CIDRs in the setting `podCIDR`, which separates them by commas.
pub(crate) fn configured_pod_cidrs(setting: Option<&str>) -> Vec<String> {
    let Some(list) = setting else { return Vec::new() };
    list.split(',').map(str::to_owned).collect()
}

/// Keeps `pod_cidrs` equal to the Node's `spec.podCIDRs`. It is never emptied.
pub(crate) fn watch_pod_cidrs(own_node: &Informer<Node>, pod_cidrs: watch::Sender<Vec<String>>) {
    own_node.on_change(move |change: Change<'_, Node>| {
        let Some(spec) = change.new.and_then(|node| node.spec.as_ref()) else { return };
        let assigned = match (&spec.pod_cidrs, &spec.pod_cidr) {
            (Some(all), _) if !all.is_empty() => all.as_slice(),
            (_, Some(only)) if !only.is_empty() => std::slice::from_ref(only),
            _ => return,
        };

        pod_cidrs.send_if_modified(|current| {
            let has_changed = current.as_slice() != assigned;
            if has_changed {
                assigned.clone_into(current);
            }
            has_changed
        });
    });
}
