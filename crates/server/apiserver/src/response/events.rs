//! Encodes the events of a watch. Whatever is large or must be decoded is encoded once for all watchers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api_machinery::clock::Clock;
use api_machinery::negotiate::{Media, Transform};
use api_machinery::table::{RowBuffer, RowWriter};
use bytes::{Bytes, BytesMut};
use serde_json::{Value, json};

use super::protobuf::ProtobufEncoder;
use super::reduced_pods;
use super::shared::{self, MAX_COPIED_BYTES, Sharing};
use super::table::{self, is_metadata, is_plain};
use crate::call::ResourceCall;
use crate::conversion::Converter;
use crate::limits::memory::MemoryBudgets;
use crate::storage::watch::{CachedObject, Converting, Render};

const INITIAL_END: &str = "k8s.io/initial-events-end";
/// The bytes of an event besides its stored object.
const EVENT_OVERHEAD_BYTES: usize = 80;

/// Renders the events of one watch in the shape and format of its request.
pub struct EventRenderer {
    pub converter: Arc<Converter>,
    pub memory: Arc<MemoryBudgets>,
    pub clock: Clock,
    pub call: ResourceCall,
    pub sharing: Sharing,
    pub protobuf: Option<Box<ProtobufEncoder>>,
    pub rows: Option<RowWriter>,
    pub reduces_pods: bool,
    /// Of the tables in a watch, only the first has column definitions.
    pub sent_columns: AtomicBool,
}

impl EventRenderer {
    fn is_table(&self) -> bool {
        self.call.accept.transform == Transform::Table
    }

    /// Whether an event is the stored bytes, or a part of them, with a little text around.
    fn is_copy(&self) -> bool {
        self.call.accept.format == Media::Json && (is_plain(&self.call) || is_metadata(&self.call))
    }

    fn write(&self, kind: &str, object: &CachedObject, live: bool, out: &mut BytesMut) {
        let reduced = self.reduces_pods.then(|| reduced_pods::reduce(object));
        let object = reduced.as_ref().unwrap_or(object);
        if self.is_copy() {
            return self.write_line(kind, object, out);
        }

        let _decoding = self.memory.lock_large_decode(&object.packed);
        if self.call.accept.format == Media::Json {
            return self.write_line(kind, object, out);
        }
        if let Some(protobuf) = &self.protobuf
            && protobuf.write_event(kind, object, live, out).is_some()
        {
            return;
        }

        // What cannot be transcoded directly goes through JSON.
        let mut line = BytesMut::new();
        self.write_line(kind, object, &mut line);
        out.extend_from_slice(&self.frame(line.freeze()));
    }

    fn write_line(&self, kind: &str, object: &CachedObject, out: &mut BytesMut) {
        out.extend_from_slice(b"{\"type\":\"");
        out.extend_from_slice(kind.as_bytes());
        out.extend_from_slice(b"\",\"object\":");

        if is_plain(&self.call) {
            out.reserve(object.size() + EVENT_OVERHEAD_BYTES / 2 + 4);
            object.write_json(out);
        } else if is_metadata(&self.call) {
            table::write_metadata(object, out);
        } else if let Some(row) = self.later_row(object, &mut RowBuffer::default()) {
            let version = self.call.accept.meta_version;
            let revision = object.revision;
            let head = format!(
                r#"{{"apiVersion":"meta.k8s.io/{version}","columnDefinitions":null,"kind":"Table","metadata":{{"resourceVersion":"{revision}"}},"rows":["#
            );
            out.extend_from_slice(head.as_bytes());
            out.extend_from_slice(row);
            out.extend_from_slice(b"]}");
        } else {
            out.extend_from_slice(self.transform(object).to_string().as_bytes());
        }

        out.extend_from_slice(b"}\n");
    }

    /// The row of a table that is not the first.
    fn later_row<'a>(&self, object: &CachedObject, buffer: &'a mut RowBuffer) -> Option<&'a [u8]> {
        let rows = self.rows.as_ref()?;
        if !self.sent_columns.load(Ordering::Relaxed) {
            return None;
        }
        table::stored_row(rows, &self.call.resource, object, self.clock.now(), buffer)
    }

    fn transform(&self, object: &CachedObject) -> Value {
        let value = table::decode_as_requested(&self.call, object).unwrap_or_else(|error| error.to_value());
        match self.call.accept.transform {
            Transform::None => value,
            Transform::Table => {
                let mut table =
                    table::build_table(&self.clock, &self.call, std::slice::from_ref(&value), None);
                if self.sent_columns.swap(true, Ordering::Relaxed) {
                    table["columnDefinitions"] = Value::Null;
                }
                table
            }
            Transform::PartialObjectMetadata | Transform::PartialObjectMetadataList => {
                table::metadata_of(&self.call, &value)
            }
        }
    }

    /// The shared encoding of an event, if sharing pays. Other watchers get a `live` event at about the same time.
    fn shared_encoding(&self, kind: &'static str, object: &CachedObject, live: bool) -> Option<Bytes> {
        let is_worth_sharing =
            object.size() > MAX_COPIED_BYTES || (live && (self.reduces_pods || !self.is_copy()));
        if !is_worth_sharing || (self.is_table() && !self.sent_columns.load(Ordering::Relaxed)) {
            return None;
        }

        let time = if self.is_table() { self.clock.now().as_second() } else { 0 };
        let mut encode = |out: &mut BytesMut| {
            self.write(kind, object, live, out);
            Ok(())
        };
        self.sharing.get(object, kind, time, &mut encode).ok()
    }
}

impl Render for EventRenderer {
    fn converted(&self, objects: &[Arc<CachedObject>]) -> Option<Converting<'_>> {
        self.call.custom.as_ref()?;
        Some(Box::pin(self.converter.to_requested_version(&self.call, objects.to_vec())))
    }

    fn events(&self, events: &[(&'static str, Arc<CachedObject>)], live: bool) -> Bytes {
        let mut out = BytesMut::new();
        for (kind, object) in events {
            match self.shared_encoding(kind, object, live) {
                Some(shared) if events.len() == 1 => return shared,
                Some(shared) => out.extend_from_slice(&shared),
                None => {
                    if out.capacity() == 0 && is_plain(&self.call) {
                        out.reserve(
                            events.iter().map(|(_, object)| object.size() + EVENT_OVERHEAD_BYTES).sum(),
                        );
                    }
                    self.write(kind, object, live, &mut out);
                }
            }
        }
        shared::compact(out)
    }

    fn frame(&self, line: Bytes) -> Bytes {
        if self.call.accept.format == Media::Protobuf {
            api_protobuf::encode_watch_events(&line)
        } else {
            line
        }
    }

    fn bookmark(&self, revision: u64, initial_end: bool) -> Value {
        let resource = &self.call.resource;
        match self.call.accept.transform {
            Transform::None => bookmark(&resource.api_version(), &resource.kind, revision, initial_end),
            Transform::PartialObjectMetadata | Transform::PartialObjectMetadataList => {
                let api_version = format!("meta.k8s.io/{}", self.call.accept.meta_version);
                bookmark(&api_version, "PartialObjectMetadata", revision, initial_end)
            }
            Transform::Table => {
                let plain = bookmark(&resource.api_version(), &resource.kind, revision, initial_end);
                let mut value = table::build_table(&self.clock, &self.call, &[], None);
                value["metadata"] = json!({"resourceVersion": revision.to_string()});
                // Informers look for the annotation on the row's object.
                value["rows"] = json!([{"cells": [], "object": table::metadata_of(&self.call, &plain)}]);
                value
            }
        }
    }
}

fn bookmark(api_version: &str, kind: &str, revision: u64, initial_end: bool) -> Value {
    let mut metadata = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
    if initial_end {
        metadata["annotations"] = json!({INITIAL_END: "true"});
    }
    json!({"kind": kind, "apiVersion": api_version, "metadata": metadata})
}
