//! Finds the secrets in a command line, and takes them out of the process list before anything else runs.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context as _, Result};
use host::process::hidden_arguments::{self, Secret};

/// The flags whose values are secrets, with those of k3s that are accepted and ignored.
const SECRET_FLAGS: [&str; 6] =
    ["cluster-secret", "etcd-s3-secret-key", "etcd-s3-session-token", "heartbeat-url", "notify-url", "token"];
/// The commands in which `-t` is `--token`.
const NODE_COMMANDS: [&str; 2] = ["agent", "server"];

/// Returns this process's arguments, once other users cannot read their secrets.
pub fn hide() -> Result<Vec<OsString>> {
    let words = hidden_arguments::own()?;
    let secrets = find(&words);
    hidden_arguments::check(&words, &secrets)?;
    hidden_arguments::hide(&words, &secrets).context(
        "cannot hide the secrets among the arguments; pass them in config.yaml or in the environment",
    )?;
    Ok(words)
}

/// This goes by spelling, since it also covers commands within commands, as in `skiff install`. To hide too much changes nothing.
fn find(words: &[OsString]) -> Vec<Secret> {
    let has_word = |name: &str| words.iter().any(|word| word == name);
    let has_short_flag = NODE_COMMANDS.into_iter().any(has_word);
    let takes_tokens = has_word("token");

    let mut secrets = Vec::new();
    let mut is_value = false;
    for (index, word) in words.iter().enumerate().skip(1) {
        let word = word.as_bytes();
        let is_token =
            takes_tokens && word.contains(&b'.') && !word.starts_with(b"-") && !word.contains(&b'/');
        let start = if is_value || is_token { Some(0) } else { value_start(word, has_short_flag) };
        if let Some(start) = start.filter(|start| *start < word.len()) {
            secrets.push(Secret { word: index, start });
        }
        is_value = !is_value
            && word.starts_with(b"-")
            && (is_secret_flag(word) || (has_short_flag && word == b"-t"));
    }
    secrets
}

/// Where the secret begins in `--FLAG=SECRET`, `-tSECRET`, or the `FLAG=SECRET` of `--server-arg`.
fn value_start(word: &[u8], has_short_flag: bool) -> Option<usize> {
    let mut start = 0;
    for name in word.split(|byte| *byte == b'=') {
        start += name.len() + 1;
        if is_secret_flag(name) {
            return Some(start);
        }
    }
    (has_short_flag && word.starts_with(b"-t")).then_some(2)
}

fn is_secret_flag(word: &[u8]) -> bool {
    str::from_utf8(word).is_ok_and(|word| SECRET_FLAGS.contains(&word.trim_start_matches('-')))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn secrets_of(line: &str) -> String {
        let words = Vec::from_iter(format!("skiff {line}").split(' ').map(OsString::from));
        let text = |secret: &Secret| words[secret.word].to_string_lossy()[secret.start..].to_owned();
        Vec::from_iter(find(&words).iter().map(text)).join(" ")
    }

    #[test]
    fn secrets_are_found_in_every_spelling() {
        for (line, expected) in [
            ("server --token a --etcd-s3-secret-key=b=c -d /d", "a b=c"),
            ("install agent -t a", "a"),
            ("agent -ta", "a"),
            ("agent -t=a", "=a"),
            ("server -token a -cluster-secret=b", "a b"),
            ("snapshot save --etcd-s3-session-token a", "a"),
            ("cluster create --server-arg token=a --server-arg=token=b", "a b"),
            ("token create --ttl 1h abcdef.0123 -d /a.b", "abcdef.0123"),
            ("agent --token-file /t --token= --node-name a.b", ""),
            ("kubectl exec -t pod", ""),
        ] {
            assert_eq!(secrets_of(line), expected, "{line}");
        }
    }

    #[test]
    fn every_flag_that_is_named_like_a_secret_is_hidden() {
        let mut commands = vec![crate::cli::Flags::command()];
        while let Some(command) = commands.pop() {
            for flag in command.get_arguments().filter(|flag| flag.get_action().takes_values()) {
                let name = flag.get_long().unwrap_or_default();
                let is_secret = ["token", "secret", "secret-key", "password", "passphrase"]
                    .iter()
                    .any(|end| name.ends_with(end));
                assert!(!is_secret || SECRET_FLAGS.contains(&name), "--{name} of {}", command.get_name());
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
