//! The environment file of an installed unit. Proxy URLs may hold passwords, so only root can read it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use settings::supervised::is_setting;

use crate::service::{UNIT_DIRECTORY, unit_name};

/// The file of a role's unit, relative to the root directory.
pub fn file(role: &str) -> PathBuf {
    Path::new(UNIT_DIRECTORY).join(format!("{}.env", unit_name(role)))
}

/// The variables that the service gets. The token has a file of its own.
pub fn service_variables(all: &BTreeMap<OsString, OsString>) -> Result<BTreeMap<String, String>> {
    let mut kept = BTreeMap::new();
    for (name, value) in all {
        let Some(name) = name.to_str() else { continue };
        let is_valid_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if value.is_empty() || !is_valid_name || !is_setting(name) || name == "SKIFF_TOKEN" {
            continue;
        }

        let line = value.to_str().filter(|text| !text.contains(char::is_control));
        let line = line.with_context(|| format!("{name} must be a single line of UTF-8 text"))?;
        kept.insert(name.to_owned(), line.to_owned());
    }
    Ok(kept)
}

/// An environment file, which an administrator may have edited. Its other lines stay as they are, since `sudo` drops the variables
/// that an earlier `skiff install` had.
#[derive(Default)]
pub struct EnvironmentFile {
    path: PathBuf,
    lines: Vec<String>,
    has_changed: bool,
}

impl EnvironmentFile {
    /// A missing file is empty.
    pub fn read(path: PathBuf) -> Result<Self> {
        let text = match offload::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        Ok(Self { path, lines: text.lines().map(str::to_owned).collect(), has_changed: false })
    }

    /// Its variables, in the order of their lines.
    pub fn variables(&self) -> impl Iterator<Item = (&str, String)> {
        self.lines
            .iter()
            .filter_map(|line| split_assignment(line))
            .map(|(name, value)| (name, read_word(value).0))
    }

    pub fn remove(&mut self, is_removed: impl Fn(&str) -> bool) {
        let count = self.lines.len();
        self.lines.retain(|line| !split_assignment(line).is_some_and(|(name, _)| is_removed(name)));
        self.has_changed |= self.lines.len() != count;
    }

    pub fn set(&mut self, name: &str, value: &str) {
        self.remove(|other| other == name);
        self.lines.push(format!("{name}={}", quote_value(value)));
        self.has_changed = true;
    }

    /// Writes the file, if it has changed.
    pub fn write(&self) -> Result<()> {
        if !self.has_changed {
            return Ok(());
        }

        let text: String = self.lines.iter().map(|line| format!("{line}\n")).collect();
        offload::fs::create_dir_all(self.path.parent().unwrap_or(&self.path))
            .and_then(|()| host::files::write_atomic(&self.path, text.as_bytes(), 0o600))
            .with_context(|| format!("cannot write {}", self.path.display()))?;

        let names = Vec::from_iter(self.variables().map(|(name, _)| name.escape_debug().to_string()));
        let names = if names.is_empty() { "no variables".to_owned() } else { names.join(", ") };
        println!("wrote {} with {names}", self.path.display());
        Ok(())
    }
}

fn split_assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.trim().trim_start_matches("export ").split_once('=')?;
    (!name.starts_with(['#', ';'])).then(|| (name.trim(), value.trim_start()))
}

/// Removes the quotes of a shell from the text up to the end of its line, and returns that and the rest.
pub(crate) fn read_word(text: &str) -> (String, &str) {
    let mut word = String::new();
    let mut quote = None;
    let mut letters = text.char_indices();
    while let Some((index, letter)) = letters.next() {
        match letter {
            '\n' if quote.is_none() => return (word, &text[index..]),
            '"' | '\'' if quote.is_none_or(|open| open == letter) => quote = quote.xor(Some(letter)),
            '\\' if quote != Some('\'') => word.extend(letters.next().map(|(_, escaped)| escaped)),
            plain => word.push(plain),
        }
    }
    (word, "")
}

/// Quotes a value so that systemd and a shell read it as it is.
fn quote_value(value: &str) -> String {
    if value.chars().all(|letter| letter.is_ascii_alphanumeric() || "%+,-./:=@_".contains(letter)) {
        return value.to_owned();
    }

    let mut escaped = String::new();
    for letter in value.chars() {
        if "\"\\$`".contains(letter) {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    format!("\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use offload::PathExt;

    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn proxy_and_skiff_variables_go_into_a_private_file() {
        let root = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(root.path().join(UNIT_DIRECTORY)).expect("created");
        let all = [
            ("HOME", "/root"),
            ("SKIFF_TOKEN", "secret"),
            ("SKIFF_URL", "https://a:6443"),
            ("https_proxy", "u:$\"@p"),
        ];
        let all = all.map(|(name, value)| (name.into(), value.into())).into();
        let path = root.path().join(file("agent"));
        let mut environment = EnvironmentFile::read(path.clone()).expect("none yet");
        for (name, value) in service_variables(&all).expect("valid") {
            environment.set(&name, &value);
        }
        environment.write().expect("written");

        let read = EnvironmentFile::read(path.clone()).expect("a file");
        assert_eq!(read.variables().last(), Some(("https_proxy", "u:$\"@p".to_owned())));
        let text = std::fs::read_to_string(&path).expect("a file");
        assert_eq!(text, "SKIFF_URL=https://a:6443\nhttps_proxy=\"u:\\$\\\"@p\"\n");
        assert_eq!(path.stat().expect("metadata").mode() & 0o777, 0o600);
        assert!(service_variables(&[("NO_PROXY".into(), "a\nB=c".into())].into()).is_err());
    }
}
