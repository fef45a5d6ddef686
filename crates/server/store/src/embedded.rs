//! The embedded store: opens it, serves reads, and passes changes to the writer.
//!
//! Reads are served from memory, which holds exactly the durable state.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use offload::Mutex;

use crate::api::{Item, ListOptions, Listing, Outcome, Space, Store, Txn, Watch};
use crate::cipher::{Cipher, EncryptionKey};
use crate::cursor::{self, SharedIndex};
use crate::disk::{self, Disk};
use crate::error::StoreError;
use crate::group;
use crate::limits::Limits;
use crate::options::{self, Options};
use crate::packed::Packed;
use crate::recovery::{self, Recovered, Recovery};
use crate::revision::Revision;
use crate::space::SpaceReport;
use crate::writer::{Task, Writer};
use crate::writer_thread::WriterThread;

/// The most keys scanned while the lock is held once.
const MAX_SCAN_KEYS: usize = 4096;
/// The paginated lists whose position is remembered.
const MAX_LIST_POSITIONS: usize = 64;
/// How long a health check waits for the writer to measure the free disk space.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(500);

/// A store with exclusive use of a disk. [`close`](EmbeddedStore::close) releases the disk; dropping does the same but
/// blocks.
pub struct EmbeddedStore {
    shared: Arc<SharedIndex>,
    cipher: Arc<Cipher>,
    recovery: Recovery,
    writer: WriterHandle,
    space: Arc<SpaceReport>,
    /// The newest last.
    list_positions: Mutex<VecDeque<ListPosition>>,
}

/// How many items follow a page, so that the next page need not count them again.
struct ListPosition {
    prefix: Box<str>,
    revision: Revision,
    last: Arc<str>,
    remaining: u64,
}

enum WriterHandle {
    Thread(WriterThread),
    Inline(Box<Mutex<Option<Writer>>>),
}

impl EmbeddedStore {
    /// Locks the disk and recovers the store from it. Blocks the thread.
    pub fn open(disk: Arc<dyn Disk>, options: Options) -> Result<EmbeddedStore, StoreError> {
        let cipher = Arc::new(Cipher::new(&options.encryption, options.random.clone())?);
        let mut lock = disk::lock(&*disk)?;
        let Recovered { index, wal, report, snapshot_bytes } =
            recovery::recover(&disk, &cipher, &options, lock.was_used())?;
        // From now on, a directory without a WAL means lost data, and not a new store.
        lock.mark_used();
        tracing::info!(
            revision = report.revision,
            replayed = report.replayed,
            "opened {}",
            disk.describe("")
        );

        let shared = Arc::new(SharedIndex::new(index));
        let mode = options.mode;
        let mut writer = Writer::new(shared.clone(), disk, cipher.clone(), options, wal, lock);
        writer.resume(report.snapshot, snapshot_bytes);
        let writer = match mode {
            options::Writer::Thread => WriterHandle::Thread(WriterThread::start(writer)?),
            options::Writer::Inline => WriterHandle::Inline(Box::new(Mutex::new(Some(writer)))),
        };

        Ok(EmbeddedStore {
            shared,
            cipher,
            recovery: report,
            writer,
            space: Arc::default(),
            list_positions: Mutex::default(),
        })
    }

    /// Enforces a quota from now on, and keeps the store able to delete and compact when the disk fills up. The data may
    /// already exceed the quota.
    pub async fn set_limits(&self, limits: Limits) -> Result<(), StoreError> {
        let report = self.space.clone();
        self.run_on_writer(Box::new(move |writer| {
            writer.set_limits(limits, report);
            Ok(())
        }))
        .await
    }

    /// Rewrites all files with the current values and the first encryption key, while writes wait. On success no file
    /// holds an older value.
    pub async fn checkpoint(&self) -> Result<(), StoreError> {
        self.run_on_writer(Box::new(Writer::checkpoint)).await
    }

    async fn run_on_writer(&self, task: Task) -> Result<(), StoreError> {
        match &self.writer {
            WriterHandle::Thread(thread) => thread.run(task).await,
            WriterHandle::Inline(writer) => Self::run_inline(writer, task),
        }
    }

    /// What was found when the store was opened.
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// The current revision with all its keys and values, which stay packed and shared with the store.
    pub fn entries(&self) -> (Revision, Vec<(Arc<str>, Packed)>) {
        let index = self.shared.read();
        (index.revision(), index.entries())
    }

    /// The oldest revision that can be read and watched from.
    pub fn compacted_revision(&self) -> Revision {
        self.shared.read().compacted()
    }

    /// Finishes pending writes, ends all watches and releases the disk. Reads keep working.
    pub async fn close(&self) -> Result<(), StoreError> {
        match &self.writer {
            WriterHandle::Thread(thread) => {
                let Some(handle) = thread.close() else { return Ok(()) };
                match small_code::spawn_blocking(|| handle.join()).await {
                    Ok(Ok(())) => Ok(()),
                    _ => Err(StoreError::stopped("its writer failed")),
                }
            }
            WriterHandle::Inline(writer) => {
                if let Some(writer) = writer.lock().take() {
                    writer.close();
                }
                Ok(())
            }
        }
    }

    fn run_inline<T>(
        writer: &Mutex<Option<Writer>>,
        change: impl FnOnce(&mut Writer) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut writer = writer.lock();
        let writer = writer.as_mut().ok_or_else(|| StoreError::stopped("it is closed"))?;
        let result = change(writer);
        writer.maintain();
        result
    }

    /// Reads in chunks, so that the writer never waits long for the lock.
    async fn list_at(
        &self,
        prefix: &str,
        options: &ListOptions<'_>,
        revision: Revision,
        max_scan_keys: usize,
    ) -> Result<Listing, StoreError> {
        let limit = if options.limit == 0 { usize::MAX } else { options.limit };
        let mut items = Vec::new();
        let mut after: Option<Arc<str>> = options.after.map(Arc::from);

        while items.len() < limit {
            let page = {
                let index = self.shared.read();
                index.check_readable(revision)?;
                index.page(prefix, after.as_deref(), revision, limit - items.len(), max_scan_keys)
            };
            items.extend(page.items);
            after = page.next;
            if after.is_none() {
                return Ok(Listing { revision, items, more: false, remaining: 0 });
            }
            tokio::task::yield_now().await;
        }

        let after_previous_page = options.after.and_then(|after| self.take_position(prefix, revision, after));
        let remaining = match after_previous_page {
            Some(count) => count - items.len() as u64,
            None => self.count_after(prefix, after, revision, max_scan_keys)?,
        };

        if remaining > 0
            && let Some(last) = items.last()
        {
            self.remember_position(ListPosition {
                prefix: prefix.into(),
                revision,
                last: last.key.clone(),
                remaining,
            });
        }
        Ok(Listing { revision, items, more: remaining > 0, remaining })
    }

    /// Counts the items that follow a key, and releases the lock between chunks.
    fn count_after(
        &self,
        prefix: &str,
        mut after: Option<Arc<str>>,
        revision: Revision,
        max_scan_keys: usize,
    ) -> Result<u64, StoreError> {
        let mut total = 0;
        while let Some(last) = after {
            let index = self.shared.read();
            index.check_readable(revision)?;
            let (count, next) = index.count(prefix, &last, revision, max_scan_keys);
            total += count;
            after = next;
        }
        Ok(total)
    }

    fn remember_position(&self, position: ListPosition) {
        let mut positions = self.list_positions.lock();
        if positions.len() == MAX_LIST_POSITIONS {
            positions.pop_front();
        }
        positions.push_back(position);
    }

    /// How many items follow this key, if a page has ended there.
    fn take_position(&self, prefix: &str, revision: Revision, after: &str) -> Option<u64> {
        let mut positions = self.list_positions.lock();
        let at = positions.iter().rposition(|known| {
            known.revision == revision && &*known.prefix == prefix && &*known.last == after
        })?;
        positions.remove(at).map(|known| known.remaining)
    }
}

#[async_trait]
impl Store for EmbeddedStore {
    async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        Ok(self.shared.read().get(key))
    }

    async fn list(&self, prefix: &str, options: ListOptions<'_>) -> Result<Listing, StoreError> {
        if let Some(revision) = options.at {
            return self.list_at(prefix, &options, revision, MAX_SCAN_KEYS).await;
        }

        let mut max_scan_keys = MAX_SCAN_KEYS;
        loop {
            let newest = self.current_revision();
            match self.list_at(prefix, &options, newest, max_scan_keys).await {
                // The revision was compacted during the read: restart with larger chunks.
                Err(StoreError::Compacted { .. }) => max_scan_keys = max_scan_keys.saturating_mul(16),
                done => return done,
            }
        }
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        group::validate_txn(&txn)?;

        match &self.writer {
            WriterHandle::Thread(thread) => thread.commit(txn).await,
            WriterHandle::Inline(writer) => Self::run_inline(writer, |writer| {
                writer.commit(vec![txn]).pop().expect("one result per transaction")
            }),
        }
    }

    async fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        cursor::watch(&self.shared, prefix, after)
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.run_on_writer(Box::new(move |writer| writer.compact(revision))).await
    }

    async fn set_keys(&self, keys: &[EncryptionKey]) -> Result<(), StoreError> {
        self.cipher.set_keys(keys)
    }

    async fn reencrypt(&self) -> Result<(), StoreError> {
        self.checkpoint().await
    }

    fn current_revision(&self) -> Revision {
        self.shared.read().revision()
    }

    fn packed(&self, key: &str, revision: Revision) -> Option<Packed> {
        self.shared.read().packed(key, revision)
    }

    async fn check(&self) -> Result<(), StoreError> {
        if self.space.has_limits.load(Ordering::Relaxed) {
            // An empty transaction makes the writer measure. If it is busy, its last report is recent.
            if let Ok(measured) = tokio::time::timeout(MEASURE_TIMEOUT, self.commit(Txn::new())).await {
                measured?;
            }
        }
        self.space.check()
    }

    fn space(&self) -> Space {
        self.space.space()
    }
}

impl std::fmt::Debug for EmbeddedStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("EmbeddedStore").field("recovery", &self.recovery).finish_non_exhaustive()
    }
}

impl Drop for EmbeddedStore {
    fn drop(&mut self) {
        match &mut self.writer {
            WriterHandle::Thread(thread) => {
                if let Some(handle) = thread.close()
                    && handle.join().is_err()
                {
                    tracing::error!("the store's writer panicked");
                }
            }
            WriterHandle::Inline(writer) => {
                if let Some(writer) = writer.get_mut().take() {
                    writer.close();
                }
            }
        }
    }
}
