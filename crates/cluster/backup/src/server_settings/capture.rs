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
const GENERATED: [&str; 4] = ["/dev", "/proc", "/sys", "/etc/skiff/skiff.yaml"];
/// Most of what is here is generated too, but systemd and secret managers also put keys here.
const VOLATILE: [&str; 2] = ["/run", "/var/run"];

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
    /// Whether a flag names it, so that the server would not start without it.
    is_needed: bool,
}

/// The paths that are not read, with all below them.
struct Exclusions {
    always: Vec<PathBuf>,
    /// A file below these is read if it is needed.
    unless_needed: Vec<PathBuf>,
}

impl Exclusions {
    fn cover(&self, path: &Path, is_needed: bool) -> bool {
        let is_below = |paths: &[PathBuf]| paths.iter().any(|other| path.starts_with(other));
        let is_excluded = if is_needed {
            self.unless_needed.iter().any(|other| other == path)
        } else {
            is_below(&self.unless_needed)
        };
        is_excluded || is_below(&self.always) || is_config_file(path)
    }
}

/// The paths to start from, and those to stay away from.
fn named_paths(flags: &FlagValues, data_dir: &Path) -> (VecDeque<Visit>, Exclusions) {
    let mut visits = VecDeque::new();
    let mut exclusions = Exclusions {
        always: Vec::from(GENERATED.map(PathBuf::from)),
        unless_needed: Vec::from(VOLATILE.map(PathBuf::from)),
    };
    exclusions.always.extend(["server/tls", "server/cred"].map(|keys| data_dir.join(keys)));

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
                    // One in /run has the old machine's name servers.
                    is_needed: name != "resolv-conf",
                });
            } else if !["cgroup-root", "data-dir"].contains(&name) {
                exclusions.unless_needed.push(path.into());
            }
        }
    }

    // Last, so that the limits do not cost a file that a flag needs.
    visits.push_back(Visit { path: CONFIG_DIRECTORY.to_owned(), may_be_directory: true, is_needed: false });
    (visits, exclusions)
}

impl ServerSettings {
    /// Adds the files that the flags name, those in /etc/skiff, and those that these name, such as a registry's CA.
    fn add_files(&mut self, flags: &FlagValues, data_dir: &Path) {
        let (mut visits, exclusions) = named_paths(flags, data_dir);
        let mut seen = BTreeSet::new();
        let mut total_bytes = 0;

        while let Some(Visit { path: name, may_be_directory, is_needed }) = visits.pop_front() {
            let name = name.trim_end_matches('/').to_owned();
            let path = Path::new(&name);
            if exclusions.cover(path, is_needed)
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
                        visits.extend(visible.map(|entry| Visit {
                            path: format!("{name}/{entry}"),
                            may_be_directory,
                            is_needed,
                        }));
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
            visits.extend(paths_in_file(&text).map(|path| Visit {
                path: path.to_owned(),
                may_be_directory: false,
                is_needed: false,
            }));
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
