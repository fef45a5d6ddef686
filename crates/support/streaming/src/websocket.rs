//! The server side of WebSocket (RFC 6455): the handshake, and frames in both directions.
//!
//! tungstenite reads and writes the frames' headers. Its connection is not used: it holds each message whole, and rejects
//! text that is not UTF-8, which upstream passes on. Here messages are streamed, so they need no size limit. No extension
//! is negotiated.

use std::io::{self, Cursor};
use std::time::Duration;

use api_machinery::status::ApiError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::StreamExt;
use http::header::{HeaderMap, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION};
use http::{HeaderValue, Method};
use ring::digest;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio_util::codec::{Decoder, FramedRead};
use transport::stream::Stream;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

use crate::error::FrameError;

/// The GUID that RFC 6455 appends to the client's key.
const ACCEPT_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// How long a client may take to disconnect after the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The payload limit of control frames.
const MAX_CONTROL_BYTES: u64 = 125;

/// The `Sec-WebSocket-Accept` value for a request. Fails if it is not a valid handshake.
pub fn accept(method: &Method, headers: &HeaderMap) -> Result<HeaderValue, ApiError> {
    if method != Method::GET {
        return Err(ApiError::bad_request("a WebSocket handshake must use GET"));
    }
    if headers.get(SEC_WEBSOCKET_VERSION).is_none_or(|version| version != "13") {
        return Err(ApiError::bad_request("Sec-WebSocket-Version must be 13"));
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).unwrap_or_default();
    if !STANDARD.decode(key).is_ok_and(|key| key.len() == 16) {
        return Err(ApiError::bad_request("Sec-WebSocket-Key must be 16 bytes in base64"));
    }

    // RFC 6455 requires SHA-1; it has no security role here.
    let digest = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, &[key, ACCEPT_GUID].concat());
    HeaderValue::from_bytes(STANDARD.encode(digest).as_bytes()).map_err(ApiError::internal)
}

/// A frame, or a part of one, from the client.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// The bytes of a message that have arrived so far; never empty.
    Part {
        /// Whether the message begins with them.
        first: bool,
        /// The bytes.
        bytes: BytesMut,
    },
    /// To be sent back.
    Ping(Bytes),
    /// The client sent a close frame.
    Close,
}

/// Reads the frames of a client.
#[derive(Debug, Default)]
pub struct Frames {
    /// The remaining length and the mask of the current frame.
    rest: u64,
    mask: [u8; 4],
    /// Whether nothing of the message has been handed on.
    first: bool,
    /// Whether the message continues in another frame.
    unfinished: bool,
}

/// The valid header of a client's frame.
struct ClientHeader {
    is_final: bool,
    opcode: OpCode,
    mask: [u8; 4],
    header_bytes: usize,
    payload_bytes: u64,
}

/// `None` if the header is incomplete.
fn read_header(source: &[u8]) -> Result<Option<ClientHeader>, FrameError> {
    let mut cursor = Cursor::new(source);
    // Reading from memory fails for nothing else.
    let parsed = FrameHeader::parse(&mut cursor).map_err(|_| FrameError::Broken("unknown opcode"))?;
    let Some((FrameHeader { is_final, rsv1, rsv2, rsv3, opcode, mask }, payload_bytes)) = parsed else {
        return Ok(None);
    };

    if rsv1 || rsv2 || rsv3 {
        return Err(FrameError::Broken("frame uses an extension that was not negotiated"));
    }
    let mask = mask.ok_or(FrameError::Broken("client frame is not masked"))?;
    if payload_bytes > i64::MAX as u64 {
        return Err(FrameError::Broken("invalid frame length"));
    }
    if matches!(opcode, OpCode::Control(_)) && (!is_final || payload_bytes > MAX_CONTROL_BYTES) {
        return Err(FrameError::Broken("control frame is too long or fragmented"));
    }

    Ok(Some(ClientHeader { is_final, opcode, mask, header_bytes: cursor.position() as usize, payload_bytes }))
}

fn unmask(bytes: &mut [u8], mask: [u8; 4]) {
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte ^= mask[at % 4];
    }
}

impl Frames {
    /// The available payload of the current frame.
    fn take_payload(&mut self, source: &mut BytesMut) -> Option<Received> {
        if source.is_empty() {
            return None;
        }

        let length = usize::try_from(self.rest).map_or(source.len(), |rest| rest.min(source.len()));
        let mut bytes = source.split_to(length);
        unmask(&mut bytes, self.mask);
        self.mask.rotate_left(length % 4);
        self.rest -= length as u64;
        Some(Received::Part { first: std::mem::take(&mut self.first), bytes })
    }

    fn begin_data_frame(&mut self, header: &ClientHeader) -> Result<(), FrameError> {
        let is_continuation = header.opcode == OpCode::Data(Data::Continue);
        if is_continuation != self.unfinished {
            return Err(FrameError::Broken("invalid sequence of message fragments"));
        }

        self.first |= !is_continuation;
        self.rest = header.payload_bytes;
        self.mask = header.mask;
        self.unfinished = !header.is_final;
        Ok(())
    }
}

impl Decoder for Frames {
    type Item = Received;
    type Error = FrameError;

    fn decode(&mut self, source: &mut BytesMut) -> Result<Option<Received>, FrameError> {
        loop {
            if self.rest > 0 {
                return Ok(self.take_payload(source));
            }

            let Some(header) = read_header(source)? else { return Ok(None) };
            let OpCode::Control(control) = header.opcode else {
                self.begin_data_frame(&header)?;
                source.advance(header.header_bytes);
                continue;
            };

            let length = header.payload_bytes as usize;
            if source.len() < header.header_bytes + length {
                return Ok(None);
            }
            source.advance(header.header_bytes);
            let mut payload = source.split_to(length);
            unmask(&mut payload, header.mask);
            match control {
                Control::Close => return Ok(Some(Received::Close)),
                Control::Ping => return Ok(Some(Received::Ping(payload.freeze()))),
                Control::Pong | Control::Reserved(_) => {}
            }
        }
    }
}

fn put_frame(opcode: OpCode, payload: &[&[u8]], into: &mut BytesMut) -> io::Result<()> {
    let length = payload.iter().map(|piece| piece.len()).sum::<usize>();
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    into.reserve(header.len(length as u64) + length);

    header.format(length as u64, &mut into.writer()).map_err(io::Error::other)?;
    for piece in payload {
        into.put_slice(piece);
    }
    Ok(())
}

/// The receiving half of a WebSocket.
pub struct Receiver {
    frames: FramedRead<ReadHalf<Stream>, Frames>,
    pings: watch::Sender<Bytes>,
}

/// The sending half of a WebSocket. Cancel safe: the rest of an interrupted frame is sent before the next one.
pub struct Sender {
    to: WriteHalf<Stream>,
    unsent: BytesMut,
    pings: watch::Receiver<Bytes>,
}

/// Both directions of an upgraded connection.
pub fn split(client: Stream) -> (Receiver, Sender) {
    let (from, to) = tokio::io::split(client);
    let (pings, pinged) = watch::channel(Bytes::new());
    let receiver = Receiver { frames: FramedRead::new(from, Frames::default()), pings };
    (receiver, Sender { to, unsent: BytesMut::new(), pings: pinged })
}

impl Receiver {
    /// The next bytes of a message, and whether they are its first; `None` once the client has closed.
    pub async fn next(&mut self) -> Result<Option<(bool, BytesMut)>, FrameError> {
        loop {
            match self.frames.next().await.transpose()? {
                Some(Received::Part { first, bytes }) => return Ok(Some((first, bytes))),
                // Only the sender can reply. Of several pings the last one counts.
                Some(Received::Ping(ping)) => {
                    self.pings.send_replace(ping);
                }
                Some(Received::Close) | None => return Ok(None),
            }
        }
    }
}

impl Sender {
    async fn send_frame(&mut self, opcode: OpCode, payload: &[&[u8]]) -> io::Result<()> {
        put_frame(opcode, payload, &mut self.unsent)?;
        self.to.write_all_buf(&mut self.unsent).await?;
        self.to.flush().await
    }

    /// Sends a message that consists of these pieces.
    pub async fn send(&mut self, pieces: &[&[u8]]) -> io::Result<()> {
        self.send_frame(OpCode::Data(Data::Binary), pieces).await
    }

    /// Sends a text message, which must be UTF-8.
    pub async fn send_text(&mut self, text: &[u8]) -> io::Result<()> {
        self.send_frame(OpCode::Data(Data::Text), &[text]).await
    }

    /// Waits for a ping, which needs a pong.
    pub async fn next_ping(&mut self) -> Bytes {
        match self.pings.changed().await {
            Ok(()) => self.pings.borrow_and_update().clone(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Sends a ping. The client's pong is ignored.
    pub async fn ping(&mut self) -> io::Result<()> {
        self.send_frame(OpCode::Control(Control::Ping), &[]).await
    }

    /// Sends a pong.
    pub async fn pong(&mut self, ping: &[u8]) -> io::Result<()> {
        self.send_frame(OpCode::Control(Control::Pong), &[ping]).await
    }
}

/// Sends a close frame with the reason, and gives the client time to read it.
pub async fn close(from: Receiver, mut to: Sender, ended: Result<(), FrameError>) {
    tracing::debug!(error = ended.as_ref().err().map(tracing::field::display), "WebSocket closed");
    let (code, why) = match ended {
        Ok(()) => (CloseCode::Normal, ""),
        Err(FrameError::Broken(why)) => (CloseCode::Protocol, why),
        Err(FrameError::Io(_)) => return,
    };

    let closing = async {
        to.send_frame(OpCode::Control(Control::Close), &[&u16::from(code).to_be_bytes(), why.as_bytes()])
            .await?;
        to.to.shutdown().await?;
        // With bytes unread the connection would be reset, and the client might lose what it has not read itself.
        tokio::io::copy(&mut from.frames.into_inner(), &mut tokio::io::sink()).await
    };
    let closed = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
    tracing::trace!(timed_out = closed.is_err(), "client disconnected");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The decoded frames, which must be the same whether the bytes arrive together or one by one. `|` starts a message.
    fn read(bytes: &[u8]) -> String {
        let output = |size: usize| {
            let mut frames = Frames::default();
            let mut source = BytesMut::new();
            let mut output = String::new();
            for piece in bytes.chunks(size) {
                source.extend_from_slice(piece);
                loop {
                    match frames.decode(&mut source) {
                        Ok(None) => break,
                        Ok(Some(Received::Part { first, bytes })) => {
                            output.push_str(if first { "|" } else { "" });
                            output.push_str(&String::from_utf8_lossy(&bytes));
                        }
                        Ok(Some(Received::Ping(ping))) => output.push_str(&format!("<ping {ping:?}>")),
                        Ok(Some(Received::Close)) => output.push_str("<close>"),
                        Err(error) => return format!("{output}<{error}>"),
                    }
                }
            }
            output
        };
        let whole = output(bytes.len());
        assert_eq!(whole, output(1), "it does not matter how bytes arrive");
        whole
    }

    /// A frame with its payload masked.
    fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
        let mut masked = payload.to_vec();
        unmask(&mut masked, [1, 2, 3, 4]);
        [&[first, 0x80 | payload.len() as u8, 1, 2, 3, 4][..], &masked].concat()
    }

    #[test]
    fn frames_of_clients() {
        let long = [&[0x82, 0xfe, 0, 126, 0, 0, 0, 0][..], &[b'x'; 126]].concat();
        let within = "invalid sequence of message fragments";
        let control = "control frame is too long or fragmented";
        let table: [(Vec<u8>, String); 17] = [
            (frame(0x82, b"hello"), "|hello".into()),
            (frame(0x81, b"text"), "|text".into()),
            (long, format!("|{}", "x".repeat(126))),
            (
                [frame(0x02, b"he"), frame(0x89, b"?"), frame(0x80, b"llo")].concat(),
                "|he<ping b\"?\">llo".into(),
            ),
            ([frame(0x02, b""), frame(0x80, b"late"), frame(0x82, b"next")].concat(), "|late|next".into()),
            ([frame(0x82, b""), frame(0x8a, b"pong"), frame(0x88, b"\x03\xe8")].concat(), "<close>".into()),
            (vec![0x82], String::new()),
            (vec![0x82, 0xff, 0, 0], String::new()),
            (frame(0x80, b"?"), format!("<{within}>")),
            ([frame(0x02, b"a"), frame(0x82, b"b")].concat(), format!("|a<{within}>")),
            (vec![0x82, 0x01, b'a'], "<client frame is not masked>".into()),
            (frame(0xc2, b"a"), "<frame uses an extension that was not negotiated>".into()),
            (frame(0x83, b"a"), "<unknown opcode>".into()),
            (frame(0x8b, b"a"), "<unknown opcode>".into()),
            (frame(0x09, b"a"), format!("<{control}>")),
            (vec![0x89, 0xfe, 0, 126, 1, 2, 3, 4], format!("<{control}>")),
            (vec![0x82, 0xff, 0x80, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4], "<invalid frame length>".into()),
        ];
        for (bytes, wanted) in table {
            assert_eq!(read(&bytes), wanted, "{bytes:x?}");
        }
    }

    #[test]
    fn frames_for_clients() {
        let table = [(0, &[0x82, 0][..]), (125, &[0x82, 125]), (126, &[0x82, 126, 0, 126])];
        let longer =
            [(0xffff, &[0x82, 126, 0xff, 0xff][..]), (0x1_0000, &[0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0])];
        for (length, head) in table.into_iter().chain(longer) {
            let mut frame = BytesMut::new();
            put_frame(OpCode::Data(Data::Binary), &[&vec![7; length]], &mut frame).unwrap();
            assert_eq!((&frame[..head.len()], frame.len()), (head, head.len() + length));
        }
    }

    #[test]
    fn handshakes() {
        let table = [
            (Method::GET, "13", "dGhlIHNhbXBsZSBub25jZQ==", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="),
            (Method::POST, "13", "dGhlIHNhbXBsZSBub25jZQ==", "a WebSocket handshake must use GET"),
            (Method::GET, "8", "dGhlIHNhbXBsZSBub25jZQ==", "Sec-WebSocket-Version must be 13"),
            (Method::GET, "13", "c2hvcnQ=", "Sec-WebSocket-Key must be 16 bytes in base64"),
            (Method::GET, "13", "?", "Sec-WebSocket-Key must be 16 bytes in base64"),
        ];
        for (method, version, key, wanted) in table {
            let mut headers = HeaderMap::new();
            headers.insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static(version));
            headers.insert(SEC_WEBSOCKET_KEY, HeaderValue::from_static(key));
            let output = match accept(&method, &headers) {
                Ok(accepted) => accepted.to_str().expect("text").to_owned(),
                Err(error) => error.message().to_owned(),
            };
            assert_eq!(output, wanted);
        }
    }
}
