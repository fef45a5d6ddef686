//! Encodes lists in chunks as the client reads them. In any shape, a JSON or YAML list needs memory for one chunk
//! beyond the shared stored objects.
//!
//! The number of long lists being sent to users is limited; a list counts until it is read or its request times out.

use std::sync::Arc;

use api_machinery::clock::Clock;
use api_machinery::decode::Format;
use api_machinery::negotiate::Media;
use api_machinery::status::ApiError;
use bytes::{Bytes, BytesMut};
use http::Response;
use http::header::{CONTENT_ENCODING, HeaderValue};
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::encode::{self, Gzip, MIN_COMPRESSED_BYTES};
use super::table::{self, Items};
use super::{type_meta, yaml};
use crate::body::{held, streamed};
use crate::call::ResourceCall;
use crate::lifecycle::Lifecycle;
use crate::limits;
use crate::registry::Page;
use crate::types::Body;
use crate::watch::Cached;

/// Lists up to this size are sent in one chunk.
const MAX_UNCHUNKED_BYTES: usize = 64 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// Extra capacity for the object that fills a chunk; enough for most objects.
const CHUNK_SLACK_BYTES: usize = 16 << 10;

/// Limits how many long lists are being sent to users at a time.
pub struct LongListLimiter {
    permits: Arc<Semaphore>,
    lifecycle: Arc<Lifecycle>,
}

impl LongListLimiter {
    pub fn new(max: usize, lifecycle: Arc<Lifecycle>) -> LongListLimiter {
        LongListLimiter { permits: Arc::new(Semaphore::new(max.min(Semaphore::MAX_PERMITS))), lifecycle }
    }

    /// Takes a permit for a long list. It is released on drop, and at the request's deadline at the latest, so that a
    /// client that does not read cannot block others.
    fn acquire(&self, call: &ResourceCall) -> Result<Option<DropGuard>, ApiError> {
        // The result of a collection delete is always sent.
        if call.info.verb != "list" || limits::is_system(&call.user) {
            return Ok(None);
        }
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| limits::too_many_requests())?;
        let (ended, shutdown, deadline) =
            (CancellationToken::new(), self.lifecycle.shutdown.clone(), call.deadline);
        let guard = ended.clone().drop_guard();
        self.lifecycle.tasks.spawn(async move {
            tokio::select! {
                () = ended.cancelled() => {}
                () = shutdown.cancelled() => {}
                () = tokio::time::sleep_until(deadline) => {}
            }
            drop(permit);
        });
        Ok(Some(guard))
    }
}

pub fn list(
    limiter: &LongListLimiter,
    clock: &Clock,
    call: &ResourceCall,
    page: Page,
) -> Result<Response<Body>, ApiError> {
    let total: usize = page.objects.iter().map(|object| object.bytes.len() + 64).sum();
    let (head, items) = (table::without_items(clock, call, &page), table::items(clock, call));
    let format = match call.accept.format {
        Media::Json => Format::Json,
        Media::Yaml => Format::Yaml,
        Media::Protobuf => {
            let _permit = if total > MAX_UNCHUNKED_BYTES { limiter.acquire(call)? } else { None };
            return Ok(encode::whole(in_protobuf(head, &items, &page.objects)?, call.accept));
        }
    };
    let chunks = ListChunks {
        untyped_items: call.accept.untyped_items,
        ..ListChunks::new(format, head, items, page.objects)
    };
    if total <= MAX_UNCHUNKED_BYTES {
        let mut out = BytesMut::with_capacity(total + 256);
        chunks.for_each(|chunk| out.extend_from_slice(&chunk));
        return Ok(encode::whole(out.freeze(), call.accept));
    }
    let permit = limiter.acquire(call)?;
    let compress = call.accept.gzip && total >= MIN_COMPRESSED_BYTES;
    let body = if compress { streamed(Gzip::new(chunks)) } else { streamed(chunks) };
    let mut response = encode::head(call.accept.format, held(body, permit));
    if compress {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    Ok(response)
}

/// A protobuf list is prefixed with its length, so it cannot be chunked.
fn in_protobuf(head: Value, items: &Items, objects: &[Arc<Cached>]) -> Result<Bytes, ApiError> {
    let mut list = api_protobuf::List::new(head)?;
    objects.iter().try_for_each(|object| list.push(&items.value(object)))?;
    Ok(list.finish())
}

/// Chunk buffers, reused once their chunk is sent: allocation is the main cost of a long list.
#[derive(Default)]
struct BufferPool(Vec<BytesMut>);

impl BufferPool {
    /// An empty buffer with capacity for a chunk.
    fn take(&mut self) -> BytesMut {
        let free = self.0.iter_mut().position(|buffer| buffer.try_reclaim(CHUNK_BYTES + CHUNK_SLACK_BYTES));
        free.map_or_else(
            || BytesMut::with_capacity(CHUNK_BYTES + CHUNK_SLACK_BYTES),
            |at| self.0.swap_remove(at),
        )
    }

    /// Splits off the written chunk. The buffer is reusable once the chunk is dropped.
    fn chunk(&mut self, mut buffer: BytesMut) -> Bytes {
        let chunk = buffer.split().freeze();
        self.0.push(buffer);
        chunk
    }
}

struct ListChunks {
    format: Format,
    head: Option<Bytes>,
    items: Items,
    untyped_items: bool,
    objects: std::vec::IntoIter<Arc<Cached>>,
    buffers: BufferPool,
    first: bool,
    done: bool,
}

impl ListChunks {
    /// `list` is all of it but its items.
    fn new(format: Format, list: Value, items: Items, objects: Vec<Arc<Cached>>) -> ListChunks {
        let mut head = match format {
            Format::Json => list.to_string(),
            Format::Yaml => yaml::to_string(&list),
        };
        match format {
            Format::Json => {
                head.pop();
                head.push_str(&format!(",\"{}\":[", items.field));
            }
            Format::Yaml if objects.is_empty() => head.push_str(&format!("\"{}\": []\n", items.field)),
            Format::Yaml => head.push_str(&format!("\"{}\":\n", items.field)),
        }
        ListChunks {
            format,
            head: Some(head.into()),
            items,
            untyped_items: false,
            objects: objects.into_iter(),
            buffers: BufferPool::default(),
            first: true,
            done: false,
        }
    }

    fn write(&mut self, object: &Cached, out: &mut BytesMut) {
        match self.format {
            Format::Json => {
                if !std::mem::take(&mut self.first) {
                    out.extend_from_slice(b",");
                }
                let start = out.len();
                self.items.write_json(object, out);
                if self.untyped_items {
                    type_meta::remove(out, start);
                }
            }
            Format::Yaml => {
                let item = Value::Array(vec![self.items.value(object)]);
                out.extend_from_slice(yaml::to_string(&item).as_bytes());
            }
        }
    }
}

impl Iterator for ListChunks {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some(head) = self.head.take() {
            return Some(head);
        }
        if self.done {
            return None;
        }
        let mut out = self.buffers.take();
        while out.len() < CHUNK_BYTES {
            let Some(object) = self.objects.next() else {
                self.done = true;
                if self.format == Format::Json {
                    out.extend_from_slice(b"]}\n");
                }
                break;
            };
            self.write(&object, &mut out);
        }
        (!out.is_empty()).then(|| self.buffers.chunk(out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::io::Read;

    fn chunks(format: Format, objects: &[Arc<Cached>]) -> ListChunks {
        ListChunks::new(format, json!({"kind": "List"}), Items::stored(), objects.to_vec())
    }

    #[test]
    fn pieces_join_to_a_list_and_survive_compression() {
        let objects: Vec<Arc<Cached>> = (0..5000)
            .map(|at| {
                let bytes = format!("{{\"metadata\":{{\"name\":\"n{at}\"}}}}");
                Arc::new(Cached::new(&format!("n{at}"), bytes.into(), at + 1))
            })
            .collect();
        let plain: Vec<u8> = chunks(Format::Json, &objects).flatten().collect();
        let value: Value = serde_json::from_slice(&plain).expect("JSON");
        assert_eq!(value["kind"], "List");
        assert_eq!(value["items"].as_array().map(Vec::len), Some(5000));
        assert_eq!(value["items"][7]["metadata"]["resourceVersion"], "8");
        let packed: Vec<u8> = Gzip::new(chunks(Format::Json, &objects)).flatten().collect();
        let mut unpacked = Vec::new();
        flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut unpacked).expect("gzip");
        assert_eq!(unpacked, plain);
        assert!(packed.len() < plain.len() / 4);
        for objects in [&objects[..], &[]] {
            let [json, yaml] = [Format::Json, Format::Yaml].map(|format| {
                let bytes: Vec<u8> = chunks(format, objects).flatten().collect();
                api_machinery::decode::decode(format, &bytes, None).expect("a list").value
            });
            assert_eq!(json, yaml);
        }
        assert!(chunks(Format::Json, &objects).all(|chunk| chunk.len() < 2 * CHUNK_BYTES));
        let mut chunks = chunks(Format::Json, &objects);
        assert!(chunks.by_ref().count() > 3);
        assert_eq!(chunks.buffers.0.len(), 1, "each was sent before the next was made");
    }
}
