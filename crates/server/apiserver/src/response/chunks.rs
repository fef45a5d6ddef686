//! Encodes the parts of a list: its head, batches of items, and its tail.

use std::sync::Arc;

use api_machinery::negotiate::Media;
use api_machinery::status::ApiError;
use api_machinery::table::RowBuffer;
use api_machinery::yaml_writer;
use bytes::{Bytes, BytesMut};
use serde_json::Value;

use super::protobuf::ProtobufEncoder;
use super::shared::{self, MAX_COPIED_BYTES, Sharing};
use super::table::ItemRenderer;
use crate::limits::memory::MemoryBudgets;
use crate::storage::watch::CachedObject;

/// The stored bytes of the objects in one chunk, unless it has only one.
pub const CHUNK_BYTES: usize = MAX_COPIED_BYTES;
/// Capacity for the revisions and separators of a chunk.
const CHUNK_SLACK_BYTES: usize = 16 << 10;

/// Chunk buffers, reused once their chunk is sent: allocation is the main cost of a long list.
#[derive(Default)]
struct BufferPool(Vec<BytesMut>);

impl BufferPool {
    /// An empty buffer with capacity for a chunk.
    fn take(&mut self) -> BytesMut {
        let capacity = CHUNK_BYTES + CHUNK_SLACK_BYTES;
        match self.0.iter_mut().position(|buffer| buffer.try_reclaim(capacity)) {
            Some(free) => self.0.swap_remove(free),
            None => BytesMut::with_capacity(capacity),
        }
    }

    /// Splits off the written chunk. The buffer is reusable once the chunk is dropped.
    fn chunk(&mut self, mut buffer: BytesMut) -> Bytes {
        let chunk = buffer.split().freeze();
        self.0.push(buffer);
        chunk
    }
}

/// The encoder of one list.
pub struct ListEncoder {
    format: Media,
    items: ItemRenderer,
    memory: Arc<MemoryBudgets>,
    /// For large items, with the time that their encoding depends on.
    pub sharing: Option<(Sharing, i64)>,
    /// For protobuf items that need no decoding.
    pub protobuf: Option<ProtobufEncoder>,
    buffers: BufferPool,
    is_first: bool,
}

impl ListEncoder {
    pub fn new(format: Media, items: ItemRenderer, memory: Arc<MemoryBudgets>) -> ListEncoder {
        let buffers = BufferPool::default();
        ListEncoder { format, items, memory, sharing: None, protobuf: None, buffers, is_first: true }
    }

    /// Whether items are encoded without being decoded.
    pub fn is_copy(&self) -> bool {
        self.format == Media::Json && self.items.is_stored()
    }

    /// What precedes the items. `list` is all of it but its items. Only protobuf needs their exact size.
    pub fn head(&self, list: &Value, item_bytes: usize) -> Result<Bytes, ApiError> {
        let field = self.items.field;
        Ok(match self.format {
            Media::Json => {
                let mut head = serde_json::to_vec(list).map_err(ApiError::internal)?;
                // Reopen the object by removing its closing brace.
                head.pop();
                [&head, &b",\""[..], field.as_bytes(), b"\":["].concat().into()
            }
            Media::Yaml if item_bytes == 0 => format!("{}{field}: []\n", yaml_writer::to_text(list)).into(),
            Media::Yaml => format!("{}{field}:\n", yaml_writer::to_text(list)).into(),
            Media::Protobuf => api_protobuf::list::head(list, item_bytes)?,
        })
    }

    /// What follows the items.
    pub fn tail(&self) -> &'static [u8] {
        match self.format {
            Media::Json => b"]}\n",
            Media::Yaml => b"",
            Media::Protobuf => api_protobuf::list::TAIL,
        }
    }

    /// The size of an item in protobuf.
    pub fn protobuf_size(&self, object: &CachedObject) -> Result<usize, ApiError> {
        let _decoding = self.memory.lock_large_decode(&object.packed);
        match self.protobuf.as_ref().and_then(|protobuf| protobuf.item_size(object)) {
            Some(size) => Ok(size),
            None => Ok(api_protobuf::list::item(&self.items.value(object))?.len()),
        }
    }

    /// Appends items.
    pub fn write_all(&mut self, objects: &[Arc<CachedObject>], out: &mut BytesMut) -> Result<(), ApiError> {
        let mut row = RowBuffer::default();
        for object in objects {
            self.write(object, &mut row, out)?;
            self.is_first = false;
        }
        Ok(())
    }

    /// Encodes the next items.
    pub fn chunk(&mut self, objects: &[Arc<CachedObject>]) -> Result<Bytes, ApiError> {
        let stored: usize = objects.iter().map(|object| object.size()).sum();
        if stored > CHUNK_BYTES
            && let [object] = objects
            && let Some((sharing, time)) = &self.sharing
        {
            let role = if self.is_first { "first item" } else { "item" };
            let encoded = sharing
                .get(object, role, *time, &mut |out| self.write(object, &mut RowBuffer::default(), out));
            self.is_first = false;
            return encoded;
        }

        // A pooled buffer suits only a chunk that fills most of it.
        let is_size_predictable = self.is_copy() || self.protobuf.is_some();
        if is_size_predictable && (CHUNK_BYTES / 2..=CHUNK_BYTES).contains(&stored) {
            let mut out = self.buffers.take();
            self.write_all(objects, &mut out)?;
            return Ok(self.buffers.chunk(out));
        }

        let mut out = BytesMut::with_capacity(stored);
        self.write_all(objects, &mut out)?;
        Ok(shared::compact(out))
    }

    fn write(&self, object: &CachedObject, row: &mut RowBuffer, out: &mut BytesMut) -> Result<(), ApiError> {
        let large_decode = if self.is_copy() { None } else { self.memory.lock_large_decode(&object.packed) };
        match self.format {
            Media::Json => {
                if !self.is_first {
                    out.extend_from_slice(b",");
                }
                self.items.write_json(object, row, out);
            }
            Media::Yaml => {
                let item = Value::Array(vec![self.items.value(object)]);
                out.extend_from_slice(yaml_writer::to_text(&item).as_bytes());
            }
            Media::Protobuf => {
                if self.protobuf.as_ref().and_then(|protobuf| protobuf.write_item(object, out)).is_none() {
                    out.extend_from_slice(&api_protobuf::list::item(&self.items.value(object))?);
                }
            }
        }

        // Only the holder of the lock may have a large object decoded.
        if large_decode.is_some() {
            *row = RowBuffer::default();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::encode::Gzip;
    use serde_json::json;
    use std::io::Read;

    fn encoder(format: Media) -> ListEncoder {
        ListEncoder::new(format, ItemRenderer::stored(), Arc::new(MemoryBudgets::new(0)))
    }

    fn chunks(format: Media, objects: &[Arc<CachedObject>]) -> Vec<Bytes> {
        let mut encoder = encoder(format);
        let mut chunks = vec![encoder.head(&json!({"kind": "List"}), objects.len()).expect("a head")];
        chunks.extend(objects.chunks(1250).map(|batch| encoder.chunk(batch).expect("a chunk")));
        chunks.push(encoder.tail().into());
        chunks
    }

    #[test]
    fn pieces_join_to_a_list_and_survive_compression() {
        let objects: Vec<Arc<CachedObject>> = (0..5000)
            .map(|at| {
                let bytes = format!("{{\"metadata\":{{\"name\":\"n{at}\"}}}}");
                Arc::new(CachedObject::new(&format!("n{at}"), bytes.into(), at + 1))
            })
            .collect();
        let plain = chunks(Media::Json, &objects).concat();
        let value: Value = serde_json::from_slice(&plain).expect("JSON");
        assert_eq!(value["kind"], "List");
        assert_eq!(value["items"].as_array().map(Vec::len), Some(5000));
        assert_eq!(value["items"][7]["metadata"]["resourceVersion"], "8");
        let mut gzip = Gzip::new();
        let mut packed: Vec<u8> =
            chunks(Media::Json, &objects).iter().flat_map(|chunk| gzip.push(chunk)).collect();
        packed.extend(gzip.finish());
        let mut unpacked = Vec::new();
        flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut unpacked).expect("gzip");
        assert_eq!(unpacked, plain);
        assert!(packed.len() < plain.len() / 4);
        for objects in [&objects[..], &[]] {
            let json: Value = serde_json::from_slice(&chunks(Media::Json, objects).concat()).expect("JSON");
            let yaml = api_machinery::decode::yaml(&chunks(Media::Yaml, objects).concat(), None);
            assert_eq!(json, yaml.expect("a list").value);
        }
        assert!(chunks(Media::Json, &objects).iter().all(|chunk| chunk.len() < 2 * CHUNK_BYTES));
        let mut encoder = encoder(Media::Json);
        assert!(objects.chunks(1250).filter(|batch| encoder.chunk(batch).is_ok()).count() > 3);
        assert_eq!(encoder.buffers.0.len(), 1, "each was sent before the next was made");
    }
}
