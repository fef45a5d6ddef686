//! A shell in a container. Its screen is kept here, so a page can be left or reloaded.

use std::num::NonZeroU16;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::path::escape;
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kube::Client;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use why::{Quoted, Text, text};

use super::debug_container;
use super::discovery::ObjectRef;
use crate::terminal::{self, Emulator};
use crate::{api, containment};

const COMMAND: [&str; 3] =
    ["sh", "-c", "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh"];
const STDIN: u32 = 3;
const STDOUT: u32 = 5;
const RESIZE: u32 = 7;
const MAX_INPUT_BYTES: usize = 256 << 10;
const MAX_QUEUED_INPUTS: usize = 32;
const UNWATCHED_TIMEOUT: Duration = Duration::from_hours(1);
const FRAME_INTERVAL: Duration = Duration::from_millis(25);
/// Output is drawn in small parts, since eight bytes can repeat a character 65,535 times.
const OUTPUT_PART_BYTES: usize = 64;
/// After drawing for this long, a shell pauses for as long.
const MAX_DRAWING_TIME: Duration = Duration::from_millis(10);

/// What the browser sends.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Input {
    Text(String),
    Size {
        rows: NonZeroU16,
        columns: NonZeroU16,
    },
    /// Rows towards older output.
    Scroll(isize),
}

struct Message {
    stream: u32,
    text: String,
}

/// How a shell has ended.
pub enum Outcome {
    /// With this exit code, which after `exit` is that of the last command.
    Exited(i32),
    /// The image has no `sh`.
    Missing(Quoted),
    Failed(Quoted),
}

impl Outcome {
    fn of_status(status: &serde_json::Value) -> Result<Outcome> {
        let message = status["message"].as_str().unwrap_or("the connection was closed");
        let exit = status.array_at("/details/causes").iter().find(|cause| cause["reason"] == "ExitCode");
        match exit.and_then(|cause| cause.str_field("message").parse().ok()) {
            _ if status["status"] == "Success" => Ok(Outcome::Exited(0)),
            Some(code) if !reports_missing_program(message) => Ok(Outcome::Exited(code)),
            _ => bail!("{message}"),
        }
    }

    fn of_error(error: anyhow::Error) -> Outcome {
        let message = format!("{error:#}");
        let quoted = Quoted::new(&message);
        if reports_missing_program(&message) { Outcome::Missing(quoted) } else { Outcome::Failed(quoted) }
    }

    pub fn statement(&self) -> Text {
        match self {
            Outcome::Exited(0) => "The shell has ended.".into(),
            Outcome::Exited(code) => text!("The shell has ended with exit code {}.", code),
            Outcome::Missing(error) | Outcome::Failed(error) => text!("The shell has ended: {}", error),
        }
    }
}

pub struct Shell {
    pub container: String,
    pub outcome: OnceLock<Outcome>,
    emulator: Mutex<Emulator>,
    queue: mpsc::Sender<Message>,
    /// Each page that shows the shell has a receiver.
    changes: watch::Sender<()>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum ContainerState {
    Running,
    /// A debug container that has just been added.
    Starting,
}

/// Returns a shell, and the task that connects it to the container. `client` must support protocol upgrades.
pub fn create(
    client: Client,
    pod: &ObjectRef,
    container: &str,
    state: ContainerState,
) -> (Arc<Shell>, BoxFuture<'static, ()>) {
    let command = COMMAND.map(|word| format!("&command={}", escape(word))).concat();
    let path = format!(
        "{}/exec?stdin=true&stdout=true&tty=true&container={}{command}",
        pod.path(),
        escape(container)
    );

    let (queue, queued) = mpsc::channel(MAX_QUEUED_INPUTS);
    let shell = Arc::new(Shell {
        container: container.to_owned(),
        outcome: OnceLock::new(),
        emulator: Mutex::new(terminal::new_emulator()),
        queue,
        changes: watch::Sender::new(()),
    });

    let handle = shell.clone();
    let pod_path = pod.path();
    let task = async move {
        let session = async {
            if state == ContainerState::Starting {
                shell.display(b"Waiting for the debug container to start...\r\n");
                debug_container::wait_until_running(&client, &pod_path, &shell.container).await?;
            }
            shell.run(&client, &path, queued).await
        };
        let outcome = containment::run_async(Box::pin(session)).await;
        let outcome = outcome.unwrap_or_else(|failure| Err(failure.into()));
        shell.outcome.get_or_init(|| outcome.unwrap_or_else(Outcome::of_error));
    };
    (handle, Box::pin(task))
}

/// The API has no code for this, but runc, crun and the built-in runtime use these words.
fn reports_missing_program(message: &str) -> bool {
    message.contains("executable") && message.contains("not found")
}

impl Shell {
    async fn run(&self, client: &Client, path: &str, queued: mpsc::Receiver<Message>) -> Result<Outcome> {
        let streams =
            [(pod_streams::ERROR_STREAM, "error"), (STDIN, "stdin"), (STDOUT, "stdout"), (RESIZE, "resize")];
        let streams = streams.map(|(id, name)| (id, ["streamtype", name]));
        let (receiver, sender) = pod_streams::open(client, path, "v4.channel.k8s.io", &streams).await?;

        tokio::select! {
            // The exit status says more than a write that failed because of the exit.
            biased;
            outcome = self.relay_output(receiver) => outcome,
            outcome = self.relay_input(queued, sender) => outcome.map(|()| Outcome::Exited(0)),
        }
    }

    async fn relay_output(&self, mut receiver: pod_streams::Receiver) -> Result<Outcome> {
        let mut drawing_time = Duration::ZERO;
        while let Some(bytes) = receiver.read(STDOUT).await? {
            for part in bytes.chunks(OUTPUT_PART_BYTES) {
                let started = Instant::now();
                self.display(part);
                drawing_time += started.elapsed();
                if drawing_time > MAX_DRAWING_TIME {
                    sleep(std::mem::take(&mut drawing_time)).await;
                }
            }
            // Lets Ctrl-C through while a program floods the screen.
            tokio::task::yield_now().await;
        }

        let status = api::parse(receiver.read_report().await?.as_bytes()).unwrap_or_default();
        Outcome::of_status(&status)
    }

    fn display(&self, bytes: &[u8]) {
        let mut emulator = self.emulator.lock();
        emulator.process(bytes);
        self.changes.send_replace(());

        let text = std::mem::take(&mut emulator.callbacks_mut().0);
        if !text.is_empty() && self.queue.try_send(Message { stream: STDIN, text }).is_err() {
            tracing::debug!("a program queries its terminal without reading the responses");
        }
    }

    async fn relay_input(
        &self,
        mut queued: mpsc::Receiver<Message>,
        mut sender: pod_streams::Sender,
    ) -> Result<()> {
        let mut last_watched = Instant::now();
        while last_watched.elapsed() < UNWATCHED_TIMEOUT {
            match timeout(pod_streams::PING_INTERVAL, queued.recv()).await {
                Ok(Some(Message { stream, text })) => sender.send(stream, text.as_bytes()).await?,
                Ok(None) => return Ok(()),
                Err(_elapsed) => sender.ping().await?,
            }
            if self.changes.receiver_count() > 0 {
                last_watched = Instant::now();
            }
        }
        bail!("no page has shown it for an hour")
    }

    pub async fn accept(&self, input: Input) -> Result<()> {
        let Some(message) = self.apply_to_screen(input)? else { return Ok(()) };
        let sent = timeout(api::REQUEST_TIMEOUT, self.queue.send(message)).await;
        sent.context("the container does not read its input")?.context("the shell has ended")
    }

    /// Returns what the container has to be told.
    fn apply_to_screen(&self, input: Input) -> Result<Option<Message>> {
        let mut emulator = self.emulator.lock();
        self.changes.send_replace(());

        match input {
            Input::Text(text) => {
                ensure!(
                    (1..=MAX_INPUT_BYTES).contains(&text.len()),
                    "input must have from 1 byte to 256 KiB"
                );
                emulator.screen_mut().set_scrollback(0);
                Ok(Some(Message { stream: STDIN, text }))
            }
            Input::Size { rows, columns } => {
                ensure!(
                    (2..=200).contains(&rows.get()) && (2..=400).contains(&columns.get()),
                    "a terminal has 2 to 200 rows and 2 to 400 columns"
                );
                emulator.set_size(rows, columns);
                Ok(Some(Message {
                    stream: RESIZE,
                    text: format!("{}\n", json!({"Width": columns, "Height": rows})),
                }))
            }
            Input::Scroll(rows) => {
                let offset = emulator.screen().scrollback().saturating_add_signed(rows);
                emulator.screen_mut().set_scrollback(offset);
                Ok(None)
            }
        }
    }

    /// The screen as a line of JSON after each change. A browser that reads slowly skips states.
    pub fn watch(self: &Arc<Self>) -> BoxStream<'static, Bytes> {
        let mut changes = self.changes.subscribe();
        changes.mark_changed();

        // The reference is weak, so that the stream ends with the session.
        let frames =
            futures::stream::unfold((Arc::downgrade(self), changes), |(shell, mut changes)| async move {
                sleep(FRAME_INTERVAL).await;
                changes.changed().await.ok()?;
                let frame = shell.upgrade()?.render();
                Some((frame, (shell, changes)))
            });
        frames.boxed()
    }

    fn render(&self) -> Bytes {
        let emulator = self.emulator.lock();
        let screen = emulator.screen();
        let frame = json!({
            "rows": terminal::render(screen),
            "applicationCursor": screen.application_cursor(),
            "bracketedPaste": screen.bracketed_paste(),
        });
        format!("{frame}\n").into()
    }
}
