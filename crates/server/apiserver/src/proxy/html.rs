//! Absolute links in proxied HTML pages get the proxy's prefix, so that a browser stays behind the proxy.
//!
//! Only the values of URL attributes change. A page that is too large or in an unknown encoding passes unchanged.

use std::io::Read;
use std::ops::Range;

use api_machinery::status::ApiError;
use bytes::{Bytes, BytesMut};
use flate2::read::{DeflateDecoder, MultiGzDecoder};
use futures::StreamExt;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};

use super::headers::Redirects;
use crate::types::Body;
use crate::types::body::full;

/// The largest page that is rewritten, compressed or not, and the largest result.
const MAX_PAGE_BYTES: usize = 4 << 20;
const MAX_REWRITTEN_BYTES: usize = 2 * MAX_PAGE_BYTES;

/// Elements whose content is not markup.
const RAW_TEXT: [&str; 9] =
    ["iframe", "noembed", "noframes", "noscript", "plaintext", "script", "style", "textarea", "title"];

fn url_attributes(element: &str) -> &'static [&'static str] {
    match element {
        "a" | "area" | "base" | "link" => &["href"],
        "applet" => &["codebase"],
        "audio" | "embed" | "script" | "source" => &["src"],
        "blockquote" | "del" | "ins" | "q" => &["cite"],
        "body" => &["background"],
        "button" => &["formaction"],
        "command" => &["icon"],
        "form" => &["action"],
        "frame" | "iframe" => &["longdesc", "src"],
        "head" => &["profile"],
        "html" => &["manifest"],
        "img" => &["longdesc", "src", "usemap"],
        "input" => &["src", "usemap", "formaction"],
        "object" => &["classid", "codebase", "data", "usemap"],
        "video" => &["poster", "src"],
        _ => &[],
    }
}

pub async fn rewrite_links(
    response: Response<Body>,
    links: &Redirects<'_>,
) -> Result<Response<Body>, ApiError> {
    let media =
        response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_html = media.split(';').next().is_some_and(|media| media.trim().eq_ignore_ascii_case("text/html"));
    if !is_html
        || response.status() == StatusCode::PARTIAL_CONTENT
        || response.headers().contains_key(LOCATION)
    {
        return Ok(response);
    }

    let (mut parts, mut body) = response.into_parts();
    let mut received = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| super::unreachable_error(false, &error))?;
        received.extend_from_slice(&frame.into_data().unwrap_or_default());
        if received.len() > MAX_PAGE_BYTES {
            // Passes on what was read so far, and then the rest.
            let start = futures::stream::iter([Ok(Frame::data(received.freeze()))]);
            let whole = StreamBody::new(start.chain(BodyStream::new(body)));
            return Ok(Response::from_parts(parts, whole.boxed_unsync()));
        }
    }

    let received = received.freeze();
    let encoding = parts.headers.get(CONTENT_ENCODING).map_or(&b""[..], |value| value.as_bytes());
    let Some(page) = decompress(&received, encoding).and_then(|page| rewrite(&page, links)) else {
        return Ok(Response::from_parts(parts, full(received)));
    };

    parts.headers.remove(CONTENT_ENCODING);
    parts.headers.remove(CONTENT_LENGTH);
    Ok(Response::from_parts(parts, full(page)))
}

fn decompress(received: &Bytes, encoding: &[u8]) -> Option<Bytes> {
    let decoder: Box<dyn Read> = match encoding {
        b"" => return Some(received.clone()),
        b"gzip" => Box::new(MultiGzDecoder::new(&received[..])),
        b"deflate" => Box::new(DeflateDecoder::new(&received[..])),
        _ => return None,
    };

    let mut page = Vec::new();
    decoder.take(MAX_PAGE_BYTES as u64 + 1).read_to_end(&mut page).ok()?;
    (page.len() <= MAX_PAGE_BYTES).then(|| page.into())
}

/// `None` if nothing changes, or the result would be too large.
fn rewrite(page: &[u8], links: &Redirects<'_>) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let mut copied = 0;
    for range in (Scanner { page, position: 0 }).urls() {
        let Ok(original) = std::str::from_utf8(&page[range.clone()]) else { continue };
        let Some(url) = links.location(original) else { continue };

        out.extend_from_slice(&page[copied..range.start]);
        out.extend_from_slice(url.as_bytes());
        copied = range.end;
        if out.len() + page.len() - copied > MAX_REWRITTEN_BYTES {
            return None;
        }
    }

    if copied == 0 {
        return None;
    }
    out.extend_from_slice(&page[copied..]);
    Some(out)
}

/// As much of an HTML tokenizer as finds the attributes of start tags.
struct Scanner<'a> {
    page: &'a [u8],
    position: usize,
}

impl Scanner<'_> {
    fn peek(&self) -> Option<u8> {
        self.page.get(self.position).copied()
    }

    fn take_while(&mut self, wanted: impl Fn(u8) -> bool) -> Range<usize> {
        let start = self.position;
        self.position += self.page[start..].iter().take_while(|byte| wanted(**byte)).count();
        start..self.position
    }

    /// Moves past the next `text` (ignoring case) or to the end. Returns whether it was found.
    fn skip_past(&mut self, text: &[u8]) -> bool {
        let found =
            self.page[self.position..].windows(text.len()).position(|part| part.eq_ignore_ascii_case(text));
        self.position = found.map_or(self.page.len(), |at| self.position + at + text.len());
        found.is_some()
    }

    fn name(&mut self) -> String {
        let range =
            self.take_while(|byte| !byte.is_ascii_whitespace() && !matches!(byte, b'/' | b'>' | b'='));
        String::from_utf8_lossy(&self.page[range]).to_ascii_lowercase()
    }

    /// The value behind an attribute's name, without its quotes.
    fn value(&mut self) -> Option<Range<usize>> {
        self.take_while(|byte| byte.is_ascii_whitespace());
        if self.peek() != Some(b'=') {
            return None;
        }
        self.position += 1;

        self.take_while(|byte| byte.is_ascii_whitespace());
        let Some(quote) = self.peek().filter(|byte| matches!(byte, b'"' | b'\'')) else {
            return Some(self.take_while(|byte| !byte.is_ascii_whitespace() && byte != b'>'));
        };

        self.position += 1;
        let value = self.take_while(|byte| byte != quote);
        self.skip_past(&[quote]).then_some(value)
    }

    /// The positions of the URLs in the page, in order.
    fn urls(mut self) -> Vec<Range<usize>> {
        let mut urls = Vec::new();
        while self.skip_past(b"<") {
            if self.page[self.position..].starts_with(b"!--") {
                self.skip_past(b"-->");
            } else if self.peek().is_some_and(|byte| byte.is_ascii_alphabetic()) {
                self.start_tag(&mut urls);
            }
        }
        urls
    }

    fn start_tag(&mut self, urls: &mut Vec<Range<usize>>) {
        let element = self.name();
        loop {
            self.take_while(|byte| byte.is_ascii_whitespace() || byte == b'/');
            if matches!(self.peek(), None | Some(b'>')) {
                break;
            }
            let attribute = self.name();
            if let Some(value) = self.value()
                && url_attributes(&element).contains(&attribute.as_str())
            {
                urls.push(value);
            }
        }

        if RAW_TEXT.contains(&element.as_str()) {
            self.skip_past(format!("</{element}").as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const LINKS: Redirects<'static> = Redirects { backend: "10.42.0.7:80", host: "api", prefix: "/p" };

    #[test]
    fn only_absolute_urls_in_url_attributes_change() {
        let changed = [
            (r#"<a href="/x">/x</a>"#, r#"<a href="/p/x">/x</a>"#),
            ("<IMG alt='>' SRC = '/x/' usemap=/m>", "<IMG alt='>' SRC = '/p/x/' usemap=/p/m>"),
            (
                "<script async src=//10.42.0.7:80/s></script><q cite=/c>",
                "<script async src=/p/s></script><q cite=/p/c>",
            ),
        ];
        for (page, wanted) in changed {
            assert_eq!(rewrite(page.as_bytes(), &LINKS).as_deref(), Some(wanted.as_bytes()), "{page}");
        }
        for page in [
            "<a href=x title=/x><a href=/p/x><a href=//example.org/x><p href=/x>",
            "<!-- <a href=/x> --><script>'<a href=/x>'</script>",
            "<a = =b href=\"/x",
            "1 < 2 <",
        ] {
            assert_eq!(rewrite(page.as_bytes(), &LINKS), None, "{page}");
        }
    }

    async fn proxied(media: &str, encoding: &str, body: Vec<u8>) -> Bytes {
        let response = Response::builder().header(CONTENT_TYPE, media).header(CONTENT_ENCODING, encoding);
        let response = rewrite_links(response.body(full(body)).expect("a response"), &LINKS).await;
        response.expect("a whole body").into_body().collect().await.expect("a whole body").to_bytes()
    }

    #[tokio::test]
    async fn compressed_pages_are_rewritten_and_large_ones_pass_unchanged() {
        let page = b"<a href=/x>".to_vec();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&page).expect("written");
        assert_eq!(proxied("text/html", "gzip", gzip.finish().expect("written")).await, "<a href=/p/x>");
        assert_eq!(proxied("text/plain", "", page.clone()).await, page);
        assert_eq!(proxied("text/html", "br", page.clone()).await, page);
        let large = [page, vec![b' '; MAX_PAGE_BYTES]].concat();
        assert!(proxied("text/html", "", large.clone()).await == large);
    }
}
