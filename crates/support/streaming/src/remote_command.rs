//! `exec` and `attach`: maps each channel of a client's WebSocket (`v5.channel.k8s.io`) to a stream of a SPDY
//! connection to the kubelet (`v4.channel.k8s.io`).
//!
//! The runtime reports the exit status on the error stream, in the format that clients expect.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use api_machinery::status::ApiError;
use bytes::{Buf, BytesMut};
use futures::StreamExt;
use small_code::CollectBTree;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio_util::codec::FramedRead;
use transport::stream::Stream;

use crate::error::FrameError;
use crate::spdy::{self, Frame, Frames};
use crate::websocket;

pub const CLIENT_PROTOCOL: &str = "v5.channel.k8s.io";
pub const KUBELET_PROTOCOL: &str = "v4.channel.k8s.io";

/// The first byte of a message names its channel.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
/// The SPDY stream type of each channel.
const NAMES: [&str; 5] = ["stdin", "stdout", "stderr", "error", "resize"];
/// A message on this channel closes another one.
const CLOSE: u8 = 255;
/// How long a kubelet may take to accept all streams.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The streams that a client requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streams {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
}

impl Streams {
    /// Reads the options of a request; `flag` returns a boolean query parameter.
    pub fn of(flag: impl Fn(&str) -> bool) -> Streams {
        let [stdin, stdout, stderr, tty] = ["stdin", "stdout", "stderr", "tty"].map(flag);
        // A terminal has one output.
        Streams { stdin, stdout, stderr: stderr && !tty, tty }
    }

    /// The requested ones among `channels`.
    fn requested_among(self, channels: impl IntoIterator<Item = u8>) -> BTreeSet<u8> {
        let requested = [self.stdin, self.stdout, self.stderr, true, self.tty];
        channels.into_iter().filter(|channel| requested[usize::from(*channel)]).collect_btree()
    }

    fn open(self, into: &mut BytesMut) {
        let named = |channel| (stream_of(channel), ["streamtype", NAMES[usize::from(channel)]]);
        spdy::put_streams(self.requested_among(0..=RESIZE).into_iter().map(named), into);
    }
}

/// Clients number their streams odd.
fn stream_of(channel: u8) -> u32 {
    u32::from(channel) * 2 + 1
}

/// Converts a client's messages to SPDY frames.
struct Input {
    /// The channels that the client may still write to.
    open: BTreeSet<u8>,
    /// The channel of the message in progress.
    channel: u8,
}

/// Where the bytes of a client's message go.
struct Destination {
    channel: u8,
    closes_channel: bool,
}

impl Input {
    /// Strips the channel from a part of a message. `None` if that channel is closed or was not requested.
    fn route(&mut self, first: bool, bytes: &mut BytesMut) -> Result<Option<Destination>, FrameError> {
        if first {
            self.channel = bytes.get_u8();
        }

        let closes_channel = self.channel == CLOSE;
        let channel = match **bytes {
            _ if !closes_channel => self.channel,
            [] => return Ok(None),
            [named] => named,
            _ => return Err(FrameError::Broken("a close message must name exactly one channel")),
        };
        if usize::from(channel) >= NAMES.len() {
            return Err(FrameError::Broken("unknown channel"));
        }

        let was_open = if closes_channel {
            bytes.clear();
            self.open.remove(&channel)
        } else {
            self.open.contains(&channel)
        };
        Ok(was_open.then_some(Destination { channel, closes_channel }))
    }
}

/// The state that the kubelet reader shares with the kubelet writer.
#[derive(Default)]
struct KubeletState {
    /// The kubelet has accepted all streams.
    streams_accepted: bool,
    ping: Option<u32>,
}

/// Relays a command's streams until it exits or the client disconnects.
pub async fn relay(client: Stream, kubelet: Stream, streams: Streams) {
    let (mut from_client, mut to_client) = websocket::split(client);
    let (from_kubelet, to_kubelet) = tokio::io::split(kubelet);
    let (state_sender, state) = watch::channel(KubeletState::default());

    let ended = tokio::select! {
        ended = relay_input(&mut from_client, to_kubelet, state, streams) => ended,
        ended = relay_output(from_kubelet, &mut to_client, state_sender, streams) => ended.map_err(FrameError::Io),
    };
    websocket::close(from_client, to_client, ended).await;
}

/// Relays the client's input until it closes.
async fn relay_input(
    from: &mut websocket::Receiver,
    mut to: WriteHalf<Stream>,
    mut state: watch::Receiver<KubeletState>,
    streams: Streams,
) -> Result<(), FrameError> {
    let mut unsent = BytesMut::new();
    streams.open(&mut unsent);
    let mut input = Input { open: streams.requested_among([STDIN, RESIZE]), channel: CLOSE };
    let mut last_pong = None;

    loop {
        let sent = async {
            to.write_all_buf(&mut unsent).await?;
            to.flush().await
        };
        if let Err(error) = sent.await {
            // The command may exit before its input ends. Its output is still to be relayed.
            tracing::debug!(%error, "failed to write to the kubelet");
            unsent.clear();
            input.open.clear();
        }

        // Data sent before the kubelet has accepted a stream would be lost.
        let streams_accepted = state.borrow().streams_accepted;
        tokio::select! {
            part = from.next(), if streams_accepted => {
                let Some((first, mut bytes)) = part? else { return Ok(()) };
                if let Some(Destination { channel, closes_channel }) = input.route(first, &mut bytes)? {
                    spdy::put_data(stream_of(channel), &bytes, closes_channel, &mut unsent);
                }
            }
            Ok(()) = state.changed() => {
                let last_ping = state.borrow_and_update().ping;
                if last_ping != last_pong && let Some(ping) = last_ping {
                    spdy::put_ping(ping, &mut unsent);
                    last_pong = Some(ping);
                }
            }
        }
    }
}

/// Relays the command's output, and then its exit status.
async fn relay_output(
    from: ReadHalf<Stream>,
    to: &mut websocket::Sender,
    state: watch::Sender<KubeletState>,
    streams: Streams,
) -> io::Result<()> {
    let mut from = FramedRead::new(from, Frames::default());
    let mut unaccepted: BTreeSet<u32> =
        streams.requested_among(0..=RESIZE).into_iter().map(stream_of).collect_btree();
    let mut open = streams.requested_among([STDOUT, STDERR, STATUS]);
    let creation_timeout = tokio::time::sleep(STREAM_CREATION_TIMEOUT);
    tokio::pin!(creation_timeout);

    // Clients wait for an initial empty message.
    to.send(&[&[open.first().copied().unwrap_or(STATUS)]]).await?;

    let mut has_sent_status = false;
    let mut why = "the connection to the kubelet closed before the command exited".to_owned();
    while !open.is_empty() {
        let frame = tokio::select! {
            frame = from.next() => frame,
            ping = to.next_ping() => {
                to.pong(&ping).await?;
                continue;
            }
            () = &mut creation_timeout, if !unaccepted.is_empty() => {
                why = "timed out waiting for the kubelet to accept the streams".to_owned();
                break;
            }
        };

        let channel = |stream: u32| open.iter().copied().find(|channel| stream_of(*channel) == stream);
        match frame {
            Some(Ok(Frame::Reply(stream))) => {
                unaccepted.remove(&stream);
                if unaccepted.is_empty() {
                    state.send_if_modified(|state| !std::mem::replace(&mut state.streams_accepted, true));
                }
            }
            Some(Ok(Frame::Data { stream, bytes, last })) => {
                let Some(channel) = channel(stream) else { continue };
                if !bytes.is_empty() {
                    to.send(&[&[channel], &bytes]).await?;
                    has_sent_status |= channel == STATUS;
                }
                if last {
                    open.remove(&channel);
                }
            }
            Some(Ok(Frame::Reset(stream))) => {
                if let Some(channel) = channel(stream) {
                    open.remove(&channel);
                }
            }
            Some(Ok(Frame::Ping(id))) => state.send_modify(|state| state.ping = Some(id)),
            Some(Err(error)) => {
                why = error.to_string();
                break;
            }
            // The decoder rejects a server's attempt to open a stream.
            Some(Ok(Frame::Open { .. })) | None => break,
        }
    }

    if !has_sent_status {
        to.send(&[&[STATUS], &ApiError::internal(why).to_bytes()]).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncRead, AsyncReadExt};

    use super::*;

    const ALL: Streams = Streams { stdin: true, stdout: true, stderr: true, tty: false };
    const TERMINAL: Streams = Streams { stdin: true, stdout: true, stderr: false, tty: true };

    /// A message of a client, which masks it with zeros.
    fn message(channel: u8, payload: &[u8]) -> Vec<u8> {
        [&[0x82, 0x81 + payload.len() as u8, 0, 0, 0, 0, channel][..], payload].concat()
    }

    async fn all(mut from: impl AsyncRead + Unpin) -> Vec<u8> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes).await.expect("all of it");
        bytes
    }

    /// The data frames that a kubelet receives.
    fn received(bytes: &[u8]) -> String {
        let mut frames = Frames::default();
        let mut source = BytesMut::from(bytes);
        let mut received = String::new();
        while let Some(frame) = tokio_util::codec::Decoder::decode(&mut frames, &mut source).expect("a frame")
        {
            received.push_str(&match frame {
                Frame::Data { stream, bytes, last } => {
                    format!("{stream}:{}{}", bytes.escape_ascii(), ["", "."][usize::from(last)])
                }
                other => format!("{other:?}"),
            });
            received.push(' ');
        }
        received
    }

    /// The short messages that a client receives, with their channels, and the close reason.
    fn has_sent_status(mut bytes: &[u8]) -> String {
        let mut has_sent_status = String::new();
        while let [code, length, rest @ ..] = bytes {
            let (length, rest) = match (length, rest) {
                (126, [high, low, rest @ ..]) => (usize::from(u16::from_be_bytes([*high, *low])), rest),
                _ => (usize::from(*length), rest),
            };
            let (payload, rest) = rest.split_at(length);
            bytes = rest;
            let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
            match (code, payload) {
                (0x82, [channel, output @ ..]) => {
                    has_sent_status.push_str(&format!("{channel}:{} ", text(output)))
                }
                (0x88, [high, low, why @ ..]) => {
                    let code = u16::from_be_bytes([*high, *low]);
                    has_sent_status.push_str(format!("{code} {}", text(why)).trim_end());
                }
                _ => has_sent_status.push_str(&format!("{code:x}:{} ", text(payload))),
            }
        }
        has_sent_status
    }

    struct Case {
        streams: Streams,
        /// The client's input before the kubelet responds.
        client: Vec<Vec<u8>>,
        /// How much of it the kubelet waits for.
        awaited: &'static str,
        /// The kubelet's output before it closes the connection.
        kubelet: Vec<(u32, &'static str, bool)>,
        has_sent_status: String,
    }

    async fn converse(case: Case) {
        let (mut client, of_client) = tokio::io::duplex(1 << 16);
        let (mut kubelet, of_kubelet) = tokio::io::duplex(1 << 16);
        let Case { streams, .. } = case;
        let mut wanted = BytesMut::new();
        streams.open(&mut wanted);
        let node = async {
            let mut opened = vec![0; wanted.len()];
            kubelet.read_exact(&mut opened).await.expect("streams are opened");
            assert_eq!(opened, wanted);
            for channel in streams.requested_among(0..=RESIZE) {
                let reply = [&[0x80, 3, 0, 2, 0, 0, 0, 4][..], &stream_of(channel).to_be_bytes()].concat();
                kubelet.write_all(&reply).await.expect("taken");
            }
            let mut bytes = BytesMut::new();
            while received(&bytes) != case.awaited {
                assert_ne!(kubelet.read_buf(&mut bytes).await.expect("input"), 0, "{}", received(&bytes));
            }
            let mut output = BytesMut::new();
            for (stream, text, last) in &case.kubelet {
                spdy::put_data(*stream, text.as_bytes(), *last, &mut output);
            }
            kubelet.write_all(&output).await.expect("output");
            drop(kubelet);
        };
        let user = async {
            client.write_all(&case.client.concat()).await.expect("input");
            let (from, _to) = tokio::io::split(client);
            has_sent_status(&all(from).await)
        };
        let carrying = relay(Box::new(of_client), Box::new(of_kubelet), streams);
        let ((), (), has_sent_status) = tokio::join!(carrying, node, user);
        assert_eq!(has_sent_status, case.has_sent_status);
    }

    #[tokio::test(start_paused = true)]
    async fn conversations() {
        let success = r#"{"status":"Success"}"#;
        let lost =
            ApiError::internal("the connection to the kubelet closed before the command exited").to_value();
        let table = [
            Case {
                streams: ALL,
                client: vec![message(STDIN, b"in"), message(CLOSE, &[STDIN]), message(STDIN, b"late")],
                awaited: "1:in 1:. ",
                kubelet: vec![
                    (3, "out", false),
                    (5, "err", false),
                    (3, "", true),
                    (5, "", true),
                    (7, success, true),
                ],
                has_sent_status: format!("1: 1:out 2:err 3:{success} 1000"),
            },
            Case {
                streams: TERMINAL,
                client: vec![message(RESIZE, b"{}"), message(STDERR, b"?"), message(CLOSE, &[STDOUT])],
                awaited: "9:{} ",
                kubelet: vec![(3, "$ ", false), (1, "?", false), (99, "?", false), (7, success, false)],
                has_sent_status: format!("1: 1:$  3:{success} 1000"),
            },
            Case {
                streams: Streams::default(),
                client: vec![message(STDIN, b"nobody asked")],
                awaited: "",
                kubelet: vec![],
                has_sent_status: format!("3: 3:{lost} 1000"),
            },
        ];
        for case in table {
            converse(case).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn protocol_violations_get_an_error() {
        let table = [
            (message(9, b"?"), "1002 unknown channel"),
            (message(CLOSE, &[9]), "1002 unknown channel"),
            (message(CLOSE, &[0, 1]), "1002 a close message must name exactly one channel"),
            (vec![0x82, 1, 0], "1002 client frame is not masked"),
            (vec![0x88, 0x80, 0, 0, 0, 0], "1000"),
        ];
        for (sent, wanted) in table {
            let (mut client, of_client) = tokio::io::duplex(1 << 16);
            let (mut kubelet, of_kubelet) = tokio::io::duplex(1 << 16);
            let node = async {
                let replies = [1, 3, 5, 7].map(|stream| [0x80, 3, 0, 2, 0, 0, 0, 4, 0, 0, 0, stream]);
                kubelet.write_all(replies.as_flattened()).await.expect("taken");
                let received = all(kubelet).await;
                assert!(
                    received.starts_with(&[0x80, 3, 0, 1]) && received.ends_with(&[0, 0, 0, 0xff, 0xff]),
                    "no input"
                );
            };
            let user = async {
                client.write_all(&sent).await.expect("input");
                has_sent_status(&all(client).await)
            };
            let carrying = relay(Box::new(of_client), Box::new(of_kubelet), ALL);
            let ((), (), has_sent_status) = tokio::join!(carrying, node, user);
            assert_eq!(has_sent_status, format!("1: {wanted}"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_kubelet_that_reads_nothing_times_out() {
        let (client, of_client) = tokio::io::duplex(1 << 16);
        let (_kubelet, of_kubelet) = tokio::io::duplex(1 << 16);
        let carrying = relay(Box::new(of_client), Box::new(of_kubelet), ALL);
        let ((), has_sent_status) = tokio::join!(carrying, async { has_sent_status(&all(client).await) });
        assert!(
            has_sent_status.contains("timed out waiting for the kubelet to accept the streams"),
            "{has_sent_status}"
        );
    }
}
