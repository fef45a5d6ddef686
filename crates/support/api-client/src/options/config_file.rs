//! Reads component configuration files. Their structs hold the honoured fields only: `field_support` reports every other
//! field before they are decoded.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use api_machinery::decode::yaml;
use api_machinery::value_ext::ValueExt;
use serde::Deserialize;
use serde_json::Value;

use super::log_filter::{LogFormat, set_log_format};
use super::values::read_yaml;

/// A component configuration file.
pub trait ConfigFile: serde::de::DeserializeOwned {
    /// Its API version and kind.
    const TYPE_META: (&'static str, &'static str);

    /// Reads YAML or JSON. Logs a warning for each field without effect, and fails on refused fields.
    fn parse(text: &str) -> Result<Self> {
        let (version, kind) = Self::TYPE_META;
        let invalid = || format!("invalid {kind}");
        let document: Value = yaml::from_str(text).with_context(invalid)?;

        let [found_version, found_kind] = ["apiVersion", "kind"].map(|field| document[field].str_or_empty());
        if found_version.is_empty() || found_kind.is_empty() {
            bail!("not a {kind}: apiVersion or kind is missing: expected {version} {kind}");
        }
        if (found_version, found_kind) != Self::TYPE_META {
            bail!("found {found_version} {found_kind}, expected {version} {kind}");
        }

        // The format must apply to the warnings below. Generated files always say `text`, so that value selects nothing.
        if document["logging"]["format"] == "json" {
            set_log_format(LogFormat::Json);
        }
        let warnings =
            field_support::config::check_with_lines(kind, &document, &|path| yaml::line_of(text, path))
                .map_err(anyhow::Error::msg)?;
        for warning in warnings {
            tracing::warn!("{kind}: {warning}");
        }

        // Decoded from the text, so that errors have line numbers and `cpu: 1` can be read as a string.
        yaml::from_str(text).with_context(invalid)
    }

    /// Reads the file of `--config`.
    fn read(path: &Path) -> Result<Self> {
        let text = read_yaml("--config", path)?;
        Self::parse(&text).with_context(|| format!("--config: {}", path.display()))
    }
}

/// The `logging` section.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Logging {
    /// As `--v`.
    pub verbosity: u32,
    /// As `--logging-format`. [`ConfigFile::parse`] applies it.
    pub format: LogFormat,
}

/// The `clientConnection` section.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct ClientConnection {
    /// Path of the kubeconfig.
    pub kubeconfig: Option<PathBuf>,
}
