//! A revisioned, watchable key-value store, either embedded on a disk or in etcd.
//!
//! It stores bytes and knows nothing of objects. Revisions only increase and are never reused. A transaction is
//! acknowledged and shown to watchers only once it is durable.
//!
//! In the embedded store, `embedded` serves reads. The single `writer` (on its `writer_thread`) evaluates a `group` of
//! transactions, appends it to the write-ahead log (`wal`) as one `frame` of `record`s, and applies it to the `index`,
//! which holds values `packed` against similar ones.
//! `retention` decides on compaction, and a `snapshot` lets old WAL segments be deleted. `recovery` reads everything
//! back and checks it against the `watermark`. `space` applies the `limits` and keeps a `reserve` for a full disk. `files`
//! and `repair` work on the files without opening the store.

mod api;
mod cipher;
mod cursor;
mod data_key;
mod disk;
mod embedded;
mod error;
mod etcd;
pub mod files;
mod frame;
mod group;
mod index;
mod keys;
mod layout;
mod limits;
pub mod offset;
mod options;
mod packed;
pub mod quota;
mod record;
mod recovery;
pub mod repair;
mod reserve;
mod retention;
mod revision;
pub mod scan;
pub mod simdisk;
mod snapshot;
mod space;
pub mod unreadable;
mod versions;
mod wal;
mod watermark;
mod writer;
mod writer_thread;

pub use api::*;
pub use cipher::{Encryption, EncryptionKey, PROVIDER_PREFIX, Random, system_random};
pub use data_key::{DATA_KEYS_PREFIX, DataKey, KEYS_PREFIX, Sealer};
pub use disk::{Disk, DiskFile, DiskLock, FileDisk, LockError};
pub use embedded::EmbeddedStore;
pub use error::StoreError;
pub use etcd::{
    BareEtcdClient, EtcdAdmin, EtcdMember, EtcdOptions, EtcdStore, EtcdTls, EtcdUser, MemberStatus,
    Translate, etcd_key,
};
pub use limits::{Counting, Limits};
pub use options::{Monotonic, Options, Writer};
pub use packed::{Packed, Packer};
pub use recovery::{Recovery, TornTail};
pub use retention::Retention;
pub use revision::Revision;
