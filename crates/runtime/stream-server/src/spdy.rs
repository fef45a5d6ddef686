//! Carries a session's streams over SPDY.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt;
use streaming::spdy::{self, Frame, Frames};
use streaming::{FrameError, Stream};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::codec::FramedRead;

use crate::connection::{DISCONNECT_GRACE, Event, IdleTimer, Inbox, Outbox, Outgoing, Queues};
use crate::headers::HeaderDecoder;

/// How long a client may take to read what is left in the socket's buffers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
const PROBE_PING: u32 = 2;

/// Runs until the client disconnects.
pub(crate) async fn carry(stream: Stream, queues: Queues, idle: &IdleTimer) -> Result<(), FrameError> {
    let (from, to) = tokio::io::split(stream);
    let (pings, pinged) = watch::channel(0);
    let mut reading = pin!(read_frames(from, queues.inbox, pings, idle));
    let written = tokio::select! {
        read = &mut reading => return read,
        written = write_frames(to, queues.outbox, pinged, idle) => written,
    };

    // If the socket were closed now, the client's next ping would reset the connection and discard unread output.
    let linger = if written.is_ok() { DRAIN_TIMEOUT } else { DISCONNECT_GRACE };
    let read = timeout(linger, reading).await;
    written?;
    read.map_err(io::Error::from)?
}

async fn read_frames(
    from: ReadHalf<Stream>,
    inbox: Inbox,
    pings: watch::Sender<u32>,
    idle: &IdleTimer,
) -> Result<(), FrameError> {
    let mut frames = FramedRead::new(from, Frames::of_client());
    let mut decoder = HeaderDecoder::default();
    let mut newest_stream = 0;

    while let Some(frame) = frames.next().await.transpose()? {
        idle.reset();
        match frame {
            Frame::Open { stream, headers, last } => {
                if stream <= newest_stream {
                    return Err(FrameError::Broken("stream IDs must increase"));
                }
                newest_stream = stream;
                inbox.deliver(Event::Open(stream, decoder.decode(&headers)?)).await;
                if last {
                    inbox.deliver(Event::Close(stream)).await;
                }
            }
            Frame::Data { stream, bytes, last } => {
                if !bytes.is_empty() {
                    inbox.deliver(Event::Data(stream, bytes.freeze())).await;
                }
                if last {
                    inbox.deliver(Event::Close(stream)).await;
                }
            }
            Frame::Reset(stream) => inbox.deliver(Event::Reset(stream)).await,
            Frame::Ping(PROBE_PING) | Frame::Reply(_) => {}
            Frame::Ping(id) => {
                pings.send_replace(id);
            }
        }
    }
    Ok(())
}

async fn write_frames(
    mut to: WriteHalf<Stream>,
    mut outbox: Outbox,
    mut pinged: watch::Receiver<u32>,
    idle: &IdleTimer,
) -> io::Result<()> {
    let mut unsent = BytesMut::new();
    let mut is_first_reply = true;
    loop {
        tokio::select! {
            Ok(()) = pinged.changed() => spdy::put_ping(*pinged.borrow_and_update(), &mut unsent),
            outgoing = outbox.next() => match outgoing {
                Some(Outgoing::Accept(stream)) => {
                    spdy::put_reply(stream, is_first_reply, &mut unsent);
                    is_first_reply = false;
                }
                Some(Outgoing::Refuse(stream)) => spdy::put_refusal(stream, &mut unsent),
                Some(Outgoing::Data(stream, bytes)) => spdy::put_data(stream, &bytes, false, &mut unsent),
                Some(Outgoing::Close(stream)) => spdy::put_data(stream, &[], true, &mut unsent),
                Some(Outgoing::Probe) => spdy::put_ping(PROBE_PING, &mut unsent),
                None => return to.shutdown().await,
            },
        }

        to.write_all_buf(&mut unsent).await?;
        to.flush().await?;
        idle.reset();
    }
}
