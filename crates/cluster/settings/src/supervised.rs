//! Tells whether a server's running agent has the configuration that a new one would get.
//!
//! The server puts a fingerprint of that configuration into the agent's environment, where the next server finds it.

use std::ffi::{OsStr, OsString};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use offload::PathExt;
use sha2::{Digest as _, Sha256};
use small_code::StableSort;

/// The variable with the fingerprint. An agent that has it reads no configuration file and joins no other server.
pub const VARIABLE: &str = "SKIFF_AGENT_FINGERPRINT";
/// What an agent reads without a flag. `config.yaml` and its drop-ins count through the flags that they set.
const IMPLICIT_FILES: [&str; 2] = ["/etc/skiff", "/etc/resolv.conf"];
/// Flags that name a directory of configuration files. Other directories hold state.
const CONFIG_DIRECTORY_KEYS: [&str; 1] = ["config-dir"];
/// Its directory may be on a share that hangs, which must not keep the agent from starting.
const STORAGE_FLAG: &str = "--default-local-storage-path";
/// Variables that only a server uses.
const SERVER_VARIABLES: [&str; 11] = [
    "SKIFF_CLUSTER_INIT",
    "SKIFF_CONFIG_FILE",
    "SKIFF_CONTROL_PLANE_ENDPOINT",
    "SKIFF_KUBECONFIG",
    "SKIFF_LOAD_BALANCER_POOL",
    "SKIFF_LOG",
    "SKIFF_SNAPSHOT_PASSPHRASE_FILE",
    "SKIFF_STORE_QUOTA",
    "SKIFF_TOKEN",
    "SKIFF_TOKEN_FILE",
    "SKIFF_URL",
];
/// Limits on what is hashed: bytes of a file, entries of a directory, and levels of directories.
const MAX_FILE_BYTES: u64 = 4 << 20;
const MAX_ENTRIES: usize = 256;
const MAX_DEPTH: usize = 3;

/// Whether this process is the agent of a server.
pub fn is_supervised() -> bool {
    std::env::var_os(VARIABLE).is_some_and(|value| !value.is_empty())
}

/// Whether a variable configures Skiff, or the proxy for its image pulls.
pub fn is_setting(name: &str) -> bool {
    let proxy = name.strip_prefix("CONTAINERD_").unwrap_or(name).to_uppercase();
    ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"].contains(&proxy.as_str())
        || (name.starts_with("SKIFF_") && name != VARIABLE)
}

/// A hash of everything that an agent reads only at its start. `derived` is what it gets from the machine or the server.
pub fn fingerprint(program: &Path, data_dir: &Path, arguments: &[OsString], derived: &[String]) -> String {
    let mut hash = Fingerprint(Sha256::new());
    let binary = program.stat().ok().map(|file| (file.ino(), file.size(), file.mtime(), file.mtime_nsec()));
    hash.add(format!("{binary:?}"));
    for value in derived {
        hash.add(value);
    }
    hash.add_arguments(arguments);

    for path in IMPLICIT_FILES {
        hash.add_files(Path::new(path), MAX_DEPTH);
    }
    hash.add_files(&data_dir.join("agent/etc"), MAX_DEPTH + 1);
    hash.add_environment();

    hex::encode(hash.0.finalize())
}

struct Fingerprint(Sha256);

impl Fingerprint {
    fn add(&mut self, value: impl AsRef<OsStr>) {
        self.0.update(value.as_ref().len().to_le_bytes());
        self.0.update(value.as_ref().as_bytes());
    }

    /// Adds the arguments, and the files that they name.
    fn add_arguments(&mut self, arguments: &[OsString]) {
        let mut previous = OsStr::new("");
        for argument in arguments {
            self.add(argument);

            let text = argument.to_string_lossy();
            let (key, value) = match text.find("=/") {
                Some(equals) => (&text[..equals], &text[equals + 1..]),
                None => ("", &*text),
            };
            let is_storage = key == STORAGE_FLAG || previous == STORAGE_FLAG;
            if value.starts_with('/') && !is_storage {
                let is_config = CONFIG_DIRECTORY_KEYS.iter().any(|known| key.ends_with(known));
                self.add_files(Path::new(value), if is_config { MAX_DEPTH } else { 0 });
            }
            previous = argument;
        }
    }

    fn add_environment(&mut self) {
        let mut variables: Vec<(OsString, OsString)> = std::env::vars_os().collect();
        variables.stable_sort();

        for (name, value) in variables {
            let Some(text) = name.to_str() else { continue };
            if ["PATH", "TMPDIR"].contains(&text) || (is_setting(text) && !SERVER_VARIABLES.contains(&text)) {
                self.add(name);
                self.add(value);
            }
        }
    }

    /// Adds a regular file and returns its contents. An unreadable one counts as missing; the agent reports it.
    fn add_file(&mut self, path: &Path) -> Option<Vec<u8>> {
        if !path.is_regular_file()
            || ["/dev", "/proc", "/sys"].iter().any(|special| path.starts_with(special))
        {
            return None;
        }

        let mut bytes = Vec::new();
        offload::fs::File::open(path).ok()?.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;

        self.add(path);
        self.add(OsStr::from_bytes(&bytes));
        Some(bytes)
    }

    /// Adds a directory's files, or a file and those that it names, such as the CA in `registries.yaml`.
    fn add_files(&mut self, path: &Path, depth: usize) {
        if let Some(bytes) = self.add_file(path) {
            self.add_named_files(str::from_utf8(&bytes).unwrap_or_default());
        } else if depth > 0 {
            for entry in list_config_files(path) {
                self.add_files(&entry, depth - 1);
            }
        }
    }

    /// Adds the files whose absolute paths appear in a configuration file.
    fn add_named_files(&mut self, text: &str) {
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let words = lines.flat_map(|line| line.split([' ', '\t', '"', '\'', ',', '=', '[', ']', '}']));
        for named in words.filter(|word| word.starts_with('/')).take(MAX_ENTRIES) {
            self.add_file(Path::new(named));
        }
    }
}

/// The sorted entries of a directory, without `config.yaml` and the kubeconfigs that the server writes and renews.
fn list_config_files(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = offload::fs::read_dir(directory) else { return Vec::new() };

    let mut paths = Vec::new();
    for entry in entries.flatten().take(MAX_ENTRIES) {
        let path = entry.path();
        if !entry.file_name().as_bytes().starts_with(b"config.yaml") && !is_kubeconfig(&path) {
            paths.push(path);
        }
    }
    paths.stable_sort();
    paths
}

fn is_kubeconfig(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name == "skiff.yaml" || name.as_bytes().ends_with(b"kubeconfig"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_named_files_and_the_binary_count_and_state_does_not() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = |name: &str| directory.path().join(name);
        let write = |name: &str, text: &str| std::fs::write(path(name), text).expect("written");
        let config = OsString::from(format!("config={}", path("kubelet.yaml").display()));
        let arguments = [directory.path().into(), config];
        let current =
            |address: &str| fingerprint(&path("skiff"), directory.path(), &arguments, &[address.to_owned()]);
        let first = current("a");
        write("state", "1");
        assert_eq!(current("a"), first);
        let mut seen =
            vec![first, current("b"), fingerprint(&path("skiff"), directory.path(), &[], &["a".to_owned()])];
        let named = format!("resolvConf: {}", path("resolv.conf").display());
        std::fs::create_dir_all(path("agent/etc")).expect("created");
        for (name, text) in [
            ("kubelet.yaml", "1"),
            ("kubelet.yaml", named.as_str()),
            ("resolv.conf", "1"),
            ("agent/etc/a.toml", "1"),
            ("skiff", "1"),
            ("skiff", "22"),
        ] {
            write(name, text);
            assert!(!seen.contains(&current("a")), "{name}: {text}");
            seen.push(current("a"));
        }
        assert!(seen[0] != seen[1] && seen[0] != seen[2]);
    }
}
