//! A connection as numbered streams, whichever protocol carries them. The session holds a [`Client`], and the protocol the
//! other ends of its queues. All queues are short, which gives backpressure in both directions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use crate::headers::StreamHeaders;

/// The capacity of every queue of chunks.
pub(crate) const QUEUE_LENGTH: usize = 4;
/// The most bytes that are sent in one frame.
pub(crate) const CHUNK_BYTES: usize = 32 << 10;
/// How long a SPDY client may take to open the streams that belong together.
pub(crate) const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long input is still delivered after the client has disconnected.
pub(crate) const DISCONNECT_GRACE: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// As upstream. Clients that send pings are never idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// What a client does. Only SPDY opens and resets streams; a WebSocket's channels are fixed.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    Open(u32, StreamHeaders),
    /// Never empty.
    Data(u32, Bytes),
    /// The client sends no more on the stream.
    Close(u32),
    /// The client neither sends nor reads any more on the stream.
    Reset(u32),
}

/// What is sent to a client.
#[derive(Debug)]
pub(crate) enum Outgoing {
    Accept(u32),
    Refuse(u32),
    Data(u32, Bytes),
    Close(u32),
    /// Something without meaning, which fails if the client is gone.
    Probe,
}

/// The session's end. The connection is closed once all writers are dropped and everything is sent.
pub(crate) struct Client {
    /// Ends when the client disconnects.
    pub events: mpsc::Receiver<Event>,
    pub writer: Writer,
}

#[derive(Clone)]
pub(crate) struct Writer(mpsc::Sender<Outgoing>);

impl Writer {
    /// A session learns of a disconnect from its events, after the input that preceded it.
    pub async fn send(&self, outgoing: Outgoing) {
        if self.0.send(outgoing).await.is_err() {
            tracing::trace!("discarded output for a client that has disconnected");
        }
    }

    pub async fn write(&self, stream: u32, mut bytes: Bytes) {
        while !bytes.is_empty() {
            self.send(Outgoing::Data(stream, bytes.split_to(bytes.len().min(CHUNK_BYTES)))).await;
        }
    }
}

/// Where a protocol puts what it reads.
pub(crate) struct Inbox {
    events: mpsc::Sender<Event>,
    stalled: Arc<Notify>,
}

impl Inbox {
    /// Waits for the session to take the event. After the session, events are discarded.
    pub async fn deliver(&self, event: Event) {
        loop {
            match timeout(PROBE_INTERVAL, self.events.reserve()).await {
                Ok(Ok(permit)) => return permit.send(event),
                Ok(Err(_)) => return,
                // While nothing is read, only a write can reveal that the client is gone.
                Err(_) => self.stalled.notify_one(),
            }
        }
    }
}

/// Where a protocol takes what it writes.
pub(crate) struct Outbox {
    outgoing: mpsc::Receiver<Outgoing>,
    stalled: Arc<Notify>,
}

impl Outbox {
    /// `None` after the session's last output. Cancel safe.
    pub async fn next(&mut self) -> Option<Outgoing> {
        tokio::select! {
            outgoing = self.outgoing.recv() => outgoing,
            () = self.stalled.notified() => Some(Outgoing::Probe),
        }
    }
}

/// Notices that a connection has no traffic.
#[derive(Default)]
pub(crate) struct IdleTimer(Notify);

impl IdleTimer {
    pub fn reset(&self) {
        self.0.notify_one();
    }

    pub async fn expired(&self) {
        while timeout(IDLE_TIMEOUT, self.0.notified()).await.is_ok() {}
    }
}

/// The protocol's end.
pub(crate) struct Queues {
    pub inbox: Inbox,
    pub outbox: Outbox,
}

pub(crate) fn create_queues() -> (Client, Queues) {
    let (event_sender, events) = mpsc::channel(QUEUE_LENGTH);
    let (outgoing_sender, outgoing) = mpsc::channel(QUEUE_LENGTH);
    let stalled = Arc::new(Notify::new());
    let inbox = Inbox { events: event_sender, stalled: stalled.clone() };
    let outbox = Outbox { outgoing, stalled };
    (Client { events, writer: Writer(outgoing_sender) }, Queues { inbox, outbox })
}
