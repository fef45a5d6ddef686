//! SPDY/3.1, as far as Kubernetes needs it: opening streams and exchanging data.
//!
//! Header blocks are not inflated here: only a server needs them. There is no flow control: Kubernetes' SPDY library has
//! none, and TCP provides backpressure.

use bytes::{Buf, BufMut, BytesMut};
use tokio_util::codec::Decoder;

use crate::error::FrameError;

const VERSION: u16 = 0x8003;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const HEADERS: u16 = 8;
/// The status of a reset for a stream that was not accepted.
const REFUSED_STREAM: u32 = 3;
/// What precedes the header block of `SYN_STREAM`: two stream IDs, a priority and a slot.
const SYN_STREAM_FIELDS: usize = 10;
/// The flag of the last frame of a stream's direction.
const FIN: u8 = 1;
pub(crate) const HEAD: usize = 8;
/// The limit on control frames. Data frames are streamed and have none.
const MAX_CONTROL_BYTES: usize = 64 << 10;

/// A frame from the peer.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    /// The client opens a stream.
    Open {
        /// The stream.
        stream: u32,
        /// The next part of the connection's zlib stream of header blocks.
        headers: BytesMut,
        /// Whether the client will send nothing on it.
        last: bool,
    },
    /// The server accepted a stream, which may now be written to.
    Reply(u32),
    /// The bytes of a stream that have arrived so far.
    Data {
        /// The stream.
        stream: u32,
        /// The payload; empty if the frame only closes the stream.
        bytes: BytesMut,
        /// Whether no more will come.
        last: bool,
    },
    /// The peer reset a stream.
    Reset(u32),
    /// To be sent back.
    Ping(u32),
}

/// What precedes a frame's payload.
pub(crate) struct Head {
    /// A data frame's stream ID, or a control frame's version and type.
    leading: [u8; 4],
    flags: u8,
    pub length: usize,
}

impl Head {
    pub fn peek(source: &[u8]) -> Option<Head> {
        let &[a, b, c, d, flags, lengths @ ..] = source.first_chunk::<HEAD>()?;
        let length = lengths.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
        Some(Head { leading: [a, b, c, d], flags, length })
    }

    pub fn is_data(&self) -> bool {
        self.leading[0] & 0x80 == 0
    }

    pub fn is_last(&self) -> bool {
        self.flags & FIN != 0
    }
}

/// Reads frames, by default those of a server.
#[derive(Debug, Default)]
pub struct Frames {
    data: Option<Data>,
    peer_is_client: bool,
}

/// A data frame whose payload is being streamed.
#[derive(Debug)]
struct Data {
    stream: u32,
    rest: usize,
    last: bool,
}

impl Frames {
    /// Reads the frames of a client.
    pub fn of_client() -> Self {
        Self { data: None, peer_is_client: true }
    }

    /// The available payload of the current frame.
    fn take_payload(&mut self, source: &mut BytesMut) -> Option<Frame> {
        let Data { stream, rest, last } = self.data.take()?;
        let bytes = source.split_to(rest.min(source.len()));
        let rest = rest - bytes.len();
        if rest > 0 {
            self.data = Some(Data { stream, rest, last });
        }

        let last = last && rest == 0;
        if bytes.is_empty() && !last {
            return None;
        }
        Some(Frame::Data { stream, bytes, last })
    }

    /// `None` for a frame that is ignored: SETTINGS, WINDOW_UPDATE, GOAWAY and a server's HEADERS.
    fn decode_control(&self, kind: u16, flags: u8, body: &[u8]) -> Result<Option<Frame>, FrameError> {
        let frame = match kind {
            SYN_STREAM if self.peer_is_client => {
                let headers = body.get(SYN_STREAM_FIELDS..).ok_or(FrameError::Broken("truncated frame"))?;
                Frame::Open { stream: leading_id(body)?, headers: headers.into(), last: flags & FIN != 0 }
            }
            // Skipping a header block would corrupt those that follow.
            SYN_REPLY | HEADERS if self.peer_is_client => {
                return Err(FrameError::Broken("unexpected header block"));
            }
            SYN_STREAM => return Err(FrameError::Broken("the server tried to open a stream")),
            SYN_REPLY => Frame::Reply(leading_id(body)?),
            RST_STREAM => Frame::Reset(leading_id(body)?),
            PING => Frame::Ping(leading_id(body)?),
            _ => return Ok(None),
        };
        Ok(Some(frame))
    }
}

/// The first number of a frame's body.
fn leading_id(body: &[u8]) -> Result<u32, FrameError> {
    let bytes = body.first_chunk().ok_or(FrameError::Broken("truncated frame"))?;
    Ok(u32::from_be_bytes(*bytes) & 0x7fff_ffff)
}

impl Decoder for Frames {
    type Item = Frame;
    type Error = FrameError;

    fn decode(&mut self, source: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(frame) = self.take_payload(source) {
                return Ok(Some(frame));
            }
            if self.data.is_some() {
                return Ok(None);
            }

            let Some(head) = Head::peek(source) else { return Ok(None) };
            let Head { leading: [a, b, c, d], flags, length } = head;
            if head.is_data() {
                source.advance(HEAD);
                let stream = u32::from_be_bytes(head.leading);
                self.data = Some(Data { stream, rest: length, last: head.is_last() });
                continue;
            }

            if u16::from_be_bytes([a, b]) != VERSION {
                return Err(FrameError::Broken("unsupported SPDY version"));
            }
            if length > MAX_CONTROL_BYTES {
                return Err(FrameError::Broken("control frame too long"));
            }
            if source.len() < HEAD + length {
                return Ok(None);
            }

            source.advance(HEAD);
            let body = source.split_to(length);
            if let Some(frame) = self.decode_control(u16::from_be_bytes([c, d]), flags, &body)? {
                return Ok(Some(frame));
            }
        }
    }
}

fn put_head(kind: u16, flags: u8, length: usize, into: &mut BytesMut) {
    into.put_u16(VERSION);
    into.put_u16(kind);
    into.put_u32(u32::from(flags) << 24 | length as u32);
}

/// Opens streams on a connection that has none yet. The names and values of their headers alternate.
pub fn put_streams<'a, const WORDS: usize>(
    streams: impl Iterator<Item = (u32, [&'a str; WORDS])>,
    into: &mut BytesMut,
) {
    for (at, (stream, header)) in streams.enumerate() {
        let mut block = BytesMut::new();
        block.put_u32(WORDS as u32 / 2);
        for word in header {
            block.put_u32(word.len() as u32);
            block.put_slice(word.as_bytes());
        }
        let block = store_header_block(&block, at == 0);

        put_head(SYN_STREAM, 0, SYN_STREAM_FIELDS + block.len(), into);
        into.put_u32(stream);
        into.put_bytes(0, 6);
        into.put_slice(&block);
    }
}

/// All header blocks of a connection form one zlib stream. Each is stored uncompressed and followed by an empty block,
/// which makes the reader flush.
fn store_header_block(block: &[u8], is_first: bool) -> BytesMut {
    let mut stored = BytesMut::new();
    if is_first {
        stored.put_slice(&[0x78, 0x01]);
    }

    let length = block.len() as u16;
    stored.put_u8(0);
    stored.put_u16_le(length);
    stored.put_u16_le(!length);
    stored.put_slice(block);
    stored.put_slice(&[0, 0, 0, 0xff, 0xff]);
    stored
}

/// Accepts a stream, without headers. `is_first` is true for the first reply on a connection.
pub fn put_reply(stream: u32, is_first: bool, into: &mut BytesMut) {
    let block = store_header_block(&0_u32.to_be_bytes(), is_first);
    put_head(SYN_REPLY, 0, 4 + block.len(), into);
    into.put_u32(stream);
    into.put_slice(&block);
}

/// Refuses a stream.
pub fn put_refusal(stream: u32, into: &mut BytesMut) {
    put_head(RST_STREAM, 0, 8, into);
    into.put_u32(stream);
    into.put_u32(REFUSED_STREAM);
}

/// Bytes of a stream, and whether they are the last.
pub fn put_data(stream: u32, bytes: &[u8], last: bool, into: &mut BytesMut) {
    debug_assert!(bytes.len() < 1 << 24, "frames are shorter than the length limit");
    into.put_u32(stream);
    into.put_u32(u32::from(last) << 24 | bytes.len() as u32);
    into.put_slice(bytes);
}

/// Sends a ping, or replies to one. A client's pings have odd IDs, and a server's even ones.
pub fn put_ping(id: u32, into: &mut BytesMut) {
    put_head(PING, 0, 4, into);
    into.put_u32(id);
}

#[cfg(test)]
mod tests {
    use flate2::{Decompress, FlushDecompress};

    use super::*;

    /// The decoded frames, which must be the same whether the bytes arrive together or one by one.
    fn read(bytes: &[u8]) -> String {
        let output = |size: usize| {
            let mut frames = Frames::default();
            let mut source = BytesMut::new();
            let mut output = String::new();
            let mut of = None;
            for piece in bytes.chunks(size) {
                source.extend_from_slice(piece);
                loop {
                    match frames.decode(&mut source) {
                        Ok(None) => break,
                        Ok(Some(Frame::Data { stream, bytes, last })) => {
                            if of.replace(stream) != Some(stream) {
                                output.push_str(&format!("|{stream}:"));
                            }
                            output.push_str(&String::from_utf8_lossy(&bytes));
                            output.push_str(if last { "." } else { "" });
                        }
                        Ok(Some(other)) => {
                            of = None;
                            output.push_str(&format!("|{other:?}"));
                        }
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

    #[test]
    fn frames_of_kubelets() {
        let control = |kind: u8, body: &[u8]| [&[0x80, 3, 0, kind, 0, 0, 0, body.len() as u8], body].concat();
        let data = |stream: u8, last: bool, bytes: &[u8]| {
            let mut frame = BytesMut::new();
            put_data(stream.into(), bytes, last, &mut frame);
            frame.to_vec()
        };
        let table: [(Vec<u8>, &str); 12] = [
            (data(3, false, b"out"), "|3:out"),
            ([data(3, false, b""), data(3, false, b"out"), data(3, true, b"")].concat(), "|3:out."),
            ([data(3, true, b"out"), data(5, true, b"err")].concat(), "|3:out.|5:err."),
            (control(2, &[0, 0, 0, 7, 1, 2, 3]), "|Reply(7)"),
            (control(3, &[0, 0, 0, 7, 0, 0, 0, 5]), "|Reset(7)"),
            ([control(4, &[]), control(9, &[0; 8]), control(7, &[0; 8])].concat(), ""),
            ([control(6, &[0, 0, 0, 2]), data(1, false, b"a")].concat(), "|Ping(2)|1:a"),
            (data(3, false, b"out")[..7].to_vec(), ""),
            (control(1, &[0; 10]), "<the server tried to open a stream>"),
            (control(3, &[0, 0]), "<truncated frame>"),
            (vec![0x80, 2, 0, 6, 0, 0, 0, 4, 0, 0, 0, 2], "<unsupported SPDY version>"),
            (vec![0x80, 3, 0, 2, 0, 1, 0, 1], "<control frame too long>"),
        ];
        for (bytes, wanted) in table {
            assert_eq!(read(&bytes), wanted, "{bytes:x?}");
        }
    }

    #[test]
    fn any_zlib_reads_the_headers() {
        let mut sent = BytesMut::new();
        put_streams([(1, ["streamtype", "stdin"]), (7, ["streamtype", "error"])].into_iter(), &mut sent);
        let mut zlib = Decompress::new(true);
        for (stream, kind) in [(1, "stdin"), (7, "error")] {
            assert_eq!(sent.get_u32(), 0x8003_0001);
            let mut frame = sent
                .split_to(sent.first_chunk().map_or(0, |length| u32::from_be_bytes(*length)) as usize + 4);
            assert_eq!((frame.get_u32() as usize, frame.get_u32()), (frame.len() + 4, stream));
            frame.advance(6);
            let mut block = Vec::with_capacity(100);
            zlib.decompress_vec(&frame, &mut block, FlushDecompress::Sync).expect("a zlib stream");
            let wanted =
                [&[0, 0, 0, 1, 0, 0, 0, 10][..], b"streamtype", &[0, 0, 0, 5], kind.as_bytes()].concat();
            assert_eq!(block, wanted);
        }
        assert!(sent.is_empty());
    }
}
