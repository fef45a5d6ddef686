//! Takes the values of Secrets, and what looks like credentials, out of the text that others wrote.
//!
//! A log may have a part of a value, and a quotation may be cut within one, so any eight bytes of it count. Only the Secrets
//! of a statement's own namespace are compared, or a team could guess another's from what is hidden.

use std::collections::{BTreeMap, BTreeSet};

use api_client::path::escape;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::Client;
use why::{Explanation, Origin, Passage};

const HIDDEN: &str = "(hidden)";
/// A shorter value, such as `1` or `on`, would hide most numbers and words.
const MIN_VALUE_BYTES: usize = 4;
const WINDOW_BYTES: usize = 8;
/// More than any message has. What follows is hidden unread.
const MAX_COMPARED_BYTES: usize = 16 << 10;
/// A run of letters and digits of this length is taken for a token.
const TOKEN_BYTES: usize = 24;
const CREDENTIAL_NAMES: [&str; 6] = ["password", "passwd", "secret", "token", "apikey", "api_key"];
const PAGE_SIZE: usize = 20;

/// At most [`WINDOW_BYTES`], as a number.
fn pack(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |packed, byte| packed << 8 | u64::from(*byte))
}

/// The short substrings of a text, with where they are.
fn fragments(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    (MIN_VALUE_BYTES..=WINDOW_BYTES).flat_map(|length| text.windows(length).enumerate())
}

/// Finds what the statements about one namespace share with its Secrets, without keeping those.
#[derive(Default)]
struct Comparison {
    stated: BTreeSet<u64>,
    secret: BTreeSet<u64>,
    /// The words among Skiff's own, and those that are a whole value.
    own_words: BTreeSet<String>,
    secret_words: BTreeSet<String>,
}

impl Comparison {
    fn add_statement(&mut self, passage: Passage<'_>) {
        self.stated.extend(fragments(passage.text.as_bytes()).map(|(_, fragment)| pack(fragment)));
        if passage.origin == Origin::Own {
            self.own_words.extend(passage.text.split(' ').filter_map(plain_word).map(str::to_owned));
        }
    }

    fn add_secret(&mut self, value: &[u8]) {
        let value = value.trim_ascii();
        // A short password may be a part of a URL or a file.
        let words = value
            .split(|byte| !byte.is_ascii_alphanumeric())
            .filter(|word| word.iter().any(u8::is_ascii_digit));
        let short = words.chain([value]).filter(|part| (MIN_VALUE_BYTES..WINDOW_BYTES).contains(&part.len()));

        let shared =
            value.windows(WINDOW_BYTES).chain(short).map(pack).filter(|part| self.stated.contains(part));
        self.secret.extend(shared);
        if let Ok(word) = str::from_utf8(value)
            && word.len() >= MIN_VALUE_BYTES
            && self.own_words.contains(word)
        {
            self.secret_words.insert(word.to_owned());
        }
    }

    fn redact(&self, passage: Passage<'_>) -> String {
        if passage.origin != Origin::Own {
            return self.mask(passage.text);
        }

        // A single word from a log, such as an address, counts as Skiff's own. Its sentences share words with many files.
        let redact_word = |word: &str| match plain_word(word) {
            Some(plain) if !self.secret_words.contains(plain) => word.to_owned(),
            _ => self.mask(word),
        };
        Vec::from_iter(passage.text.split(' ').map(redact_word)).join(" ")
    }

    fn mask(&self, text: &str) -> String {
        let mut is_hidden = vec![false; text.len()];
        for (start, fragment) in fragments(text.as_bytes()) {
            if self.secret.contains(&pack(fragment)) {
                is_hidden[start..start + fragment.len()].fill(true);
            }
        }
        mark_credentials(text, &mut is_hidden);

        let mut masked = String::new();
        for (index, character) in text.char_indices() {
            if !is_hidden[index] {
                masked.push(character);
            } else if !masked.ends_with(HIDDEN) {
                masked += HIDDEN;
            }
        }
        masked
    }
}

/// A word of letters only, without its punctuation.
fn plain_word(word: &str) -> Option<&str> {
    let plain = word.trim_end_matches([',', '.', ':', ';']);
    plain.bytes().all(|byte| byte.is_ascii_alphabetic()).then_some(plain)
}

/// A pod may still use a value that its Secret no longer has, or a token that was never in one.
fn mark_credentials(text: &str, is_hidden: &mut [bool]) {
    let lower = text.to_ascii_lowercase();
    let word_at = |start: usize| lower[start..].split([' ', '\n', '\t']).next().unwrap_or_default();

    for (index, separator) in lower.match_indices("://") {
        let start = index + separator.len();
        if let Some(length) = word_at(start).rfind('@') {
            is_hidden[start..start + length].fill(true);
        }
    }

    for (index, name) in CREDENTIAL_NAMES.iter().flat_map(|name| lower.match_indices(name)) {
        let rest = lower[index + name.len()..].trim_start_matches(['"', '\'', '\\']);
        if let Some(value) = rest.strip_prefix(['=', ':']) {
            let start = lower.len() - value.trim_start_matches(' ').len();
            is_hidden[start..start + word_at(start).len()].fill(true);
        }
    }

    let mut start = 0;
    for run in text.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()) {
        if run.len() >= TOKEN_BYTES && run.iter().any(u8::is_ascii_digit) {
            is_hidden[start..start + run.len()].fill(true);
        }
        start += run.len() + 1;
    }
}

/// A note shows the values that a change has set, and a password in a pod's environment is no Secret.
fn is_withheld(passage: Passage<'_>, compared_bytes: &mut usize) -> bool {
    if passage.is_note && passage.origin != Origin::Own {
        return true;
    }
    *compared_bytes += passage.text.len();
    *compared_bytes > MAX_COMPARED_BYTES
}

/// If a namespace's Secrets cannot be read, all that others wrote there is hidden.
pub async fn redact(client: &Client, explanations: &mut [Explanation]) {
    let mut comparisons = BTreeMap::<String, Comparison>::new();
    let mut compared_bytes = 0;
    for explanation in &mut *explanations {
        explanation.rewrite(&mut |passage| {
            if is_withheld(passage, &mut compared_bytes) {
                return HIDDEN.to_owned();
            }
            comparisons.entry(passage.namespace.to_owned()).or_default().add_statement(passage);
            passage.text.to_owned()
        });
    }

    for (namespace, comparison) in comparisons.iter_mut().filter(|(namespace, _)| !namespace.is_empty()) {
        if let Err(error) = compare_with_secrets(client, namespace, comparison).await {
            tracing::warn!(%error, namespace, "failed to read Secrets, so a notification leaves out what others wrote");
            comparison.secret = comparison.stated.clone();
        }
    }

    for explanation in explanations {
        explanation.rewrite(&mut |passage| match comparisons.get(passage.namespace) {
            Some(comparison) if passage.text != HIDDEN => comparison.redact(passage),
            _ => HIDDEN.to_owned(),
        });
    }
}

async fn compare_with_secrets(
    client: &Client,
    namespace: &str,
    comparison: &mut Comparison,
) -> anyhow::Result<()> {
    // Helm's records are large, and compressed.
    let collection = format!(
        "/api/v1/namespaces/{}/secrets?fieldSelector=type!%3Dhelm.sh%2Frelease.v1&limit={PAGE_SIZE}",
        escape(namespace)
    );
    let mut token = String::new();
    loop {
        let page = why::read_json(client, &format!("{collection}&continue={}", escape(&token))).await?;
        for data in page.array_field("items").iter().filter_map(|secret| secret["data"].as_object()) {
            for encoded in data.values().map(ValueExt::str_or_empty) {
                comparison.add_secret(&STANDARD.decode(encoded)?);
                comparison.add_secret(encoded.as_bytes());
            }
            tokio::task::yield_now().await;
        }

        token = page.str_at("/metadata/continue").to_owned();
        if token.is_empty() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redacted(text: &str, origin: Origin, secret: &str) -> String {
        let passage = Passage { text, origin, namespace: "shop", is_note: false };
        let mut comparison = Comparison::default();
        comparison.add_statement(passage);
        comparison.add_secret(secret.as_bytes());
        comparison.redact(passage)
    }

    #[test]
    fn a_value_is_hidden_also_in_part() {
        for (text, secret, expected) in [
            ("wrong key hunter", "hunter\n", "wrong key (hidden)"),
            ("got correct-horse-bat...", "correct-horse-battery", "got (hidden)..."),
            ("denied: pw123", "postgres://app:pw123@db", "denied: (hidden)"),
            ("clé: mötley-crüe!", "mötley-crüe", "clé: (hidden)!"),
            ("exit 1", "1", "exit 1"),
        ] {
            assert_eq!(redacted(text, Origin::Quoted, secret), expected);
        }
    }

    #[test]
    fn own_sentences_stay_but_their_values_do_not() {
        let file = "container: db.internal";
        assert_eq!(
            redacted("its container cannot reach db.internal", Origin::Own, file),
            "its container cannot reach (hidden)"
        );
        assert_eq!(
            redacted("it cannot resolve hunter.", Origin::Own, "hunter"),
            "it cannot resolve (hidden)."
        );
    }

    #[test]
    fn credentials_that_no_secret_has_are_hidden() {
        for (text, expected) in [
            ("dial mysql://app:old@db:3306 failed", "dial mysql://(hidden)@db:3306 failed"),
            ("DB_PASSWORD=old is wrong", "DB_PASSWORD=(hidden) is wrong"),
            (r#"{"token": "old"}"#, r#"{"token": (hidden)"#),
            ("Bearer eyJhbGciOiJSUzI1NiIsImtpZCI6 expired", "Bearer (hidden) expired"),
            ("password authentication failed", "password authentication failed"),
        ] {
            assert_eq!(redacted(text, Origin::Quoted, ""), expected);
        }
    }
}
