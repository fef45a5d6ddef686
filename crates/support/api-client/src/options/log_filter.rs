//! Changes the log after start, for a verbosity or a format that comes from a file or from a flag such as `--kubelet-arg`.

use std::sync::OnceLock;

use serde::Deserialize;

type Extend = Box<dyn Fn(&str) + Send + Sync>;

static EXTEND: OnceLock<Extend> = OnceLock::new();

/// Registers how the process adds directives to its log filter. Only the first call counts.
pub fn on_log_directives(extend: impl Fn(&str) + Send + Sync + 'static) {
    EXTEND.get_or_init(|| Box::new(extend));
}

/// Adds the result of `Program::log_directives` to the log filter, if the process has one.
pub fn extend_log_filter(directives: &str) {
    if !directives.is_empty()
        && let Some(extend) = EXTEND.get()
    {
        extend(directives);
    }
}

/// The format of log records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One line of text for each record
    #[default]
    #[serde(alias = "")]
    Text,
    /// One JSON object for each record, with upstream's keys
    Json,
}

impl LogFormat {
    /// The value of `--logging-format`.
    pub fn as_str(self) -> &'static str {
        match self {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        }
    }
}

static FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// The format of this process's log.
pub fn log_format() -> LogFormat {
    FORMAT.get().copied().unwrap_or_default()
}

/// Selects the format of this process's log. The first selection counts, and a different later one is warned about.
pub fn set_log_format(format: LogFormat) {
    let selected = FORMAT.get_or_init(|| format).as_str();
    let ignored = format.as_str();
    if selected != ignored {
        tracing::warn!(
            "the logging format {ignored} has no effect: another setting of this process selects {selected}"
        );
    }
}
