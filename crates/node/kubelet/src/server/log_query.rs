//! `/logs/?query=`: the logs of the node's services, from the journal or from their files.

use std::io;
use std::path::Path;
use std::time::Duration;

use api_machinery::field::{Errors, Path as FieldPath, aggregate};
use host::process::{Command, Runner};
use http::StatusCode;
use jiff::Timestamp;
use tokio::io::AsyncReadExt as _;

use super::ErrorResponse;
use crate::shared::log_reader::parse_query;

const MAX_SERVICES: usize = 4;
const MAX_SERVICE_BYTES: usize = 256;
const MAX_TAIL_LINES: i64 = 100_000;
/// The limit on what is read from the journal, and from each file.
const MAX_LOG_BYTES: usize = 16 << 20;
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default, PartialEq)]
pub(super) struct LogQuery {
    services: Vec<String>,
    files: Vec<String>,
    options: JournalOptions,
}

#[derive(Debug, Default, PartialEq)]
struct JournalOptions {
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    tail_lines: Option<i64>,
    boot: Option<i64>,
    pattern: Option<String>,
}

impl LogQuery {
    /// `None` if the query string has none of its parameters.
    pub fn parse(text: &str) -> Result<Option<Self>, ErrorResponse> {
        let mut query = Self::default();
        let mut errors = Errors::new();
        for (name, value) in parse_query(text) {
            let field = FieldPath::new(&name);
            let options = &mut query.options;
            match name.as_str() {
                "query" if value.trim().is_empty() => errors.invalid(&field, vec![value], "may not be empty"),
                "query" if value.contains(['/', '\\']) => query.files.push(value),
                "query" => query.services.push(value),
                _ if value.is_empty() => {}
                "sinceTime" => options.since = parse_time(&field, &value, &mut errors),
                "untilTime" => options.until = parse_time(&field, &value, &mut errors),
                "tailLines" => options.tail_lines = parse_number(&field, &value, &mut errors),
                "boot" => options.boot = parse_number(&field, &value, &mut errors),
                "pattern" => options.pattern = Some(value),
                _ => {}
            }
        }

        reject_if_invalid(errors, StatusCode::BAD_REQUEST)?;
        Ok((query != Self::default()).then_some(query))
    }

    /// The file that is requested, relative to the log directory.
    pub fn file(&self) -> Option<&Path> {
        self.files.first().map(|file| Path::new(file.trim_start_matches('/')))
    }

    fn has_options(&self) -> bool {
        self.options != JournalOptions::default()
    }

    pub fn validate(&self, root: &Path) -> Result<(), ErrorResponse> {
        let mut errors = Errors::new();
        let field = FieldPath::new("query");
        for service in &self.services {
            if service.len() > MAX_SERVICE_BYTES {
                errors.invalid(
                    &field,
                    service.as_str(),
                    format!("length must be less than {MAX_SERVICE_BYTES}"),
                );
            } else if !service.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:@".contains(&byte)) {
                errors.invalid(&field, service.as_str(), "input contains unsupported characters");
            }
        }
        if self.services.len() > MAX_SERVICES {
            errors.too_many(&field, self.services.len(), MAX_SERVICES);
        }

        let files = self.files.clone();
        match self.file() {
            None if self.services.is_empty() => errors.required(&field, "cannot be empty with options"),
            None => {}
            Some(_) if !self.services.is_empty() => {
                errors.invalid(&field, files, "cannot specify a file and service")
            }
            Some(_) if files.len() > 1 => errors.invalid(&field, files, "cannot specify more than one file"),
            Some(_) if self.has_options() => {
                errors.invalid(&field, files, "cannot specify file with options")
            }
            Some(file) => {
                if let Err(error) = host::files::read_beneath(root, file) {
                    errors.invalid(&field, files, error.to_string());
                }
            }
        }

        self.options.validate(&mut errors);
        reject_if_invalid(errors, StatusCode::NOT_ACCEPTABLE)
    }

    /// As upstream, a log that cannot be read is explained in the text, beside those that can.
    pub async fn read_services(&self, runner: &dyn Runner, root: &Path) -> String {
        let units = journal_units(runner).await;
        let is_unit = |service: &&str| {
            units.lines().any(|unit| unit == *service || unit.strip_suffix(".service") == Some(*service))
        };
        let (in_journal, in_files): (Vec<&str>, Vec<&str>) =
            self.services.iter().map(String::as_str).partition(is_unit);

        let mut text = String::new();
        if !in_journal.is_empty() {
            match runner.output(&self.options.to_command(&in_journal)).await {
                Ok(output) => {
                    append_log(&mut text, &output.stdout);
                    append_log(&mut text, &output.stderr);
                }
                Err(error) => text += &format!("\nerror: journal output not available: {error}\n"),
            }
        }

        if !in_files.is_empty() && self.has_options() {
            let names = in_files.join(" ");
            text += &format!("\noptions present and query resolved to log files for [{names}]\n");
            return text + "try without specifying options\n";
        }
        for service in in_files {
            match read_service_file(root, service).await {
                Ok(Some(log)) => append_log(&mut text, &log),
                Ok(None) => text += &format!("\nlog not found for {service}\n"),
                Err(error) => text += &format!("\nerror getting log for {service}: {error}\n"),
            }
        }
        text
    }
}

impl JournalOptions {
    fn validate(&self, errors: &mut Errors) {
        if let Some(until) = self.until
            && self.since > self.until
        {
            errors.invalid(&FieldPath::new("untilTime"), until.to_string(), "must be after `sinceTime`");
        }
        if let Some(boot @ 1..) = self.boot {
            errors.invalid(&FieldPath::new("boot"), boot, "must be less than 1");
        }
        if let Some(lines) = self.tail_lines
            && !(0..=MAX_TAIL_LINES).contains(&lines)
        {
            let detail = format!("must be between 0 and {MAX_TAIL_LINES}, inclusive");
            errors.invalid(&FieldPath::new("tailLines"), lines, detail);
        }
        if let Some(pattern) = &self.pattern
            && let Err(error) =
                regex_syntax::ast::parse::Parser::new().parse(&api_machinery::go_regexp::translate(pattern))
        {
            errors.invalid(&FieldPath::new("pattern"), pattern.as_str(), error.kind().to_string());
        }
    }

    /// Each value is in one argument with its flag, so that none can be read as a flag itself.
    fn to_command(&self, units: &[&str]) -> Command {
        let mut arguments = ["--utc", "--no-pager", "--output=short-precise"].map(str::to_owned).to_vec();
        arguments.extend(units.iter().map(|unit| format!("--unit={unit}")));
        if let Some(time) = self.since {
            arguments.push(format!("--since=@{}", time.as_second()));
        }
        if let Some(time) = self.until {
            arguments.push(format!("--until=@{}", time.as_second()));
        }
        if let Some(lines) = self.tail_lines {
            arguments.push(format!("--lines={lines}"));
        }
        if let Some(boot) = self.boot {
            arguments.push(format!("--boot={boot}"));
        }
        if let Some(pattern) = &self.pattern {
            arguments.push(format!("--grep={pattern}"));
        }

        let mut command = Command::new("journalctl").args(arguments).timeout(JOURNAL_TIMEOUT);
        command.output_limit = MAX_LOG_BYTES;
        command
    }
}

fn parse_time(field: &FieldPath<'_>, text: &str, errors: &mut Errors) -> Option<Timestamp> {
    let time = api_machinery::clock::parse(text);
    if time.is_none() {
        errors.invalid(field, text, "invalid time format");
    }
    time
}

fn parse_number(field: &FieldPath<'_>, text: &str, errors: &mut Errors) -> Option<i64> {
    let number = text.parse().ok();
    if number.is_none() {
        errors.invalid(field, text, "must be a number");
    }
    number
}

fn reject_if_invalid(errors: Errors, status: StatusCode) -> Result<(), ErrorResponse> {
    if errors.is_empty() { Ok(()) } else { Err((status, aggregate(&errors.into_vec()))) }
}

/// The units that the journal knows, one in each line. A node without systemd has none.
async fn journal_units(runner: &dyn Runner) -> String {
    let command = Command::new("journalctl").args(["--field", "_SYSTEMD_UNIT"]).timeout(JOURNAL_TIMEOUT);
    match runner.run(&command).await {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(error) => {
            tracing::debug!(%error, "failed to list the journal's units; reading log files instead");
            String::new()
        }
    }
}

async fn read_service_file(root: &Path, service: &str) -> io::Result<Option<Vec<u8>>> {
    for name in [service.to_owned(), format!("{service}.log"), format!("{service}/{service}.log")] {
        let file = match host::files::read_beneath(root, Path::new(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        if file.metadata()?.is_file() {
            let mut log = Vec::new();
            tokio::fs::File::from_std(file.into_std())
                .take(MAX_LOG_BYTES as u64)
                .read_to_end(&mut log)
                .await?;
            return Ok(Some(log));
        }
    }
    Ok(None)
}

fn append_log(text: &mut String, log: &[u8]) {
    text.push_str(&String::from_utf8_lossy(log));
    if log.len() == MAX_LOG_BYTES {
        text.push_str("\nthe log is cut off at 16 MiB; use tailLines or sinceTime, or request its file\n");
    }
}

#[cfg(test)]
mod tests {
    use host::process::{Output, ProcessError};

    use super::*;

    /// Knows the unit `ssh`, and prints the arguments that follow the fixed ones.
    struct Journal;

    #[async_trait::async_trait]
    impl Runner for Journal {
        async fn output(&self, command: &Command) -> Result<Output, ProcessError> {
            let arguments: Vec<_> = command.args.iter().map(|argument| argument.to_string_lossy()).collect();
            let text =
                if arguments[0] == "--field" { "ssh.service\n".to_owned() } else { arguments[3..].join("|") };
            Ok(Output { status: 0, stdout: text.into(), stderr: Vec::new() })
        }
    }

    async fn run(query: &str) -> Result<String, ErrorResponse> {
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path().join("log");
        std::fs::create_dir_all(root.join("app")).expect("created");
        std::fs::write(root.join("app/app.log"), "started").expect("written");
        std::fs::write(directory.path().join("outside"), "private").expect("written");

        let query = LogQuery::parse(query)?.expect("a query");
        query.validate(&root)?;
        Ok(query.read_services(&Journal, &root).await)
    }

    #[tokio::test]
    async fn services_are_read_from_the_journal_or_from_files() {
        for (query, expected) in [
            ("query=ssh&tailLines=3&pattern=a+--b&boot=-1", "--unit=ssh|--lines=3|--boot=-1|--grep=a --b"),
            ("query=ssh&sinceTime=1970-01-01T01:01:00%2B01:00", "--unit=ssh|--since=@60"),
            ("query=ssh&untilTime=9999-12-31T23:59:59Z", "--unit=ssh|--until=@253402207200"),
            ("query=app&query=sh", "started\nlog not found for sh\n"),
            (
                "query=app&tailLines=1",
                "\noptions present and query resolved to log files for [app]\ntry without specifying options\n",
            ),
        ] {
            assert_eq!(run(query).await.expect(query), expected);
        }
        assert_eq!(LogQuery::parse("other=1"), Ok(None));
    }

    #[tokio::test]
    async fn invalid_queries_are_refused() {
        for (query, code, detail) in [
            ("query=+", 400, "may not be empty"),
            ("query=a&sinceTime=today", 400, "invalid time format"),
            ("query=a*", 406, "unsupported characters"),
            ("query=a&query=b&query=c&query=d&query=e", 406, "at most 4"),
            ("tailLines=1", 406, "cannot be empty with options"),
            ("query=a&tailLines=-1", 406, "between 0 and 100000"),
            ("query=a&boot=1", 406, "less than 1"),
            ("query=a&pattern=(", 406, "unclosed group"),
            ("query=app/app.log&query=a", 406, "a file and service"),
            ("query=../outside", 406, "../outside"),
        ] {
            let (status, message) = run(query).await.expect_err(query);
            assert!(status == code && message.contains(detail), "{query}: {status} {message}");
        }
    }
}
