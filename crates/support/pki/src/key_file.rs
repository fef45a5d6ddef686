//! The file of a key that can be rotated: a CA, the service account key or the encryption keys.
//!
//! The active key comes first, so a program that reads only the first entry keeps working. The state of a rotation follows
//! in the same file, so each stage is one atomic write:
//!
//! ```text
//! KEY
//! # skiff:rotation FORMAT GENERATION UNIX-TIME
//! # skiff:bridge BASE64
//! # skiff:retired BASE64
//! # skiff:next (or skiff:previous)
//! KEY
//! ```

use std::fmt;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::error::PkiError;
use crate::files;

const MARKER: &str = "# skiff:";
const FORMAT: &str = "1";

/// Why a text is not a key file. No message quotes the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyFileError {
    /// The marker on this line is malformed or unknown.
    #[error("line {0} is invalid, or was written by a newer version of Skiff")]
    InvalidLine(usize),
    /// Nothing follows the marker `next` or `previous`.
    #[error("the second key of a rotation is missing")]
    MissingSecondKey,
}

/// How far a rotation has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// There is one key.
    #[default]
    Stable,
    /// A new key is trusted, but not used yet.
    Prepared,
    /// The new key is used, and the old one is still trusted.
    Switched,
}

/// The contents of a key file.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct KeyFile {
    /// The active key.
    pub current: String,
    /// The next or the previous key, by the stage.
    pub other: String,
    /// The stage.
    pub stage: Stage,
    /// How many stages the file has passed. Servers adopt the file with the highest number.
    pub generation: u64,
    /// When the stage began, in Unix time.
    pub since: i64,
    /// Certificates (DER) by which each former CA vouches for its successor, newest first.
    pub bridges: Vec<Vec<u8>>,
    /// The CA certificates (DER) that are no longer trusted, newest first. They still identify the cluster.
    pub retired: Vec<Vec<u8>>,
}

impl fmt::Debug for KeyFile {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "KeyFile({:?}, {})", self.stage, self.generation)
    }
}

impl KeyFile {
    /// Reads a file; `None` if there is none.
    pub fn read(path: &Path) -> Result<Option<KeyFile>, PkiError> {
        let Some(text) = files::read(path)? else { return Ok(None) };
        KeyFile::parse(&text).map(Some).map_err(|error| PkiError::damaged(path, error))
    }

    /// Parses the text of a file.
    pub fn parse(text: &str) -> Result<KeyFile, KeyFileError> {
        let mut file = KeyFile::default();
        for (index, line) in text.lines().enumerate() {
            let Some(marker) = line.strip_prefix(MARKER) else {
                let section = if file.stage == Stage::Stable { &mut file.current } else { &mut file.other };
                section.extend([line, "\n"]);
                continue;
            };

            let invalid = || KeyFileError::InvalidLine(index + 1);
            match marker.split_whitespace().collect::<Vec<_>>()[..] {
                ["rotation", FORMAT, generation, since] => {
                    file.generation = generation.parse().map_err(|_| invalid())?;
                    file.since = since.parse().map_err(|_| invalid())?;
                }
                ["bridge", data] => file.bridges.push(STANDARD.decode(data).map_err(|_| invalid())?),
                ["retired", data] => file.retired.push(STANDARD.decode(data).map_err(|_| invalid())?),
                ["next"] if file.stage == Stage::Stable => file.stage = Stage::Prepared,
                ["previous"] if file.stage == Stage::Stable => file.stage = Stage::Switched,
                _ => return Err(invalid()),
            }
        }

        if file.stage != Stage::Stable && file.other.trim().is_empty() {
            return Err(KeyFileError::MissingSecondKey);
        }
        Ok(file)
    }

    /// The text of the file.
    pub fn to_text(&self) -> String {
        let mut text = self.current.clone();
        if self.generation > 0 {
            text.push_str(&format!("{MARKER}rotation {FORMAT} {} {}\n", self.generation, self.since));
        }
        for (name, certificates) in [("bridge", &self.bridges), ("retired", &self.retired)] {
            text.extend(certificates.iter().map(|der| format!("{MARKER}{name} {}\n", STANDARD.encode(der))));
        }

        match self.stage {
            Stage::Stable => {}
            Stage::Prepared => text.extend([MARKER, "next\n", &self.other]),
            Stage::Switched => text.extend([MARKER, "previous\n", &self.other]),
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_format_1_is_read_and_damage_is_refused() {
        let text = include_str!("../tests/fixtures/key-file-1.txt");
        let file = KeyFile::parse(text).expect("valid");
        assert_eq!((&*file.current, &*file.other), ("2 new\n", "1 old\n"));
        assert_eq!((file.stage, file.generation, file.since), (Stage::Switched, 5, 1_700_000_000));
        assert_eq!((&file.bridges[0][..], &file.retired[0][..]), (&b"a"[..], &b"b"[..]));
        assert_eq!(file.to_text(), text);
        assert_eq!(KeyFile::parse("1 key\n").expect("never rotated").to_text(), "1 key\n");
        for (old, new) in
            [("rotation 1", "rotation 2"), ("YQ==", "!"), ("1 old\n", ""), ("1 old", "# skiff:next")]
        {
            KeyFile::parse(&text.replace(old, new)).expect_err(new);
        }
    }
}
