//! Whether the name of a condition, a reason or a phase speaks of success or of failure.
//!
//! The API conventions allow both polarities, `Ready` and `Degraded`, and nothing but the name says which one a type has.

/// So much of a name is split into words.
const MAX_NAME_CHARACTERS: usize = 200;

const SUCCESS_WORDS: &str = "accepted applied available connected deployed established healthy initialized installed programmed \
    provisioned reachable ready reconciled released resolved succeeded success successful synced valid validated";
pub const FAILURE_WORDS: &str = "broken conflict conflicted corrupt corrupted dangling degraded denied error errored errors exceeded \
    expired failed failing failure failures faulted infeasible invalid lost missing pressure problem rejected stalled stuck \
    unavailable unhealthy unreachable unrecoverable unschedulable";
pub const NEGATIONS: &str = "no non not without";
/// Something new that is not available is no failure.
const OFFER_WORDS: &str = "new update updates upgrade upgrades";

/// Types that are healthy if true, although their last word does not say so.
const HEALTHY_TYPES: [&str; 3] = ["AbleToScale", "ResolvedRefs", "ScalingActive"];

/// What it means if a condition is true.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Polarity {
    Healthy,
    Failing,
    /// The name does not say, like `Progressing` or `Active`.
    Neutral,
}

/// The words of a name in camel case or of a phrase, in lower case.
pub struct Words(Vec<String>);

impl Words {
    pub fn of(name: &str) -> Words {
        let letters = Vec::from_iter(name.chars().take(MAX_NAME_CHARACTERS));
        let mut spaced = String::new();
        for (index, letter) in letters.iter().enumerate() {
            // The last capital of an acronym begins the next word: `TLSReady`.
            let follows_word = index > 0 && letters[index - 1].is_ascii_lowercase();
            let begins_word = letters.get(index + 1).is_some_and(char::is_ascii_lowercase);
            if letter.is_ascii_uppercase() && (follows_word || begins_word) {
                spaced.push(' ');
            }
            spaced.push(if letter.is_ascii_alphabetic() { letter.to_ascii_lowercase() } else { ' ' });
        }
        Words(spaced.split_whitespace().map(str::to_owned).collect())
    }

    /// `list` has words with blanks between them.
    pub fn include(&self, list: &str) -> bool {
        self.0.iter().any(|word| is_among(word, list))
    }
}

fn is_among(word: &str, list: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

pub fn polarity(condition_type: &str) -> Polarity {
    // A prefix is a domain.
    let words = Words::of(condition_type.rsplit('/').next().unwrap_or_default());
    let last = words.0.last().map_or("", String::as_str);
    let is_offer = last == "available" && words.include(OFFER_WORDS);

    let is_success = HEALTHY_TYPES.contains(&condition_type) || (is_among(last, SUCCESS_WORDS) && !is_offer);
    if !is_success && !words.include(FAILURE_WORDS) {
        Polarity::Neutral
    } else if is_success == words.include(NEGATIONS) {
        Polarity::Failing
    } else {
        Polarity::Healthy
    }
}

/// Whether a reason or a phase names a failure, like `PartiallyFailed` and unlike `NoErrors`.
pub fn names_failure(name: &str) -> bool {
    let words = Words::of(name);
    words.include(FAILURE_WORDS) && !words.include(NEGATIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_type_has_the_polarity_of_its_words() {
        for (expected, types) in [
            (
                Polarity::Healthy,
                "Ready TLSReady example.com/disk-healthy NoErrors ConflictsResolved ResolvedRefs",
            ),
            (
                Polarity::Failing,
                "Degraded KubeletUnreachable NotReady SyncError cilium.io/PoolConflict DNSProblem",
            ),
            (
                Polarity::Neutral,
                "Progressing Active UpdateAvailable DisruptionAllowed failed.example/Paused Terror",
            ),
        ] {
            for name in types.split(' ') {
                assert_eq!(polarity(name), expected, "{name}");
            }
        }
    }
}
