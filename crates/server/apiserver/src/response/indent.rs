//! Indents JSON responses as Go's `json.MarshalIndent` does.
//!
//! Deeply nested JSON grows a hundredfold, so it is indented in pieces as the client reads it. This happens after the
//! compact bytes were charged to the client, and they stay charged until their last piece is sent.

use bytes::Bytes;
use futures::FutureExt;
use http::Response;
use http::header::{CONTENT_ENCODING, HeaderValue};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};

use super::encode::{Gzip, Indentation};
use crate::types::body::full;
use crate::types::{Body, BoxError};

/// The size at which a piece ends.
const PIECE_BYTES: usize = 16 << 10;

/// Indents a response if it is marked with [`Indentation`].
pub fn apply(mut response: Response<Body>) -> Response<Body> {
    let Some(Indentation { gzip }) = response.extensions_mut().remove() else { return response };
    if gzip {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response.map(|body| indent_body(body, gzip))
}

fn indent_body(source: Body, gzip: bool) -> Body {
    let mut pieces = Pieces {
        source: Some(source),
        pending: Bytes::new(),
        indenter: Indenter::default(),
        gzip: gzip.then(Gzip::new),
    };

    // A short response keeps its Content-Length, for clients that cannot read chunks.
    let first = pieces.next().now_or_never();
    if let Some(Ok(Some(whole))) = &first
        && pieces.is_finished()
    {
        return full(whole.clone());
    }

    let frames = futures::stream::try_unfold((first, pieces), |(first, mut pieces)| async move {
        let piece = match first {
            Some(piece) => piece?,
            None => pieces.next().await?,
        };
        Ok::<_, BoxError>(piece.map(|piece| (Frame::data(piece), (None, pieces))))
    });
    StreamBody::new(frames).boxed_unsync()
}

struct Pieces {
    /// `None` after its end.
    source: Option<Body>,
    /// The rest of the source's current frame.
    pending: Bytes,
    indenter: Indenter,
    gzip: Option<Gzip>,
}

impl Pieces {
    fn is_finished(&self) -> bool {
        self.pending.is_empty() && self.gzip.is_none() && self.source.as_ref().is_none_or(Body::is_end_stream)
    }

    /// The next bytes to send, or `None` at the end. Cancelling it loses nothing.
    async fn next(&mut self) -> Result<Option<Bytes>, BoxError> {
        while let Some(source) = &mut self.source {
            if self.pending.is_empty() {
                match source.frame().await {
                    Some(frame) => self.pending = frame?.into_data().unwrap_or_default(),
                    None => self.source = None,
                }
                continue;
            }

            let (consumed, piece) = self.indenter.next_piece(&self.pending);
            self.pending = self.pending.slice(consumed..);
            let piece = match &mut self.gzip {
                Some(gzip) => gzip.push(&piece),
                None => piece.into(),
            };
            if !piece.is_empty() {
                return Ok(Some(piece));
            }
        }
        Ok(self.gzip.take().map(Gzip::finish))
    }
}

/// The position in a JSON text, which may be split anywhere.
#[derive(Default)]
struct Indenter {
    depth: usize,
    in_string: bool,
    after_backslash: bool,
    /// The line break after an opening bracket waits for the next byte, because `{}` and `[]` have none.
    after_opening: bool,
}

impl Indenter {
    /// Indents the start of `json`, and returns how many of its bytes that covers.
    fn next_piece(&mut self, json: &[u8]) -> (usize, Vec<u8>) {
        let mut piece = Vec::new();
        let mut consumed = 0;
        while consumed < json.len() && piece.len() < PIECE_BYTES {
            self.write(json[consumed], &mut piece);
            consumed += 1;
        }
        (consumed, piece)
    }

    fn write(&mut self, byte: u8, out: &mut Vec<u8>) {
        if self.in_string {
            self.in_string = self.after_backslash || byte != b'"';
            self.after_backslash = !self.after_backslash && byte == b'\\';
            return out.push(byte);
        }
        if byte.is_ascii_whitespace() {
            return;
        }

        let is_closing = matches!(byte, b'}' | b']');
        if is_closing {
            self.depth = self.depth.saturating_sub(1);
        }
        if std::mem::take(&mut self.after_opening) != is_closing {
            self.start_line(out);
        }

        out.push(byte);
        match byte {
            b'{' | b'[' => {
                self.depth += 1;
                self.after_opening = true;
            }
            b',' => self.start_line(out),
            b':' => out.push(b' '),
            b'"' => self.in_string = true,
            _ => {}
        }
    }

    fn start_line(&self, out: &mut Vec<u8>) {
        out.push(b'\n');
        out.resize(out.len() + 2 * self.depth, b' ');
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_text_may_be_split_anywhere() {
        let value = json!({"a": [], "b": {}, "c": [1, {"d": "x \\", "e": "\"{,: ["}, [[]]], "f": null});
        let compact = value.to_string();

        for size in 1..compact.len() {
            let mut indenter = Indenter::default();
            let indented: Vec<u8> =
                compact.as_bytes().chunks(size).flat_map(|part| indenter.next_piece(part).1).collect();
            assert_eq!(String::from_utf8_lossy(&indented), format!("{value:#}"));
        }
    }

    #[tokio::test]
    async fn deep_nesting_is_sent_in_small_pieces() {
        let compact = format!("{}{}0{}", "[".repeat(100), "0,".repeat(5000), "]".repeat(100));
        let mut body = indent_body(full(compact), false);

        let mut total = 0;
        while let Some(frame) = body.frame().await {
            let size = frame.expect("a frame").into_data().expect("data").len();
            assert!(size < 2 * PIECE_BYTES);
            total += size;
        }
        assert!(total > 1_000_000);
    }
}
