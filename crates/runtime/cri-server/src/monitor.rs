//! A connection to the monitor of a container or exec process.

use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use host::containers::protocol::{self, Frame, Status, kind};
use host::files::damage::FileError;
use offload::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

pub struct Connection {
    pub reader: Reader,
    pub writer: Writer,
}

pub struct Reader {
    socket: OwnedReadHalf,
    received: Vec<u8>,
}

/// Dropping it disconnects.
pub struct Writer(OwnedWriteHalf);

impl Connection {
    pub fn new(socket: UnixStream) -> Self {
        let (socket, writer) = socket.into_split();
        Self { reader: Reader { socket, received: Vec::new() }, writer: Writer(writer) }
    }

    /// Connects to the monitor of the container in `directory`; `None` if none is running.
    pub async fn open(directory: &Path) -> Result<Option<Self>> {
        // The real path may be too long for a socket address.
        let directory = File::open(directory).map_err(FileError::access(directory))?;
        let path = format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), protocol::SOCKET_FILE);
        match UnixStream::connect(path).await {
            Ok(socket) => Ok(Some(Self::new(socket))),
            Err(error) if is_gone(&error) => Ok(None),
            Err(error) => Err(error).context("failed to connect to the container's monitor"),
        }
    }
}

fn is_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound};
    matches!(error.kind(), BrokenPipe | ConnectionRefused | ConnectionReset | NotFound)
}

impl Reader {
    /// `None` when the monitor has closed the connection. Cancelling loses nothing.
    pub async fn next_frame(&mut self) -> Result<Option<Frame>> {
        loop {
            if let Some(frame) = protocol::take_frame(&mut self.received) {
                return Ok(Some(frame));
            }
            match self.socket.read_buf(&mut self.received).await {
                Ok(0) => return Ok(None),
                Ok(_) => {}
                Err(error) if is_gone(&error) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    pub async fn next_status(&mut self) -> Result<Option<Status>> {
        self.next_of_kind(kind::STATUS).await?.map(|payload| decode_status(&payload)).transpose()
    }

    async fn next_of_kind(&mut self, kind: u8) -> Result<Option<Vec<u8>>> {
        while let Some(frame) = self.next_frame().await? {
            if frame.kind == kind {
                return Ok(Some(frame.payload));
            }
        }
        Ok(None)
    }
}

impl Writer {
    /// A monitor that has exited is no error here: the reader reports that, after the remaining output.
    pub async fn send(&mut self, kind: u8, payload: &[u8]) -> Result<()> {
        let mut frame = Vec::new();
        protocol::put_frame(&mut frame, kind, payload);
        match self.0.write_all(&frame).await {
            Err(error) if !is_gone(&error) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

pub fn decode_status(payload: &[u8]) -> Result<Status> {
    Status::decode(payload).context("the container's monitor sent an invalid status")
}

/// Whether a monitor carried out a request.
#[derive(PartialEq, Eq)]
pub enum Delivery {
    Done,
    MonitorExited,
}

pub async fn request(directory: &Path, kind: u8, payload: &[u8]) -> Result<Delivery> {
    let Some(mut connection) = Connection::open(directory).await? else { return Ok(Delivery::MonitorExited) };
    connection.writer.send(kind, payload).await?;

    let Some(error) = connection.reader.next_of_kind(kind::RESPONSE).await? else {
        return Ok(Delivery::MonitorExited);
    };
    ensure!(error.is_empty(), "{}", String::from_utf8_lossy(&error));
    Ok(Delivery::Done)
}

/// What a monitor last saved; `None` if the container was never started.
pub fn saved_status(directory: &Path) -> Result<Option<Status>> {
    match host::files::damage::read(&directory.join(protocol::STATUS_FILE)) {
        // A power cut can leave the file empty.
        Ok(bytes) => Ok(bytes.map(|bytes| Status::decode(&bytes).unwrap_or_default())),
        Err(FileError::Damaged { .. }) => Ok(Some(Status::default())),
        Err(error) => Err(error.into()),
    }
}
