//! Runs the writer on its own thread, behind a bounded queue.
//!
//! Group commit needs no timer: while one group is synced, the next accumulates in the queue. At low load a group is
//! one transaction, with no added delay.

use std::thread::JoinHandle;

use offload::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::api::{Outcome, Txn};
use crate::error::StoreError;
use crate::group;
use crate::writer::{Task, Writer, WriterRequest};

/// The queue's capacity. Further callers wait.
const QUEUE_CAPACITY: usize = 1024;
/// The most transactions in one group.
const MAX_GROUP_TXNS: usize = 1024;
/// The size at which a group takes no more transactions.
const MAX_GROUP_BYTES: usize = 4 << 20;

/// A handle to the writer's thread.
pub(crate) struct WriterThread {
    queue: Mutex<Option<mpsc::Sender<WriterRequest>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl WriterThread {
    pub(crate) fn start(mut writer: Writer) -> Result<WriterThread, StoreError> {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        writer.report_to(sender.downgrade());

        let thread = std::thread::Builder::new()
            .name("store-writer".to_owned())
            .spawn(move || {
                let _guard = small_code::PanicIsFatal;
                run(writer, receiver);
            })
            .map_err(|error| StoreError::io("starting the store's writer", error))?;
        Ok(WriterThread { queue: Mutex::new(Some(sender)), thread: Mutex::new(Some(thread)) })
    }

    pub(crate) async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        self.request(|reply| WriterRequest::Commit(txn, reply)).await
    }

    pub(crate) async fn run(&self, task: Task) -> Result<(), StoreError> {
        self.request(|reply| WriterRequest::Run(task, reply)).await
    }

    async fn request<T>(
        &self,
        message: impl FnOnce(oneshot::Sender<Result<T, StoreError>>) -> WriterRequest,
    ) -> Result<T, StoreError> {
        let closed_error = || StoreError::stopped("it is closed");
        let queue = self.queue.lock().clone().ok_or_else(closed_error)?;
        let (reply, replied) = oneshot::channel();
        queue.send(message(reply)).await.map_err(|_| closed_error())?;
        drop(queue);

        replied.await.map_err(|_| StoreError::stopped("its writer failed"))?
    }

    /// Closes the queue and returns the thread, which exits after the pending requests.
    pub(crate) fn close(&self) -> Option<JoinHandle<()>> {
        drop(self.queue.lock().take());
        self.thread.lock().take()
    }
}

fn run(mut writer: Writer, mut queue: mpsc::Receiver<WriterRequest>) {
    while let Some(message) = queue.blocking_recv() {
        let mut group = PendingGroup::default();
        let mut next = Some(message);
        while let Some(message) = next {
            match message {
                WriterRequest::Commit(txn, reply) => group.add(txn, reply),
                WriterRequest::Run(task, reply) => {
                    group.commit(&mut writer);
                    log_if_caller_gone(reply.send(task(&mut writer)));
                }
                WriterRequest::SnapshotEnded => {
                    group.commit(&mut writer);
                    writer.poll_snapshot();
                }
            }
            next = if group.is_full() { None } else { queue.try_recv().ok() };
        }

        group.commit(&mut writer);
        writer.maintain();
    }

    drop(queue);
    writer.close();
}

/// The transactions of a group, and their reply channels.
#[derive(Default)]
struct PendingGroup {
    txns: Vec<Txn>,
    replies: Vec<oneshot::Sender<Result<Outcome, StoreError>>>,
    bytes: usize,
}

impl PendingGroup {
    fn add(&mut self, txn: Txn, reply: oneshot::Sender<Result<Outcome, StoreError>>) {
        self.bytes += group::txn_bytes(&txn);
        self.txns.push(txn);
        self.replies.push(reply);
    }

    fn is_full(&self) -> bool {
        self.txns.len() >= MAX_GROUP_TXNS || self.bytes >= MAX_GROUP_BYTES
    }

    fn commit(&mut self, writer: &mut Writer) {
        let PendingGroup { txns, replies, .. } = std::mem::take(self);
        if txns.is_empty() {
            return;
        }

        for (reply, result) in replies.into_iter().zip(writer.commit(txns)) {
            log_if_caller_gone(reply.send(result));
        }
    }
}

fn log_if_caller_gone<T>(sent: Result<(), T>) {
    if sent.is_err() {
        tracing::trace!("the caller has gone; the change stays committed");
    }
}
