//! Watches on etcd, which resume on another member after a failure.
//!
//! All keys are watched, whatever the prefix. Every revision then appears in the stream, so no progress notifications
//! are needed; etcd before 3.4.31 gets those wrong. If the user's role does not allow that, see `newest`.

use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use tokio::time::Instant;
use transport::retry::Backoff;

use super::EtcdClient;
use super::cluster::CALL_TIMEOUT;
use super::failure::{Failure, classify};
use super::messages::{
    self, EventType, WatchCreateRequest, WatchResponse, from_etcd_revision, to_etcd_revision,
};
use super::transport::Member;
use super::txn;
use crate::api::{Batch, Event, Watch};
use crate::error::StoreError;
use crate::revision::Revision;

/// The time that a member has to confirm a watch, unless the previous attempt timed out too.
const WATCH_START_TIMEOUT: Duration = Duration::from_secs(3);
/// The backoff between attempts to start a watch.
const RETRY_BACKOFF: Backoff = Backoff::from_millis(20, 500);

/// A watch that begins after a revision which is known to be readable.
pub(crate) fn start_resuming(client: Arc<EtcdClient>, prefix: &str, after: Revision) -> Watch {
    let watch = ResumingWatch {
        client,
        prefix: prefix.into(),
        after,
        stream: None,
        incomplete: Vec::new(),
        backoff: RETRY_BACKOFF,
        start_timeout: WATCH_START_TIMEOUT,
    };

    Watch::new(stream::unfold(Some(watch), |watch| async move {
        let mut watch = watch?;
        match watch.next().await {
            Ok(batch) => Some((Ok(batch), Some(watch))),
            Err(error) => Some((Err(error), None)),
        }
    }))
}

struct ResumingWatch {
    client: Arc<EtcdClient>,
    prefix: Box<str>,
    /// Events up to this revision were delivered.
    after: Revision,
    stream: Option<(Member, tonic::Streaming<WatchResponse>)>,
    /// Events of a revision that may not be complete.
    incomplete: Vec<messages::Event>,
    backoff: Backoff,
    start_timeout: Duration,
}

impl ResumingWatch {
    async fn next(&mut self) -> Result<Batch, StoreError> {
        loop {
            let Some((member, stream)) = &mut self.stream else {
                self.connect().await;
                continue;
            };

            let received = tokio::select! {
                biased;
                received = stream.message() => received,
                () = self.client.cluster.wait_until_abandoned(member) => Err(tonic::Status::unavailable("the member does not respond")),
            };
            let response = match received {
                Ok(Some(response)) => response,
                Ok(None) => {
                    self.handle_interruption("the member closed the watch").await;
                    continue;
                }
                Err(status) => {
                    self.handle_interruption(&classify(&status).message()).await;
                    continue;
                }
            };

            if let Err(failure) = self.client.cluster.record_header(&member.clone(), response.header) {
                self.handle_interruption(&failure.message()).await;
                continue;
            }
            if response.compact_revision > 0 {
                let oldest = from_etcd_revision(response.compact_revision);
                return Err(StoreError::Compacted { requested: self.after, oldest });
            }
            if response.canceled {
                member.discard_token();
                self.handle_interruption(&response.cancel_reason).await;
                continue;
            }

            if let Some(batch) = self.take_complete_txns(response.events, response.fragment) {
                return Ok(batch);
            }
        }
    }

    async fn connect(&mut self) {
        // The new watch delivers the held events again.
        self.incomplete.clear();

        let member = self.client.cluster.preferred().clone();
        let create = everything_after(&self.client, self.after);
        let begun = tokio::time::timeout(self.start_timeout, member.watch(create)).await;
        let responded = begun.is_ok();
        self.start_timeout = if responded { WATCH_START_TIMEOUT } else { CALL_TIMEOUT };

        match begun {
            Ok(Ok(stream)) => {
                tracing::debug!(member = %member.address, after = self.after, "watching etcd");
                self.stream = Some((member, stream));
                return;
            }
            Ok(Err(failure)) => {
                tracing::debug!(member = %member.address, why = failure.message(), "failed to start an etcd watch");
            }
            Err(_) => tracing::debug!(member = %member.address, "timed out starting an etcd watch"),
        }

        self.client.cluster.avoid(&member, responded);
        self.backoff.wait().await;
    }

    async fn handle_interruption(&mut self, why: &str) {
        if let Some((member, _)) = self.stream.take() {
            tracing::info!(member = %member.address, after = self.after, why, "the etcd watch was interrupted; resuming on another member");
            self.client.cluster.avoid(&member, true);
        }
        self.backoff.wait().await;
    }

    /// Returns the complete transactions. In a fragment, the last one may be incomplete.
    fn take_complete_txns(&mut self, events: Vec<messages::Event>, fragment: bool) -> Option<Batch> {
        self.incomplete.extend(events);
        let revision_of =
            |event: &messages::Event| event.kv.as_ref().map_or(0, |kv| from_etcd_revision(kv.mod_revision));
        let last = self.incomplete.last().map(revision_of)?;
        let complete_events = if fragment {
            self.incomplete.iter().position(|event| revision_of(event) == last).unwrap_or(0)
        } else {
            self.incomplete.len()
        };

        let reached = revision_of(&self.incomplete[complete_events.checked_sub(1)?]);
        let mut reported = Vec::new();
        for event in self.incomplete.drain(..complete_events) {
            reported.extend(convert_event(event, &self.prefix, &self.client));
        }

        self.after = reached;
        self.client.observe_revision(reached);
        Some(Batch { events: reported, revision: reached })
    }
}

fn everything_after(client: &EtcdClient, after: Revision) -> messages::WatchRequest {
    let (key, range_end) = client.visible_keys();
    let create =
        WatchCreateRequest { key, range_end, start_revision: to_etcd_revision(after + 1), fragment: true };
    messages::WatchRequest { create: Some(create) }
}

/// Converts an event; `None` if it is outside the prefix.
fn convert_event(event: messages::Event, prefix: &str, client: &EtcdClient) -> Option<Event> {
    let deleted = event.r#type == i32::from(EventType::Delete);
    let kv = client.with_store_key(event.kv?)?;
    if !kv.key.starts_with(prefix.as_bytes()) || kv.key == txn::TXN_ID_KEY.as_bytes() {
        return None;
    }

    let at = from_etcd_revision(kv.mod_revision);
    let key = txn::decode_key(kv.key)?;
    let value = if deleted { None } else { Some(txn::decode_value(&key, kv.value, &client.codec)) };
    Some(Event { revision: at, key, value })
}

/// A part of etcd's history. It must end with an event, since a watch does not report that there are no more.
#[derive(Clone, Copy)]
pub(crate) enum Search {
    /// The changes of one key, up to its change at this revision.
    Key(Revision),
    /// All changes up to this revision.
    All(Revision),
}

/// The first revision after `base` that wrote this value to this key.
pub(crate) async fn find_write(
    client: &EtcdClient,
    key: &str,
    value: &[u8],
    base: Revision,
    search: Search,
    deadline: Instant,
) -> Result<Option<Revision>, Failure> {
    let wanted = client.keyspace.to_etcd_key(key.into());
    let ((key, range_end), last) = match search {
        Search::Key(last) => ((wanted.clone(), Vec::new()), last),
        Search::All(last) => (client.visible_keys(), last),
    };
    // Without fragments, a response has whole revisions.
    let create =
        WatchCreateRequest { key, range_end, start_revision: to_etcd_revision(base + 1), fragment: false };

    let search = async {
        let member = client.cluster.preferred().clone();
        let request = messages::WatchRequest { create: Some(create) };
        let mut stream = member.watch(request).await?;
        loop {
            let response = stream.message().await.map_err(|status| classify(&status))?;
            let response =
                response.ok_or_else(|| Failure::Unknown("the member closed the watch".to_owned()))?;
            client.cluster.record_header(&member, response.header)?;
            if response.canceled {
                member.discard_token();
                return Err(Failure::Unknown(response.cancel_reason));
            }

            let changes = || response.events.iter().filter_map(|event| event.kv.as_ref());
            if let Some(found) = changes().find(|kv| kv.key == wanted && kv.value == value) {
                return Ok(Some(from_etcd_revision(found.mod_revision)));
            }
            if changes().any(|kv| from_etcd_revision(kv.mod_revision) >= last) {
                return Ok(None);
            }
        }
    };

    match tokio::time::timeout_at(deadline, search).await {
        Ok(found) => found,
        Err(_) => Err(Failure::Unknown("timed out reading etcd's history".to_owned())),
    }
}
