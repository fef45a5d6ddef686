//! One client's watch: initial events, changes, bookmarks and termination.
//!
//! Nothing is encoded until the transport polls for it, so a client that does not read costs only a cursor.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::status::ApiError;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, StreamBody};
use serde_json::Value;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::cache::Cache;
use super::object::CachedObject;
use super::resource::{NextEvents, ResourceCache, Subscription, TooOld};
use super::retention::Backlog;
use super::ring::Event;
use super::selection::Selection;
use crate::limits::memory::Claim;
use crate::types::{Body, BoxError};

/// Events that are processed at a time.
const BATCH: usize = 64;
/// Bytes after which a batch is sent.
const BATCH_BYTES: usize = 64 << 10;
/// How often an idle watch gets a bookmark.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);

/// Where a watch starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// With an ADDED for every object that exists.
    Initial,
    /// At the present.
    Now,
    /// After a revision.
    After(u64),
}

/// A conversion of objects in progress.
pub type Converting<'a> = BoxFuture<'a, Result<Vec<Arc<CachedObject>>, ApiError>>;

/// Encodes the events of a watch.
pub trait Render: Send + Sync {
    /// Converts objects before they are written; `None` if no conversion is needed.
    fn converted(&self, _objects: &[Arc<CachedObject>]) -> Option<Converting<'_>> {
        None
    }
    /// Encodes events, each a type and an object. They are `live` unless they are the initial ones.
    fn events(&self, events: &[(&'static str, Arc<CachedObject>)], live: bool) -> Bytes;
    /// Encodes an event that is given as a line of JSON.
    fn frame(&self, line: Bytes) -> Bytes;
    /// The object of a bookmark.
    fn bookmark(&self, revision: u64, initial_end: bool) -> Value;
}

/// The parameters of a watch.
pub struct WatchPlan {
    /// The cache of the resource.
    pub cache: Arc<ResourceCache>,
    /// The namespace and selectors.
    pub selection: Selection,
    /// From where.
    pub start: Start,
    /// `allowWatchBookmarks`.
    pub bookmarks: bool,
    /// Whether only bookmarks can keep a load balancer from closing the idle connection.
    pub has_no_pings: bool,
    /// Send `k8s.io/initial-events-end` after the initial events.
    pub mark_initial_end: bool,
    /// Whether the client accepts placeholders for unreadable objects.
    pub placeholders: bool,
    /// How long the watch lasts.
    pub timeout: Duration,
}

impl WatchPlan {
    fn bookmark_interval(&self) -> Duration {
        if self.has_no_pings { transport::tcp::KEEPALIVE_IDLE } else { BOOKMARK_INTERVAL }
    }

    /// The watch, written by `render`, until `shutdown`.
    pub fn into_request(
        self,
        caches: Arc<Cache>,
        render: Arc<dyn Render>,
        shutdown: CancellationToken,
    ) -> WatchRequest {
        WatchRequest { plan: self, caches, render, shutdown }
    }
}

/// A watch with its encoder.
pub struct WatchRequest {
    /// The watched resource.
    plan: WatchPlan,
    /// The cache of all resources, whose revision bookmarks report.
    caches: Arc<Cache>,
    /// The encoding of objects.
    render: Arc<dyn Render>,
    /// Ends all watches.
    shutdown: CancellationToken,
}

/// Starts a watch and returns the body that carries it. `admit` gets the number of initial events.
pub(crate) fn watch_body(
    request: WatchRequest,
    admit: impl FnOnce(usize) -> Result<Claim, ApiError>,
) -> Result<Body, ApiError> {
    let render = request.render.clone();
    let (mut watcher, objects) = match Watcher::new(request) {
        Ok(started) => started,
        // Once a watch is authorized and well-formed, errors are sent as events.
        Err(too_old) => {
            let event = Full::new(render.frame(too_old_event(too_old)));
            return Ok(event.map_err(|never| match never {}).boxed_unsync());
        }
    };
    watcher._claim = Some(admit(objects)?);

    let stream = futures::stream::unfold(watcher, |mut watcher| async move {
        let mut bytes = watcher.next().await?;
        while bytes.is_empty() {
            // No object of the batch was selected after conversion.
            tokio::task::yield_now().await;
            bytes = watcher.next().await?;
        }
        Some((Ok::<_, BoxError>(http_body::Frame::data(bytes)), watcher))
    });
    Ok(StreamBody::new(stream).boxed_unsync())
}

/// The ERROR event that tells a client to list again.
fn too_old_event(too_old: TooOld) -> Bytes {
    error_event(&ApiError::too_old_resource_version(too_old.requested, too_old.oldest))
}

fn error_event(error: &ApiError) -> Bytes {
    Bytes::from(format!("{{\"type\":\"ERROR\",\"object\":{}}}\n", error.to_value()))
}

/// Changes that are sent together.
#[derive(Default)]
struct Batch {
    event_types: Vec<&'static str>,
    objects: Vec<Arc<CachedObject>>,
    /// The states before the MODIFIED events, in their order; only if the selection has deferred fields.
    previous: Vec<Arc<CachedObject>>,
    /// Whether they are changes, and not the initial events.
    live: bool,
    /// An error event that follows them and closes the watch.
    error: Option<Bytes>,
}

impl Batch {
    fn push(&mut self, kind: &'static str, object: Arc<CachedObject>) {
        self.event_types.push(kind);
        self.objects.push(object);
    }
}

struct Watcher {
    request: WatchRequest,
    _claim: Option<Claim>,
    /// `None` after the initial events.
    initial: Option<Backlog>,
    initial_end: Option<u64>,
    subscription: Subscription,
    /// Changes up to here were seen by the client before.
    skip_until: u64,
    /// The newest revision that the client knows.
    sent_revision: u64,
    deadline: Instant,
    bookmark_at: Instant,
    ended: bool,
}

impl Watcher {
    /// Also returns the number of initial events.
    fn new(request: WatchRequest) -> Result<(Watcher, usize), TooOld> {
        let mut initial = None;
        let mut count = 0;
        let mut skip_until = 0;

        // Read before the cursor is created, so the cursor's initial state includes this revision.
        let reached = request.caches.revision();
        let (subscription, sent_revision) = match request.plan.start {
            Start::Initial => {
                let (objects, subscription) = request.plan.cache.list_and_subscribe(&request.plan.selection);
                count = objects.capacity();
                initial = Some(request.caches.retention().backlog(objects));
                (subscription, reached)
            }
            Start::Now => (request.plan.cache.subscribe(&request.plan.selection, None)?, reached),
            Start::After(revision) => {
                skip_until = revision;
                (request.plan.cache.subscribe(&request.plan.selection, Some(revision))?, revision)
            }
        };

        let now = Instant::now();
        let watcher = Watcher {
            _claim: None,
            initial,
            initial_end: request.plan.mark_initial_end.then_some(sent_revision),
            subscription,
            skip_until,
            sent_revision,
            deadline: now + request.plan.timeout,
            bookmark_at: now + request.plan.bookmark_interval(),
            ended: false,
            request,
        };
        Ok((watcher, count))
    }

    /// The next bytes, or `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }

        // Initial events are always ready, so a long list would keep other tasks from running.
        if self.initial.is_some() {
            tokio::task::yield_now().await;
        }
        let initial = self.initial_batch();
        if let Some(bytes) = self.encode_batch(initial).await {
            return Some(bytes);
        }
        if self.ended {
            return None;
        }
        if let Some(revision) = self.initial_end.take() {
            return Some(self.bookmark(revision, true));
        }

        loop {
            tokio::task::coop::consume_budget().await;
            // A client that reads slowly never gets as far as the timers below.
            if Instant::now() >= self.deadline {
                return self.end().await;
            }

            let changes = self.next_changes();
            if let Some(bytes) = self.encode_batch(changes).await {
                return Some(bytes);
            }
            if self.ended {
                return None;
            }

            tokio::select! {
                biased;
                () = self.subscription.wait() => {}
                () = self.request.shutdown.cancelled() => return self.end().await,
                () = tokio::time::sleep_until(self.deadline) => return self.end().await,
                () = tokio::time::sleep_until(self.bookmark_at), if self.request.plan.bookmarks => {
                    self.bookmark_at = Instant::now() + self.request.plan.bookmark_interval();
                    if let Some(bytes) = self.report_progress().await {
                        return Some(bytes);
                    }
                    if self.request.plan.has_no_pings && !self.ended {
                        return Some(self.bookmark(self.sent_revision, false));
                    }
                }
            }
        }
    }

    fn initial_batch(&mut self) -> Batch {
        let mut batch = Batch::default();
        let Some(backlog) = &mut self.initial else { return batch };

        let objects = match backlog.take(BATCH_BYTES) {
            Ok(objects) => objects,
            Err(revoked) => {
                self.fail(&mut batch, &ApiError::expired(revoked.to_string()));
                Vec::new()
            }
        };
        if objects.is_empty() {
            self.initial = None;
        }

        for object in objects {
            if object.is_unreadable() && !self.request.plan.placeholders {
                self.fail(&mut batch, &object.read_error(self.request.plan.cache.resource()));
                break;
            }
            batch.push("ADDED", object);
        }
        batch
    }

    /// Ends the watch with an ERROR event after this batch.
    fn fail(&mut self, batch: &mut Batch, error: &ApiError) {
        self.ended = true;
        batch.error = Some(error_event(error));
    }

    /// The next selected events that the subscription has. A large one is alone, so that its encoding can be shared.
    fn next_changes(&mut self) -> Batch {
        let mut batch = Batch { live: true, ..Batch::default() };
        while batch.objects.is_empty() && batch.error.is_none() {
            match self.subscription.take(BATCH, BATCH_BYTES) {
                NextEvents::Events(events) if events.is_empty() => break,
                NextEvents::Events(events) => {
                    for event in &events {
                        self.push_event(&mut batch, event);
                    }
                }
                NextEvents::Ended => {
                    self.ended = true;
                    break;
                }
                NextEvents::Lost(too_old) => {
                    self.ended = true;
                    batch.error = Some(too_old_event(too_old));
                    break;
                }
            }
        }
        batch
    }

    /// Encodes a non-empty batch; the result is empty if nothing is selected after conversion. A failed conversion
    /// closes the watch.
    async fn encode_batch(&mut self, batch: Batch) -> Option<Bytes> {
        let Batch { event_types, mut objects, previous, live, error } = batch;
        let error = error.map(|line| self.request.render.frame(line));
        if objects.is_empty() {
            return error;
        }

        // The previous states are converted in the same call, and split off again below.
        objects.extend(previous);
        if let Some(converting) = self.request.render.converted(&objects) {
            let converted = self.request.shutdown.run_until_cancelled(converting).await;
            match converted {
                Some(Ok(converted)) => objects = converted,
                Some(Err(error)) => {
                    self.ended = true;
                    return Some(self.request.render.frame(error_event(&error)));
                }
                // The server is stopping.
                None => {
                    self.ended = true;
                    return None;
                }
            }
        }

        // Some selected fields exist only in the requested version, so an object may turn out to enter or
        // leave the selection only now.
        let (objects, previous) = objects.split_at(event_types.len());
        let mut previous = previous.iter();
        let WatchPlan { selection, cache, .. } = &self.request.plan;
        let selected = |object: &CachedObject| selection.matches_converted(cache.resource(), object);
        let mut events = Vec::with_capacity(event_types.len());
        for (kind, object) in event_types.into_iter().zip(objects) {
            let before = if kind == "MODIFIED" { previous.next() } else { None };
            match (before, selected(object)) {
                (Some(before), true) if !selected(before) => events.push(("ADDED", object.clone())),
                (_, true) => events.push((kind, object.clone())),
                (Some(before), false) if selected(before) => {
                    events.push(("DELETED", Arc::new(before.at_revision(object.revision))))
                }
                (_, false) => {}
            }
        }

        // Events that are not selected do not count: the client needs a bookmark to resume after them.
        if live && let Some((_, last)) = events.last() {
            self.sent_revision = self.sent_revision.max(last.revision);
        }

        let encoded = self.request.render.events(&events, live);
        Some(match error {
            Some(error) => [encoded, error].concat().into(),
            None => encoded,
        })
    }

    /// An object that leaves the selection is DELETED, with the last state that was selected at the revision of the
    /// change; one that enters is ADDED. Upstream does this in `convertToWatchEvent`.
    fn push_event(&mut self, batch: &mut Batch, event: &Event) {
        if event.revision <= self.skip_until || batch.error.is_some() {
            return;
        }

        let selected = |object: &CachedObject| {
            self.request.plan.selection.matches(self.request.plan.cache.resource(), object)
        };
        let is_selected = !event.deleted && selected(&event.object);
        let was_selected = event.previous.as_deref().is_some_and(selected);
        let is_hidden = |object: &CachedObject| object.is_unreadable() && !self.request.plan.placeholders;

        match (was_selected, is_selected, &event.previous) {
            // The client keeps the last state that it saw.
            (_, true, _) if is_hidden(&event.object) => {}
            // A DELETED event needs the last state, so the client has to list again.
            (true, false, Some(previous)) if is_hidden(previous) => {
                self.fail(batch, &ApiError::expired("an unreadable object was deleted or replaced"));
            }
            (false, true, _) => batch.push("ADDED", event.object.clone()),
            (true, true, previous) => {
                batch.push("MODIFIED", event.object.clone());
                if self.request.plan.selection.has_deferred_fields() {
                    batch.previous.extend(previous.clone());
                }
            }
            (true, false, _) if event.deleted => batch.push("DELETED", event.object.clone()),
            (true, false, Some(previous)) => {
                batch.push("DELETED", Arc::new(previous.at_revision(event.revision)))
            }
            _ => {}
        }
    }

    fn bookmark(&mut self, revision: u64, initial_end: bool) -> Bytes {
        self.sent_revision = self.sent_revision.max(revision);
        let render = &self.request.render;
        let object = render.bookmark(revision, initial_end);
        render.frame(format!("{{\"type\":\"BOOKMARK\",\"object\":{object}}}\n").into())
    }

    /// A bookmark, or the changes that came before one could be sent.
    async fn report_progress(&mut self) -> Option<Bytes> {
        // In this order: all changes up to `reached` are in the ring once `reached` is read.
        let reached = self.request.caches.revision();
        let changes = self.next_changes();
        if let Some(bytes) = self.encode_batch(changes).await {
            return Some(bytes);
        }

        // A closed cache lacks the changes that its successor has received.
        if self.ended || reached <= self.sent_revision {
            return None;
        }
        Some(self.bookmark(reached, false))
    }

    async fn end(&mut self) -> Option<Bytes> {
        let last = if self.request.plan.bookmarks { self.report_progress().await } else { None };
        self.ended = true;
        last
    }
}
