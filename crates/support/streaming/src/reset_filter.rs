//! Keeps a runtime from reporting that a pod has reset a forwarded connection.
//!
//! kubectl ends the whole session at any message on a connection's error stream, and some servers reset their connections as a
//! matter of course. Without the message, the runtime only closes that connection's streams.
//!
//! But if data for that connection is still arriving, a worker of containerd 1.6 waits for ever for it to be read, and the
//! session hangs. Then it must end after all, so that the user starts another.

use std::future::ready;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, join, split};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;
use transport::relay::relay;

use crate::spdy::{HEAD, Head, put_ping};

/// A longer frame is no such message, and is passed on as it arrives.
const MAX_MESSAGE_BYTES: usize = 1024;
const BUFFER_BYTES: usize = 64 << 10;
/// The protocol carries only the text of Go's errors.
const RESETS: [&str; 2] = ["connection reset by peer", "broken pipe"];

/// `moby/spdystream` hands pings to so many workers in turn.
const RUNTIME_WORKERS: u32 = 5;
/// A client's IDs are odd, and count up from 1.
const PROBE_ID: u32 = 0x7fff_ffff;
/// By then the client has seen the connection close, and its last data has arrived.
const PROBE_DELAY: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Relays a SPDY session for the ports of this sandbox, without the runtime's reports of resets.
///
/// # Errors
/// A connection failed, or the runtime hangs after a reset.
pub async fn relay_hiding_resets(
    client: impl AsyncRead + AsyncWrite,
    runtime: impl AsyncRead + AsyncWrite,
    sandbox: &str,
) -> io::Result<()> {
    let filter = ResetFilter::new(sandbox);
    let (from_client, to_client) = split(client);
    let (from_runtime, to_runtime) = split(runtime);

    let upload = pin!(filter.add_probes(pieces(from_client)));
    let download =
        pieces(from_runtime).try_filter(|piece| ready(filter.admit(piece))).map_ok(|piece| piece.bytes);
    let client = join(StreamReader::new(upload), to_client);
    let runtime = join(StreamReader::new(download), to_runtime);

    tokio::select! {
        relayed = relay(client, runtime) => relayed,
        () = filter.runtime_hangs() => {
            tracing::info!(sandbox, "ended a port-forward, because the runtime hangs after a reset connection");
            Err(io::ErrorKind::TimedOut.into())
        }
    }
}

struct ResetFilter {
    /// The ID is random, so it tells the runtime's message from a pod's data.
    subject: String,
    /// The runtime's response is the same frame.
    ping: Bytes,
    reset: Notify,
    probe_due: Notify,
    responses: Semaphore,
}

impl ResetFilter {
    fn new(sandbox: &str) -> ResetFilter {
        let mut ping = BytesMut::new();
        put_ping(PROBE_ID, &mut ping);
        ResetFilter {
            subject: format!(" to pod {sandbox}"),
            ping: ping.freeze(),
            reset: Notify::new(),
            probe_due: Notify::new(),
            responses: Semaphore::new(0),
        }
    }

    /// Whether a piece from the runtime goes on to the client. It takes note of the others.
    fn admit(&self, piece: &Piece) -> bool {
        if !piece.is_short_frame {
            return true;
        }

        if piece.bytes == self.ping {
            self.responses.add_permits(1);
        } else if self.is_report_of_reset(&piece.bytes) {
            self.reset.notify_one();
        } else {
            return true;
        }
        false
    }

    fn is_report_of_reset(&self, frame: &[u8]) -> bool {
        let Ok(text) = str::from_utf8(&frame[HEAD..]) else { return false };
        Head::peek(frame).is_some_and(|head| head.is_data() && !head.is_last())
            && text.starts_with("error forwarding port ")
            && text.contains(&self.subject)
            && RESETS.iter().any(|reset| text.trim_end().ends_with(reset))
    }

    /// The client's bytes, with a ping for each worker between two frames whenever a probe is due.
    fn add_probes<R: AsyncRead + Unpin>(
        &self,
        from_client: FramedRead<R, Pieces>,
    ) -> impl Stream<Item = io::Result<Bytes>> {
        let next = move |mut from_client: FramedRead<R, Pieces>| async move {
            let is_between_frames = from_client.decoder().rest_of_frame == 0;
            let bytes = tokio::select! {
                biased;
                () = self.probe_due.notified(), if is_between_frames => {
                    Ok(self.ping.repeat(RUNTIME_WORKERS as usize).into())
                }
                piece = from_client.next() => piece?.map(|piece| piece.bytes),
            };
            Some((bytes, from_client))
        };
        futures::stream::unfold(from_client, next).fuse()
    }

    async fn runtime_hangs(&self) {
        loop {
            self.reset.notified().await;
            sleep(PROBE_DELAY).await;

            self.probe_due.notify_one();
            match timeout(PROBE_TIMEOUT, self.responses.acquire_many(RUNTIME_WORKERS)).await {
                Ok(Ok(responses)) => responses.forget(),
                _ => return,
            }
        }
    }
}

/// A short frame, or a part of a longer one.
struct Piece {
    bytes: Bytes,
    is_short_frame: bool,
}

struct Pieces {
    rest_of_frame: usize,
}

fn pieces<R: AsyncRead>(reader: R) -> FramedRead<R, Pieces> {
    FramedRead::with_capacity(reader, Pieces { rest_of_frame: 0 }, BUFFER_BYTES)
}

impl Decoder for Pieces {
    type Item = Piece;
    type Error = io::Error;

    fn decode(&mut self, source: &mut BytesMut) -> io::Result<Option<Piece>> {
        if self.rest_of_frame == 0 {
            let Some(head) = Head::peek(source) else { return Ok(None) };
            let size = HEAD + head.length;
            if head.length <= MAX_MESSAGE_BYTES {
                if source.len() < size {
                    return Ok(None);
                }
                return Ok(Some(Piece { bytes: source.split_to(size).freeze(), is_short_frame: true }));
            }
            self.rest_of_frame = size;
        }

        let bytes = source.split_to(self.rest_of_frame.min(source.len())).freeze();
        self.rest_of_frame -= bytes.len();
        Ok((!bytes.is_empty()).then_some(Piece { bytes, is_short_frame: false }))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;
    use crate::spdy::put_data;

    fn report(sandbox: &str, cause: &str) -> String {
        format!("error forwarding port 5432 to pod {sandbox}, uid : read tcp4 127.0.0.1:5432: {cause}")
    }

    #[tokio::test(start_paused = true)]
    async fn only_reports_of_resets_are_left_out_however_the_bytes_arrive() {
        let messages = [
            (report("0a1b", "read: connection reset by peer"), false),
            ("x".repeat(70_000), true),
            (report("0a1b", "write: broken pipe"), false),
            (report("0a1b", "connect: connection refused"), true),
            (report("ffff", "read: connection reset by peer"), true),
        ];
        let (mut sent, mut expected) = (BytesMut::new(), BytesMut::new());
        for (message, is_kept) in messages {
            put_data(1, message.as_bytes(), false, &mut sent);
            if is_kept {
                put_data(1, message.as_bytes(), false, &mut expected);
            }
            put_ping(2, &mut sent);
            put_ping(2, &mut expected);
        }

        for capacity in [3, 1 << 20] {
            let (mut runtime, to_runtime) = duplex(capacity);
            let (mut client, to_client) = duplex(capacity);
            let mut received = Vec::new();
            let sending = async {
                runtime.write_all(&sent).await?;
                runtime.shutdown().await
            };
            let receiving = async {
                client.read_to_end(&mut received).await?;
                client.shutdown().await
            };
            tokio::try_join!(sending, receiving, relay_hiding_resets(to_client, to_runtime, "0a1b"))
                .expect("relayed");
            assert!(received == expected, "in pieces of {capacity} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_ends_only_if_a_worker_hangs_after_a_reset() {
        const PING_BYTES: usize = HEAD + 4;
        let (mut reset, mut upload) = (BytesMut::new(), BytesMut::new());
        put_data(1, report("0a1b", "write: broken pipe").as_bytes(), false, &mut reset);
        put_data(3, &[0; 2000], false, &mut upload);

        for (workers, ends) in [(5, false), (4, true)] {
            let (mut runtime, to_runtime) = duplex(1 << 20);
            let (mut client, to_client) = duplex(1 << 20);
            let peers = async {
                // The probe is due in the middle of a frame.
                runtime.write_all(&reset).await?;
                client.write_all(&upload[..100]).await?;
                sleep(PROBE_DELAY * 2).await;
                client.write_all(&upload[100..]).await?;

                let mut received = vec![0; upload.len() + 5 * PING_BYTES];
                runtime.read_exact(&mut received).await?;
                let (data, pings) = received.split_at(upload.len());
                assert!(data == &upload[..]);
                runtime.write_all(&pings[..workers * PING_BYTES]).await?;

                io::Result::Ok(timeout(Duration::from_mins(1), client.read_to_end(&mut received)).await)
            };

            let session = timeout(Duration::from_mins(2), relay_hiding_resets(to_client, to_runtime, "0a1b"));
            let (read, _) = tokio::join!(peers, session);
            let bytes_until_end = read.expect("exchanged").ok().map(|read| read.expect("an end"));
            assert_eq!(bytes_until_end, ends.then_some(0), "{workers} workers");
        }
    }
}
