//! What the GCP and Azure providers share: a client for JSON APIs with bearer tokens, and the reading of their settings
//! and of a Service's annotations.

pub(crate) mod client;
pub(crate) mod errors;
pub(crate) mod json;
pub(crate) mod service;
pub(crate) mod settings;
pub(crate) mod token;

use sha2::{Digest, Sha256};

/// `length` hexadecimal digits (at most 32) that identify `parts`, for resource names. Existing resources are found by
/// these names, so the function must not change.
pub(crate) fn digest(parts: &[&str], length: usize) -> String {
    let hash = Sha256::digest(parts.join("\0"));
    hex::encode(&hash[..length / 2])
}

/// Whether `text` is safe as one segment of a resource's path.
pub(crate) fn is_name(text: &str) -> bool {
    let is_allowed = |letter: char| letter.is_alphanumeric() || "-_.:()".contains(letter);
    text.len() <= 260 && text.chars().all(is_allowed) && text.chars().any(char::is_alphanumeric)
}

/// The last segment of a path or URL.
pub(crate) fn last_segment(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_stable() {
        // printf 'a\0b' | sha256sum
        assert_eq!(digest(&["a", "b"], 8), "59b271ae");
    }

    #[test]
    fn a_name_cannot_change_the_path_or_query() {
        for text in ["", "..", "a/b", "a?b", "a#b", "a%2fb", "a b", "a\nb", "a\"b", "a|b"] {
            assert!(!is_name(text), "{text:?}");
        }
        assert!(is_name("example.com:project") && is_name("Gruppe_(ü)"));
    }
}
