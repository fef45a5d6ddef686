//! Applies the stored FlowSchemas and PriorityLevelConfigurations, maintains the default ones, and writes the `Dangling`
//! condition.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::path::escape;
use api_machinery::meta;
use flow_control::Dispatcher;
use flow_control::ensure::{self, Resource, Write};
use futures::{StreamExt, stream};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Request, StatusCode};
use serde_json::{Value, json};
use small_code::CollectBTree;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use transport::retry::Backoff;

use crate::storage::loopback::{ControllerContext, json_request};
use crate::storage::watch::{Selection, Subscription};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// Upstream's field managers of the default objects and of the condition.
const PRODUCER: &str = "api-priority-and-fairness-config-producer-v1";
const CONSUMER: &str = "api-priority-and-fairness-config-consumer-v1";
/// How long the server's start waits for the first writes, which a webhook or a full store may block.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a default object stays deleted, so that a user can replace it.
const RECREATE_DELAY: Duration = Duration::from_secs(5);
/// How long it stays changed, so that a user can annotate it, and servers of two versions do not write without pause.
const REVERT_DELAY: Duration = Duration::from_secs(30);
/// Backoff while the same write is needed again and again.
const RETRY_BACKOFF: Backoff = Backoff::from_millis(200, 30_000);
const MAX_CONCURRENT_WRITES: usize = 32;

/// The stored configuration, and cursors for its changes.
struct StoredConfiguration {
    schemas: Vec<Arc<Value>>,
    levels: Vec<Arc<Value>>,
    changes: [Subscription; 2],
}

impl StoredConfiguration {
    fn load(context: &ControllerContext) -> Option<StoredConfiguration> {
        let load = |resource: Resource| {
            let cache = context.cache.by_name(GROUP, resource.plural())?;
            let (objects, changes) = cache.list_and_subscribe(&Selection::all(""));
            Some((objects.iter().filter_map(|object| object.shared_value()).collect(), changes))
        };
        let (schemas, schema_changes) = load(Resource::Schemas)?;
        let (levels, level_changes) = load(Resource::Levels)?;
        Some(StoredConfiguration { schemas, levels, changes: [schema_changes, level_changes] })
    }

    /// Returns at the next change, or at `deadline`.
    async fn changed(self, deadline: Option<Instant>) {
        let StoredConfiguration { schemas, levels, changes: [mut schema_changes, mut level_changes] } = self;
        drop((schemas, levels));
        tokio::select! {
            biased;
            () = schema_changes.wait() => {}
            () = level_changes.wait() => {}
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }
    }
}

/// Starts the controller, and waits until the default configuration is in effect.
pub async fn start(context: ControllerContext, dispatcher: Arc<Dispatcher>) {
    let lifecycle = context.lifecycle.clone();
    let settled = Arc::new(Notify::new());
    lifecycle.spawn_until_shutdown(dispatcher.clone().run());

    let signal = settled.clone();
    lifecycle.spawn_until_shutdown(async move {
        // One task, so that an older configuration cannot be applied after a newer one.
        futures::future::join(
            apply_changes(&context, &dispatcher),
            maintain_defaults(&context, &dispatcher, &signal),
        )
        .await;
    });

    if timeout(START_TIMEOUT, settled.notified()).await.is_err() {
        tracing::warn!(
            "the default FlowSchemas and priority levels are not written yet; starting without them"
        );
    }
}

/// Applies each change at once, even while a write of this controller is blocked.
async fn apply_changes(context: &ControllerContext, dispatcher: &Dispatcher) {
    while let Some(stored) = StoredConfiguration::load(context) {
        dispatcher.configure(&stored.schemas, &stored.levels);
        stored.changed(None).await;
    }
}

async fn maintain_defaults(context: &ControllerContext, dispatcher: &Dispatcher, settled: &Notify) {
    let mut restore_at = Some(Instant::now());
    let mut backoff = RETRY_BACKOFF;
    let mut written = BTreeSet::new();

    while let Some(stored) = StoredConfiguration::load(context) {
        // A client that sees the condition may rely on the configuration.
        dispatcher.configure(&stored.schemas, &stored.levels);

        let now = Instant::now();
        let (mut requests, delay) = restorations(&stored);
        restore_at = match (restore_at, delay) {
            (_, None) => None,
            (None, Some(delay)) => Some(now + delay),
            (Some(scheduled), Some(delay)) => Some(scheduled.min(now + delay)),
        };
        let is_restore_due = restore_at.take_if(|at| *at <= now).is_some();
        if !is_restore_due {
            requests = status_updates(&stored, &context.clock.now_rfc3339());
        }

        let targets = requests.iter().map(|request| request.uri().to_string()).collect_btree();
        let previous = std::mem::replace(&mut written, targets);
        if requests.is_empty() {
            backoff = RETRY_BACKOFF;
            settled.notify_one();
            stored.changed(restore_at).await;
            continue;
        }

        drop(stored);
        let writes = stream::iter(requests)
            .for_each_concurrent(MAX_CONCURRENT_WRITES, |request| write(context, request));
        writes.await;
        if let Err(error) = context.cache.catch_up().await {
            tracing::warn!(%error, "the watch cache did not catch up after the flow control configuration was written");
        }

        // A write that is needed twice in a row is being refused or undone.
        if !previous.is_disjoint(&written) {
            settled.notify_one();
            backoff.wait().await;
        }
    }
    settled.notify_one();
}

/// The requests that restore the default objects, and how long they may be delayed.
fn restorations(stored: &StoredConfiguration) -> (Vec<Request<Vec<u8>>>, Option<Duration>) {
    let mut requests = Vec::new();
    let mut delays = Vec::new();
    for (resource, objects) in [(Resource::Levels, &stored.levels), (Resource::Schemas, &stored.schemas)] {
        let collection = format!("/apis/{GROUP}/v1/{}", resource.plural());
        for write in ensure::plan_default_writes(resource, objects) {
            delays.push(if matches!(write, Write::Create(_)) { RECREATE_DELAY } else { REVERT_DELAY });
            requests.push(match write {
                Write::Create(object) => {
                    json_request("POST", &format!("{collection}?fieldManager={PRODUCER}"), &object)
                }
                Write::Update(object) => json_request(
                    "PUT",
                    &format!("{collection}/{}?fieldManager={PRODUCER}", meta::name(&object)),
                    &object,
                ),
                Write::Delete(object) => {
                    let options =
                        json!({"preconditions": {"resourceVersion": meta::resource_version(&object)}});
                    json_request("DELETE", &format!("{collection}/{}", escape(meta::name(&object))), &options)
                }
            });
        }
    }
    (requests, delays.into_iter().min())
}

/// The requests that correct the `Dangling` conditions.
fn status_updates(stored: &StoredConfiguration, now: &str) -> Vec<Request<Vec<u8>>> {
    stored
        .schemas
        .iter()
        .filter_map(|schema| ensure::dangling_status(schema, &stored.levels, now))
        .map(|status| apply_status(&status))
        .collect()
}

fn apply_status(status: &Value) -> Request<Vec<u8>> {
    let path = format!(
        "/apis/{GROUP}/v1/flowschemas/{}/status?fieldManager={CONSUMER}&force=true",
        escape(meta::name(status))
    );
    let mut request = json_request("PATCH", &path, status);
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/apply-patch+yaml"));
    request
}

async fn write(context: &ControllerContext, request: Request<Vec<u8>>) {
    let path = request.uri().path().to_owned();
    // A user or another server wrote first. The next round sees that.
    let raced = [StatusCode::CONFLICT, StatusCode::NOT_FOUND].map(|code| code.as_u16());
    match context.client.request::<Value>(request).await {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if raced.contains(&status.code) => {}
        Err(error) => {
            tracing::warn!(%error, path, "failed to write the flow control configuration; retrying")
        }
    }
}
