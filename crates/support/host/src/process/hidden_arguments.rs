//! Arguments that the process list does not show.
//!
//! Every user can read `/proc/PID/cmdline`, but only a process's owner its environment. So a process executes itself again, with a
//! placeholder for each secret and the secrets in a variable. Unlike arguments that are overwritten, these can still be read by the
//! commands that need a running server's settings.

use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;

/// Has the secrets in hexadecimal, separated by commas. Unlike a name that starts with `SKIFF_`, it is no setting to be installed.
pub const VARIABLE: &str = "_SKIFF_HIDDEN_ARGUMENTS";
const PLACEHOLDER: &[u8] = b"(hidden)";

/// A command line has a placeholder without its secret. Taken literally, that would be a token that everyone knows.
#[derive(Debug, thiserror::Error)]
#[error("an argument ends with (hidden), as in the process list; pass the real value")]
pub struct MissingSecret;

/// Where a secret is in a command line. It lasts until the end of its word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Secret {
    /// The index of the word.
    pub word: usize,
    /// The offset in the word, in bytes.
    pub start: usize,
}

/// This process's arguments, program first, with their secrets.
pub fn own() -> Result<Vec<OsString>, MissingSecret> {
    reveal(std::env::args_os(), std::env::var_os(VARIABLE).as_deref())
}

/// Replaces the placeholders in a process's arguments, given its [`VARIABLE`]. A process without it has hidden nothing.
pub fn reveal(
    words: impl IntoIterator<Item = OsString>,
    variable: Option<&OsStr>,
) -> Result<Vec<OsString>, MissingSecret> {
    let Some(variable) = variable else { return Ok(words.into_iter().collect()) };

    let mut secrets = variable.to_str().into_iter().flat_map(|all| all.split(','));
    let mut revealed = Vec::new();
    for word in words {
        let Some(visible) = word.as_bytes().strip_suffix(PLACEHOLDER) else {
            revealed.push(word);
            continue;
        };
        let secret = secrets.next().filter(|text| !text.is_empty()).and_then(|text| hex::decode(text).ok());
        let secret = secret.ok_or(MissingSecret)?;
        revealed.push(OsString::from_vec([visible, &secret].concat()));
    }
    Ok(revealed)
}

/// Fails if one of the `secrets` was copied from the process list.
pub fn check(words: &[OsString], secrets: &[Secret]) -> Result<(), MissingSecret> {
    if secrets.iter().any(|secret| words[secret.word].as_bytes().ends_with(PLACEHOLDER)) {
        return Err(MissingSecret);
    }
    Ok(())
}

/// Executes this program again with `words`, unless the process list shows none of their `secrets`. The
/// process keeps its ID, and must not have done anything yet.
#[expect(clippy::disallowed_methods, reason = "the same process goes on, with all of its environment")]
pub fn hide(words: &[OsString], secrets: &[Secret]) -> io::Result<()> {
    if secrets.is_empty() {
        return Ok(());
    }

    let (shown, variable) = conceal(words, secrets);
    let Some((name, arguments)) = shown.split_first() else { return Ok(()) };
    if std::env::args_os().eq(shown.iter().cloned()) {
        // The kernel has named the process after the file, but `pidof` and `pkill` look for the symlink that started it.
        let name = CString::new(Path::new(name).file_name().unwrap_or(name).as_bytes())?;
        return Ok(rustix::thread::set_name(&name)?);
    }

    let mut command = std::process::Command::new(std::env::current_exe()?);
    Err(command.arg0(name).args(arguments).env(VARIABLE, variable).exec())
}

/// Returns the words with placeholders, and the value of [`VARIABLE`].
fn conceal(words: &[OsString], secrets: &[Secret]) -> (Vec<OsString>, String) {
    let mut shown = words.to_vec();
    let mut encoded = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let word = word.as_bytes();
        // An ordinary word that looks like a placeholder must get its own text back.
        let lookalike = word.strip_suffix(PLACEHOLDER).map(<[u8]>::len);
        let secret = secrets.iter().find(|secret| secret.word == index);
        let Some(start) = secret.map(|secret| secret.start).or(lookalike) else { continue };

        let (visible, hidden) = word.split_at(start);
        shown[index] = OsString::from_vec([visible, PLACEHOLDER].concat());
        encoded.push(hex::encode(hidden));
    }
    (shown, encoded.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_return_to_their_places_and_a_placeholder_is_never_a_value() {
        let words = ["skiff", "--token", "a,b é", "", "--key=c"].map(OsString::from);
        let (shown, variable) =
            conceal(&words, &[Secret { word: 2, start: 0 }, Secret { word: 4, start: 6 }]);
        assert_eq!(shown, ["skiff", "--token", "(hidden)", "", "--key=(hidden)"]);
        assert_eq!(reveal(shown.clone(), Some(variable.as_ref())).expect("revealed"), words);

        for incomplete in ["", "61", "61,6", "61,zz"] {
            assert!(reveal(shown.clone(), Some(incomplete.as_ref())).is_err(), "{incomplete:?}");
        }
        assert!(check(&shown, &[Secret { word: 4, start: 6 }]).is_err());
    }

    #[test]
    fn an_ordinary_argument_may_look_like_a_placeholder() {
        let words = ["skiff", "note=(hidden)", "--token", "a"].map(OsString::from);
        let secrets = [Secret { word: 3, start: 0 }];
        assert_eq!(reveal(words.clone(), None).expect("nothing is hidden"), words);
        check(&words, &secrets).expect("a real token");

        let (shown, variable) = conceal(&words, &secrets);
        assert_eq!(reveal(shown, Some(variable.as_ref())).expect("revealed"), words);
    }
}
