//! The responses of a node without a server.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, stream};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::files::Objects;
use crate::keys::{self, ALL_PODS, OWN_PODS, Role, SERVICES, SLICES};
use crate::state::{SAVED_VERSION, Shared, State, name_of};
use crate::{endpoints, needs, pods};

/// Ends a watch, so that its informer lists again.
pub(crate) const EXPIRED: &str = concat!(
    r#"{"type":"ERROR","object":{"kind":"Status","status":"Failure","reason":"Expired","code":410}}"#,
    "\n"
);
/// Also 0, but different from [`SAVED_VERSION`]: the kubelet ignores a response with the version that it already has.
const PATCHED_VERSION: &str = "00";
/// The kubelet renews a saved token this soon, so it has a new one shortly after a server is back.
const TOKEN_LIFETIME: Duration = Duration::from_secs(30);
/// Reports within this time are delivered together.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The saved pods, with the statuses that the kubelet has reported since.
fn own_pods(state: &State) -> Option<Vec<Value>> {
    let mut own = state.values(OWN_PODS)?;
    for pod in &mut own {
        if let Some(reported) = state.reported.get(pods::uid(pod)) {
            pod["status"] = reported.clone();
        }
    }
    Some(own)
}

/// The same for the network. A status from before the boot has an address that another pod may get.
fn addressed_pods(shared: &Shared, state: &State) -> Option<Vec<Value>> {
    let mut own = own_pods(state)?;
    for pod in &mut own {
        let uid = pods::uid(pod);
        let has_ended = state.finished.contains(uid) || pods::is_terminal(pod);
        if has_ended || (shared.has_rebooted && !state.reported.contains_key(uid)) {
            pod["status"] = json!({});
        }
    }
    Some(own)
}

/// `None` if the list is unknown, which is not the same as empty.
fn objects(shared: &Shared, key: &str) -> Option<Objects> {
    let state = shared.state.lock();
    let derived = match key {
        OWN_PODS => own_pods(&state)?,
        // Nobody knows which pods have the addresses of other nodes now, so no selector of a NetworkPolicy matches them.
        ALL_PODS => addressed_pods(shared, &state)?,
        SLICES => {
            let own = addressed_pods(shared, &state)?;
            endpoints::slices(&shared.node, &state.values(SERVICES)?, &own, state.values(SLICES)?)
        }
        _ => return Some(state.entries.get(key)?.objects.clone()),
    };
    Some(derived.iter().map(|object| (name_of(object), object.to_string().into())).collect())
}

pub(crate) fn list(shared: &Shared, key: &str) -> Option<String> {
    let items = objects(shared, key)?.into_values().collect::<Vec<_>>().join(",");
    Some(format!(r#"{{"metadata":{{"resourceVersion":"{SAVED_VERSION}"}},"items":[{items}]}}"#))
}

/// The changes of a list until a server is back. Objects that are removed meanwhile go at the next list.
pub(crate) fn watch(shared: Arc<Shared>, key: String, role: Role) -> impl Stream<Item = Bytes> + Send {
    let mut changes = shared.changes.subscribe();
    // The list may have changed since the informer has read it.
    changes.mark_changed();

    stream::unfold(Some((shared, key, changes, Objects::new())), move |watch| async move {
        let (shared, key, mut changes, sent) = watch?;
        let is_derived = matches!(key.as_str(), OWN_PODS | ALL_PODS | SLICES);
        let mut mode = shared.mode.subscribe();
        let changed = async {
            let outcome = changes.changed().await;
            tokio::time::sleep(BATCH_INTERVAL).await;
            outcome
        };
        let is_changed = tokio::select! {
            biased;
            _ = mode.wait_for(|mode| !mode.is_alone(role)) => false,
            outcome = changed, if is_derived => outcome.is_ok(),
        };

        let current = if is_changed { objects(&shared, &key) } else { None };
        let Some(current) = current else { return Some((Bytes::from(EXPIRED), None)) };
        let mut events = String::new();
        for (_, json) in current.iter().filter(|(name, json)| sent.get(*name) != Some(*json)) {
            events.extend([r#"{"type":"MODIFIED","object":"#, json, "}\n"]);
        }
        Some((events.into(), Some((shared, key, changes, current))))
    })
}

pub(crate) fn object(shared: &Shared, path: &str) -> Option<String> {
    let key = keys::node_at(path).unwrap_or_else(|| path.to_owned());
    let object = shared.state.lock().object(&key)?;
    needs::is_usable_alone(path, &object).then(|| object.to_string())
}

/// A saved token, even if it has expired. The pod would not start without one, and no server is there to refuse it.
pub(crate) fn token(shared: &Shared, key: &str, now: Timestamp) -> Option<String> {
    let mut response = shared.state.lock().object(key)?;
    *response.pointer_mut("/status/expirationTimestamp")? =
        api_machinery::clock::rfc3339(now + TOKEN_LIFETIME).into();
    Some(response.to_string())
}

/// The response to the kubelet's report on a saved pod.
pub(crate) fn patched(mut pod: Value) -> String {
    pod["metadata"]["resourceVersion"] = PATCHED_VERSION.into();
    pod.to_string()
}
