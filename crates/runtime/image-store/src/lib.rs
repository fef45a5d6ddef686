//! Pulls, imports, unpacks and removes container images.
//!
//! Only unpacked layers are kept. A layer or an image exists once its record does, and a record is written after all that
//! it names is on the disk. The modules, from the bottom:
//!
//! 1. Formats: `digest`, `go_json`, `reference`, `platform`, `manifest`, `registries`, `compression`, `tar_reader`, `archive`,
//!    `parts`.
//! 2. The disk: `file_range`, `unpack`, `layer_checksum`, `records`, `migrations`, `catalog`, `layer_builder`.
//! 3. The network: `registry_client`, `logins`, `downloads`.
//! 4. Operations: `pull`, `import`.
//! 5. The interface: `store`, `service`, `program`, `lookup`.

pub mod archive;
mod catalog;
pub mod compression;
mod digest;
mod downloads;
mod error;
mod file_range;
mod go_json;
mod import;
mod layer_builder;
mod layer_checksum;
mod logins;
pub mod lookup;
pub mod manifest;
mod migrations;
pub mod parts;
mod platform;
pub mod program;
mod pull;
mod records;
mod reference;
pub mod registries;
mod registry_client;
mod service;
mod sharing;
mod store;
mod tar_reader;
pub mod unpack;

pub use catalog::Layers;
pub use digest::Digest;
pub use error::Error;
pub use store::{AcquiredImage, Store};
