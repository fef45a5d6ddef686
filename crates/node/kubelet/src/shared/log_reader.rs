//! Reads container logs, in the CRI's format (`TIME STREAM TAG TEXT`) or in Docker's JSON: filters them by the request's
//! options, and follows them while the container runs. Authorization is in `server`.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::{self, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use host::notify::Watch;
use jiff::{SignedDuration, Timestamp};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::{mpsc, watch};

use crate::rules::lifecycle::{RuntimePod, State};

/// Bytes read at once; a longer line is sent in parts.
const READ_SIZE: usize = 64 << 10;
/// A line that is further behind the one before it shows that the clock was set back.
const MAX_DISORDER: SignedDuration = SignedDuration::from_mins(1);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Stream {
    #[default]
    All,
    Stdout,
    Stderr,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LogOptions {
    pub follow: bool,
    pub previous: bool,
    pub timestamps: bool,
    pub tail: Option<u64>,
    pub limit: Option<u64>,
    pub since: Option<Timestamp>,
    pub stream: Stream,
}

impl LogOptions {
    /// Parses a query string with upstream's parameter names.
    /// Errors: a value is malformed or out of range.
    pub fn parse(query: &str, now: Timestamp) -> anyhow::Result<Self> {
        let mut options = Self::default();
        // Of a repeated parameter, the first counts.
        for (key, value) in parse_query(query).into_iter().rev() {
            let flag = api_machinery::go_text::query_flag(&value);
            let number = |minimum: u64| match value.parse::<u64>() {
                Ok(number) if number >= minimum => Ok(number),
                _ => Err(anyhow!("Invalid value: {value:?}: {key}: must be a number of at least {minimum}")),
            };

            match key.as_str() {
                "follow" => options.follow = flag,
                "previous" => options.previous = flag,
                "timestamps" => options.timestamps = flag,
                "tailLines" => options.tail = Some(number(0)?),
                "limitBytes" => options.limit = Some(number(1)?),
                "sinceSeconds" => options.since = Some(now - Duration::from_secs(number(1)?.min(1 << 32))),
                "sinceTime" => {
                    let time = api_machinery::clock::parse(&value)
                        .ok_or_else(|| anyhow!("Invalid value: {value:?}: sinceTime"))?;
                    options.since = Some(time);
                }
                "stream" => {
                    options.stream = match value.as_str() {
                        "All" => Stream::All,
                        "Stdout" => Stream::Stdout,
                        "Stderr" => Stream::Stderr,
                        _ => bail!("Invalid value: {value:?}: stream"),
                    }
                }
                _ => {}
            }
        }
        Ok(options)
    }
}

/// Names and values of a query string.
pub(crate) fn parse_query(query: &str) -> Vec<(String, String)> {
    api_machinery::query::pairs(query).into_owned().collect()
}

struct Line<'a> {
    time: &'a [u8],
    stderr: bool,
    /// The line continues in the next record.
    partial: bool,
    text: Cow<'a, [u8]>,
}

/// A record of Docker's `json-file` driver. The text includes the newline, unless the line continues.
#[derive(serde::Deserialize)]
struct DockerRecord<'a> {
    #[serde(default)]
    log: String,
    stream: &'a str,
    time: &'a str,
}

fn parse_docker(line: &[u8]) -> Option<Line<'_>> {
    let DockerRecord { mut log, stream, time } = serde_json::from_slice(line).ok()?;
    let partial = !log.ends_with('\n');
    if !partial {
        log.pop();
    }
    Some(Line { time: time.as_bytes(), stderr: stream == "stderr", partial, text: log.into_bytes().into() })
}

fn parse_record(line: &[u8]) -> Option<Line<'_>> {
    if line.starts_with(b"{") {
        return parse_docker(line);
    }

    let mut fields = line.splitn(4, |byte| *byte == b' ');
    let time = fields.next()?;
    let stream = fields.next()?;
    let tag = fields.next()?;
    let text = Cow::Borrowed(fields.next().unwrap_or_default());

    let stderr = match stream {
        b"stdout" => false,
        b"stderr" => true,
        _ => return None,
    };
    // The field may hold several tags, and the first one counts; see upstream's `parseCRILog`.
    let partial = tag.split(|byte| *byte == b':').next() == Some(b"P");
    Some(Line { time, stderr, partial, text })
}

/// The text of a log without the runtime's prefixes. Malformed lines, such as a truncated first one, are omitted,
/// and so are those from before `since`.
pub(crate) fn strip_prefixes(text: &str, since: Option<Timestamp>) -> String {
    let mut filter = Filter::new(&LogOptions { since, ..LogOptions::default() });
    let mut out = Vec::new();
    for line in text.lines() {
        filter.write_record(line.as_bytes(), &mut out);
    }
    String::from_utf8_lossy(&out).into_owned()
}

struct Filter {
    timestamps: bool,
    since: Option<Timestamp>,
    stream: Stream,
    bytes_left: Option<u64>,
    at_line_start: bool,
    last_time: Option<Timestamp>,
}

impl Filter {
    fn new(options: &LogOptions) -> Self {
        Self {
            timestamps: options.timestamps,
            since: options.since,
            stream: options.stream,
            bytes_left: options.limit,
            at_line_start: true,
            last_time: None,
        }
    }

    fn is_full(&self) -> bool {
        self.bytes_left == Some(0)
    }

    fn write_record(&mut self, line: &[u8], out: &mut Vec<u8>) {
        if let Some(line) = parse_record(line) {
            self.write(&line, out);
        }
    }

    fn write(&mut self, line: &Line<'_>, out: &mut Vec<u8>) {
        let wanted = match self.stream {
            Stream::All => true,
            Stream::Stdout => !line.stderr,
            Stream::Stderr => line.stderr,
        };
        if !wanted || self.is_old(line.time) {
            return;
        }

        let begin = out.len();
        if self.timestamps && self.at_line_start {
            self.write_time(line.time, out);
            out.push(b' ');
        }
        out.extend_from_slice(&line.text);
        if !line.partial {
            out.push(b'\n');
        }
        self.at_line_start = !line.partial;

        if let Some(bytes_left) = &mut self.bytes_left {
            let remaining = usize::try_from(*bytes_left).unwrap_or(usize::MAX);
            out.truncate(out.len().min(begin.saturating_add(remaining)));
            *bytes_left -= (out.len() - begin) as u64;
        }
    }

    fn is_old(&self, time: &[u8]) -> bool {
        self.since.is_some_and(|since| parse_time(time).is_some_and(|time| time < since))
    }

    /// containerd stamps stdout and stderr in two threads, and collectors drop a line that is not newer than the last.
    fn write_time(&mut self, recorded: &[u8], out: &mut Vec<u8>) {
        let time = parse_time(recorded);
        if let Some((time, last)) = time.zip(self.last_time)
            && (SignedDuration::ZERO..MAX_DISORDER).contains(&last.duration_since(time))
            && let Ok(next) = last.checked_add(SignedDuration::from_nanos(1))
        {
            self.last_time = Some(next);
            return write_fixed_width(next.to_string().as_bytes(), out);
        }

        self.last_time = time;
        write_fixed_width(recorded, out);
    }
}

fn parse_time(time: &[u8]) -> Option<Timestamp> {
    str::from_utf8(time).ok()?.parse().ok()
}

/// Runtimes drop the trailing zeros of a time. With all nine decimals, lines align and sort as text.
fn write_fixed_width(time: &[u8], out: &mut Vec<u8>) {
    const WHOLE_SECONDS: usize = "2006-01-02T15:04:05".len();
    let Some((seconds, rest)) = time.split_at_checked(WHOLE_SECONDS) else {
        return out.extend_from_slice(time);
    };
    let rest = rest.strip_prefix(b".").unwrap_or(rest);
    let (decimals, zone) = rest.split_at(rest.iter().take_while(|byte| byte.is_ascii_digit()).count());

    out.extend_from_slice(seconds);
    out.push(b'.');
    out.extend(decimals.iter().chain(b"000000000").take(9));
    out.extend_from_slice(zone);
}

/// Where the last `count` lines before `end` begin. A line that is still being written does not count.
async fn tail_offset(file: &mut File, end: u64, count: u64) -> io::Result<u64> {
    let mut lines_left = count;
    let mut offset = end;
    let mut block = vec![0; READ_SIZE];
    while offset > 0 {
        let size = offset.min(READ_SIZE as u64);
        offset -= size;
        let part = &mut block[..usize::try_from(size).map_err(io::Error::other)?];
        file.seek(SeekFrom::Start(offset)).await?;
        file.read_exact(part).await?;

        for (position, _) in part.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            if lines_left == 0 {
                return Ok(offset + position as u64 + 1);
            }
            lines_left -= 1;
        }
    }
    Ok(0)
}

/// The container that writes a log, for detecting when it has exited.
pub(crate) struct LogSource {
    pub id: String,
    pub observed: watch::Receiver<Arc<RuntimePod>>,
}

impl LogSource {
    fn is_running(&self) -> bool {
        let runtime_pod = self.observed.borrow();
        runtime_pod
            .containers
            .iter()
            .any(|found| found.id == self.id && matches!(found.state, State::Running | State::Created))
    }
}

/// A log that is open for reading.
pub(crate) struct LogFile {
    path: PathBuf,
    file: File,
    /// Set if the log is followed.
    watch: Option<Watch>,
}

impl LogFile {
    pub async fn open(path: &Path, options: &LogOptions) -> io::Result<Self> {
        // With Docker the path is a link, and the file is rotated in the directory that it leads to.
        let path = tokio::fs::canonicalize(path).await?;
        if tokio::fs::metadata(&path).await?.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }

        let watch = if options.follow { Some(Watch::of_log(&path)?) } else { None };
        let file = File::open(&path).await?;
        Ok(Self { path, file, watch })
    }
}

/// Sends a log, until its end or until the receiver is dropped. Without `follow`, lines written meanwhile are not sent.
/// Errors: the file cannot be read.
pub(crate) async fn send(
    log: LogFile,
    options: &LogOptions,
    mut source: LogSource,
    out: &mpsc::Sender<Result<Bytes, io::Error>>,
) -> io::Result<()> {
    let LogFile { ref path, mut file, mut watch } = log;
    let end = file.metadata().await?.len();
    let from = match options.tail {
        Some(count) => tail_offset(&mut file, end, count).await?,
        None => 0,
    };
    file.seek(SeekFrom::Start(from)).await?;
    let unread = if options.follow { u64::MAX } else { end - from };
    let mut reader = Reader { file, unread, rest: VecDeque::new(), filter: Filter::new(options) };

    loop {
        // Checked before reading, so that everything written before the exit is sent.
        let is_running = source.is_running();
        reader.rewind_if_truncated().await?;
        if reader.drain(out).await? == Drained::NoMoreWanted {
            return Ok(());
        }

        if options.follow && was_rotated(path, &reader.file).await? {
            // Nothing is appended to the old file once the new one exists.
            if reader.drain(out).await? == Drained::NoMoreWanted {
                return Ok(());
            }
            watch = Some(Watch::of_log(path)?);
            reader.file = File::open(path).await?;
            continue;
        }

        if !is_running {
            return Ok(());
        }
        let Some(watch) = &mut watch else { return Ok(()) };
        tokio::select! {
            changed = watch.changed() => changed?,
            changed = source.observed.changed() => if changed.is_err() {
                return Ok(());
            },
            () = out.closed() => return Ok(()),
        }
    }
}

async fn was_rotated(path: &Path, file: &File) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    match tokio::fs::metadata(path).await {
        Ok(now) => Ok(now.ino() != file.metadata().await?.ino()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Why a [`Reader`] stopped sending.
#[derive(PartialEq, Eq)]
enum Drained {
    EndOfData,
    /// The client is gone, or `limitBytes` is reached.
    NoMoreWanted,
}

struct Reader {
    file: File,
    /// The most bytes that may still be read.
    unread: u64,
    /// The beginning of a line whose end was not written yet.
    rest: VecDeque<u8>,
    filter: Filter,
}

impl Reader {
    /// Docker empties a full log in place if it keeps only one file.
    async fn rewind_if_truncated(&mut self) -> io::Result<()> {
        if self.file.metadata().await?.len() < self.file.stream_position().await? {
            self.file.rewind().await?;
            self.rest.clear();
        }
        Ok(())
    }

    /// Sends the available data.
    async fn drain(&mut self, out: &mpsc::Sender<Result<Bytes, io::Error>>) -> io::Result<Drained> {
        let mut block = vec![0; READ_SIZE];
        loop {
            let count = (&mut self.file).take(self.unread).read(&mut block).await?;
            if count == 0 {
                return Ok(Drained::EndOfData);
            }
            self.unread -= count as u64;
            self.rest.extend(&block[..count]);

            let mut text = Vec::new();
            self.take_complete_lines(&mut text);
            if !text.is_empty() && out.send(Ok(text.into())).await.is_err() {
                return Ok(Drained::NoMoreWanted);
            }
            if self.filter.is_full() {
                return Ok(Drained::NoMoreWanted);
            }
        }
    }

    fn take_complete_lines(&mut self, text: &mut Vec<u8>) {
        let bytes = self.rest.make_contiguous();
        let mut begin = 0;
        while let Some(length) = bytes[begin..].iter().position(|byte| *byte == b'\n') {
            self.filter.write_record(&bytes[begin..begin + length], text);
            begin += length + 1;
        }

        // A runtime can be told not to split long lines. Such a record is sent in parts, and its prefix is kept for the next.
        let unfinished = &bytes[begin..];
        if unfinished.len() > 2 * READ_SIZE {
            let mut prefix = 0;
            if let Some(line) = parse_record(unfinished).filter(|line| line.text.len() > READ_SIZE) {
                prefix = unfinished.len() - line.text.len();
                self.filter.write(&Line { partial: true, ..line }, text);
            }
            self.rest.truncate(begin + prefix);
        }

        self.rest.drain(..begin);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "2026-01-01T00:00:00.1Z stdout F one\n2026-01-01T00:00:01.2Z stderr P tw\n\
        2026-01-01T00:00:01.3Z stderr F o\n2026-01-01T00:00:02Z stdout F three\n2026-01-01T00:00:03Z stdout F \n";

    const DOCKER_LOG: &str = r#"{"log":"\u006fne\n","stream":"stdout","time":"2026-01-01T00:00:00.1Z"}
{"log":"tw","stream":"stderr","time":"2026-01-01T00:00:01.2Z"}
{"log":"o\n","stream":"stderr","attrs":{"a":"b"},"time":"2026-01-01T00:00:01.3Z"}
{"log":"three\n","stream":"stdout","time":"2026-01-01T00:00:02Z"}
{"log":"\n","stream":"stdout","time":"2026-01-01T00:00:03Z"}
"#;

    async fn read(log: &str, query: &str) -> String {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("0.log");
        std::fs::write(&path, log).expect("written");
        let now = "2026-01-01T00:00:04Z".parse().expect("a time");
        let options = LogOptions::parse(query, now).expect("a query");
        let (_sender, observed) = watch::channel(Arc::default());
        let (out, mut parts) = mpsc::channel(16);
        send(
            LogFile::open(&path, &options).await.expect("opened"),
            &options,
            LogSource { id: "c".into(), observed },
            &out,
        )
        .await
        .expect("read");
        drop(out);
        let mut text = Vec::new();
        while let Some(part) = parts.recv().await {
            text.extend_from_slice(&part.expect("bytes"));
        }
        String::from_utf8(text).expect("text")
    }

    #[tokio::test]
    async fn each_option_takes_effect() {
        let cases = [
            ("", "one\ntwo\nthree\n\n"),
            (
                "timestamps=true",
                "2026-01-01T00:00:00.100000000Z one\n2026-01-01T00:00:01.200000000Z two\n\
                 2026-01-01T00:00:02.000000000Z three\n2026-01-01T00:00:03.000000000Z \n",
            ),
            ("tailLines=2", "three\n\n"),
            ("tailLines=0", ""),
            ("tailLines=1&tailLines=2&timestamps=True", "2026-01-01T00:00:03.000000000Z \n"),
            ("tailLines=100", "one\ntwo\nthree\n\n"),
            ("limitBytes=5", "one\nt"),
            ("sinceSeconds=2", "three\n\n"),
            ("sinceTime=2026-01-01T00%3A00%3A03Z", "\n"),
            ("sinceTime=9999-12-31T23%3A59%3A59Z", ""),
            ("stream=Stderr", "two\n"),
            ("follow=true&tailLines=1", "\n"),
        ];
        for (query, expected) in cases {
            assert_eq!(read(LOG, query).await, expected, "{query}");
            assert_eq!(read(DOCKER_LOG, query).await, expected, "Docker: {query}");
        }
    }

    #[tokio::test]
    async fn timestamps_increase_unless_the_clock_was_set_back() {
        let times = ["00:05:00.5Z", "01:05:00.4+01:00", "00:05:00.5Z", "00:05:01Z", "00:00:00Z"];
        let log = String::from_iter(times.map(|time| format!("2026-01-01T{time} stdout F x\n")));

        let shown =
            ["05:00.500000000", "05:00.500000001", "05:00.500000002", "05:01.000000000", "00:00.000000000"];
        let expected = String::from_iter(shown.map(|time| format!("2026-01-01T00:{time}Z x\n")));
        assert_eq!(read(&log, "timestamps=true").await, expected);
    }

    #[tokio::test]
    async fn a_half_written_line_does_not_count_for_the_tail() {
        let log = "2026-01-01T00:00:00Z stdout F one\n2026-01-01T00:00:01Z stdout F two\n2026-01-01T00:0";
        assert_eq!(read(log, "tailLines=1").await, "two\n");
    }

    #[tokio::test]
    async fn lines_written_during_a_request_are_not_sent_without_follow() {
        let line = "2026-01-01T00:00:00Z stdout F x\n";
        for (tail, expected) in [(Some(10_000), 10_000), (None, 20_000)] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let path = dir.path().join("0.log");
            std::fs::write(&path, line.repeat(20_000)).expect("written");
            let (_sender, observed) = watch::channel(Arc::default());
            let (out, mut parts) = mpsc::channel(1);
            let options = LogOptions { tail, ..LogOptions::default() };
            let reading = async {
                send(
                    LogFile::open(&path, &options).await.expect("opened"),
                    &options,
                    LogSource { id: "c".into(), observed },
                    &out,
                )
                .await
                .expect("read");
                drop(out);
            };
            let receiving = async {
                let mut size = parts.recv().await.expect("a part").expect("bytes").len();
                let mut log = std::fs::OpenOptions::new().append(true).open(&path).expect("opened");
                io::Write::write_all(&mut log, line.as_bytes()).expect("appended");
                while let Some(part) = parts.recv().await {
                    size += part.expect("bytes").len();
                }
                size
            };
            let ((), size) = tokio::join!(reading, receiving);
            assert_eq!(size, expected * "x\n".len(), "{tail:?}");
        }
    }

    #[test]
    fn bad_options_are_refused() {
        let now = Timestamp::UNIX_EPOCH;
        for query in [
            "tailLines=-1",
            "tailLines=x",
            "limitBytes=0",
            "sinceSeconds=0",
            "sinceTime=yesterday",
            "stream=x",
        ] {
            assert!(LogOptions::parse(query, now).is_err(), "{query}");
        }
    }

    #[test]
    fn a_cut_first_line_is_left_out() {
        assert_eq!(strip_prefixes("0:00Z stdou\n2026-01-01T00:00:00Z stdout F whole", None), "whole\n");
    }

    #[tokio::test]
    async fn following_ends_with_the_container() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("0.log");
        std::fs::write(&path, "2026-01-01T00:00:00Z stdout F one\n").expect("written");
        let with =
            |state| Arc::new(RuntimePod { containers: vec![container(state)], ..RuntimePod::default() });
        let (sender, observed) = watch::channel(with(State::Running));
        let (out, mut parts) = mpsc::channel(1);
        let options = LogOptions { follow: true, ..LogOptions::default() };
        let source = LogSource { id: "c".into(), observed };
        let reading = send(LogFile::open(&path, &options).await.expect("opened"), &options, source, &out);
        let writing = async {
            assert_eq!(parts.recv().await.expect("a part").expect("bytes"), "one\n");
            let more = "2026-01-01T00:00:00Z stdout F one\n2026-01-01T00:00:01Z stdout F two\n";
            std::fs::write(&path, more).expect("written");
            assert_eq!(parts.recv().await.expect("a part").expect("bytes"), "two\n");
            std::fs::rename(&path, dir.path().join("0.log.old")).expect("moved");
            std::fs::write(&path, "2026-01-01T00:00:02Z stdout F three\n").expect("written");
            assert_eq!(parts.recv().await.expect("a part").expect("bytes"), "three\n", "in another file");
            sender.send_replace(with(State::Exited));
        };
        let (read, ()) = tokio::join!(reading, writing);
        read.expect("it ends");
    }

    #[tokio::test]
    async fn following_survives_the_rotation_of_a_linked_docker_log() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let link = dir.path().join("0.log");
        let real = dir.path().join("docker/c-json.log");
        std::fs::create_dir(dir.path().join("docker")).expect("a directory");
        std::os::unix::fs::symlink(&real, &link).expect("a link");
        let write = |text: &str| {
            let record = format!(r#"{{"log":"{text}\n","stream":"stdout","time":"2026-01-01T00:00:00Z"}}"#);
            std::fs::write(&real, record + "\n").expect("written");
        };
        write("first");
        let running = RuntimePod { containers: vec![container(State::Running)], ..RuntimePod::default() };
        let (sender, observed) = watch::channel(Arc::new(running));
        let (out, mut parts) = mpsc::channel(1);
        let options = LogOptions { follow: true, ..LogOptions::default() };
        let reading = send(
            LogFile::open(&link, &options).await.expect("opened"),
            &options,
            LogSource { id: "c".into(), observed },
            &out,
        );
        let writing = async {
            assert_eq!(parts.recv().await.expect("a part").expect("bytes"), "first\n");
            std::fs::rename(&real, real.with_extension("log.1")).expect("moved");
            // The reader sees the rename before there is a new file.
            tokio::time::sleep(Duration::from_millis(50)).await;
            write("rotated");
            assert_eq!(parts.recv().await.expect("a part").expect("bytes"), "rotated\n");
            write("cut");
            assert_eq!(parts.recv().await.expect("a part").expect("bytes"), "cut\n");
            sender.send_replace(Arc::default());
        };
        tokio::join!(reading, writing).0.expect("it ends");
    }

    fn container(state: State) -> crate::rules::lifecycle::RuntimeContainer {
        crate::rules::lifecycle::RuntimeContainer {
            recursive_read_only: Vec::new(),
            user: None,
            id: "c".into(),
            name: "c".into(),
            sandbox: "s".into(),
            state,
            restart_count: 0,
            round: 0,
            created_at: Timestamp::UNIX_EPOCH,
            started_at: None,
            finished_at: None,
            exit_code: 0,
            reason: String::new(),
            message: String::new(),
            image: String::new(),
            image_id: String::new(),
            hash: String::new(),
            resources: None,
            pod_resources: None,
            log_path: String::new(),
        }
    }

    #[tokio::test]
    async fn a_record_of_any_length_is_sent_whole() {
        let long = "x".repeat(5 * READ_SIZE);
        let mut file = tempfile::tempfile().expect("a file");
        let records = format!("2026-01-01T00:00:00Z stdout F {long}\n2026-01-01T00:00:01Z stdout F next\n");
        std::io::Write::write_all(&mut file, records.as_bytes()).expect("written");
        std::io::Seek::rewind(&mut file).expect("rewound");
        let filter = Filter::new(&LogOptions::default());
        let mut reader =
            Reader { file: File::from_std(file), unread: u64::MAX, rest: VecDeque::new(), filter };
        let (sender, mut receiver) = mpsc::channel(16);
        reader.drain(&sender).await.expect("read");
        let mut sent = Vec::new();
        while let Ok(part) = receiver.try_recv() {
            sent.extend(part.expect("a part"));
        }
        assert!(sent == format!("{long}\nnext\n").as_bytes(), "{} bytes", sent.len());
    }
}
