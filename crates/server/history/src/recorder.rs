//! The server's side: queues changes, writes them in the background, and serves queries.
//!
//! Nothing here can fail or delay a write to the API. One query reads the files at a time.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api_machinery::clock::{Clock, rfc3339};
use api_machinery::status::ApiError;
use api_machinery::{meta, partial};
use apiserver::types::history::{
    ChangeFilter, CurrentNamespace, Extent, History, HistoryQuery, HistoryScope, ObjectChange, Visibility,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use offload::{IoMutex, Mutex};
use serde_json::json;
use small_code::StableSort;
use store::{DataKey, Store};
use tokio::sync::{Notify, OnceCell};
use tokio::time::{sleep, timeout};

use crate::index::{self, Excerpt, Index, Wanted};
use crate::pages::{PAGE_BYTES, PAGE_CHANGES};
use crate::segments::{self, Limits, Segment, SegmentWriter};
use crate::{erase, record};

/// Changes are collected for so long, or until they have so many bytes.
const FLUSH_DELAY: Duration = Duration::from_millis(250);
const FLUSH_BYTES: usize = 1 << 20;
/// Changes beyond this are dropped while the disk is slow or the key unavailable.
const MAX_QUEUE_BYTES: usize = 16 << 20;
/// The bytes of one write to a file, unless a record is larger.
const WRITE_BYTES: usize = 128 << 10;
const KEY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The history of one server.
pub struct Recorder {
    state: Arc<State>,
    store: OnceLock<Arc<dyn Store>>,
    key: OnceCell<Arc<DataKey>>,
    queued: Notify,
    backlogged: Notify,
    reading: Arc<tokio::sync::Mutex<()>>,
}

/// The state that blocking threads use.
struct State {
    directory: PathBuf,
    limits: Limits,
    /// Whether other servers write to the same store.
    is_shared: bool,
    clock: Clock,
    queue: Mutex<Queue>,
    writer: IoMutex<SegmentWriter>,
    index: Index,
}

#[derive(Default)]
struct Queue {
    changes: Vec<ObjectChange>,
    bytes: usize,
    dropped: usize,
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Recorder({})", self.state.directory.display())
    }
}

impl Recorder {
    pub fn new(directory: PathBuf, limits: Limits, is_shared: bool, clock: Clock) -> Recorder {
        let writer = IoMutex::new(SegmentWriter::new(directory.clone(), limits));
        Recorder {
            state: Arc::new(State {
                directory,
                limits,
                is_shared,
                clock,
                queue: Mutex::default(),
                writer,
                index: Index::default(),
            }),
            store: OnceLock::new(),
            key: OnceCell::new(),
            queued: Notify::new(),
            backlogged: Notify::new(),
            reading: Arc::default(),
        }
    }

    async fn key(&self) -> io::Result<Arc<DataKey>> {
        let load = async {
            let store = self.store.get().ok_or_else(|| io::Error::other("the server is starting"))?;
            let random = store::system_random();
            let key = timeout(KEY_TIMEOUT, DataKey::load(&**store, "history", &random)).await?;
            key.map(Arc::new).map_err(|error| io::Error::other(format!("cannot load its key: {error}")))
        };
        self.key.get_or_try_init(|| load).await.cloned()
    }

    /// Writes the queue, and deletes expired files.
    async fn flush(&self, close: bool) -> io::Result<()> {
        let is_empty = self.state.queue.lock().changes.is_empty();
        let key = if is_empty { None } else { Some(self.key().await?) };
        let state = self.state.clone();
        small_code::spawn_blocking(move || state.flush(key.as_deref(), close)).await?
    }

    async fn write_in_background(&self) {
        // Without changes, files and the index still have to expire.
        let seconds = self.state.limits.segment_seconds().unsigned_abs().min(index::LIFETIME_SECONDS);
        let mut is_failing = false;
        loop {
            if timeout(Duration::from_secs(seconds), self.queued.notified()).await.is_ok() {
                tokio::select! {
                    () = self.backlogged.notified() => {}
                    () = sleep(FLUSH_DELAY) => {}
                }
            }

            match self.flush(false).await {
                Ok(()) => is_failing = false,
                Err(error) => {
                    if !is_failing {
                        is_failing = true;
                        let directory = self.state.directory.display();
                        tracing::warn!(%error, %directory, "failed to write the history; changes may be missing");
                    }
                    sleep(RETRY_INTERVAL).await;
                    if !self.state.queue.lock().changes.is_empty() {
                        self.queued.notify_one();
                    }
                }
            }
        }
    }

    /// `read` is given the key, and whether all changes are in the files.
    async fn query<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, &DataKey, bool) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        // It moves to the thread, which continues if the client disconnects.
        let read_guard = self.reading.clone().lock_owned().await;
        let state = self.state.clone();
        let key = self.key().await?;
        let is_complete = self.flush(false).await.is_ok();

        let read = move || {
            let _read_guard = read_guard;
            read(&state, &key, is_complete)
        };
        small_code::spawn_blocking(read).await?
    }
}

impl History for Recorder {
    fn record(&self, change: ObjectChange) {
        let states = change.before.iter().map(|(_, bytes)| bytes).chain(&change.after);
        let size = size_of::<ObjectChange>() + change.user.len() + states.map(Bytes::len).sum::<usize>();

        let mut queue = self.state.queue.lock();
        let before = queue.bytes;
        if before > MAX_QUEUE_BYTES {
            queue.dropped += 1;
            return;
        }
        queue.changes.push(change);
        queue.bytes += size;
        drop(queue);

        if before == 0 {
            self.queued.notify_one();
        }
        if (before..before + size).contains(&FLUSH_BYTES) {
            self.backlogged.notify_one();
        }
    }

    fn run(self: Arc<Self>, store: Arc<dyn Store>) -> BoxFuture<'static, ()> {
        self.store.get_or_init(|| store);
        Box::pin(async move { self.write_in_background().await })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Err(error) = self.flush(true).await {
                tracing::warn!(%error, "failed to write the last changes to the history");
            }
        })
    }

    fn read(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Bytes, ApiError>> {
        let read = move |state: &State, key: &DataKey, is_complete| state.read(key, &query, is_complete);
        Box::pin(async move { self.query(read).await.map_err(read_failure) })
    }

    fn extent(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Extent, ApiError>> {
        let read = move |state: &State, key: &DataKey, _| {
            let first_revision = state.first_visible_revision(key, &query.visibility)?;
            Ok(Extent { first_revision, had_access: state.access_filter(key, &query)? })
        };
        Box::pin(async move { self.query(read).await.map_err(read_failure) })
    }

    fn forget(&self, key: String) -> BoxFuture<'_, Result<usize, ApiError>> {
        let erase = async move {
            // A query must not read a file while that is overwritten.
            let read_guard = self.reading.clone().lock_owned().await;
            let state = self.state.clone();
            let erase = move || {
                let _read_guard = read_guard;
                state.forget(&key)
            };
            small_code::spawn_blocking(erase).await?
        };
        let failed = |error: io::Error| {
            ApiError::service_unavailable(format!("failed to erase all of the object's history: {error}"))
        };
        Box::pin(async move { erase.await.map_err(failed) })
    }
}

fn read_failure(error: io::Error) -> ApiError {
    ApiError::service_unavailable(format!("failed to read the history: {error}"))
}

impl State {
    fn flush(&self, key: Option<&DataKey>, close: bool) -> io::Result<()> {
        let mut writer = self.writer.lock();
        let now = self.clock.now().as_second();
        self.index.expire(now);

        let mut outcome = Ok(());
        if let Some(key) = key {
            let Queue { changes, dropped, .. } = std::mem::take(&mut *self.queue.lock());
            if dropped > 0 {
                tracing::warn!(
                    dropped,
                    "changes are missing from the history: they came faster than they were written"
                );
            }

            let count = changes.len();
            let mut records = Vec::new();
            let mut sealer = key.sealer(count)?;
            for (at, change) in changes.into_iter().enumerate() {
                record::encode(&change, &mut sealer, &mut records)?;
                if records.len() >= WRITE_BYTES || at + 1 == count {
                    outcome = outcome.and(writer.append(&records, now));
                    records.clear();
                }
            }
        } else {
            writer.prune(0, now)?;
        }

        if close { outcome.and(writer.close()) } else { outcome }
    }

    fn forget(&self, key: &str) -> io::Result<usize> {
        // With the writer locked, each change is either in the queue or in a file.
        let mut writer = self.writer.lock();
        let mut queue = self.queue.lock();
        let queued = queue.changes.extract_if(.., |change| change.key == key).count();
        if queue.changes.is_empty() {
            queue.bytes = 0;
        }
        drop(queue);

        writer.release()?;
        Ok(queued + erase::erase_object(&self.directory, key)?)
    }

    fn read_segment<'a>(
        &self,
        segment: &Segment,
        wanted: &Wanted<'_>,
        buffer: &'a mut Vec<u8>,
    ) -> Excerpt<'a> {
        self.index.read(&segment.path, wanted, self.clock.now().as_second(), buffer)
    }

    /// Which changes were made while the user had access.
    fn access_filter(&self, key: &DataKey, query: &HistoryQuery) -> io::Result<ChangeFilter> {
        let Some(access) = &query.past_access else { return Ok(Box::new(|_| true)) };

        let wanted = Wanted {
            key: object_of(&query.scope),
            directories: &|directory| access.depends_on(directory) || is_in_scope(directory, &query.scope),
        };
        let mut file = Vec::new();
        let mut evidence = segments::list(&self.directory)?.into_iter().flat_map(|segment| {
            let mut records = self.read_segment(&segment, &wanted, &mut file).content.records;
            records.retain(|record| access.depends_on(record.key) || is_in_scope(record.key, &query.scope));
            records.iter().filter_map(|record| record.open(key)).collect::<Vec<_>>()
        });
        Ok(access.evaluate(&mut evidence))
    }

    /// `None` if none is visible.
    fn first_visible_revision(&self, key: &DataKey, visibility: &Visibility) -> io::Result<Option<u64>> {
        Ok(match visibility {
            Visibility::Everything => Some(0),
            Visibility::SinceCreationOf(namespace) => Some(self.first_revision_of(namespace, key)?),
            Visibility::Nothing => None,
        })
    }

    /// The earliest revision at which a namespace is proven to have existed. Only records with its UID count, so a lost or
    /// damaged record can hide changes, but never show those of an earlier namespace.
    fn first_revision_of(&self, namespace: &CurrentNamespace, key: &DataKey) -> io::Result<u64> {
        let mut first = namespace.existed_at;
        let wanted = Wanted { key: Some(&namespace.key), directories: &|_| false };
        let mut file = Vec::new();
        for segment in segments::list(&self.directory)?.iter().rev() {
            let records = self.read_segment(segment, &wanted, &mut file).content.records.into_iter();
            let own = records.filter(|record| record.key == namespace.key.as_bytes());
            for change in own.filter_map(|record| record.open(key)) {
                let is_own = change.after.is_some_and(|object| has_uid(&object, &namespace.uid));
                if !is_own || namespace.is_cut_off_from(change.revision) {
                    continue;
                }
                match change.before {
                    Some((revision, _)) => first = first.min(revision),
                    None => return Ok(change.revision),
                }
            }
        }
        Ok(first)
    }

    /// One page of changes, newest first. Damaged records are skipped, and the response reports that.
    fn read(&self, key: &DataKey, query: &HistoryQuery, mut is_complete: bool) -> io::Result<Bytes> {
        let oldest = self.clock.now().as_second().saturating_sub(self.limits.max_age_seconds);
        let first_revision = self.first_visible_revision(key, &query.visibility)?;
        let hidden_until = first_revision.map_or(u64::MAX, |first| first.saturating_sub(1));
        let above_revision = hidden_until.max(query.above_revision);
        // It takes a pass over all files, which a query that finds no change does not need.
        let mut access_filter = None;
        let mut hides_changes = false;

        let wanted = Wanted {
            key: object_of(&query.scope),
            directories: &|directory| is_in_scope(directory, &query.scope),
        };
        let mut out = br#"{"kind":"History","items":["#.to_vec();
        let mut file = Vec::new();
        let mut count = 0;
        let mut last_revision = 0;
        let mut continue_token = None;
        'files: for segment in segments::list(&self.directory)?.iter().rev() {
            let Excerpt { mut content, newest } = self.read_segment(segment, &wanted, &mut file);
            is_complete &= !content.is_damaged;
            if newest.is_some_and(|newest| newest <= above_revision) {
                break;
            }

            content.records.retain(|record| {
                is_in_scope(record.key, &query.scope)
                    && record.time >= oldest
                    && record.revision > above_revision
                    && record.revision < query.below_revision
            });
            content.records.stable_sort_by_key(|record| std::cmp::Reverse(record.revision));

            for record in &content.records {
                if count >= PAGE_CHANGES || out.len() >= PAGE_BYTES {
                    continue_token = Some(last_revision.to_string());
                    break 'files;
                }
                let Some(change) = record.open(key) else {
                    is_complete = false;
                    continue;
                };
                if matches!(query.scope, HistoryScope::DeletionsBelow(_)) && change.after.is_some() {
                    continue;
                }
                let had_access = match &mut access_filter {
                    Some(filter) => filter,
                    unknown => unknown.insert(self.access_filter(key, query)?),
                };
                if !had_access(&change) {
                    hides_changes = true;
                    continue;
                }

                if count > 0 {
                    out.push(b',');
                }
                write_item(&change, &mut out);
                count += 1;
                last_revision = change.revision;
            }
        }

        let rest = json!({
            "continue": continue_token, "complete": is_complete, "confidential": query.is_confidential, "shared": self.is_shared,
            "hidden": hides_changes,
        });
        // Without its opening brace, `rest` continues the response's object.
        out.extend_from_slice(format!("],{}", &rest.to_string()[1..]).as_bytes());
        Ok(out.into())
    }
}

fn is_in_scope(key: &[u8], scope: &HistoryScope) -> bool {
    match scope {
        HistoryScope::Object(wanted) => key == wanted.as_bytes(),
        HistoryScope::DeletionsBelow(prefix) => key.starts_with(prefix.as_bytes()),
    }
}

fn object_of(scope: &HistoryScope) -> Option<&str> {
    match scope {
        HistoryScope::Object(key) => Some(key),
        HistoryScope::DeletionsBelow(_) => None,
    }
}

fn has_uid(object: &[u8], uid: &str) -> bool {
    partial::read(object, &["/metadata/uid"]).is_ok_and(|object| meta::uid(&object) == uid)
}

fn write_item(change: &ObjectChange, out: &mut Vec<u8>) {
    let (before_revision, before) = change.before.clone().unzip();
    let summary = json!({
        "revision": change.revision, "time": rfc3339(change.time), "user": change.user, "manager": change.manager,
        "beforeRevision": before_revision,
    });
    out.extend_from_slice(summary.to_string().as_bytes());

    // The states are JSON already, so the object is reopened and they are appended without being parsed.
    out.pop();
    for (name, state) in [("before", &before), ("after", &change.after)] {
        out.extend_from_slice(format!(",\"{name}\":").as_bytes());
        out.extend_from_slice(state.as_deref().unwrap_or(&b"null"[..]));
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use store::simdisk::SimDisk;
    use store::{EmbeddedStore, Options};

    use super::*;

    #[tokio::test]
    async fn changes_are_encrypted_paged_filtered_and_survive_a_restart_and_damage() {
        let root = tempfile::tempdir().expect("a directory");
        let store = EmbeddedStore::open(Arc::new(SimDisk::new(1)), Options::simulated(1)).expect("a store");
        let store: Arc<dyn Store> = Arc::new(store);
        let now = Clock::system().now();
        let start = || {
            let limits = Limits { max_age_seconds: 3600, max_bytes: 64 << 20 };
            let recorder = Arc::new(Recorder::new(root.path().into(), limits, false, Clock::system()));
            drop(recorder.clone().run(store.clone()));
            recorder
        };
        let change = |key: &str, revision, time| ObjectChange {
            key: key.to_owned(),
            revision,
            time,
            user: "ann".to_owned(),
            manager: String::new(),
            before: None,
            after: Some(Bytes::from_static(br#"{"data":"hunter2"}"#)),
        };
        let recorder = start();
        recorder.record(change("/a", 1, now - Duration::from_secs(4000)));
        (2..152).for_each(|revision| recorder.record(change("/a", revision, now)));
        recorder.record(change("/ab", 152, now));
        recorder.close().await;
        let path = segments::list(root.path()).expect("listed").remove(0).expect("a file").path;
        let mut file = std::fs::read(&path).expect("read");
        assert!(!file.windows(7).any(|window| window == b"hunter2"));
        let recorder = start();
        let page = async |below_revision, visibility| {
            let query = HistoryQuery {
                scope: HistoryScope::Object("/a".to_owned()),
                above_revision: 0,
                visibility,
                past_access: None,
                below_revision,
                is_confidential: false,
            };
            let page: Value =
                serde_json::from_slice(&recorder.read(query).await.expect("read")).expect("JSON");
            json!([
                page["items"].as_array().map(Vec::len),
                page["items"][0]["revision"],
                page["continue"],
                page["complete"]
            ])
        };
        assert_eq!(page(u64::MAX, Visibility::Everything).await, json!([100, 151, "52", true]));
        assert_eq!(page(52, Visibility::Everything).await, json!([50, 51, null, true]));
        assert_eq!(page(u64::MAX, Visibility::Nothing).await, json!([0, null, null, true]));
        let inside = file.len() / 10;
        file[inside] ^= 1;
        std::fs::write(&path, file).expect("written");
        assert_eq!(page(52, Visibility::Everything).await, json!([49, 51, null, false]));

        recorder.record(change("/a", 153, now));
        assert_eq!(recorder.forget("/a".to_owned()).await.expect("erased"), 151);
        recorder.record(change("/a", 154, now));
        assert_eq!(page(u64::MAX, Visibility::Everything).await, json!([1, 154, null, false]));
        assert_eq!(recorder.forget("/ab".to_owned()).await.expect("erased"), 1);
    }

    /// The revisions of a Secret that the users of the namespace `new` see. The Secret changed at revisions 2, 5 and 7, all
    /// in one second, and the namespace last at `existed_at`. Each of its records is a UID, a revision and the one before.
    async fn visible_revisions(
        existed_at: u64,
        namespace_records: &[(&str, u64, Option<u64>)],
    ) -> Vec<Value> {
        let root = tempfile::tempdir().expect("a directory");
        let store = EmbeddedStore::open(Arc::new(SimDisk::new(1)), Options::simulated(1)).expect("a store");
        let limits = Limits { max_age_seconds: 3600, max_bytes: 64 << 20 };
        let recorder = Arc::new(Recorder::new(root.path().into(), limits, false, Clock::system()));
        drop(recorder.clone().run(Arc::new(store)));

        let time = Clock::system().now();
        let record = |key: &str, uid: &str, revision, before: Option<u64>| {
            let object = Bytes::from(json!({"metadata": {"uid": uid}}).to_string());
            recorder.record(ObjectChange {
                key: key.to_owned(),
                revision,
                time,
                user: String::new(),
                manager: String::new(),
                before: before.map(|revision| (revision, object.clone())),
                after: Some(object),
            });
        };
        for revision in [2, 5, 7] {
            record("/secret", "any", revision, None);
        }
        for (uid, revision, before) in namespace_records {
            record("/namespace", uid, *revision, *before);
        }

        let namespace = CurrentNamespace { key: "/namespace".to_owned(), uid: "new".to_owned(), existed_at };
        let query = HistoryQuery {
            scope: HistoryScope::Object("/secret".to_owned()),
            above_revision: 0,
            visibility: Visibility::SinceCreationOf(namespace),
            past_access: None,
            below_revision: u64::MAX,
            is_confidential: true,
        };
        let page: Value = serde_json::from_slice(&recorder.read(query).await.expect("read")).expect("JSON");
        page["items"].as_array().expect("a list").iter().map(|item| item["revision"].clone()).collect()
    }

    #[tokio::test]
    async fn an_earlier_namespace_stays_hidden_whichever_records_are_lost() {
        let earlier = ("old", 1, None);
        let created = ("new", 4, None);
        let updated = ("new", 6, Some(4));
        let updated_again = ("new", 8, Some(6));

        assert_eq!(visible_revisions(8, &[earlier, created, updated, updated_again]).await, [7, 5]);
        assert_eq!(visible_revisions(8, &[earlier, created]).await, [7, 5]);
        assert_eq!(visible_revisions(8, &[earlier, updated, updated_again]).await, [7, 5]);
        assert_eq!(visible_revisions(8, &[earlier, updated_again]).await, [7]);
        assert!(visible_revisions(8, &[earlier]).await.is_empty());
    }

    #[tokio::test]
    async fn a_later_namespace_that_a_repair_has_undone_stays_hidden() {
        let repaired_at = 3 + store::offset::MIN_REVISION_JUMP;
        let created = ("new", 1, None);

        assert!(visible_revisions(repaired_at, &[created, ("later", 4, None)]).await.is_empty());
        assert!(visible_revisions(repaired_at, &[created]).await.is_empty(), "another server created it");
    }
}
