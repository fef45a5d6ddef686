//! Decides whether the node is on its own. Once it is not, reads the objects that pods need and no informer watches.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::events::{EventType, Recorder, node_reference};
use api_client::{path, selector};
use http::{Request, StatusCode};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tower::BoxError;

use crate::layer::{Layer, read_json};
use crate::state::{Mode, Shared};

/// How long a starting node waits for a server.
const START_DELAY: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// A server that has responded to a probe must list the pods within this time.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const FETCH_INTERVAL: Duration = Duration::from_millis(500);
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) async fn follow(layer: Layer, events: Recorder) {
    if *layer.shared.mode.borrow() == Mode::Undecided {
        connect(&layer, &events).await;
    }
    fetch_objects(&layer).await;
}

/// Returns once a server has listed the node's pods. From then on, the components deal with outages themselves.
async fn connect(layer: &Layer, events: &Recorder) {
    let shared = &layer.shared;
    let mut alone_since = None;
    loop {
        let mut reached = std::pin::pin!(wait_for_server(layer));
        if timeout(START_DELAY, &mut reached).await.is_err() {
            if go_alone(shared) {
                alone_since.get_or_insert(layer.clock.now_rfc3339());
            }
            reached.await;
        }

        shared.mode.send_replace(Mode::Connected);
        if timeout(LIST_TIMEOUT, wait_for_pods(shared)).await.is_ok() {
            break;
        }
    }

    if let Some(since) = alone_since {
        let note = format!(
            "The node has run its saved pods without a server since {since}, and follows the server again"
        );
        tracing::info!(since, "a server has responded; following it again");
        events.event(&node_reference(&shared.node), EventType::Normal, "OfflinePodsReconnected", note);
    }
}

/// Returns false if the saved pods are no longer needed.
fn go_alone(shared: &Shared) -> bool {
    let state = shared.state.lock();
    if state.has_current_pods() || state.is_revoked {
        return false;
    }

    let has_new_addresses = shared.has_rebooted || !state.reported.is_empty();
    shared.mode.send_replace(if has_new_addresses { Mode::NodeAlone } else { Mode::KubeletAlone });
    tracing::warn!(pods = state.resumed_pods().len(), "no server responds; running the saved pods");
    true
}

async fn wait_for_pods(shared: &Shared) {
    let mut changes = shared.changes.subscribe();
    while !shared.state.lock().has_current_pods() {
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// A list needs a quorum. A refusal counts as a response: a node that a server rejects must not run pods on its own.
async fn wait_for_server(layer: &Layer) {
    let fields = selector::on_node(&layer.shared.node).to_string();
    let probe = format!("/api/v1/pods?limit=1&fieldSelector={}", path::escape(&fields));
    loop {
        match get(layer, &probe).await {
            Ok((StatusCode::OK | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _)) => return,
            Ok((status, _)) => tracing::debug!(%status, "the server cannot list pods"),
            Err(error) => tracing::debug!(%error, "no server responds"),
        }
        sleep(PROBE_INTERVAL).await;
    }
}

async fn get(layer: &Layer, path: &str) -> Result<(StatusCode, Value), BoxError> {
    let request = Request::get(path).body(kube::client::Body::empty())?;
    let (response, body) =
        timeout(REQUEST_TIMEOUT, async { read_json(layer.forward(request).await?).await }).await??;
    Ok((response.status(), body))
}

/// Reads each object once for each pod, after that has started. Only then does a PVC show that its volume holds data.
async fn fetch_objects(layer: &Layer) {
    let shared = &layer.shared;
    let mut changes = shared.changes.subscribe();
    let mut fetched = BTreeMap::new();
    loop {
        let needed = {
            let state = shared.state.lock();
            if state.has_current_pods() {
                state.needs_of(&state.resumed_pods()).objects
            } else {
                BTreeMap::new()
            }
        };
        fetched.retain(|path, pod| needed.get(path) == Some(&*pod));

        let mut has_failed = false;
        for (path, pod) in needed {
            if fetched.contains_key(&path) {
                continue;
            }
            match fetch(layer, &path).await {
                Ok(()) => drop(fetched.insert(path, pod)),
                Err(error) => {
                    tracing::warn!(%error, path, "failed to read an object for a start without a server; retrying");
                    has_failed = true;
                }
            }
        }

        if has_failed {
            sleep(FETCH_RETRY_INTERVAL).await;
        } else if changes.changed().await.is_ok() {
            sleep(FETCH_INTERVAL).await;
        } else {
            return;
        }
    }
}

async fn fetch(layer: &Layer, path: &str) -> Result<(), BoxError> {
    match get(layer, path).await? {
        (StatusCode::OK, object) => layer.shared.set_object(path, object),
        (StatusCode::NOT_FOUND, _) => drop(layer.shared.update(|state| state.entries.remove(path))),
        (status, _) => return Err(format!("the server responded with {status}").into()),
    }
    Ok(())
}
