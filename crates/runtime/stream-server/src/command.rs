//! A session of exec or attach: stdin and terminal sizes one way, output and then the exit status the other.

use std::pin::pin;

use anyhow::{Context as _, ensure};
use api_machinery::status::ApiError;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use crate::backend::{Input, Output, Streams};
use crate::connection::{Client, Event, Outgoing, QUEUE_LENGTH, STREAM_CREATION_TIMEOUT, Writer};
use crate::tokens::Stdio;

/// The limit on what a SPDY client sends before it has opened all streams.
const MAX_EARLY_EVENTS: usize = 64;
const MAX_RESIZE_BYTES: usize = 1024;

/// Starts the process; the future returns its exit code.
pub(crate) type Start<'a> = Box<dyn FnOnce(Streams) -> BoxFuture<'a, anyhow::Result<i32>> + Send + 'a>;

/// The streams that are in use.
#[derive(Clone, Copy, Default)]
struct StreamIds {
    stdin: Option<u32>,
    stdout: Option<u32>,
    stderr: Option<u32>,
    status: Option<u32>,
    resize: Option<u32>,
}

/// A client whose streams are all open.
pub(crate) struct CommandSession {
    client: Client,
    version: u8,
    ids: StreamIds,
    early_events: Vec<Event>,
}

impl CommandSession {
    pub async fn over_websocket(client: Client, stdio: Stdio, version: u8) -> Self {
        const STATUS_CHANNEL: u32 = 3;
        let ids = StreamIds {
            stdin: stdio.stdin.then_some(0),
            stdout: stdio.stdout.then_some(1),
            stderr: stdio.stderr.then_some(2),
            status: Some(STATUS_CHANNEL),
            resize: stdio.tty.then_some(4),
        };

        // Clients wait for an empty message on the first channel that they read.
        let first = ids.stdout.or(ids.stderr).unwrap_or(STATUS_CHANNEL);
        client.writer.send(Outgoing::Data(first, Bytes::new())).await;
        Self { client, version, ids, early_events: Vec::new() }
    }

    pub async fn over_spdy(client: Client, stdio: Stdio, version: u8) -> anyhow::Result<Self> {
        let mut session = Self { client, version, ids: StreamIds::default(), early_events: Vec::new() };
        let accepted = timeout(STREAM_CREATION_TIMEOUT, session.accept_streams(stdio)).await;
        accepted.context("timed out waiting for the client to open its streams")??;
        Ok(session)
    }

    /// Like upstream's `waitForStreams`, this counts streams: a client of attach may be wrong about whether there is a terminal, and
    /// open `stderr` in place of `resize` or the reverse.
    async fn accept_streams(&mut self, stdio: Stdio) -> anyhow::Result<()> {
        let optional = [stdio.stdin, stdio.stdout, stdio.stderr, stdio.tty && self.version >= 3];
        let mut missing = 1 + optional.into_iter().filter(|is_expected| *is_expected).count();

        while missing > 0 {
            let event = self.client.events.recv().await.context("the client disconnected")?;
            let Event::Open(stream, headers) = event else {
                ensure!(
                    self.early_events.len() < MAX_EARLY_EVENTS,
                    "too much input before all streams are open"
                );
                self.early_events.push(event);
                continue;
            };

            let slot = match headers.stream_type.as_str() {
                "stdin" if stdio.stdin => &mut self.ids.stdin,
                "stdout" => &mut self.ids.stdout,
                "stderr" => &mut self.ids.stderr,
                "error" => &mut self.ids.status,
                "resize" => &mut self.ids.resize,
                other => anyhow::bail!("unexpected stream type {other:?}"),
            };
            ensure!(slot.replace(stream).is_none(), "duplicate {} stream", headers.stream_type);
            self.client.writer.send(Outgoing::Accept(stream)).await;
            missing -= 1;
        }

        if !stdio.tty {
            self.ids.resize = None;
        }
        Ok(())
    }

    pub async fn run(self, start: Start<'_>) {
        let Self { client: Client { events, writer }, version, ids, early_events } = self;
        let (input_sender, input) = mpsc::channel(QUEUE_LENGTH);
        let (output, output_receiver) = mpsc::channel(QUEUE_LENGTH);
        let mut relay = InputRelay { ids, process: input_sender, writer: &writer, partial_size: Vec::new() };

        let process = start(Streams { input, output });
        let mut finished = pin!(relay_output(process, output_receiver, &writer, ids));
        let outcome = tokio::select! {
            outcome = &mut finished => outcome,
            relayed = relay.run(early_events, events) => match relayed {
                // The process may still be reading what the client sent before it left. The caller limits this.
                Ok(()) if ids.stdin.is_some() => finished.await,
                Ok(()) => return,
                Err(error) => Err(error),
            },
        };

        // A client of version 1 stops reading when the output is closed, so the status comes first.
        if let Some(stream) = ids.status {
            writer.write(stream, render_status(version, outcome).into()).await;
        }
        for stream in [ids.stdout, ids.stderr, ids.status].into_iter().flatten() {
            writer.send(Outgoing::Close(stream)).await;
        }
    }
}

/// Returns the exit code once all output is queued for the client.
async fn relay_output(
    process: BoxFuture<'_, anyhow::Result<i32>>,
    mut output: mpsc::Receiver<Output>,
    writer: &Writer,
    ids: StreamIds,
) -> anyhow::Result<i32> {
    let exited = Notify::new();
    let relay = async {
        loop {
            tokio::select! {
                // What is queued is still delivered, but a sender that outlives the process does not hold the session.
                () = exited.notified() => output.close(),
                next = output.recv() => match next {
                    Some(next) => write_output(writer, ids, next).await,
                    None => break,
                },
            }
        }
    };

    let (exit_code, ()) = tokio::join!(process.inspect(|_| exited.notify_one()), relay);
    exit_code
}

async fn write_output(writer: &Writer, ids: StreamIds, output: Output) {
    let (stream, bytes) = match output {
        Output::Stdout(bytes) => (ids.stdout, bytes),
        Output::Stderr(bytes) => (ids.stderr, bytes),
    };
    if let Some(stream) = stream {
        writer.write(stream, bytes).await;
    }
}

/// Go ignores the case of names, and clients use both spellings.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TerminalSize {
    #[serde(alias = "Width")]
    width: u16,
    #[serde(alias = "Height")]
    height: u16,
}

/// Turns a client's events into a process's input.
struct InputRelay<'a> {
    /// A stream is removed when it ends.
    ids: StreamIds,
    process: mpsc::Sender<Input>,
    writer: &'a Writer,
    partial_size: Vec<u8>,
}

impl InputRelay<'_> {
    /// Returns when the client has disconnected.
    async fn run(
        &mut self,
        early_events: Vec<Event>,
        mut events: mpsc::Receiver<Event>,
    ) -> anyhow::Result<()> {
        for event in early_events {
            self.handle(event).await?;
        }
        while let Some(event) = events.recv().await {
            self.handle(event).await?;
        }
        self.close_stdin().await;
        Ok(())
    }

    async fn handle(&mut self, event: Event) -> anyhow::Result<()> {
        let StreamIds { stdin, resize, .. } = self.ids;
        match event {
            Event::Data(stream, bytes) if Some(stream) == stdin => self.send(Input::Stdin(bytes)).await,
            Event::Data(stream, bytes) if Some(stream) == resize => self.resize(&bytes).await?,
            Event::Close(stream) | Event::Reset(stream) if Some(stream) == stdin => self.close_stdin().await,
            // A surplus stream stays empty. Refusing it would fail a client that expected a terminal.
            Event::Open(stream, _) => self.writer.send(Outgoing::Accept(stream)).await,
            Event::Data(..) | Event::Close(_) | Event::Reset(_) => {}
        }
        Ok(())
    }

    async fn close_stdin(&mut self) {
        if self.ids.stdin.take().is_some() {
            self.send(Input::CloseStdin).await;
        }
    }

    /// Sizes are flat JSON objects, one after another.
    async fn resize(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        for piece in bytes.split_inclusive(|byte| *byte == b'}') {
            self.partial_size.extend(piece);
            ensure!(self.partial_size.len() <= MAX_RESIZE_BYTES, "a terminal size is longer than 1 KiB");
            if !piece.ends_with(b"}") {
                continue;
            }

            match serde_json::from_slice(&std::mem::take(&mut self.partial_size)) {
                Ok(TerminalSize { width, height }) => self.send(Input::Resize { width, height }).await,
                // Browsers send null for a hidden terminal, which must not end the shell.
                Err(error) => tracing::debug!(%error, "skipped an invalid terminal size"),
            }
        }
        Ok(())
    }

    async fn send(&self, input: Input) {
        if self.process.send(input).await.is_err() {
            tracing::trace!("discarded input for a process that reads no more");
        }
    }
}

/// A `Status` since version 4. Before that, an error message or nothing.
fn render_status(version: u8, outcome: anyhow::Result<i32>) -> String {
    let status = match outcome {
        Ok(0) => json!({"metadata": {}, "status": "Success"}),
        Ok(code) => json!({
            "metadata": {},
            "status": "Failure",
            "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: exit code {code}"),
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Err(error) => ApiError::internal(format!("{error:#}")).to_value(),
    };
    if version >= 4 { status.to_string() } else { status["message"].as_str().unwrap_or_default().to_owned() }
}
