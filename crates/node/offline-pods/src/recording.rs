//! Updates the state from a server's lists and watches, before their informers see them.
//!
//! Several informers may follow one list. Their entry only moves forward, and takes an event only if none before it is missing.

use std::sync::Arc;

use api_machinery::literal_json;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::files::Objects;
use crate::keys::OWN_PODS;
use crate::state::{Change, Shared, State, reduce};

fn revision_of(object: &Value) -> u64 {
    object.str_at("/metadata/resourceVersion").parse().unwrap_or(0)
}

pub(crate) fn record_page(shared: &Shared, key: &str, continue_token: &str, mut page: Value) {
    let items = page.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
    let mut objects: Objects = items.into_iter().map(|item| reduce(key, item)).collect();

    shared.update(|state| {
        if !continue_token.is_empty() {
            // Another informer has begun this list since, and completes it.
            if state.pages.get(key).is_none_or(|(token, _)| token != continue_token) {
                return;
            }
            objects.append(&mut state.pages.remove(key).unwrap_or_default().1);
        }

        match page.str_at("/metadata/continue") {
            "" => record_list(state, &shared.boot, key, objects, revision_of(&page)),
            next => drop(state.pages.insert(key.to_owned(), (next.to_owned(), objects))),
        }
    });
}

fn record_list(state: &mut State, boot: &str, key: &str, objects: Objects, revision: u64) {
    if state.is_revoked {
        return;
    }

    let entry = state.entries.entry(key.to_owned()).or_default();
    if entry.revision.is_some_and(|known| known > revision) {
        return;
    }
    entry.revision = Some(revision);
    entry.replace(key, objects);

    if key == OWN_PODS && state.listed_in_boot != boot {
        boot.clone_into(&mut state.listed_in_boot);
        entry.change = Change::Vital;
    }
}

/// The kubelet's next patch builds on this response, also if the link drops before the watch delivers the change.
pub(crate) fn record_patched_pod(shared: &Shared, pod: Value) {
    shared.update(|state| {
        let Some(entry) = state.entries.get_mut(OWN_PODS) else { return };
        if entry.revision.is_some_and(|known| known < revision_of(&pod)) {
            let (name, json) = reduce(OWN_PODS, pod);
            entry.set(OWN_PODS, name, Some(json));
        }
    });
}

/// Records the events of one watch.
pub(crate) struct WatchRecorder {
    shared: Arc<Shared>,
    key: String,
    /// The revision up to which this watch has delivered everything.
    revision: u64,
    /// The objects of a streamed list so far.
    listed: Option<Objects>,
    /// The start of an event. The informer ends the watch if that is too long.
    partial_line: Vec<u8>,
    _watch: Option<Arc<()>>,
}

impl WatchRecorder {
    pub fn new(shared: Arc<Shared>, key: String, from: &str, is_list: bool) -> Self {
        let watch = shared.state.lock().entries.get(&key).map(|entry| entry.watches.clone());
        let listed = is_list.then(Objects::new);
        Self {
            shared,
            key,
            revision: from.parse().unwrap_or(0),
            listed,
            partial_line: Vec::new(),
            _watch: watch,
        }
    }

    pub fn receive(&mut self, bytes: &[u8]) {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.partial_line.extend_from_slice(part);
            if !part.ends_with(b"\n") {
                continue;
            }

            // The informer reports an invalid event, and lists again.
            if let Ok(event @ Value::Object(_)) =
                literal_json::from_slice(&std::mem::take(&mut self.partial_line))
            {
                self.record(event);
            }
        }
    }

    fn record(&mut self, mut event: Value) {
        let object = event["object"].take();
        let revision = revision_of(&object);
        let change = match event.str_field("type") {
            "ADDED" | "MODIFIED" => {
                let (name, json) = reduce(&self.key, object);
                Some((name, Some(json)))
            }
            "DELETED" => Some((reduce(&self.key, object).0, None)),
            "BOOKMARK" if self.listed.is_some() => return self.finish_list(&object),
            "BOOKMARK" => None,
            _ => return,
        };

        if let Some(listed) = &mut self.listed {
            listed.extend(change.and_then(|(name, json)| Some((name, json?))));
            return;
        }

        let previous = std::mem::replace(&mut self.revision, revision);
        let mut state = self.shared.state.lock();
        let Some(entry) = state.entries.get_mut(&self.key) else { return };
        // Events of one revision, as of a transaction, follow each other.
        if !entry.revision.is_some_and(|known| (previous..=revision).contains(&known)) {
            return;
        }

        entry.revision = Some(revision);
        if let Some((name, json)) = change {
            entry.set(&self.key, name, json);
            if entry.change != Change::None || self.key == OWN_PODS {
                self.shared.changes.send_replace(());
            }
        }
    }

    fn finish_list(&mut self, bookmark: &Value) {
        if bookmark["metadata"]["annotations"]["k8s.io/initial-events-end"].is_null() {
            return;
        }

        self.revision = revision_of(bookmark);
        let objects = self.listed.take().unwrap_or_default();
        self.shared.update(|state| record_list(state, &self.shared.boot, &self.key, objects, self.revision));
    }
}
