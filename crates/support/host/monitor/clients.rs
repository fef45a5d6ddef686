//! The monitor's connections to the runtime.

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use crate::options::Role;
use crate::protocol::{Status, kind, put_frame};
use crate::system;

/// An attached client holds back the container's output while it is slow, but for no longer than this.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_CLIENTS: usize = 128;

pub struct Client {
    pub socket: UnixStream,
    pub received: Vec<u8>,
    pub unsent: Vec<u8>,
    pub is_attached: bool,
    /// Standard input is closed when it disconnects.
    pub owns_stdin: bool,
    pub is_disconnected: bool,
    last_sent: Instant,
}

impl Client {
    fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            received: Vec::new(),
            unsent: Vec::new(),
            is_attached: false,
            owns_stdin: false,
            is_disconnected: false,
            last_sent: system::instant(),
        })
    }

    pub fn send(&mut self, kind: u8, payload: &[u8]) {
        put_frame(&mut self.unsent, kind, payload);
        self.last_sent = system::instant();
        self.flush();
    }

    pub fn flush(&mut self) {
        if system::write_available(&self.socket, &mut self.unsent).is_err() {
            // The client has disconnected. What it sent before that is still to be read.
            self.unsent.clear();
        }
    }

    pub fn receive(&mut self, buffer: &mut [u8]) {
        match self.socket.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => self.is_disconnected = true,
            Ok(length) => self.received.extend(&buffer[..length]),
        }
    }

    pub fn has_stalled(&self) -> bool {
        !self.unsent.is_empty() && self.last_sent.elapsed() >= STALL_TIMEOUT
    }
}

pub struct Clients {
    pub listener: Option<UnixListener>,
    pub connected: Vec<Client>,
    encoded_status: String,
}

impl Clients {
    pub fn new(runtime: UnixStream, listener: Option<UnixListener>, role: Role) -> io::Result<Self> {
        let mut runtime = Client::new(runtime)?;
        runtime.is_attached = role.is_exec();
        runtime.owns_stdin = runtime.is_attached;
        Ok(Self { listener, connected: vec![runtime], encoded_status: String::new() })
    }

    pub fn accept(&mut self) -> io::Result<()> {
        let Some(listener) = &self.listener else { return Ok(()) };
        let mut client = Client::new(listener.accept()?.0)?;
        if self.connected.len() >= MAX_CLIENTS {
            return Err(io::Error::other(format!("{MAX_CLIENTS} clients are connected")));
        }

        client.send(kind::STATUS, self.encoded_status.as_bytes());
        self.connected.push(client);
        Ok(())
    }

    /// Sends the status to all clients, present and future.
    pub fn publish(&mut self, status: &Status) {
        self.encoded_status = status.encode();
        for client in &mut self.connected {
            client.send(kind::STATUS, self.encoded_status.as_bytes());
        }
    }

    pub fn are_behind(&self) -> bool {
        self.connected.iter().any(|client| !client.unsent.is_empty())
    }

    /// Delivers what is still unsent.
    pub fn finish(self) -> io::Result<()> {
        // The output of an exec is its result, so its client may take any time.
        let timeout = self.listener.map(|_| STALL_TIMEOUT);
        for mut client in self.connected {
            client.socket.set_nonblocking(false)?;
            client.socket.set_write_timeout(timeout)?;
            if let Err(error) = client.socket.write_all(&client.unsent) {
                system::report("failed to send the last output to a client", &error);
            }
        }
        Ok(())
    }
}
