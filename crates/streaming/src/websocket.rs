//! WebSocket as a server speaks it (RFC 6455): the handshake, and frames in both directions.
//!
//! Messages are not put together: what has come of one is handed on, so none is too long. Text is taken for bytes, and no
//! extension is ever agreed on.

use std::io;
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

use crate::connection::{FrameError, Stream};

/// What a server adds to a client's key, to show that it knows the protocol.
const SALT: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// How long a client may take to hang up when all is said.
const LINGER: Duration = Duration::from_secs(10);

const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
/// The most that a frame of the last three carries.
const CONTROL_BYTES: u64 = 125;

/// Why a conversation is over.
const NORMAL: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;

/// The answer to a client's key.
///
/// # Errors
/// The request is no handshake.
pub fn accept(method: &Method, headers: &HeaderMap) -> Result<HeaderValue, ApiError> {
    if method != Method::GET {
        return Err(ApiError::bad_request("a WebSocket begins with GET"));
    }
    if headers.get(SEC_WEBSOCKET_VERSION).is_none_or(|version| version != "13") {
        return Err(ApiError::bad_request("Sec-WebSocket-Version must be 13"));
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).unwrap_or_default();
    if STANDARD.decode(key).map_or(0, |key| key.len()) != 16 {
        return Err(ApiError::bad_request("Sec-WebSocket-Key must be 16 bytes in base64"));
    }
    // The protocol has it so; nothing is kept safe by it.
    let digest = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, &[key, SALT].concat());
    HeaderValue::from_str(&STANDARD.encode(digest)).map_err(ApiError::internal)
}

/// What a client sends.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// Bytes of a message, as many as are there; never none.
    Part {
        /// Whether the message begins with them.
        first: bool,
        /// The bytes.
        bytes: BytesMut,
    },
    /// To be sent back.
    Ping(Bytes),
    /// The client has nothing more to say.
    Close,
}

/// Reads the frames of a client.
#[derive(Debug, Default)]
pub struct Frames {
    /// How much is to come of the frame whose bytes are handed on now, and what they are masked with.
    rest: u64,
    mask: [u8; 4],
    /// Whether nothing of the message has been handed on.
    first: bool,
    /// Whether the message goes on with another frame.
    unfinished: bool,
}

/// The beginning of a frame.
struct Head {
    last: bool,
    code: u8,
    length: u64,
    mask: [u8; 4],
    /// Its own length.
    bytes: usize,
}

impl Head {
    /// `None` if not all of it is there.
    fn read(source: &[u8]) -> Result<Option<Head>, FrameError> {
        let [first, second, rest @ ..] = source else { return Ok(None) };
        let (last, code) = (first & 0x80 != 0, first & 0x0f);
        if first & 0x70 != 0 {
            return Err(FrameError::Broken("a frame makes use of an extension that was not agreed on"));
        }
        if second & 0x80 == 0 {
            return Err(FrameError::Broken("a client's frame is not masked"));
        }
        let lengths = match second & 0x7f {
            126 => rest.split_first_chunk().map(|(bytes, rest)| (u16::from_be_bytes(*bytes).into(), rest)),
            127 => rest.split_first_chunk().map(|(bytes, rest)| (u64::from_be_bytes(*bytes), rest)),
            short => Some((short.into(), rest)),
        };
        let Some((length, rest)) = lengths else { return Ok(None) };
        if length > i64::MAX as u64 {
            return Err(FrameError::Broken("a frame is longer than any may be"));
        }
        if code >= CLOSE && (!last || length > CONTROL_BYTES) {
            return Err(FrameError::Broken("a control frame is too long or in pieces"));
        }
        let Some((mask, rest)) = rest.split_first_chunk() else { return Ok(None) };
        Ok(Some(Head { last, code, length, mask: *mask, bytes: source.len() - rest.len() }))
    }
}

fn unmask(bytes: &mut [u8], mask: [u8; 4]) {
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte ^= mask[at % 4];
    }
}

impl Frames {
    /// What is there of the frame that has begun.
    fn part(&mut self, source: &mut BytesMut) -> Option<Received> {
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

    /// A frame of a message begins.
    fn begin(&mut self, head: &Head) -> Result<(), FrameError> {
        match (head.code, self.unfinished) {
            (CONTINUATION, true) => {}
            (TEXT | BINARY, false) => self.first = true,
            (CONTINUATION | TEXT | BINARY, _) => {
                return Err(FrameError::Broken("a message begins within another, or goes on without one"));
            }
            _ => return Err(FrameError::Broken("a frame is of an unknown kind")),
        }
        (self.rest, self.mask, self.unfinished) = (head.length, head.mask, !head.last);
        Ok(())
    }
}

impl Decoder for Frames {
    type Item = Received;
    type Error = FrameError;

    fn decode(&mut self, source: &mut BytesMut) -> Result<Option<Received>, FrameError> {
        loop {
            if self.rest > 0 {
                return Ok(self.part(source));
            }
            let Some(head) = Head::read(source)? else { return Ok(None) };
            if !matches!(head.code, CLOSE | PING | PONG) {
                self.begin(&head)?;
                source.advance(head.bytes);
                continue;
            }
            let length = head.length as usize;
            if source.len() < head.bytes + length {
                return Ok(None);
            }
            source.advance(head.bytes);
            let mut payload = source.split_to(length);
            unmask(&mut payload, head.mask);
            match head.code {
                CLOSE => return Ok(Some(Received::Close)),
                PING => return Ok(Some(Received::Ping(payload.freeze()))),
                _ => {}
            }
        }
    }
}

/// Writes one frame, which is a whole message.
fn put(code: u8, payload: &[&[u8]], into: &mut BytesMut) {
    let length = payload.iter().map(|piece| piece.len()).sum::<usize>();
    into.reserve(length + 10);
    into.put_u8(0x80 | code);
    match length {
        0..126 => into.put_u8(length as u8),
        126..0x1_0000 => {
            into.put_u8(126);
            into.put_u16(length as u16);
        }
        _ => {
            into.put_u8(127);
            into.put_u64(length as u64);
        }
    }
    for piece in payload {
        into.put_slice(piece);
    }
}

/// What comes from a client.
pub struct Receiver {
    frames: FramedRead<ReadHalf<Stream>, Frames>,
    pings: watch::Sender<Bytes>,
}

/// What goes to a client. Whoever goes away while something is sent does no harm: the rest is sent before anything else.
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
    /// The next bytes of a message, and whether it begins with them; `None` when the client has ended.
    pub async fn next(&mut self) -> Result<Option<(bool, BytesMut)>, FrameError> {
        loop {
            match self.frames.next().await.transpose()? {
                Some(Received::Part { first, bytes }) => return Ok(Some((first, bytes))),
                // Only who writes can answer. Of several pings the last one counts.
                Some(Received::Ping(ping)) => drop(self.pings.send_replace(ping)),
                Some(Received::Close) | None => return Ok(None),
            }
        }
    }
}

impl Sender {
    async fn put(&mut self, code: u8, payload: &[&[u8]]) -> io::Result<()> {
        put(code, payload, &mut self.unsent);
        self.to.write_all_buf(&mut self.unsent).await?;
        self.to.flush().await
    }

    /// Sends a message that consists of these pieces.
    pub async fn send(&mut self, pieces: &[&[u8]]) -> io::Result<()> {
        self.put(BINARY, pieces).await
    }

    /// Sends a text message, which must be UTF-8.
    pub async fn send_text(&mut self, text: &[u8]) -> io::Result<()> {
        self.put(TEXT, &[text]).await
    }

    /// Waits for a ping, which is to be answered.
    pub async fn pinged(&mut self) -> Bytes {
        match self.pings.changed().await {
            Ok(()) => self.pings.borrow_and_update().clone(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Answers a ping.
    pub async fn pong(&mut self, ping: &[u8]) -> io::Result<()> {
        self.put(PONG, &[ping]).await
    }
}

/// Ends a conversation: says why, and leaves the client the time to read it.
pub async fn close(from: Receiver, mut to: Sender, ended: Result<(), FrameError>) {
    tracing::debug!(?ended, "a WebSocket has ended");
    let (code, why) = match ended {
        Ok(()) => (NORMAL, ""),
        Err(FrameError::Broken(why)) => (PROTOCOL_ERROR, why),
        Err(FrameError::Io(_)) => return,
    };
    let closing = async {
        to.put(CLOSE, &[&code.to_be_bytes(), why.as_bytes()]).await?;
        to.to.shutdown().await?;
        // With bytes unread the connection would be reset, and the client might lose what it has not read itself.
        tokio::io::copy(&mut from.frames.into_inner(), &mut tokio::io::sink()).await
    };
    let closed = tokio::time::timeout(LINGER, closing).await;
    tracing::trace!(?closed, "the client has hung up, or was");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is read of some bytes, whether they come together or one by one. A message begins with a bar.
    fn read(bytes: &[u8]) -> String {
        let said = |size: usize| {
            let (mut frames, mut source, mut said) = (Frames::default(), BytesMut::new(), String::new());
            for piece in bytes.chunks(size) {
                source.extend_from_slice(piece);
                loop {
                    match frames.decode(&mut source) {
                        Ok(None) => break,
                        Ok(Some(Received::Part { first, bytes })) => {
                            said.push_str(if first { "|" } else { "" });
                            said.push_str(&String::from_utf8_lossy(&bytes));
                        }
                        Ok(Some(Received::Ping(ping))) => said.push_str(&format!("<ping {ping:?}>")),
                        Ok(Some(Received::Close)) => said.push_str("<close>"),
                        Err(error) => return format!("{said}<{error}>"),
                    }
                }
            }
            said
        };
        let whole = said(bytes.len());
        assert_eq!(whole, said(1), "it does not matter how bytes arrive");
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
        let within = "a message begins within another, or goes on without one";
        let control = "a control frame is too long or in pieces";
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
            (vec![0x82, 0x01, b'a'], "<a client's frame is not masked>".into()),
            (frame(0xc2, b"a"), "<a frame makes use of an extension that was not agreed on>".into()),
            (frame(0x83, b"a"), "<a frame is of an unknown kind>".into()),
            (frame(0x8b, b"a"), "<a frame is of an unknown kind>".into()),
            (frame(0x09, b"a"), format!("<{control}>")),
            (vec![0x89, 0xfe, 0, 126], format!("<{control}>")),
            (vec![0x82, 0xff, 0x80, 0, 0, 0, 0, 0, 0, 0], "<a frame is longer than any may be>".into()),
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
            put(BINARY, &[&vec![7; length]], &mut frame);
            assert_eq!((&frame[..head.len()], frame.len()), (head, head.len() + length));
        }
    }

    #[test]
    fn handshakes() {
        let table = [
            (Method::GET, "13", "dGhlIHNhbXBsZSBub25jZQ==", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="),
            (Method::POST, "13", "dGhlIHNhbXBsZSBub25jZQ==", "a WebSocket begins with GET"),
            (Method::GET, "8", "dGhlIHNhbXBsZSBub25jZQ==", "Sec-WebSocket-Version must be 13"),
            (Method::GET, "13", "c2hvcnQ=", "Sec-WebSocket-Key must be 16 bytes in base64"),
            (Method::GET, "13", "?", "Sec-WebSocket-Key must be 16 bytes in base64"),
        ];
        for (method, version, key, wanted) in table {
            let mut headers = HeaderMap::new();
            headers.insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static(version));
            headers.insert(SEC_WEBSOCKET_KEY, HeaderValue::from_static(key));
            let said = match accept(&method, &headers) {
                Ok(accepted) => accepted.to_str().expect("text").to_owned(),
                Err(error) => error.message().to_owned(),
            };
            assert_eq!(said, wanted);
        }
    }
}
