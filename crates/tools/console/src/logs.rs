//! Reads the logs of several containers as one stream, since a browser opens only six connections to the console.

use anyhow::{Context as _, Result, ensure};
use api_client::path::{self, escape};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use kube::Client;
use kube::client::Body;
use serde_json::json;

use crate::api::{self, Unavailable};
use crate::location::Location;
use crate::terminal::LogColours;

pub const MAX_SOURCES: usize = 30;
/// Shared by all sources.
pub const TAIL_LINES: usize = 2000;
const MAX_LINE_BYTES: usize = 1 << 20;

fn log_path(query: &Location, pod: &str, container: &str) -> Result<String> {
    let pod = path::object("v1", Some(query.get("namespace")), "pods", pod).context("invalid pod")?;
    let mode = query.get("mode");
    Ok(format!(
        "{pod}/log?container={}&follow={}&previous={}",
        escape(container),
        mode.is_empty(),
        mode == "previous"
    ))
}

/// The API's path for the log of one container as plain text.
pub fn plain_path(query: &Location) -> Result<String> {
    let path = log_path(query, query.get("pod"), query.get("container"))?;
    if query.get("whole").is_empty() {
        return Ok(format!("{path}&tailLines={TAIL_LINES}&limitBytes={}", api::MAX_RESPONSE_BYTES));
    }
    Ok(format!(
        "{path}&timestamps={}&limitBytes={}",
        !query.get("timestamps").is_empty(),
        api::MAX_RESPONSE_BYTES
    ))
}

/// A line of JSON for each line of the `sources`, which are `POD/CONTAINER`. The browser sorts them by time.
///
/// With `whole`, the logs are read from their start. With `search`, only the lines with that text are sent.
pub fn merge(client: &Client, query: &Location) -> Result<BoxStream<'static, Bytes>> {
    let sources: Vec<&str> = query.get("sources").split_terminator(',').collect();
    ensure!(sources.len() <= MAX_SOURCES, "a log has at most {MAX_SOURCES} containers");

    let search = query.get("search").to_lowercase();
    let mut streams = Vec::new();
    for source in &sources {
        let (pod, container) = source.split_once('/').context("a source must be POD/CONTAINER")?;
        let mut path = log_path(query, pod, container)? + "&timestamps=true";
        if query.get("whole").is_empty() {
            path += &format!("&tailLines={}", TAIL_LINES / sources.len());
        }

        let lines = Lines { source: source.to_string(), search: search.clone(), ..Lines::default() };
        let reader = Reader { client: client.clone(), path, body: None, lines, has_ended: false };
        streams.push(stream::unfold(reader, Reader::advance).boxed());
    }
    Ok(stream::select_all(streams).boxed())
}

struct Reader {
    client: Client,
    path: String,
    body: Option<Body>,
    lines: Lines,
    has_ended: bool,
}

impl Reader {
    async fn advance(mut self) -> Option<(Bytes, Reader)> {
        if self.has_ended {
            return None;
        }

        let output = match self.read().await {
            Ok(output) => output,
            Err(error) => {
                self.has_ended = true;
                format!("{}\n", json!({"source": self.lines.source, "error": error.to_string()}))
            }
        };
        Some((output.into(), self))
    }

    async fn read(&mut self) -> Result<String, Unavailable> {
        let body = match &mut self.body {
            Some(body) => body,
            unopened => unopened.insert(api::open(&self.client, &self.path, "*/*").await?),
        };

        let mut chunk = Vec::new();
        self.has_ended = !api::read_more(body, &mut chunk).await?;
        if self.has_ended && !self.lines.unfinished.is_empty() {
            chunk.push(b'\n');
        }
        Ok(self.lines.convert(&chunk))
    }
}

#[derive(Default)]
struct Lines {
    source: String,
    /// In lower case.
    search: String,
    unfinished: Vec<u8>,
    /// How many bytes of the unfinished line are beyond the limit.
    omitted_bytes: usize,
    /// The timestamp of the last line that had one, in Unix microseconds.
    time: i64,
    colours: LogColours,
}

impl Lines {
    fn convert(&mut self, chunk: &[u8]) -> String {
        let mut output = String::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            let text = part.strip_suffix(b"\n").unwrap_or(part);
            let kept = text.len().min(MAX_LINE_BYTES - self.unfinished.len());
            self.unfinished.extend_from_slice(&text[..kept]);
            self.omitted_bytes += text.len() - kept;
            if part.ends_with(b"\n") {
                output += &self.finish_line();
            }
        }
        output
    }

    fn finish_line(&mut self) -> String {
        let bytes = std::mem::take(&mut self.unfinished);
        let omitted_bytes = std::mem::take(&mut self.omitted_bytes);
        let mut line = String::from_utf8_lossy(&bytes);
        if omitted_bytes > 0 {
            *line.to_mut() += &format!("… ({omitted_bytes} more bytes, which Save all includes)");
        }

        let mut text = line.trim_end_matches('\r');
        if let Some((prefix, rest)) = text.split_once(' ')
            && let Ok(time) = prefix.parse::<jiff::Timestamp>()
        {
            self.time = time.as_microsecond();
            text = rest;
        }

        let runs = self.colours.split(text);
        if !self.search.is_empty() {
            let plain: String = runs.iter().map(|run| run.text.as_str()).collect();
            if !plain.to_lowercase().contains(&self.search) {
                let notice =
                    json!({"source": self.source, "notice": "only the first MiB of a line is searched"});
                return if omitted_bytes > 0 { format!("{notice}\n") } else { String::new() };
            }
        }
        format!("{}\n", json!({"source": self.source, "time": self.time, "runs": runs}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_ignores_case_colours_and_timestamps() {
        let mut lines = Lines { search: "error 19".to_owned(), ..Lines::default() };
        assert_eq!(lines.convert(b"fine\n\x1b[31mERROR\x1b[m 19\nerror 2\n").lines().count(), 1);

        lines.search = "1970".to_owned();
        assert_eq!(lines.convert(b"1970-01-01T00:00:00Z fine\n"), "");
    }

    #[test]
    fn a_line_spans_chunks_up_to_its_limit() {
        let mut lines = Lines::default();
        assert_eq!(lines.convert(b"1970-01-01T01:00:02+01:00 a"), "");
        assert_eq!(lines.convert(&[b'b'; MAX_LINE_BYTES * 2]), "");

        let line = api::parse(lines.convert(b"c\nnext").as_bytes()).expect("one line");
        let text = line["runs"][0]["text"].as_str().expect("text");
        assert_eq!(line["time"], 2_000_000);
        assert!(text.starts_with("ab") && text.ends_with("b… (1048604 more bytes, which Save all includes)"));
    }

    #[test]
    fn a_search_covers_a_long_line_or_says_that_it_does_not() {
        let mut lines = Lines { search: "needle".to_owned(), ..Lines::default() };
        let mut search = |length| lines.convert(format!("{}needle\n", "x".repeat(length)).as_bytes());

        assert!(search(100_000).contains("needle"));
        assert!(search(MAX_LINE_BYTES).contains("only the first MiB"));
    }
}
