//! What the server needs from a container runtime.

use async_trait::async_trait;
use bytes::Bytes;
use cri::messages::{AttachRequest, ExecRequest};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

/// Runs the sessions. A future is dropped when its client disconnects; with stdin, a few seconds later, so that the process
/// can read the rest.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Runs a command in a container, and returns its exit code after sending all its output.
    async fn exec(&self, request: ExecRequest, streams: Streams) -> anyhow::Result<i32>;

    /// Connects to a container's main process until that exits.
    async fn attach(&self, request: AttachRequest, streams: Streams) -> anyhow::Result<()>;

    /// Connects to a TCP port of localhost in a sandbox.
    async fn connect(&self, sandbox_id: &str, port: u16) -> anyhow::Result<TcpStream>;
}

/// A process's side of a session. Both channels are short, so each side sets the other's pace.
#[derive(Debug)]
pub struct Streams {
    /// From the client. It stays open for as long as the session runs.
    pub input: mpsc::Receiver<Input>,
    /// To the client. Output that it did not request is discarded.
    pub output: mpsc::Sender<Output>,
}

/// What a client sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Bytes of stdin; never empty.
    Stdin(Bytes),
    /// The end of stdin. It comes once, and only if stdin was requested.
    CloseStdin,
    /// The size of the terminal.
    Resize {
        /// Columns.
        width: u16,
        /// Rows.
        height: u16,
    },
}

/// What a process writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Bytes of stdout, or of the terminal.
    Stdout(Bytes),
    /// Bytes of stderr.
    Stderr(Bytes),
}
