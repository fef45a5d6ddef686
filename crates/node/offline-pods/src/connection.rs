//! Decides whether the node is on its own, and reads the objects that pods need and no informer watches.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::events::{EventType, Recorder, node_reference};
use api_client::{path, selector};
use http::{Request, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use tower::BoxError;

use crate::layer::{Layer, read_json};
use crate::pods;
use crate::state::{Mode, Shared, parse};

/// How long a starting node waits for a server.
const START_DELAY: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node that has not settled waits for a server that has responded before. Its link may only be busy.
const LOSS_DELAY: Duration = Duration::from_secs(30);
/// How long the network waits for the kubelet's reports to reach a server that is back. Their backoff is up to 10 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
const SETTLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// After this long with a server, the node settles although some pods are not ready.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(5);
const FETCH_INTERVAL: Duration = Duration::from_millis(500);
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) async fn follow(layer: Layer, events: Recorder) {
    tokio::join!(settle(&layer, &events), fetch_objects(&layer));
}

/// Returns once the pods run, and a server knows their addresses. A link that is up for a moment does not achieve that: the
/// node would lack the pods' Secrets, or have Services that lead to the addresses from before the boot.
async fn settle(layer: &Layer, events: &Recorder) {
    let shared = &layer.shared;
    let mut delay = START_DELAY;
    let mut alone_since = None;
    let mut connected_at = Instant::now();
    let mut was_caught_up = false;
    while !shared.state.lock().is_settled {
        let mut reached = std::pin::pin!(wait_for_server(layer));
        if timeout(delay, &mut reached).await.is_err() {
            if go_alone(shared) {
                alone_since.get_or_insert(layer.clock.now_rfc3339());
            }
            reached.await;
            (connected_at, was_caught_up) = (Instant::now(), false);
        }
        connect(shared).await;
        delay = LOSS_DELAY;

        // Between two checks, the server has the time to send the new endpoints.
        let is_overdue = connected_at.elapsed() >= SETTLE_TIMEOUT && shared.state.lock().has_current_pods();
        let is_caught_up = server_knowledge(shared) == Knowledge::AllReady;
        if is_overdue || (was_caught_up && is_caught_up) {
            let mut state = shared.state.lock();
            state.is_settled = true;
            state.reported.clear();
            return;
        }
        was_caught_up = is_caught_up;
        sleep(SETTLE_CHECK_INTERVAL).await;

        if shared.state.lock().has_current_pods()
            && let Some(since) = alone_since.take()
        {
            report_reconnection(shared, events, &since);
        }
    }
}

/// The kubelet goes first, so that Services keep working.
async fn connect(shared: &Shared) {
    if *shared.mode.borrow() == Mode::NodeAlone {
        shared.mode.send_replace(Mode::NetworkAlone);
        let deadline = Instant::now() + REPORT_TIMEOUT;
        while server_knowledge(shared) == Knowledge::Outdated && Instant::now() < deadline {
            sleep(PROBE_INTERVAL).await;
        }
        // The server's controller updates the endpoints meanwhile.
        sleep(PROBE_INTERVAL).await;
    }
    shared.mode.send_replace(Mode::Connected);
}

fn report_reconnection(shared: &Shared, events: &Recorder, since: &str) {
    let note = format!(
        "The node has run its saved pods without a server since {since}, and follows the server again"
    );
    tracing::info!(since, "a server has responded; following it again");
    events.event(&node_reference(&shared.node), EventType::Normal, "OfflinePodsReconnected", note);
}

/// Returns false if the saved pods are no longer needed.
fn go_alone(shared: &Shared) -> bool {
    let state = shared.state.lock();
    if state.is_settled {
        return false;
    }

    let has_new_addresses = shared.has_rebooted || state.has_moved_pods;
    shared.mode.send_replace(if has_new_addresses { Mode::NodeAlone } else { Mode::KubeletAlone });
    tracing::warn!(pods = state.resumed_pods().len(), "no server responds; running the saved pods");
    true
}

/// How much a server knows of the pods.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Knowledge {
    /// It does not know that a pod is ready, or at which address.
    Outdated,
    /// It knows the ready pods, and others are not ready.
    Current,
    AllReady,
}

fn server_knowledge(shared: &Shared) -> Knowledge {
    let state = shared.state.lock();
    if !state.has_current_pods() {
        return Knowledge::Outdated;
    }

    let knowledge_of = |known: Value| {
        let actual = match state.reported.get(pods::uid(&known)) {
            Some(status) => json!({"status": status}),
            None if shared.has_rebooted => Value::Null,
            None => known.clone(),
        };
        if !pods::is_ready(&actual) {
            Knowledge::Current
        } else if pods::is_ready(&known) && known["status"]["podIP"] == actual["status"]["podIP"] {
            Knowledge::AllReady
        } else {
            Knowledge::Outdated
        }
    };
    state.resumed_pods().values().map(|json| knowledge_of(parse(json))).min().unwrap_or(Knowledge::AllReady)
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
