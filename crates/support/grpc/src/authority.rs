//! Rewrites `:authority` in incoming HTTP/2 requests. Many clients of a unix socket send its path, which is not a valid
//! authority, and hyper rejects such requests. Header blocks are scanned, not decoded, so their HPACK compression is
//! preserved.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;

const PREFACE_BYTES: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();
const FRAME_HEADER_BYTES: usize = 9;
/// The default `SETTINGS_MAX_FRAME_SIZE`.
const MAX_FRAME_BYTES: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The field's index in HPACK's static table, and its name, literal and Huffman-coded.
const AUTHORITY: usize = 1;
const NAMES: [&[u8]; 2] = [b":authority", &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f]];
/// The replacement value, with its length. It is one letter because the server's dynamic table must not grow larger
/// than the client's copy.
const VALUE: &[u8] = b"\x01u";

/// Wraps a stream so that its requests have a valid authority.
pub(crate) fn with_valid_authority(stream: UnixStream) -> impl AsyncRead + AsyncWrite + Unpin {
    let (read, write) = stream.into_split();
    tokio::io::join(StreamReader::new(FramedRead::new(read, Frames::default())), write)
}

/// Splits a client's half of an HTTP/2 connection into frames, and rewrites the authority.
#[derive(Debug, Default)]
pub struct Frames {
    has_read_preface: bool,
}

impl Decoder for Frames {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, bytes: &mut BytesMut) -> io::Result<Option<Bytes>> {
        if !self.has_read_preface {
            if bytes.len() < PREFACE_BYTES {
                return Ok(None);
            }
            self.has_read_preface = true;
            return Ok(Some(bytes.split_to(PREFACE_BYTES).freeze()));
        }

        let Some(&[a, b, c, kind, flags, ..]) = bytes.first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        if length > MAX_FRAME_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "HTTP/2 frame too large"));
        }
        if bytes.len() < FRAME_HEADER_BYTES + length {
            bytes.reserve(FRAME_HEADER_BYTES + length - bytes.len());
            return Ok(None);
        }

        let frame = bytes.split_to(FRAME_HEADER_BYTES + length).freeze();
        if kind == HEADERS
            && let Some(rewritten) = replace_authority(&frame, flags)
        {
            return Ok(Some(rewritten));
        }
        Ok(Some(frame))
    }
}

/// The HEADERS frame with the authority replaced; `None` if it has none or is malformed, which the server reports.
fn replace_authority(frame: &[u8], flags: u8) -> Option<Bytes> {
    let (head, mut rest) = frame.split_at_checked(FRAME_HEADER_BYTES)?;
    if flags & PADDED != 0 {
        let (padding, payload) = rest.split_first()?;
        rest = payload.get(..payload.len().checked_sub(usize::from(*padding))?)?;
    }
    let (priority, block) = rest.split_at_checked(if flags & PRIORITY == 0 { 0 } else { 5 })?;
    let (begin, end) = find_authority_value(block)?;

    let mut changed = Vec::with_capacity(frame.len());
    changed.extend_from_slice(head);
    changed[4] &= !PADDED;
    changed.extend([priority, &block[..begin], VALUE, &block[end..]].concat());

    let length = u32::try_from(changed.len() - FRAME_HEADER_BYTES).ok()?.to_be_bytes();
    changed[..3].copy_from_slice(&length[1..]);
    Some(changed.into())
}

/// Where in a header block the authority's value is, length included.
fn find_authority_value(block: &[u8]) -> Option<(usize, usize)> {
    let mut rest = block;
    while let Some(&first) = rest.first() {
        // The representations of RFC 7541, section 6.
        let (prefix_bits, has_value) = match first {
            0x80.. => (7, false), // An indexed field.
            0x40.. => (6, true),  // A literal that is added to the dynamic table.
            0x20.. => (5, false), // A new size of that table.
            _ => (4, true),       // Any other literal.
        };
        let index = read_hpack_integer(&mut rest, prefix_bits)?;
        if !has_value {
            continue;
        }

        let is_named = index == 0 && NAMES.contains(&read_hpack_string(&mut rest)?);
        let begin = block.len() - rest.len();
        let old = read_hpack_string(&mut rest)?;
        if is_named || index == AUTHORITY {
            // The replacement would be longer than an empty value.
            if old.is_empty() {
                return None;
            }
            return Some((begin, block.len() - rest.len()));
        }
    }
    None
}

/// Reads an HPACK integer with a prefix of `bits` bits.
fn read_hpack_integer(rest: &mut &[u8], bits: u32) -> Option<usize> {
    let prefix_max = (1_usize << bits) - 1;
    let mut value = usize::from(rest.try_get_u8().ok()?) & prefix_max;
    if value < prefix_max {
        return Some(value);
    }

    for shift in [0, 7, 14] {
        let byte = rest.try_get_u8().ok()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Reads an HPACK string without decoding it.
fn read_hpack_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = read_hpack_integer(rest, 7)?;
    let (text, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(flags: u8, payload: &[&[u8]]) -> Vec<u8> {
        let payload = payload.concat();
        let length = u8::try_from(payload.len()).expect("a short one");
        [&[0, 0, length, HEADERS, flags, 0, 0, 0, 1], payload.as_slice()].concat()
    }

    #[test]
    fn an_authority_is_replaced_however_it_is_written() {
        // Method, scheme and a path, the authority in between, and a field after it.
        let before: &[u8] = b"\x83\x86\x04\x02/a";
        let after: &[u8] = b"\x40\x02te\x08trailers";
        let long = [b"\x41\x7f\x01".as_slice(), &[b'/'; 128]].concat();
        let cases: [(&[u8], &[u8]); 6] = [
            (b"\x41\x06/a.soc", b"\x41\x01u"),
            (b"\x01\x82\x11\x22", b"\x01\x01u"),
            (b"\x11\x03%2F", b"\x11\x01u"),
            (b"\x40\x0a:authority\x03%2F", b"\x40\x0a:authority\x01u"),
            (
                b"\x40\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x03%2F",
                b"\x40\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x01u",
            ),
            (&long, b"\x41\x01u"),
        ];
        for (given, expected) in cases {
            let wanted = frame(4, &[before, expected, after]);
            assert_eq!(
                replace_authority(&frame(4, &[before, given, after]), 4).as_deref(),
                Some(&wanted[..])
            );
        }
        let padded = frame(0x2c, &[b"\x02", b"\0\0\0\0\x10", before, b"\x41\x01/", after, b"\0\0"]);
        let wanted = frame(0x24, &[b"\0\0\0\0\x10", before, b"\x41\x01u", after]);
        assert_eq!(replace_authority(&padded, 0x2c).as_deref(), Some(&wanted[..]));
    }

    #[test]
    fn frames_without_a_valid_authority_field_are_unchanged() {
        let cases: [&[u8]; 7] =
            [b"", b"\x41\0", b"\x83\xbe", b"\x41\x7f\xff\xff\xff\xff", b"\x41\x05/a", b"\x41", b"\x3f"];
        for block in cases {
            assert_eq!(replace_authority(&frame(4, &[block]), 4), None, "{block:?}");
        }
        assert_eq!(replace_authority(&frame(8, &[b"\x09\x41\x01/"]), 8), None, "more padding than there is");
    }

    #[test]
    fn frames_are_passed_on_whole_and_in_order() {
        let data = [0, 0, 2, 0, 1, 0, 0, 0, 1, 7, 7];
        let sent = [vec![b'x'; PREFACE_BYTES], frame(4, &[b"\x41\x02/a"]), data.to_vec()].concat();
        let wanted = [vec![b'x'; PREFACE_BYTES], frame(4, &[b"\x41\x01u"]), data.to_vec()].concat();
        let mut frames = Frames::default();
        let mut bytes = BytesMut::new();
        let mut seen = Vec::new();
        for byte in sent {
            bytes.extend([byte]);
            while let Some(part) = frames.decode(&mut bytes).expect("sound") {
                seen.extend_from_slice(&part);
            }
        }
        assert_eq!(seen, wanted);
        bytes.extend([1, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert!(frames.decode(&mut bytes).is_err(), "a frame that is too large");
    }
}
