//! The settings of the server that took a snapshot, with which an empty machine becomes that server.
//!
//! `capture` puts them into a snapshot. At a restore, `adapt` decides which of them suit the machine, `files` where their files go,
//! and `install` writes both.

mod adapt;
mod capture;
mod files;
mod install;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

pub use self::install::ServerService;
pub(crate) use self::install::{Destination, Recovery};
use crate::key_files::is_plain_component;

/// Their name among the files of a snapshot.
///
/// For 0.5: it restores any file below `cred`, and leaves a hidden one out of its own snapshots, which may be plain text.
pub(crate) const FILE: &str = "cred/.server-settings.json";
const FORMAT: u32 = 1;
/// The directory whose files belong to the settings even if no flag names them.
const CONFIG_DIRECTORY: &str = "/etc/skiff";

/// The limits on the files: their number, the size of one, and the size of all as JSON.
const MAX_FILES: usize = 256;
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_TOTAL_BYTES: usize = 4 << 20;
/// The limit on the files and the flags together.
const MAX_BYTES: usize = 2 * MAX_TOTAL_BYTES;
const MAX_PATH_BYTES: usize = 1 << 10;

const PASSPHRASE_FILE: &str = "etcd-snapshot-passphrase-file";
const CREDENTIALS_FILE: &str = "etcd-s3-credentials-file";
const ENDPOINT_CA: &str = "etcd-s3-endpoint-ca";

/// The values of flags by their long names. A switch has `true` or `false`.
pub type FlagValues = BTreeMap<String, Vec<String>>;

/// What a server runs with, wherever that came from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningSettings {
    /// The flags that were set.
    pub flags: FlagValues,
    /// The variables of its proxy.
    pub variables: BTreeMap<String, String>,
}

/// The settings in a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServerSettings {
    format: u32,
    flags: FlagValues,
    variables: BTreeMap<String, String>,
    /// Contents by absolute path.
    files: BTreeMap<String, String>,
    /// The paths of further files that the server had.
    left_out: Vec<String>,
}

impl ServerSettings {
    /// Validates what a snapshot has, which is not trusted.
    pub(crate) fn decode(bytes: &[u8]) -> Result<ServerSettings> {
        #[derive(Deserialize)]
        struct Numbered {
            format: u32,
        }

        ensure!(bytes.len() <= MAX_BYTES, "they are larger than {MAX_BYTES} bytes");
        let Numbered { format } = serde_json::from_slice(bytes).context("they are invalid")?;
        ensure!(format == FORMAT, "they have format {format}, and this version reads format {FORMAT}");
        let settings: ServerSettings = serde_json::from_slice(bytes).context("they are invalid")?;

        let paths = || settings.files.keys().chain(&settings.left_out);
        ensure!(settings.files.len().max(settings.left_out.len()) <= MAX_FILES, "they have too many files");
        ensure!(paths().all(|path| is_plain_path(path)), "they have a path that is not allowed");

        let is_name = |name: &String| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        ensure!(settings.flags.keys().all(is_name), "they have an invalid flag");
        let is_proxy = |(name, value): (&String, &String)| is_proxy_variable(name) && is_one_line(value);
        ensure!(settings.variables.iter().all(is_proxy), "they have a variable that is not allowed");
        Ok(settings)
    }

    /// For `skiff snapshot verify`.
    pub(crate) fn describe(&self) -> String {
        let mut text = format!(
            "it has {} settings of its server, and {} of their files",
            self.flags.len(),
            self.files.len()
        );
        if !self.left_out.is_empty() {
            text += &format!("; keep copies of these yourself: {}", self.left_out.join(", "));
        }
        text
    }
}

fn is_proxy_variable(name: &str) -> bool {
    name.is_ascii() && settings::supervised::is_setting(name) && !name.starts_with("SKIFF_")
}

fn is_one_line(text: &str) -> bool {
    !text.contains(char::is_control)
}

/// Whether a path is absolute, and stays below any directory that it is appended to.
fn is_plain_path(path: &str) -> bool {
    let is_plain = path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_plain_component));
    is_plain && path.len() <= MAX_PATH_BYTES && is_one_line(path)
}

/// The absolute path that a flag's value is, or that it has as `NAME=PATH`.
fn path_in(value: &str) -> Option<&str> {
    let path = if value.starts_with('/') { value } else { value.split_once('=')?.1 };
    path.starts_with('/').then_some(path)
}

/// What surrounds a path in a configuration file.
fn is_separator(letter: char) -> bool {
    letter.is_whitespace() || "\"',=[]{}".contains(letter)
}

/// Whether a path is that of config.yaml or a drop-in, whose flags are carried one by one.
fn is_config_file(path: &Path) -> bool {
    let below = path.strip_prefix(CONFIG_DIRECTORY);
    below.is_ok_and(|below| below.to_string_lossy().starts_with("config.yaml"))
}
