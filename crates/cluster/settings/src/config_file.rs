//! Finds and reads `config.yaml` and the drop-ins in `config.yaml.d`. Knows no flags.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::decode::MAX_BYTES;
use api_machinery::decode::yaml::{self, Setting};
use clap::Args;
use offload::PathExt;
use small_code::StableSort;

/// The file that is read unless another is named.
pub const DEFAULT_FILE: &str = "/etc/skiff/config.yaml";
/// The environment variable that names the file.
pub const VARIABLE: &str = "SKIFF_CONFIG_FILE";
/// The most drop-ins in one directory.
const MAX_DROP_INS: usize = 256;
/// The ending of systemd's and the kubelet's drop-ins, and what editors on Windows add. Nobody turns a file off with these.
const MISTAKEN_ENDINGS: [&str; 3] = [".conf", ".yaml.txt", ".yml.txt"];

/// `--config`. [`crate::command_line`] applies it before the other flags are parsed.
#[derive(Args, Clone, Debug)]
pub struct ConfigFileFlags {
    /// YAML file with further flags, followed by the drop-ins in FILE.d
    #[arg(id = "config_file", long = "config", short = 'c', env = VARIABLE, default_value = DEFAULT_FILE, value_name = "FILE")]
    file: PathBuf,
}

/// One file's settings.
pub(crate) struct ConfigFile {
    pub path: PathBuf,
    pub settings: Vec<Setting>,
}

/// Reads the file and then its drop-ins. Only the default file may be missing together with its drop-ins.
pub(crate) fn read_all(path: &Path, may_be_missing: bool) -> Result<Vec<ConfigFile>> {
    let mut paths = drop_ins(path)?;
    let is_missing = matches!(path.lstat(), Err(error) if error.kind() == ErrorKind::NotFound);
    let is_required = paths.is_empty() && !may_be_missing;
    if !is_missing || is_required {
        paths.insert(0, path.to_owned());
    }

    paths.into_iter().map(read).collect()
}

fn read(path: PathBuf) -> Result<ConfigFile> {
    let mut bytes = Vec::new();
    offload::fs::File::open(&path)
        .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;

    let settings = yaml::settings(&bytes).with_context(|| path.display().to_string())?;
    Ok(ConfigFile { path, settings })
}

/// The `.yaml` and `.yml` files in `FILE.d`, in the order of their names.
fn drop_ins(file: &Path) -> Result<Vec<PathBuf>> {
    list_drop_ins(file, &[".yaml", ".yml"])
}

/// Refuses a drop-in that a server or agent would skip. Other commands must still work beside it.
pub(crate) fn check_drop_in_names(file: &Path) -> Result<()> {
    if let Some(mistaken) = list_drop_ins(file, &MISTAKEN_ENDINGS)?.first() {
        bail!("{} would not be read; give it the ending .yaml, or .disabled", mistaken.display());
    }
    Ok(())
}

/// Hidden files, such as editors' locks, are skipped.
fn list_drop_ins(file: &Path, endings: &[&str]) -> Result<Vec<PathBuf>> {
    let directory = file.with_added_extension("d");
    let failed = || format!("cannot read {}", directory.display());
    let entries = match offload::fs::read_dir(&directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(failed)?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.with_context(failed)?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        if name.starts_with('.') || entry.path().is_directory() {
            continue;
        }

        files.extend(endings.iter().any(|ending| name.ends_with(ending)).then(|| entry.path()));
        ensure!(files.len() <= MAX_DROP_INS, "{} has more than {MAX_DROP_INS} drop-ins", directory.display());
    }

    files.stable_sort();
    Ok(files)
}

/// The value of one key in the named file, or in the default one.
pub fn value(file: Option<&Path>, key: &str) -> Result<Option<String>> {
    let files = read_all(file.unwrap_or(Path::new(DEFAULT_FILE)), file.is_none())?;
    let last = files.into_iter().flat_map(|file| file.settings).rfind(|setting| setting.key == key);
    let Some(mut setting) = last else { return Ok(None) };

    match setting.values.pop() {
        Some(value) if !value.text.is_empty() => Ok(Some(value.text)),
        _ => Ok(None),
    }
}

/// Whose rules say what a repeated key means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// It replaces the earlier values, unless it ends with `+`.
    K3s,
    /// Lists are joined. Without the flags' definitions, they are known by their form or name.
    Skiff,
}

/// The values of all keys in a file and its drop-ins, which may be missing. k3s's files have the same form.
pub fn values(file: &Path, dialect: Dialect) -> Result<BTreeMap<String, Vec<String>>> {
    Ok(merge(read_all(file, true)?, dialect))
}

/// Like [`values`] for Skiff's files, without one of them.
pub fn values_except(file: &Path, skipped: Option<&Path>) -> Result<BTreeMap<String, Vec<String>>> {
    let mut files = read_all(file, true)?;
    files.retain(|file| Some(file.path.as_path()) != skipped);
    Ok(merge(files, Dialect::Skiff))
}

fn merge(files: Vec<ConfigFile>, dialect: Dialect) -> BTreeMap<String, Vec<String>> {
    let mut merged = BTreeMap::<String, Vec<String>>::new();
    for file in files {
        for setting in file.settings {
            let values = merged.entry(setting.key.trim_end_matches('+').to_owned()).or_default();
            let adds_entries =
                if setting.is_list { !setting.values.is_empty() } else { setting.key.ends_with("-arg") };
            let is_joined = setting.key.ends_with('+') || (dialect == Dialect::Skiff && adds_entries);
            if !is_joined {
                values.clear();
            }
            values.extend(setting.values.into_iter().map(|value| value.text));
        }
    }
    merged
}

/// The data directory for commands that run beside a server or agent: from `SKIFF_DATA_DIR`, `config.yaml` or the default.
pub fn data_dir() -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os("SKIFF_DATA_DIR").filter(|value| !value.is_empty()) {
        return Ok(directory.into());
    }
    Ok(machine_value("data-dir")?.unwrap_or_else(|| "/var/lib/skiff".to_owned()).into())
}

/// The value of one key in this machine's `config.yaml`, as far as this user may read it.
pub fn machine_value(key: &str) -> Result<Option<String>> {
    let file = std::env::var_os(VARIABLE).filter(|value| !value.is_empty()).map(PathBuf::from);
    match value(file.as_deref(), key) {
        Err(error) if file.is_none() && is_forbidden(&error) => Ok(None),
        configured => configured,
    }
}

/// Whether only root may read the file. Other users still run client commands.
pub fn is_forbidden(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == ErrorKind::PermissionDenied)
}
