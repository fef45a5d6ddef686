//! Refuses a short server token, unless the cluster already has it.

use anyhow::Result;
use data_dir::layout::{ADMIN_KUBECONFIG, CA};
use join::server_token::{MIN_CHARACTERS, ServerToken};
use offload::PathExt;

use crate::files::MemberFiles;
use crate::plan::StartMode;

/// Prints a token with 128 random bits, on any distribution.
const CREATE_TOKEN: &str = "head -c 16 /dev/urandom | base64";

/// A new token is too short.
#[derive(Debug, thiserror::Error)]
#[error(
    "--token: a new token must have at least {MIN_CHARACTERS} characters, since whoever guesses it controls the cluster; \
     create one with `{CREATE_TOKEN}`"
)]
pub struct ShortToken;

/// Checks the token of `--token` or `--token-file`.
pub fn check(token: &ServerToken, start: StartMode, files: &MemberFiles) -> Result<(), ShortToken> {
    if token.is_short() && is_new(token, start, files) { Err(ShortToken) } else { Ok(()) }
}

fn is_new(token: &ServerToken, start: StartMode, files: &MemberFiles) -> bool {
    // The server that is joined verifies it.
    if matches!(start, StartMode::Join | StartMode::FinishJoin) {
        return false;
    }

    let path = files.token_path();
    let stored = offload::fs::read_to_string(&path).ok();
    if let Some(stored) = stored.and_then(|text| ServerToken::parse(&text, None).ok().flatten()) {
        return !stored.has_secret_of(token);
    }

    // The flag replaces a damaged file, or a lost one, which every etcd member has had.
    let has_lost_token = path.is_present() || start == StartMode::Resume;
    // A further server of an external etcd starts with copies of the cluster's keys.
    let has_copied_keys = start == StartMode::Unmanaged
        && files.data_dir.join(CA).is_present()
        && !files.data_dir.join(ADMIN_KUBECONFIG).is_present();
    !has_lost_token && !has_copied_keys
}

/// Logs how to replace a short token.
pub fn warn_if_short(token: &ServerToken) {
    if token.is_short() {
        tracing::warn!(
            "the server token has fewer than {MIN_CHARACTERS} characters, and whoever guesses it controls the cluster. Create \
             another with `{CREATE_TOKEN}`, restart every server with that as --token, and run `skiff token delete server`"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_token_is_accepted_only_where_the_cluster_has_it() {
        let data = tempfile::tempdir().expect("a directory");
        let files = MemberFiles::new(data.path());
        let token = |text: &str| ServerToken::parse(text, None).expect("valid").expect("a server token");
        let accepts = |text: &str, start| check(&token(text), start, &files).is_ok();

        for start in [StartMode::Create, StartMode::Unmanaged] {
            assert!(accepts("0123456789abcdef", start));
            assert!(!accepts("0123456789abcde", start));
            assert!(!accepts(&token("short").with_ca_hash("CA"), start), "the hash is public");
        }
        assert!(accepts("short", StartMode::Join) && accepts("short", StartMode::Resume));

        std::fs::create_dir(data.path().join("server")).expect("created");
        std::fs::write(files.token_path(), token("short").with_ca_hash("CA")).expect("written");
        for start in [StartMode::Create, StartMode::Unmanaged, StartMode::Resume] {
            assert!(accepts("short", start));
            assert!(!accepts("other", start));
        }
    }
}
