//! Collections that are listed and watched as the server's tables, within one memory budget.
//!
//! `api_client`'s informers do not fit: they are typed, unbounded, and have no table columns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api_client::path::escape;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use transport::retry::Backoff;

use super::background::Background;
use super::discovery::Resource;
use super::entry::{self, Entry, Health, State};
use crate::api::{self, Unavailable};
use crate::containment;

const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1,application/json";
const MAX_PAGE_SIZE: usize = 250;
/// A larger page is requested again with fewer objects.
const MAX_PAGE_BYTES: usize = 16 << 20;
const MAX_WATCHES: usize = 96;
const MAX_TOTAL_BYTES: usize = 256 << 20;
const MAX_COLLECTION_BYTES: usize = 64 << 20;
/// Left to the watches of single namespaces, so that one namespace's objects cannot hide those of the others.
const KEPT_FOR_NAMESPACES_BYTES: usize = 64 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
/// After this time a collection is listed again, which also renews the cells that hold an age.
const WATCH_DURATION: Duration = Duration::from_mins(10);
/// For what the user may not watch, or the server cannot.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A watch is authorized only when it starts. Before its events are shown, that is checked again at this interval.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const COSTLY_RETRY_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Clone)]
pub struct Column {
    pub name: String,
    /// Whether kubectl shows it only with `-o wide`.
    pub is_wide: bool,
}

impl Column {
    fn parse(definition: &Value) -> Column {
        Column {
            name: definition.str_field("name").to_owned(),
            is_wide: definition["priority"].as_i64() > Some(0),
        }
    }
}

/// A collection at one moment.
#[derive(Default)]
pub struct Listing {
    pub columns: Vec<Column>,
    /// Sorted by namespace and name.
    pub entries: Vec<Arc<Entry>>,
    /// Why the entries are missing, incomplete or stale.
    pub problem: Option<Unavailable>,
    /// Whether objects were left out for lack of memory.
    pub is_truncated: bool,
    /// Advances with every change.
    pub version: u64,
}

impl Listing {
    pub fn find(&self, name: &str) -> Option<&Arc<Entry>> {
        let position = self.entries.iter().position(|entry| entry.name == name);
        containment::spend(position.unwrap_or(self.entries.len()) * entry::COMPARISON_COST);
        self.entries.get(position?)
    }

    /// The state of an object that should be in it.
    pub fn state_of(&self, name: &str) -> State {
        match self.find(name) {
            Some(entry) => entry.state.clone(),
            None if self.is_complete() => State::new(Health::Broken, "Missing"),
            None => State::new(Health::Unknown, if self.is_forbidden() { "No access" } else { "Unknown" }),
        }
    }

    pub fn is_forbidden(&self) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.has_code(403))
    }

    /// Whether an object that is absent here does not exist.
    pub fn is_complete(&self) -> bool {
        self.problem.is_none() && !self.is_truncated
    }
}

struct Stored {
    entry: Arc<Entry>,
    /// The last list that it was seen in, or after.
    list_number: u64,
}

#[derive(Default)]
struct Collection {
    columns: Vec<Column>,
    entries: BTreeMap<String, Stored>,
    problem: Option<Unavailable>,
    list_number: u64,
    /// The last list in or after which an object was left out.
    truncated_in: Option<u64>,
    version: u64,
    is_one_namespace: bool,
    bytes: usize,
    total_bytes: Arc<AtomicUsize>,
}

impl Collection {
    /// A space sorts before all characters of a namespace.
    fn key(entry: &Entry) -> String {
        format!("{} {}", entry.namespace, entry.name)
    }

    fn remove(&mut self, key: &str) {
        self.version += 1;
        if let Some(stored) = self.entries.remove(key) {
            self.bytes -= stored.entry.size();
            self.total_bytes.fetch_sub(stored.entry.size(), Ordering::Relaxed);
        }
    }

    fn insert(&mut self, entry: Entry) {
        let key = Self::key(&entry);
        self.remove(&key);

        let size = entry.size();
        let kept_free = if self.is_one_namespace { 0 } else { KEPT_FOR_NAMESPACES_BYTES };
        if self.bytes + size > MAX_COLLECTION_BYTES
            || self.total_bytes.load(Ordering::Relaxed) + size + kept_free > MAX_TOTAL_BYTES
        {
            self.truncated_in = Some(self.list_number);
            return;
        }

        self.bytes += size;
        self.total_bytes.fetch_add(size, Ordering::Relaxed);
        self.entries.insert(key, Stored { entry: Arc::new(entry), list_number: self.list_number });
    }

    /// Drops what the current list did not have. Lists replace entries in place, so there is never a second copy.
    fn finish_list(&mut self) {
        let gone = self.entries.iter().filter(|(_, stored)| stored.list_number != self.list_number);
        for key in gone.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }

        self.truncated_in = self.truncated_in.filter(|list| *list == self.list_number);
        self.problem = None;
    }
}

impl Drop for Collection {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct Watch {
    collection: Arc<Mutex<Collection>>,
    last_used: Instant,
    _task: AbortOnDropHandle<()>,
}

pub struct Watches {
    client: Client,
    background: Background,
    by_path: Mutex<BTreeMap<String, Watch>>,
    total_bytes: Arc<AtomicUsize>,
}

impl Watches {
    pub fn new(client: Client, background: Background) -> Watches {
        Watches { client, background, by_path: Mutex::default(), total_bytes: Arc::default() }
    }

    /// The objects of a watch on exactly this namespace, or on all if it is empty.
    pub fn list(&self, resource: &Arc<Resource>, namespace: &str) -> Listing {
        let path = resource.collection_path(namespace);
        let mut watches = self.by_path.lock();
        if watches.len() >= MAX_WATCHES && !watches.contains_key(&path) {
            let oldest = watches.values().map(|watch| watch.last_used).min();
            watches.retain(|_, watch| Some(watch.last_used) != oldest);
        }

        let watch = watches.entry(path).or_insert_with(|| self.start(resource, namespace));
        watch.last_used = Instant::now();

        let collection = watch.collection.lock();
        containment::spend(collection.entries.len() * entry::COMPARISON_COST);
        Listing {
            columns: collection.columns.clone(),
            entries: collection.entries.values().map(|stored| stored.entry.clone()).collect(),
            problem: collection.problem.clone(),
            is_truncated: collection.truncated_in.is_some(),
            version: collection.version,
        }
    }

    fn start(&self, resource: &Arc<Resource>, namespace: &str) -> Watch {
        let path = resource.collection_path(namespace);
        let mut collection = Collection::default();
        collection.problem = Some(Unavailable::Loading);
        collection.is_one_namespace = !namespace.is_empty();
        collection.total_bytes = self.total_bytes.clone();
        let collection = Arc::new(Mutex::new(collection));

        let included = if entry::is_kept_whole(resource) { "Object" } else { "Metadata" };
        let reflector = Reflector {
            client: self.client.clone(),
            background: self.background.clone(),
            resource: resource.clone(),
            url: format!("{path}?includeObject={included}"),
            collection: collection.clone(),
        };

        let task = self.background.spawn(Box::pin(reflector.run()));
        Watch { collection, last_used: Instant::now(), _task: AbortOnDropHandle::new(task) }
    }

    pub fn evict_idle(&self) {
        self.by_path.lock().retain(|_, watch| watch.last_used.elapsed() < IDLE_TIMEOUT);
    }
}

/// A table, or a list from an aggregated server that has no tables. Its objects are decoded one at a time.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Table<'a> {
    metadata: Option<Value>,
    column_definitions: Option<Vec<Value>>,
    #[serde(borrow)]
    rows: Option<Vec<Row<'a>>>,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
struct Row<'a> {
    #[serde(borrow)]
    object: Option<&'a RawValue>,
    #[serde(borrow)]
    cells: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
struct WatchEvent<'a> {
    r#type: String,
    #[serde(borrow)]
    object: &'a RawValue,
}

/// What tells a table from an object, whose metadata may not be decodable.
#[derive(Deserialize)]
struct Rows<'a> {
    #[serde(borrow)]
    rows: Vec<Row<'a>>,
}

/// Keeps one collection current.
struct Reflector {
    client: Client,
    background: Background,
    resource: Arc<Resource>,
    url: String,
    collection: Arc<Mutex<Collection>>,
}

impl Reflector {
    /// Every watch starts with a list: a server that comes back may have been restored to an earlier revision.
    async fn run(self) {
        let mut backoff = Backoff::from_millis(500, 4000);
        loop {
            let started = Instant::now();
            let listed = containment::run_async(Box::pin(self.list())).await;
            let outcome = match listed.unwrap_or_else(|failure| Err(failure.into())) {
                Ok(version) => {
                    let watching = containment::run_async(Box::pin(self.watch(&version)));
                    let watched = timeout(WATCH_DURATION, watching).await.unwrap_or(Ok(Ok(())));
                    watched.unwrap_or_else(|failure| Err(failure.into()))
                }
                Err(problem) => {
                    self.record_failed_list(problem.clone());
                    Err(problem)
                }
            };

            if started.elapsed() > api::REQUEST_TIMEOUT {
                backoff.reset();
            }
            match outcome {
                Err(Unavailable::Refused { code: 403..=405, .. }) => sleep(POLL_INTERVAL).await,
                Err(Unavailable::TooLarge | Unavailable::Contained(_)) => sleep(COSTLY_RETRY_INTERVAL).await,
                // The next list shows the user whether a failure of the watch lasts.
                _ => backoff.wait().await,
            }
        }
    }

    fn record_failed_list(&self, problem: Unavailable) {
        let mut collection = self.collection.lock();
        if matches!(problem, Unavailable::Refused { code: 401..=404, .. }) {
            collection.finish_list();
        } else if collection.problem.as_ref().is_some_and(|earlier| earlier.has_code(403)) {
            // An outage grants no access. Pages go on with the watch of the user's namespace.
            return;
        }
        collection.problem = Some(problem);
        self.background.notify();
    }

    /// Returns the `resourceVersion` of the list.
    async fn list(&self) -> Result<String, Unavailable> {
        self.collection.lock().list_number += 1;
        let mut token = String::new();
        let mut page_size = MAX_PAGE_SIZE;
        loop {
            let url = format!("{}&limit={page_size}&continue={token}", self.url);
            let body = api::open(&self.client, &url, TABLE).await?;
            let bytes = match api::collect_at_most(body, MAX_PAGE_BYTES).await {
                Err(Unavailable::TooLarge) if page_size > 1 => {
                    page_size = page_size.div_ceil(8);
                    continue;
                }
                outcome => outcome?,
            };
            if bytes.len() < MAX_PAGE_BYTES / 4 {
                page_size = MAX_PAGE_SIZE.min(page_size * 2);
            }

            let table: Table<'_> = serde_json::from_slice(&bytes)?;
            let metadata = table.metadata.unwrap_or_default();
            token = escape(metadata.str_field("continue")).into_owned();
            let mut entries = self.decode_rows(&table.rows.unwrap_or_default());
            entries.extend(table.items.iter().flatten().map(|item| Entry::decode(&self.resource, item, &[])));
            let columns = table.column_definitions.iter().flatten().take(entry::MAX_CELLS).map(Column::parse);

            let mut collection = self.collection.lock();
            collection.columns = columns.collect();
            for entry in entries {
                collection.insert(entry);
            }
            self.background.notify();

            if token.is_empty() || collection.truncated_in == Some(collection.list_number) {
                collection.finish_list();
                return Ok(escape(metadata.str_field("resourceVersion")).into_owned());
            }
        }
    }

    async fn watch(&self, version: &str) -> Result<(), Unavailable> {
        if !self.resource.supports("watch") {
            sleep(POLL_INTERVAL).await;
            return Ok(());
        }

        let url = format!("{}&watch=true&resourceVersion={version}", self.url);
        let mut body = api::open(&self.client, &url, TABLE).await?;

        let mut buffer = Vec::new();
        let mut last_authorized = Instant::now();
        loop {
            let searched = buffer.len();
            if !api::read_more(&mut body, &mut buffer).await? {
                return Ok(());
            }

            if last_authorized.elapsed() > ACCESS_CHECK_INTERVAL {
                self.check_access().await?;
                last_authorized = Instant::now();
            }

            let Some(offset) = buffer[searched..].iter().rposition(|byte| *byte == b'\n') else { continue };
            let end = searched + offset;
            for line in buffer[..end].split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                self.apply_event(&serde_json::from_slice(line)?)?;
            }
            buffer.drain(..=end);
            self.background.notify();
        }
    }

    /// Drops the objects and fails if the user may no longer list them.
    async fn check_access(&self) -> Result<(), Unavailable> {
        match api::get_bytes(&self.client, &format!("{}&limit=1", self.url), TABLE).await {
            Err(refusal @ Unavailable::Refused { code: 401 | 403, .. }) => {
                self.collection.lock().list_number += 1;
                self.record_failed_list(refusal.clone());
                Err(refusal)
            }
            // Other failures say nothing about access, and a new list would only add to a busy server's load.
            _ => Ok(()),
        }
    }

    fn apply_event(&self, event: &WatchEvent<'_>) -> Result<(), Unavailable> {
        let json = event.object.get().as_bytes();
        if event.r#type == "ERROR" {
            return Err(Unavailable::Invalid(api::parse(json)?.str_field("message").to_owned()));
        }

        let entries = match serde_json::from_slice::<Rows<'_>>(json) {
            Ok(table) => self.decode_rows(&table.rows),
            Err(_) => vec![Entry::decode(&self.resource, event.object, &[])],
        };

        let mut collection = self.collection.lock();
        for entry in entries {
            match event.r#type.as_str() {
                "ADDED" | "MODIFIED" => collection.insert(entry),
                "DELETED" => collection.remove(&Collection::key(&entry)),
                _ => {}
            }
        }
        Ok(())
    }

    fn decode_rows(&self, rows: &[Row<'_>]) -> Vec<Entry> {
        let decode = |row: &Row<'_>| {
            let cells = row.cells.as_deref().unwrap_or_default();
            Entry::decode(&self.resource, row.object.unwrap_or(RawValue::NULL), cells)
        };
        rows.iter().map(decode).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collection_stays_within_its_budget_and_returns_it() {
        let large_entry = |number: usize| {
            let mut entry = Entry::default();
            entry.name = number.to_string();
            entry.labels = "x".repeat(MAX_COLLECTION_BYTES / 4);
            entry
        };
        let mut collection = Collection::default();
        let total_bytes = collection.total_bytes.clone();
        for number in 0..5 {
            collection.insert(large_entry(number));
        }
        collection.finish_list();
        assert_eq!((collection.entries.len(), collection.truncated_in), (3, Some(0)));

        collection.list_number += 1;
        collection.insert(large_entry(1));
        collection.finish_list();
        assert_eq!((collection.entries.len(), collection.truncated_in), (1, None));
        drop(collection);
        assert_eq!(total_bytes.load(Ordering::Relaxed), 0);
    }
}
