//! The state that readers share with the writer, and watches as cursors into its history.
//!
//! A watcher has no queue: it reads the shared history and waits for the writer's signal at its end. Waiters are woken
//! in FIFO order, so that simulations are reproducible.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use futures::stream;
use offload::Mutex;
use tokio::sync::Notify;

use crate::api::{Batch, Watch};
use crate::error::StoreError;
use crate::index::Index;
use crate::revision::Revision;

/// The most events scanned while the lock is held once.
const MAX_SCAN_EVENTS: usize = 256;

/// The committed state, and the signal that it changed.
pub(crate) struct SharedIndex {
    /// The standard lock, for its poisoning: nobody may read a change that a panic has left half done.
    index: RwLock<Index>,
    changed: Notify,
    closed: AtomicBool,
    /// The revision that each watch has finished with.
    positions: Mutex<Vec<Weak<AtomicU64>>>,
}

impl SharedIndex {
    pub(crate) fn new(index: Index) -> SharedIndex {
        SharedIndex {
            index: RwLock::new(index),
            changed: Notify::new(),
            closed: AtomicBool::new(false),
            positions: Mutex::default(),
        }
    }

    /// The revision up to which no watch needs the history.
    pub(crate) fn slowest_watch_revision(&self) -> Revision {
        let mut positions = self.positions.lock();
        positions.retain(|position| position.strong_count() > 0);
        let revisions =
            positions.iter().filter_map(|position| Some(position.upgrade()?.load(Ordering::Relaxed)));
        revisions.min().unwrap_or(Revision::MAX)
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().expect("a panic during a change leaves the index unusable")
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write().expect("a panic during a change leaves the index unusable")
    }

    pub(crate) fn notify_watchers(&self) {
        self.changed.notify_waiters();
    }

    /// Watches end once they have seen everything.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.notify_watchers();
    }
}

struct Cursor {
    shared: Arc<SharedIndex>,
    prefix: Box<str>,
    after: Revision,
    /// Lags by the last batch, whose reader may still list the store at its revisions.
    position: Arc<AtomicU64>,
}

/// A watch of everything under the prefix after a revision.
pub(crate) fn watch(shared: &Arc<SharedIndex>, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
    let position = Arc::new(AtomicU64::new(after));
    shared.positions.lock().push(Arc::downgrade(&position));
    shared.read().check_readable(after)?;

    let cursor = Cursor { shared: Arc::clone(shared), prefix: prefix.into(), after, position };
    Ok(Watch::new(stream::unfold(cursor, |mut cursor| async move {
        let next = cursor.next().await?;
        Some((next, cursor))
    })))
}

impl Cursor {
    async fn next(&mut self) -> Option<Result<Batch, StoreError>> {
        self.position.store(self.after, Ordering::Relaxed);

        loop {
            // Register before reading, so that no change is missed between the read and the wait.
            let mut changed = pin!(self.shared.changed.notified());
            changed.as_mut().enable();
            let closed = self.shared.closed.load(Ordering::Acquire);

            match self.read_batch() {
                Ok(batch) if batch.revision == self.after => {}
                Ok(batch) => {
                    self.after = batch.revision;
                    return Some(Ok(batch));
                }
                Err(error) => return Some(Err(error)),
            }

            if closed {
                return None;
            }
            changed.await;
        }
    }

    fn read_batch(&self) -> Result<Batch, StoreError> {
        let index = self.shared.read();
        index.check_readable(self.after)?;
        Ok(index.events(&self.prefix, self.after, MAX_SCAN_EVENTS))
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;

    #[test]
    fn an_index_is_not_read_after_a_panic_during_a_change() {
        let shared = SharedIndex::new(Index::new(1));
        let change = catch_unwind(AssertUnwindSafe(|| {
            let _index = shared.write();
            panic!("on purpose");
        }));
        assert!(change.is_err());

        assert!(catch_unwind(AssertUnwindSafe(|| drop(shared.read()))).is_err());
    }
}
