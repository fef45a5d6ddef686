//! Exec, attach and port forwarding.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cri::messages::{
    AttachRequest, ExecRequest, ExecSyncRequest, ExecSyncResponse, PortForwardRequest, StreamResponse,
};
use host::containers::protocol::{MAX_PAYLOAD, kind};
use small_code::SpawnBoxed;
use stream_server::{Input, Output, Session, Streams};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use crate::handlers::Start;
use crate::monitor::{self, Connection, Reader, Writer};
use crate::records::NETWORK_NAMESPACE;
use crate::runtime::Runtime;
use crate::state::Container;

/// For each stream of `ExecSync`, so that both fit the 16 MiB that clients accept. The rest is discarded.
const MAX_SYNC_OUTPUT_BYTES: usize = (8 << 20) - 1024;
/// How long `ExecSync` waits for the children of a command that has exited. containerd waits for ever, so a hook that starts
/// a daemon blocks its pod there.
const CHILDREN_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn exec_url(runtime: Arc<Runtime>, request: ExecRequest) -> Result<StreamResponse> {
    runtime.containers.get(&request.container_id)?.running_pid()?;
    Ok(StreamResponse { url: runtime.stream_server.register(Session::Exec(request))? })
}

pub async fn attach_url(runtime: Arc<Runtime>, request: AttachRequest) -> Result<StreamResponse> {
    runtime.containers.get(&request.container_id)?.running_pid()?;
    Ok(StreamResponse { url: runtime.stream_server.register(Session::Attach(request))? })
}

pub async fn port_forward_url(runtime: Arc<Runtime>, request: PortForwardRequest) -> Result<StreamResponse> {
    runtime.sandboxes.get(&request.pod_sandbox_id)?.running_pause()?;
    Ok(StreamResponse { url: runtime.stream_server.register(Session::PortForward(request))? })
}

/// The files of an exec, which are needed only until it has started.
struct ExecDirectory {
    path: PathBuf,
}

impl ExecDirectory {
    fn create(runtime: &Runtime) -> Result<Self> {
        let path = runtime.layout.execs().join(runtime.entropy.uuid());
        offload::fs::create_dir(&path)?;
        Ok(Self { path })
    }
}

impl Drop for ExecDirectory {
    fn drop(&mut self) {
        if let Err(error) = host::files::remove::remove_tree(&self.path) {
            tracing::warn!(%error, directory = %self.path.display(), "failed to remove the files of an exec");
        }
    }
}

/// Who consumes the output of an exec.
#[derive(Clone, Copy)]
enum ExecKind {
    Sync,
    Streaming { stdin: bool, terminal: bool },
}

async fn start_exec(
    runtime: &Arc<Runtime>,
    container: Arc<Container>,
    command: Vec<String>,
    kind: ExecKind,
) -> Result<Connection> {
    container.running_pid()?;
    ensure!(!command.is_empty(), "no command specified");
    let files = ExecDirectory::create(runtime)?;

    // The start completes even if the client leaves. Without its files, the monitor would lose track of the process.
    let (respond, response) = oneshot::channel();
    let owned_runtime = runtime.clone();
    runtime.operations.spawn_isolated(async move {
        let directory = &files.path;
        let start = match kind {
            ExecKind::Sync => Start::ExecSync { directory, command: &command },
            ExecKind::Streaming { stdin, terminal } => {
                Start::Exec { directory, command: &command, stdin, terminal }
            }
        };
        let started =
            owned_runtime.handlers.start(&container.record.instance, &container.directory, start).await;
        drop(files);
        if respond.send(started).is_err() {
            tracing::debug!(id = container.id(), "ending an exec whose client left during its start");
        }
    });

    let started = response.await.context("the start of the exec panicked")?;
    let (status, connection) = started.context("failed to exec in container")?;
    ensure!(
        status.error.is_empty(),
        "failed to exec in container: unable to start container process: {}",
        status.error
    );
    Ok(connection)
}

/// What a monitor sends to an attached client.
enum Event {
    Output(Output),
    /// The command of an exec has exited, but its output may still be open.
    CommandExited(i32),
    /// All output has been sent too.
    Exited(i32),
}

async fn next_event(reader: &mut Reader) -> Result<Event> {
    loop {
        let frame =
            reader.next_frame().await?.context("the connection to the process's monitor was closed")?;
        match frame.kind {
            kind::STDOUT => return Ok(Event::Output(Output::Stdout(frame.payload.into()))),
            kind::STDERR => return Ok(Event::Output(Output::Stderr(frame.payload.into()))),
            kind::COMMAND_EXITED => {
                return Ok(Event::CommandExited(monitor::decode_status(&frame.payload)?.exit_code));
            }
            kind::STATUS => {
                let status = monitor::decode_status(&frame.payload)?;
                if status.has_finished() {
                    return Ok(Event::Exited(status.exit_code));
                }
            }
            _ => {
                tracing::debug!(error = ?String::from_utf8_lossy(&frame.payload), "a monitor refused a client's input")
            }
        }
    }
}

pub async fn exec_sync(runtime: Arc<Runtime>, request: ExecSyncRequest) -> Result<ExecSyncResponse> {
    let container = runtime.containers.get(&request.container_id)?;
    let mut connection = start_exec(&runtime, container.clone(), request.cmd, ExecKind::Sync).await?;

    let limit =
        if request.timeout > 0 { Duration::from_secs(request.timeout.unsigned_abs()) } else { Duration::MAX };
    let started = Instant::now();
    let mut output = CollectedOutput::default();
    let Ok(exited) = timeout(limit, output.collect_until_exit(&mut connection.reader)).await else {
        // When the connection closes, the monitor kills the command with its children.
        bail!(grpc::Status::deadline_exceeded(format!(
            "timeout {limit:?} exceeded: context deadline exceeded"
        )))
    };
    let exit_code = exited?;

    let remaining = limit.saturating_sub(started.elapsed()).min(CHILDREN_TIMEOUT);
    if let Ok(closed) = timeout(remaining, output.collect_until_exit(&mut connection.reader)).await {
        closed?;
    } else {
        keep_output_open(&runtime, &container, connection).await?;
    }
    Ok(ExecSyncResponse { stdout: output.stdout.into(), stderr: output.stderr.into(), exit_code })
}

/// Lets the children of a hook or probe go on writing. A closed pipe would kill them.
async fn keep_output_open(
    runtime: &Runtime,
    container: &Container,
    mut connection: Connection,
) -> Result<()> {
    let Ok(permit) = container.background_execs.clone().try_acquire_owned() else {
        tracing::warn!(
            id = container.id(),
            "closing the output of a hook or probe: too many have left children behind"
        );
        return Ok(());
    };

    connection.writer.send(kind::DISCARD_OUTPUT, &[]).await?;
    runtime.watchers.spawn_boxed(async move {
        if let Err(error) = connection.reader.next_status().await {
            tracing::warn!(%error, "failed to wait for the children of a hook or probe");
        }
        drop(connection);
        drop(permit);
    });
    Ok(())
}

#[derive(Default)]
struct CollectedOutput {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl CollectedOutput {
    /// Returns the exit code: first when the command exits, and again when its children have closed the output.
    async fn collect_until_exit(&mut self, reader: &mut Reader) -> Result<i32> {
        loop {
            let (kept, bytes) = match next_event(reader).await? {
                Event::Output(Output::Stdout(bytes)) => (&mut self.stdout, bytes),
                Event::Output(Output::Stderr(bytes)) => (&mut self.stderr, bytes),
                Event::CommandExited(code) | Event::Exited(code) => return Ok(code),
            };
            kept.extend(&bytes[..bytes.len().min(MAX_SYNC_OUTPUT_BYTES - kept.len())]);
        }
    }
}

/// What the end of a client's input means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EndOfInput {
    ClosesStdin,
    Detaches,
}

/// Returns the exit code, or `None` if the client detached first.
async fn relay(
    mut connection: Connection,
    streams: Streams,
    end_of_input: EndOfInput,
) -> Result<Option<i32>> {
    let relay_output = async {
        loop {
            match next_event(&mut connection.reader).await? {
                Event::Output(output) => {
                    streams.output.send(output).await.context("the client disconnected")?
                }
                Event::CommandExited(_) => {}
                Event::Exited(code) => return Ok(Some(code)),
            }
        }
    };

    tokio::select! {
        exited = relay_output => exited,
        detached = relay_input(streams.input, &mut connection.writer, end_of_input) => detached.map(|()| None),
    }
}

async fn relay_input(
    mut input: mpsc::Receiver<Input>,
    writer: &mut Writer,
    end_of_input: EndOfInput,
) -> Result<()> {
    while let Some(message) = input.recv().await {
        match message {
            Input::Stdin(bytes) => {
                for chunk in bytes.chunks(MAX_PAYLOAD) {
                    writer.send(kind::STDIN, chunk).await?;
                }
            }
            Input::CloseStdin if end_of_input == EndOfInput::Detaches => break,
            Input::CloseStdin => writer.send(kind::CLOSE_STDIN, &[]).await?,
            Input::Resize { width, height } => {
                writer.send(kind::RESIZE, [width.to_be_bytes(), height.to_be_bytes()].as_flattened()).await?;
            }
        }
    }
    Ok(())
}

pub struct Backend(pub Arc<Runtime>);

#[async_trait::async_trait]
impl stream_server::Backend for Backend {
    async fn exec(&self, request: ExecRequest, streams: Streams) -> Result<i32> {
        let container = self.0.containers.get(&request.container_id)?;
        let kind = ExecKind::Streaming { stdin: request.stdin, terminal: request.tty };
        let connection = start_exec(&self.0, container, request.cmd, kind).await?;
        relay(connection, streams, EndOfInput::ClosesStdin).await?.context("the client disconnected")
    }

    async fn attach(&self, request: AttachRequest, streams: Streams) -> Result<()> {
        let container = self.0.containers.get(&request.container_id)?;
        let config = &container.record.config;
        let mut connection =
            Connection::open(&container.directory).await?.context("container is not running")?;

        // As in containerd: only with `stdinOnce` does the container see the end of the client's input.
        let owns_stdin = request.stdin && config.stdin_once && !config.tty;
        connection.writer.send(kind::ATTACH, &[owns_stdin.into()]).await?;
        let end_of_input =
            if owns_stdin || !config.stdin { EndOfInput::ClosesStdin } else { EndOfInput::Detaches };
        relay(connection, streams, end_of_input).await.map(drop)
    }

    async fn connect(&self, sandbox_id: &str, port: u16) -> Result<TcpStream> {
        let sandbox = self.0.sandboxes.get(sandbox_id)?;
        let netns = sandbox.record.has_own_network().then(|| sandbox.directory.join(NETWORK_NAMESPACE));
        let connected = sandbox_network::connect(netns.as_deref(), port).await;
        connected
            .with_context(|| format!("failed to connect to localhost:{port} inside namespace {sandbox_id:?}"))
    }
}
