//! The attributes of a request that classification reads, and the hash that identifies a flow.

/// A request and its user.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attributes<'a> {
    /// The user name, after impersonation.
    pub user: &'a str,
    /// The user's groups.
    pub groups: &'a [String],
    /// The API verb, or the HTTP method in lower case for a non-resource URL.
    pub verb: &'a str,
    /// Empty for the core group.
    pub api_group: &'a str,
    /// Such as `v1`.
    pub api_version: &'a str,
    /// The plural name, or empty for a non-resource URL.
    pub resource: &'a str,
    /// Such as `status`, or empty.
    pub subresource: &'a str,
    /// Empty for cluster scope and for all namespaces.
    pub namespace: &'a str,
    /// Empty for collections.
    pub name: &'a str,
    /// The path, without the query.
    pub path: &'a str,
}

impl Attributes<'_> {
    pub(crate) fn is_mutating(&self) -> bool {
        !matches!(self.verb, "get" | "list" | "watch")
    }
}

/// Extends a hash by a text. The result is the same in every process, so a simulation is reproducible.
pub(crate) fn hash(seed: u64, text: &str) -> u64 {
    let (words, rest) = text.as_bytes().as_chunks::<8>();
    let mut hash = mix(seed, !(text.len() as u64));
    for word in words {
        hash = mix(hash, u64::from_le_bytes(*word));
    }

    let last_word = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    mix(hash, last_word)
}

fn mix(hash: u64, word: u64) -> u64 {
    let product = u128::from(hash ^ word) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_are_spread_evenly() {
        let mut counts = [0; 64];
        for number in 0..6400 {
            counts[(hash(7, &format!("system:node:worker-{number}")) % 64) as usize] += 1;
        }
        assert!(counts.iter().all(|count| (55..150).contains(count)), "{counts:?}");
        assert_ne!(hash(hash(0, "ab"), "c"), hash(hash(0, "a"), "bc"));
    }
}
