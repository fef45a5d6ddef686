//! The `Content-MD5` header. It detects damage in transit and has no role in security.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};

/// The value of `Content-MD5` for a body.
pub fn content_md5(body: &[u8]) -> String {
    STANDARD.encode(Md5::digest(body))
}

#[cfg(test)]
mod tests {
    use super::content_md5;

    #[test]
    fn digests_are_right_around_the_block_size() {
        for (length, expected) in [
            (0, "1B2M2Y8AsgTpgAmY7PhCfg=="),
            (55, "7xdytt/5oSI1hVKVStDfZQ=="),
            (56, "OwyKxwP4KLBMbBlwBtFyGA=="),
            (64, "AUhC1IC1cUlaSgNjeT9zZw=="),
            (1000, "yr5F3MmuW2a6hmAMymuLqA=="),
        ] {
            assert_eq!(content_md5(&vec![b'a'; length]), expected, "{length}");
        }
    }
}
