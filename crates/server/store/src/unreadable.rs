//! The marker that replaces a value that cannot be decrypted or translated.
//!
//! The key keeps its place and its revision in reads, lists and watches. One bad value thus fails no read of another key, is
//! not mistaken for a deletion, and can be deleted conditionally.

use bytes::Bytes;

/// Neither JSON nor Kubernetes protobuf begins with a zero byte.
const MARKER: &str = "\0unreadable:";

/// The marker for a value that is unreadable for this reason. The reason must not quote secret data.
pub fn marker(reason: &str) -> Bytes {
    format!("{MARKER}{reason}").into()
}

/// Why a value is unreadable; `None` for an ordinary value.
pub fn reason(value: &[u8]) -> Option<&str> {
    value.strip_prefix(MARKER.as_bytes()).map(|reason| std::str::from_utf8(reason).unwrap_or_default())
}
