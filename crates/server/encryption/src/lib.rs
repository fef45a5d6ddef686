//! Encryption at rest by an [EncryptionConfiguration], in the same bytes as upstream's API server writes.
//!
//! `options` has the flags and `config` reads the file. `providers` selects a key of `ciphers` or a plugin of `kms` for each
//! value, and `store` applies that to all reads and writes of another store.
//!
//! [EncryptionConfiguration]: https://kubernetes.io/docs/tasks/administer-cluster/encrypt-data/

mod ciphers;
mod config;
mod kms;
mod metrics;
mod options;
mod providers;
mod store;
#[cfg(test)]
mod tests;

pub use self::config::{ConfigFile, Configuration};
pub use self::kms::messages;
pub use self::options::EncryptionFlags;
pub use self::store::{EncryptedStore, KeyLayout};
