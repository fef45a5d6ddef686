//! Collects a server's settings and their files for a snapshot.
//!
//! Nothing tells which files hold keys or passwords. So only a sealed snapshot gets any, or S3's credentials or a proxy's URL.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use offload::PathExt;

use super::{
    CONFIG_DIRECTORY, FORMAT, FlagValues, MAX_BYTES, MAX_FILE_BYTES, MAX_FILES, MAX_TOTAL_BYTES,
    PASSPHRASE_FILE, RunningSettings, ServerSettings, is_config_file, is_one_line, is_plain_path,
    is_proxy_variable, is_separator, path_in,
};
use crate::flags::CREDENTIALS;
use crate::support::{list_file_names, read_limited};

/// The most paths that are looked at.
const MAX_VISITS: usize = 16 * MAX_FILES;
/// The flags and arguments whose paths are not read: outputs, directories that may be on a share that hangs, and what a restore
/// is given. The token is among a snapshot's own files.
const NOT_READ: [&str; 14] = [
    "audit-log-path",
    "cgroup-root",
    "data-dir",
    "datastore-cafile",
    "datastore-certfile",
    "datastore-keyfile",
    "datastore-password-file",
    "default-local-storage-path",
    "etcd-snapshot-dir",
    PASSPHRASE_FILE,
    "token-file",
    "volume-backup-repository",
    "write-kubeconfig",
    "config",
];
/// Those that may name a directory of configuration files.
const DIRECTORIES: [&str; 2] = ["config-dir", "image-credential-provider-config"];
/// What a machine generates.
const GENERATED: [&str; 6] = ["/dev", "/proc", "/run", "/sys", "/var/run", "/etc/skiff/skiff.yaml"];

impl RunningSettings {
    /// Those of this process, which is a server with these flags.
    pub fn of_this_process(mut flags: FlagValues) -> RunningSettings {
        flags.remove("token");

        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let variables = variables.filter(|(name, value)| is_proxy_variable(name) && is_one_line(value));
        RunningSettings { flags, variables: variables.collect() }
    }

    pub(crate) fn without_credentials(mut self) -> RunningSettings {
        self.flags.retain(|name, _| !CREDENTIALS.contains(&name.as_str()));
        self
    }

    /// The contents of [`super::FILE`].
    pub(crate) fn capture(self, data_dir: &Path, is_sealed: bool) -> Result<Vec<u8>> {
        let mut settings = ServerSettings { format: FORMAT, ..ServerSettings::default() };
        settings.add_files(&self.flags, data_dir);

        if is_sealed {
            settings.flags = self.flags;
            settings.variables = self.variables;
        } else {
            settings.flags = self.without_credentials().flags;
            settings.left_out.extend(std::mem::take(&mut settings.files).into_keys());
        }
        settings.left_out.truncate(MAX_FILES);

        let bytes = serde_json::to_vec(&settings)?;
        ensure!(bytes.len() <= MAX_BYTES, "they are larger than {MAX_BYTES} bytes");
        Ok(bytes)
    }
}

/// A path to look at.
struct Visit {
    path: String,
    may_be_directory: bool,
}

/// The paths to start from, and those to stay away from.
fn named_paths(flags: &FlagValues, data_dir: &Path) -> (VecDeque<Visit>, Vec<PathBuf>) {
    let mut visits = VecDeque::new();
    let mut skipped = Vec::from(GENERATED.map(PathBuf::from));
    skipped.extend(["server/tls", "server/cred"].map(|keys| data_dir.join(keys)));

    for (flag, values) in flags {
        for value in values {
            let Some(path) = path_in(value) else { continue };
            let argument =
                value.strip_suffix(path).unwrap_or_default().trim_matches(['-', '=']).replace('_', "-");
            let name = if argument.is_empty() { flag.as_str() } else { argument.as_str() };

            // A component's `config` is its own file, and not config.yaml.
            if !NOT_READ.contains(&name) || argument == "config" {
                visits.push_back(Visit {
                    path: path.to_owned(),
                    may_be_directory: DIRECTORIES.contains(&name),
                });
            } else if !["cgroup-root", "data-dir"].contains(&name) {
                skipped.push(path.into());
            }
        }
    }

    // Last, so that the limits do not cost a file that a flag needs.
    visits.push_back(Visit { path: CONFIG_DIRECTORY.to_owned(), may_be_directory: true });
    (visits, skipped)
}

impl ServerSettings {
    /// Adds the files that the flags name, those in /etc/skiff, and those that these name, such as a registry's CA.
    fn add_files(&mut self, flags: &FlagValues, data_dir: &Path) {
        let (mut visits, skipped) = named_paths(flags, data_dir);
        let mut seen = BTreeSet::new();
        let mut total_bytes = 0;

        while let Some(Visit { path: name, may_be_directory }) = visits.pop_front() {
            let name = name.trim_end_matches('/').to_owned();
            let path = Path::new(&name);
            let is_skipped = is_config_file(path) || skipped.iter().any(|skipped| path.starts_with(skipped));
            if is_skipped
                || !is_plain_path(&name)
                || seen.len() >= MAX_VISITS
                || !seen.insert((name.clone(), may_be_directory))
            {
                continue;
            }

            if may_be_directory && path.is_directory() {
                match list_file_names(path) {
                    Ok(entries) => {
                        let visible = entries.iter().filter(|entry| !entry.starts_with('.'));
                        visits.extend(
                            visible.map(|entry| Visit { path: format!("{name}/{entry}"), may_be_directory }),
                        );
                    }
                    Err(_) => self.left_out.push(name),
                }
                continue;
            }
            if !path.is_regular_file() || self.files.contains_key(&name) || self.left_out.contains(&name) {
                continue;
            }

            let fits = |(_, bytes): &(String, usize)| {
                self.files.len() < MAX_FILES && total_bytes + bytes <= MAX_TOTAL_BYTES
            };
            let Some((text, bytes)) = read_text(path).filter(fits) else {
                self.left_out.push(name);
                continue;
            };
            visits.extend(
                paths_in_file(&text).map(|path| Visit { path: path.to_owned(), may_be_directory: false }),
            );
            total_bytes += bytes;
            self.files.insert(name, text);
        }
    }
}

/// The contents, and their size as JSON. `None` for what is too large or unreadable, and for a program.
fn read_text(path: &Path) -> Option<(String, usize)> {
    let text = String::from_utf8(read_limited(path, MAX_FILE_BYTES).ok()?).ok()?;
    if text.starts_with("#!") || text.contains('\0') {
        return None;
    }

    let bytes = serde_json::to_string(&text).ok()?.len();
    Some((text, bytes))
}

fn paths_in_file(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    // A line of base64 may begin with a slash, but has no further word.
    let lines = lines.filter(|line| line.contains(is_separator));
    lines.flat_map(|line| line.split(is_separator)).filter(|word| word.starts_with('/')).take(MAX_FILES)
}
