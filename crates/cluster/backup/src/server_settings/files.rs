//! Writes the files of a snapshot's settings. All go below one directory, whatever their paths were, and none replaces another.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use offload::PathExt;

use super::{CONFIG_DIRECTORY, FlagValues, MAX_FILE_BYTES, is_config_file, is_separator, path_in};
use crate::support::{create_directory, read_limited};

/// Holds the files from outside /etc/skiff, under their former paths.
const FROM_ELSEWHERE: &str = "restored";
const REGISTRIES: &str = "/etc/skiff/registries.yaml";

/// Where the files of a snapshot go.
pub(super) struct Placement<'a> {
    directory: &'a Path,
    /// Contents by former path.
    files: BTreeMap<&'a str, &'a str>,
    pub notes: Vec<String>,
}

fn has_contents(path: &Path, contents: &[u8]) -> bool {
    read_limited(path, MAX_FILE_BYTES).is_ok_and(|found| found == contents)
}

pub(super) fn write_private(path: &Path, contents: &[u8]) -> Result<()> {
    create_directory(path.parent().unwrap_or(path))?;
    host::files::write_atomic(path, contents, 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Keeps a secret that the restore was given, perhaps on a stick or through a pipe. Returns its path.
pub(super) fn keep_given(directory: &Path, name: &str, contents: &[u8]) -> Result<String> {
    let mut path = directory.join(name);
    for number in 2.. {
        if path.lstat().is_err() {
            write_private(&path, contents)?;
        }
        if has_contents(&path, contents) {
            break;
        }
        path = directory.join(format!("{name}-{number}"));
    }
    Ok(path.to_string_lossy().into_owned())
}

impl<'a> Placement<'a> {
    /// The paths of `files` have been validated.
    pub fn new(directory: &'a Path, files: &'a BTreeMap<String, String>) -> Self {
        let mut placement = Placement { directory, files: BTreeMap::new(), notes: Vec::new() };
        for (name, text) in files {
            let path = Path::new(name);
            // One such as /etc/resolv.conf belongs to the machine.
            if !path.starts_with(CONFIG_DIRECTORY) && path.is_regular_file() {
                if !has_contents(path, text.as_bytes()) {
                    placement.notes.push(format!("kept this machine's own {name}, which differs"));
                }
            } else if !is_config_file(path) {
                placement.files.insert(name, text);
            }
        }
        placement
    }

    /// Leaves out the file of a flag that has another now.
    pub fn forget(&mut self, path: &str) {
        self.files.remove(path);
    }

    fn new_path(&self, former: &str) -> PathBuf {
        match Path::new(former).strip_prefix(CONFIG_DIRECTORY) {
            Ok(below) => self.directory.join(below),
            Err(_) => self.directory.join(FROM_ELSEWHERE).join(former.trim_start_matches('/')),
        }
    }

    /// Points the flags to the new paths of their files, and of directories that the machine lacks.
    pub fn relocate_flags(&self, flags: &mut FlagValues) {
        if self.files.contains_key(REGISTRIES) && self.new_path(REGISTRIES) != Path::new(REGISTRIES) {
            flags.entry("private-registry".to_owned()).or_insert_with(|| vec![REGISTRIES.to_owned()]);
        }

        for (name, values) in flags {
            for value in values {
                let Some(path) = path_in(value) else { continue };
                let prefix = value.strip_suffix(path).unwrap_or_default();
                let is_directory =
                    name == "image-credential-provider-config" || prefix.ends_with("config-dir=");
                let is_meant =
                    |file: &&str| *file == path || (is_directory && Path::new(file).starts_with(path));
                if self.files.keys().any(is_meant) {
                    *value = format!("{prefix}{}", self.new_path(path).display());
                }
            }
        }
    }

    /// The text of a file, with the new paths of those that it names.
    fn relocate_text(&self, text: &str) -> String {
        let mut relocated = String::new();
        for piece in text.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            if self.files.contains_key(word) {
                relocated += &self.new_path(word).to_string_lossy();
                relocated += &piece[word.len()..];
            } else {
                relocated += piece;
            }
        }
        relocated
    }

    pub fn write(&mut self) -> Result<()> {
        for (former, text) in &self.files {
            let (path, text) = (self.new_path(former), self.relocate_text(text));
            if path.lstat().is_err() {
                write_private(&path, text.as_bytes())?;
                self.notes.push(format!("wrote {}", path.display()));
            } else if !has_contents(&path, text.as_bytes()) {
                self.notes.push(format!("kept this machine's own {}, which differs", path.display()));
            }
        }
        Ok(())
    }
}
