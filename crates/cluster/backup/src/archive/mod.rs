//! The snapshot file, written and read as a stream. Format 1, with little-endian numbers:
//!
//! | Part | Contents |
//! |---|---|
//! | header | `SKIFFSNP`, the format (u32), a length (u32), and [`Header`] as JSON |
//! | chunks | each a length (u32) and an LZ4 block of whole records, in AES-256-GCM if there is a passphrase |
//! | trailer | a zero length, and the SHA-256 of everything before it |
//!
//! A record is a tag (u8), a name and a value, both with a length (u32). The files come first, then the store's entries, then
//! an end record. The checksum needs no passphrase, so damage can be distinguished from a wrong passphrase.

mod format;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use format::Header;
pub(crate) use format::{Contents, FORMAT, START_BYTES, fingerprint};
pub(crate) use reader::{Damaged, Verified, WrongPassphrase, inspect, read_header};
pub use reader::{Reader, verify};
pub(crate) use writer::Writer;
