//! The log of a Skiff process: its filter, and its records as text or JSON on standard error.
//!
//! Control characters are escaped in both formats. Text from objects can then neither drive a terminal nor forge a
//! record, whichever component logs it. The length of a record and the rate of failures are limited here too.

mod json;
mod limits;

use std::backtrace::Backtrace;
use std::ffi::OsString;
use std::fmt;
use std::io;
use std::sync::{Mutex, PoisonError};

use api_client::error_text::remove_status_dumps;
use api_client::options::{
    LOG_FORMAT_VARIABLE, LOG_LEVEL_VARIABLE, LogFormat, extend_log_filter, log_format, on_log_directives,
    record_log_level, set_log_format,
};
use api_machinery::clock::Clock;
use api_machinery::terminal::escape;
use clap::Args;
use field_support::flags::CommandLine;
use offload::log_queue;
use tracing::Event;
use tracing_subscriber::fmt::format::{DefaultFields, Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent};
use tracing_subscriber::{EnvFilter, Registry};

use self::limits::{FailureLimit, Source, shorten};

/// The logging flags of every command.
#[derive(Args, Clone, Debug)]
pub struct LoggingFlags {
    /// Log level (error, warn, info, debug, trace), or a filter such as `info,kubelet=debug`
    #[arg(long, global = true, help_heading = "Logging", env = LOG_LEVEL_VARIABLE, default_value = "info")]
    pub log_level: String,
    /// Format of the log: text (the default) or json
    #[arg(long, global = true, help_heading = "Logging", env = LOG_FORMAT_VARIABLE, value_enum, hide_possible_values = true)]
    pub logging_format: Option<LogFormat>,
}

/// Installs the process's log, and logs the warnings of its command line.
pub fn init(flags: &LoggingFlags, line: &CommandLine) {
    let filter = EnvFilter::try_new(&flags.log_level);
    let log = tracing_subscriber::fmt()
        // It would report an unwritable log with `eprintln!`, which then panics.
        .log_internal_errors(false)
        .with_env_filter(filter.unwrap_or_else(|_| EnvFilter::new("info")))
        .event_format(SelectedFormat::new(Clock::system()))
        .with_writer(|| LogOutput)
        .with_filter_reloading();
    let handle = log.reload_handle();
    log.init();
    record_log_level(&flags.log_level);

    on_log_directives(move |directives| {
        let added = directives.split(',').skip(1).filter_map(|directive| directive.parse().ok());
        let extend =
            |filter: &mut EnvFilter| *filter = added.fold(std::mem::take(filter), EnvFilter::add_directive);
        handle.modify(extend).expect("the subscriber is global");
    });

    let upstream_format =
        line.json_log.map(|is_json| if is_json { LogFormat::Json } else { LogFormat::Text });
    if let Some(format) = upstream_format.or(flags.logging_format) {
        set_log_format(format);
    }
    for format in component_formats(&line.words) {
        set_log_format(format);
    }

    extend_log_filter(&line.log_directives);
    log_panics_as_records();
}

/// Keeps a daemon from ever waiting for its log. Dropping the result writes the last records.
pub fn write_in_background() -> io::Result<FlushOnDrop> {
    log_queue::start(describe_gap)?;
    Ok(FlushOnDrop)
}

/// See [`write_in_background`].
pub struct FlushOnDrop;

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        log_queue::flush();
    }
}

/// Formatted here, so that neither the filter nor the limit on failures can hide it.
fn describe_gap(dropped: u64) -> String {
    const MESSAGE: &str = "log records were dropped, because standard error was blocked or full";

    let now = Clock::system().now();
    match log_format() {
        LogFormat::Text => format!("{now:.6}  WARN skiff: {MESSAGE} dropped={dropped}\n"),
        LogFormat::Json => {
            let record = serde_json::json!({
                "ts": now.as_millisecond(), "logger": "skiff", "level": "warn", "msg": MESSAGE, "v": 0, "dropped": dropped,
            });
            format!("{record}\n")
        }
    }
}

struct LogOutput;

impl io::Write for LogOutput {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        log_queue::write(record)?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adds a line that is not a record, in its place among the records.
#[expect(clippy::let_underscore_must_use, reason = "there is nowhere left to report the failure")]
fn write_line(line: fmt::Arguments<'_>) {
    let _ = log_queue::write(format!("{line}\n").as_bytes());
}

/// The formats that flags such as `--kubelet-arg logging-format=json` select. They are applied before the components parse
/// their arguments, so that the first record has the format too.
fn component_formats(words: &[OsString]) -> Vec<LogFormat> {
    words.iter().filter_map(|word| parse_format_argument(word.to_str()?)).collect()
}

fn parse_format_argument(word: &str) -> Option<LogFormat> {
    let argument = word.split_once("-arg=").map_or(word, |(_, argument)| argument);
    match argument.trim_start_matches('-').replace('_', "-").strip_prefix("logging-format=")? {
        "json" => Some(LogFormat::Json),
        "text" => Some(LogFormat::Text),
        _ => None,
    }
}

/// The default hook prints plain text, which would break a JSON log, and waits for standard error. It also knows no limits,
/// although a panic over one object is repeated with each retry and may quote the object.
fn log_panics_as_records() {
    let wants_backtrace = std::env::var_os("RUST_BACKTRACE").is_some_and(|value| value != "0");
    std::panic::set_hook(Box::new(move |panic| {
        let is_text = log_format() == LogFormat::Text;
        if is_text && wants_backtrace {
            write_line(format_args!("{panic}\n{}", Backtrace::force_capture()));
        } else if is_text && !tracing::enabled!(target: "skiff", tracing::Level::ERROR) {
            write_line(format_args!("{panic}"));
        } else {
            tracing::error!(target: "skiff", "{panic}");
        }

        // The process may abort next.
        log_queue::flush();
    }));
}

/// Logs the error that terminates the process. In text, further lines such as a YAML excerpt are indented below the record.
pub fn fatal(error: &anyhow::Error) {
    let text = remove_status_dumps(format!("{error:#}"));
    if log_format() == LogFormat::Json {
        return tracing::error!(target: "skiff", "{text}");
    }

    let mut lines = text.lines();
    tracing::error!(target: "skiff", "{}", lines.next().unwrap_or_default());
    for line in lines {
        write_line(format_args!("    {}", escape(line)));
    }
}

/// Reports the failure of a command that a person typed: a sentence without time or level, unless the log is JSON.
pub fn print_error(error: &anyhow::Error) {
    if log_format() == LogFormat::Json {
        return fatal(error);
    }
    let lines: Vec<String> = remove_status_dumps(format!("{error:#}")).lines().map(escape).collect();
    eprintln!("error: {}", lines.join("\n    "));
}

/// Chooses the format for each record, since a configuration file may select it after the log was installed.
struct SelectedFormat {
    text: Format,
    clock: Clock,
    failures: Mutex<FailureLimit>,
}

impl SelectedFormat {
    fn new(clock: Clock) -> Self {
        Self { text: Format::default(), clock, failures: Mutex::default() }
    }

    /// `None` if the record is left out, and otherwise how many like it were.
    fn admit(&self, event: &Event<'_>) -> Option<u64> {
        let Some(source) = Source::of_failure(event) else {
            return Some(0);
        };
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).admit(source, self.clock.now())
    }
}

impl FormatEvent<Registry, DefaultFields> for SelectedFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, DefaultFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Some(omitted) = self.admit(event) else {
            return Ok(());
        };
        if log_format() == LogFormat::Json {
            return json::write(&mut writer, event, self.clock.now().as_microsecond(), omitted);
        }

        let mut record = String::new();
        self.text.format_event(context, Writer::new(&mut record), event)?;
        let record = remove_status_dumps(record);
        let line = escape(record.strip_suffix('\n').unwrap_or(&record));
        writer.write_str(&shorten(&line))?;
        if omitted > 0 {
            write!(writer, " omitted={omitted}")?;
        }
        writeln!(writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn component_arguments_select_the_format() {
        let formats =
            |line: &str| component_formats(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert_eq!(formats("server --kubelet-arg logging-format=json"), [LogFormat::Json]);
        assert_eq!(formats("server --kube-apiserver-arg=--logging_format=text"), [LogFormat::Text]);
        assert!(formats("server --node-label a/logging-format=json --kubelet-arg v=2").is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn failures_add_little_to_the_log_whatever_their_number_and_text() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let log = tracing_subscriber::fmt()
            .event_format(SelectedFormat::new(Clock::simulated(jiff::Timestamp::UNIX_EPOCH)))
            .with_writer(file.reopen().expect("it exists"));
        let _guard = tracing::subscriber::set_default(log.finish());
        let error = "\nERROR forged\u{1b}[2J".repeat(1000);
        let fail = |controller: &str| tracing::info!(controller, %error, "failed to reconcile");

        for _ in 0..500 {
            fail("job");
            tracing::info!("started a container");
        }
        fail("deployment");
        tokio::time::advance(std::time::Duration::from_secs(10)).await;
        fail("job");

        let text = std::fs::read_to_string(file.path()).expect("a log");
        let count = |part: &str| text.lines().filter(|line| line.contains(part)).count();
        assert_eq!([count("\"job\""), count("\"deployment\""), count("started")], [101, 1, 500]);
        assert_eq!(text.lines().count(), 602);
        assert!(text.lines().all(|line| line.len() < 4200 && escape(line) == line));
        assert!(text.ends_with(" omitted=400\n"));
    }
}
