//! Changes the log after start, for a verbosity or a format that comes from a file or from a flag such as `--kubelet-arg`, and
//! passes its settings on to the processes that this one starts.

use std::sync::OnceLock;

use serde::Deserialize;

/// The environment variable of `--log-level`.
pub const LOG_LEVEL_VARIABLE: &str = "SKIFF_LOG";
/// The environment variable of `--logging-format`.
pub const LOG_FORMAT_VARIABLE: &str = "SKIFF_LOGGING_FORMAT";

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

static LEVEL: OnceLock<String> = OnceLock::new();

/// This process's `--log-level`, wherever it was set.
pub fn log_level() -> &'static str {
    LEVEL.get().map_or("info", String::as_str)
}

/// Records this process's `--log-level`. Only the first call counts.
pub fn record_log_level(level: &str) {
    LEVEL.get_or_init(|| level.to_owned());
}

/// The variables that make another process of Skiff log as this one does.
pub fn log_variables() -> [(&'static str, &'static str); 2] {
    [(LOG_LEVEL_VARIABLE, log_level()), (LOG_FORMAT_VARIABLE, log_format().as_str())]
}
