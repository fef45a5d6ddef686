//! The objects of a cluster in memory, read through its API or from a snapshot.

mod discovery;
mod objects;
mod reader;
mod snapshot;

pub use objects::{ClusterCopy, Objects, Unread, describe, resource_key};
pub use reader::{ReadOptions, Secrets, read, read_secret_names, read_secret_version};
pub use snapshot::read_snapshot;
