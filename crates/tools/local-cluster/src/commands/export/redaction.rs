//! Replaces known secrets in text.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Shorter values, such as `true` or a port, occur in every log.
const MIN_BYTES: usize = 6;
const REPLACEMENT: &[u8] = b"[redacted]";

/// The secrets, by their first bytes.
#[derive(Default)]
pub struct Redactor(BTreeMap<[u8; MIN_BYTES], Vec<Vec<u8>>>);

impl Redactor {
    /// Adds a value as programs print it: plain, as a JSON string and in base64. A log has a prefix on each line, so each
    /// line counts by itself.
    pub fn add(&mut self, value: &[u8]) {
        if value.len() >= MIN_BYTES {
            self.add_exactly(STANDARD.encode(value).as_bytes());
        }

        for line in value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii) {
            self.add_exactly(line);
            let json = serde_json::Value::from(String::from_utf8_lossy(line)).to_string();
            self.add_exactly(&json.as_bytes()[1..json.len() - 1]);
        }
    }

    fn add_exactly(&mut self, secret: &[u8]) {
        let Some(start) = secret.first_chunk() else { return };
        let secrets = self.0.entry(*start).or_default();
        if !secrets.iter().any(|known| known == secret) {
            secrets.push(secret.to_vec());
        }
    }

    pub fn redact(&self, text: &[u8]) -> Vec<u8> {
        let mut redacted = Vec::with_capacity(text.len());
        // Secrets may overlap, so the search goes on inside one.
        let mut hidden_until = 0;
        for (position, byte) in text.iter().enumerate() {
            if let Some(length) = self.longest_secret_at_start(&text[position..]) {
                if position >= hidden_until {
                    redacted.extend_from_slice(REPLACEMENT);
                }
                hidden_until = hidden_until.max(position + length);
            }
            if position >= hidden_until {
                redacted.push(*byte);
            }
        }
        redacted
    }

    fn longest_secret_at_start(&self, text: &[u8]) -> Option<usize> {
        let candidates = self.0.get(text.first_chunk::<MIN_BYTES>()?)?;
        candidates.iter().filter(|secret| text.starts_with(secret)).map(Vec::len).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_in_each_form_and_where_they_overlap() {
        let mut redactor = Redactor::default();
        for secret in ["hunter22\n", "22-and-more", "say \"this\"", "first line\nsecond line", "true"] {
            redactor.add(secret.as_bytes());
        }

        for (text, expected) in [
            ("password=hunter22;", "password=[redacted];"),
            ("hunter22-and-more!", "[redacted]!"),
            ("aHVudGVyMjIK", "[redacted]"),
            (r#"{"a":"say \"this\""}"#, r#"{"a":"[redacted]"}"#),
            ("F first line\nF second line\n", "F [redacted]\nF [redacted]\n"),
            ("true hunter2", "true hunter2"),
        ] {
            assert_eq!(redactor.redact(text.as_bytes()), expected.as_bytes(), "{text}");
        }
    }
}
