//! Merges the layers of the kubelet's configuration: `--config`, the drop-ins of `--config-dir`, then flags. Each layer is
//! checked alone first, so that an error names its file and line, or its flag.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use api_client::options::{ConfigFile, read_yaml};
use api_machinery::decode::{DecodeError, yaml};
use api_machinery::patch::merge;
use serde_json::{Value, json};
use small_code::StableSort;

use super::config_file::KubeletConfiguration;
use super::field_flags::Override;

/// The most entries in `--config-dir` and its subdirectories.
const MAX_ENTRIES: usize = 1000;

/// The merged configuration. Objects merge field by field, and any other value replaces the earlier one.
pub(super) fn load(
    file: Option<&Path>,
    directory: Option<&Path>,
    flags: Vec<Override>,
) -> Result<KubeletConfiguration> {
    let (mut configuration, mut merged) = match file {
        Some(path) => read_layer("--config", path)?,
        None => (KubeletConfiguration::default(), json!({})),
    };
    let has_default_thresholds = merged["evictionHard"].is_null();

    let drop_ins = match directory {
        Some(directory) => list_drop_ins(directory)?,
        None => Vec::new(),
    };
    for path in &drop_ins {
        let (_, document) = read_layer("--config-dir", path)?;
        merged = merge::apply(&merged, &document);
    }

    let is_layered = !drop_ins.is_empty() || !flags.is_empty();
    for Override { flag, document } in flags {
        check_flag(&document).context(flag)?;
        merged = merge::apply(&merged, &document);
    }

    // A file alone keeps its unquoted scalars as they are written, such as a taint's value `yes`.
    if is_layered {
        // Read as YAML, so that a number is accepted where a quantity is expected.
        configuration = yaml::from_str(&merged.to_string())?;
    }
    configuration.extends_default_thresholds = has_default_thresholds;

    configuration.validated().with_context(|| {
        let files = file.into_iter().chain(drop_ins.iter().map(PathBuf::as_path));
        let sources: Vec<_> =
            files.map(|path| path.display().to_string()).chain(["flags".to_owned()]).collect();
        format!("invalid kubelet configuration (from {})", sources.join(", "))
    })
}

/// Uses the files' decoder, because each further decoder compiles the whole configuration again.
fn check_flag(document: &Value) -> Result<()> {
    let Err(error) = yaml::from_str::<KubeletConfiguration>(&document.to_string()) else { return Ok(()) };

    // The user typed a flag, so the position in the document means nothing to them.
    match error {
        DecodeError::Yaml(error) if error.key.as_ref().is_some_and(|key| document.get(key).is_some()) => {
            bail!("{}", error.message)
        }
        DecodeError::Yaml(error) => bail!("{}", error.problem()),
        other => Err(other.into()),
    }
}

fn read_layer(flag: &str, path: &Path) -> Result<(KubeletConfiguration, Value)> {
    let text = read_yaml(flag, path)?;
    let alone = <KubeletConfiguration as ConfigFile>::parse(&text)
        .with_context(|| format!("{flag}: {}", path.display()))?;
    Ok((alone, yaml::from_str(&text)?))
}

/// The `.conf` files below a directory, in lexical order.
fn list_drop_ins(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut pending = vec![directory.to_owned()];
    let mut entries = 0;
    while let Some(current) = pending.pop() {
        let unreadable = || format!("--config-dir: cannot read {}", current.display());
        for entry in offload::fs::read_dir(&current).with_context(unreadable)? {
            let entry = entry.with_context(unreadable)?;
            entries += 1;
            if entries > MAX_ENTRIES {
                bail!("--config-dir: {} has more than {MAX_ENTRIES} entries", directory.display());
            }

            if entry.file_type().with_context(unreadable)?.is_dir() {
                pending.push(entry.path());
            } else if entry.path().extension().is_some_and(|extension| extension == "conf") {
                files.push(entry.path());
            } else {
                tracing::warn!(
                    "--config-dir: {} is skipped: its name does not end in .conf",
                    entry.path().display()
                );
            }
        }
    }

    files.stable_sort();
    Ok(files)
}
