//! The watch cache: one watch on the store feeds the current objects and recent events of every resource. Watchers are
//! cursors into ring buffers that hold only events they may want.
//!
//! Objects stay as stored bytes, packed against similar ones, and are decoded only for selectors and lookups. Nothing here writes.

mod cache;
mod crd_change;
mod field_index;
mod lookup;
mod object;
mod resource;
mod retention;
mod ring;
mod selection;
mod stream;

pub use cache::Cache;
pub use object::{CachedObject, SelectorIndex};
pub(crate) use object::{ProtobufMessage, RetainedBytes};
pub use resource::{Listing, NextEvents, ResourceCache, Subscription, TooOld};
pub use retention::{Backlog, Retention, Revoked, batch_length};
pub use ring::Event;
pub use selection::Selection;
pub(crate) use stream::watch_body;
pub use stream::{Converting, Render, Start, WatchPlan, WatchRequest};
