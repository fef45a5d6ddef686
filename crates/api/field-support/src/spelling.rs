//! Tells a slip in the name of a setting from a name that only another program or version knows.

/// No setting has a longer name.
const MAX_NAME_BYTES: usize = 100;

/// The known name that `typed` most likely stands for. Case and punctuation do not count, a few letters may be wrong, and a name of
/// several words may have one too many or too few.
pub fn find_intended<'a>(typed: &str, known: &[&'a str]) -> Option<&'a str> {
    if typed.len() > MAX_NAME_BYTES {
        return None;
    }

    let typed_words = split_words(typed);
    let typed_letters = typed_words.concat();
    let mut best: Option<(usize, &str)> = None;
    for name in known {
        let words = split_words(name);
        let letters = words.concat();
        let edits = strsim::osa_distance(&typed_letters, &letters);

        let is_close = edits <= allowed_edits(letters.len())
            || lacks_one_word(&typed_words, &words)
            || lacks_one_word(&words, &typed_words);
        if is_close && best.is_none_or(|(fewest, _)| edits < fewest) {
            best = Some((edits, name));
        }
    }
    best.map(|(_, name)| name)
}

fn split_words(name: &str) -> Vec<String> {
    name.split(|letter: char| !letter.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(str::to_lowercase)
        .collect()
}

/// A short name is close to too many others.
fn allowed_edits(letters: usize) -> usize {
    match letters {
        0..4 => 0,
        4..8 => 1,
        8..16 => 2,
        _ => 3,
    }
}

fn lacks_one_word(short: &[String], long: &[String]) -> bool {
    short.len() >= 2 && long.len() == short.len() + 1 && short.iter().all(|word| long.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_told_from_other_names() {
        let known = [
            "etcd-snapshot-passphrase-file",
            "kube-apiserver-arg",
            "token",
            "token-file",
            "v",
            "readOnlyPort",
        ];
        for (typed, intended) in [
            ("etcd-snapshot-passphrase_file", Some("etcd-snapshot-passphrase-file")),
            ("etcd-snapshot-passphrase", Some("etcd-snapshot-passphrase-file")),
            ("etcd-snapshots-pasphrase-file", Some("etcd-snapshot-passphrase-file")),
            ("--kube-api-server-args", Some("kube-apiserver-arg")),
            ("apiserver-arg", Some("kube-apiserver-arg")),
            ("tokenFile", Some("token-file")),
            ("toekn", Some("token")),
            ("to\u{200b}ken", Some("token")),
            ("readonlyport", Some("readOnlyPort")),
            ("x", None),
            ("profile", None),
            ("etcd-extra-mount", None),
        ] {
            assert_eq!(find_intended(typed, &known), intended, "{typed}");
        }
    }
}
