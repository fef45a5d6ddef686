//! The event loop, which moves bytes between the process, its log and the clients. A side is read only when the other has
//! taken all earlier bytes, so memory is bounded.

use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use crate::clients::{Clients, STALL_TIMEOUT};
use crate::launch::Process;
use crate::log::{Log, Stream};
use crate::options::{Options, Role};
use crate::protocol::{Frame, MAX_PAYLOAD, Status, kind, take_frame};
use crate::system::{self, HUNG_UP, Polled, READABLE, WRITABLE};

const STREAMS: [Stream; 2] = [Stream::Stdout, Stream::Stderr];
/// How long output is awaited after the exit. Background processes may keep the pipes open for ever.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// They may also write for ever. This many reads empty the largest pipe.
const MAX_DRAIN_READS: usize = 256;
/// Enough for a container that logs a line at a time. The buffer grows when a read fills it.
const INITIAL_BUFFER_BYTES: usize = 1 << 10;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

pub struct Relay<'a> {
    options: &'a Options,
    clients: &'a mut Clients,
    pid: i32,
    exit_code: Option<i32>,
    child_signals: File,
    stdin: Option<File>,
    unwritten_input: Vec<u8>,
    is_stdin_closing: bool,
    outputs: [Option<File>; 2],
    discards_output: bool,
    log: Option<Log>,
    buffer: Vec<u8>,
}

impl<'a> Relay<'a> {
    pub fn new(process: Process, options: &'a Options, clients: &'a mut Clients) -> io::Result<Self> {
        Ok(Self {
            options,
            clients,
            pid: process.pid,
            exit_code: None,
            child_signals: system::block_signals()?,
            stdin: process.stdin,
            unwritten_input: Vec::new(),
            is_stdin_closing: false,
            outputs: [Some(process.stdout), Some(process.stderr)],
            discards_output: false,
            log: process.log,
            buffer: vec![0; INITIAL_BUFFER_BYTES],
        })
    }

    pub fn run_until_exit(&mut self) -> io::Result<i32> {
        // It may have exited before signals were being received.
        self.reap();
        loop {
            if let Some(code) = self.exit_code {
                return Ok(code);
            }
            self.step(self.clients.are_behind().then_some(STALL_TIMEOUT))?;
        }
    }

    /// Relays the output of an exec until its children have closed it too, or nobody wants it any more.
    pub fn follow_children(&mut self, status: &Status) -> io::Result<()> {
        for client in &mut self.clients.connected {
            client.send(kind::COMMAND_EXITED, status.encode().as_bytes());
        }

        while self.outputs.iter().any(Option::is_some) {
            if self.clients.connected.is_empty() && !self.discards_output {
                break;
            }
            self.step(None)?;
        }
        Ok(())
    }

    /// Relays the output that is still in the pipes.
    pub fn drain(&mut self) -> io::Result<()> {
        let mut remaining = DRAIN_TIMEOUT;
        let mut reads = 0;
        while self.outputs.iter().any(Option::is_some) && reads < MAX_DRAIN_READS {
            if self.clients.are_behind() {
                self.step(Some(STALL_TIMEOUT))?;
                continue;
            }

            let started = system::instant();
            self.step(Some(remaining))?;
            remaining = remaining.saturating_sub(started.elapsed());
            reads += 1;
        }

        if let Some(log) = &mut self.log {
            STREAMS.into_iter().for_each(|stream| log.write(stream, &[]));
        }
        Ok(())
    }

    fn reap(&mut self) {
        // With the host's PID namespace, the container's orphans are children too.
        while let Some((pid, code)) = system::reap_child() {
            if pid == self.pid {
                self.exit_code = Some(code);
            }
        }
    }

    fn step(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        let has_input = !self.unwritten_input.is_empty();
        let output_events = if self.clients.are_behind() { 0 } else { READABLE };
        let mut polled = vec![
            Polled::new(Some(&self.child_signals), READABLE),
            Polled::new(self.clients.listener.as_ref(), READABLE),
            Polled::new(self.stdin.as_ref().filter(|_| has_input), WRITABLE),
            Polled::new(self.outputs[0].as_ref(), output_events),
            Polled::new(self.outputs[1].as_ref(), output_events),
        ];
        for client in &self.clients.connected {
            let read = if client.is_attached && has_input { 0 } else { READABLE };
            let write = if client.unsent.is_empty() { 0 } else { WRITABLE };
            // A command that does not read its input must end with its client too.
            let hang_up = if self.options.role.is_exec() { HUNG_UP } else { 0 };
            polled.push(Polled::new(Some(&client.socket), read | write | hang_up));
        }

        system::wait_for(&mut polled, timeout)?;
        let [signals, listener, stdin, stdout, stderr, clients @ ..] = polled.as_slice() else {
            unreachable!("five were added above");
        };

        if signals.is_ready() {
            self.child_signals.read_exact(&mut [0; system::SIGNAL_RECORD_BYTES])?;
            self.reap();
        }

        for (index, client) in clients.iter().enumerate() {
            self.clients.connected[index].flush();
            if client.is_readable() {
                self.serve_client(index);
            }
        }

        for (stream, output) in STREAMS.into_iter().zip([stdout, stderr]) {
            if output.is_ready() {
                self.relay_output(stream);
            }
        }

        if stdin.has_hung_up() {
            self.unwritten_input.clear();
        }
        self.remove_disconnected_clients();
        self.write_input();

        if listener.is_ready()
            && let Err(error) = self.clients.accept()
        {
            system::report("failed to accept a client", &error);
            // Without a free descriptor the client stays in the backlog, and this loop would spin.
            system::wait_for(&mut [], Some(ACCEPT_BACKOFF))?;
        }
        Ok(())
    }

    fn relay_output(&mut self, stream: Stream) {
        let Some(output) = &mut self.outputs[stream as usize] else { return };
        let bytes = match output.read(&mut self.buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            // A terminal reports its closing as an error.
            Ok(0) | Err(_) => {
                self.outputs[stream as usize] = None;
                return;
            }
            Ok(length) => &self.buffer[..length],
        };

        if let Some(log) = &mut self.log {
            log.write(stream, bytes);
        }
        for client in self.clients.connected.iter_mut().filter(|client| client.is_attached) {
            client.send([kind::STDOUT, kind::STDERR][stream as usize], bytes);
        }

        if bytes.len() == self.buffer.len() {
            self.buffer.resize(MAX_PAYLOAD, 0);
        }
    }

    fn write_input(&mut self) {
        let written =
            self.stdin.as_ref().map(|stdin| system::write_available(stdin, &mut self.unwritten_input));
        if !matches!(written, Some(Ok(()))) {
            // The process has closed its input, or never had any.
            self.unwritten_input.clear();
        }

        // A terminal cannot be closed in one direction.
        if self.is_stdin_closing && self.unwritten_input.is_empty() && !self.options.terminal {
            self.stdin = None;
        }
    }

    fn serve_client(&mut self, index: usize) {
        self.clients.connected[index].receive(&mut self.buffer);
        while let Some(frame) = take_frame(&mut self.clients.connected[index].received) {
            let result = self.handle_frame(index, &frame);
            if matches!(frame.kind, kind::SIGNAL | kind::REOPEN_LOG) || result.is_err() {
                let message = result.err().map(|error| error.to_string()).unwrap_or_default();
                self.clients.connected[index].send(kind::RESPONSE, message.as_bytes());
            }
        }
    }

    fn handle_frame(&mut self, index: usize, frame: &Frame) -> io::Result<()> {
        match (frame.kind, frame.payload.as_slice()) {
            (kind::ATTACH, payload) => {
                self.clients.connected[index].is_attached = true;
                self.clients.connected[index].owns_stdin = payload == [1];
            }
            (kind::DISCARD_OUTPUT, _) => {
                self.clients.connected[index].is_attached = false;
                self.discards_output = true;
            }
            (kind::STDIN, bytes) => self.unwritten_input.extend(bytes),
            (kind::CLOSE_STDIN, _) => self.is_stdin_closing = true,
            (kind::RESIZE, &[width_high, width_low, height_high, height_low]) => {
                let terminal = self.stdin.as_ref().ok_or(io::ErrorKind::Unsupported)?;
                let width = u16::from_be_bytes([width_high, width_low]);
                system::resize_terminal(terminal, width, u16::from_be_bytes([height_high, height_low]))?;
            }
            // Once the process is reaped, its PID may be another's.
            (kind::SIGNAL, _) if self.exit_code.is_some() => {}
            (kind::SIGNAL, &[signal]) => system::send_signal(self.pid, signal.into())?,
            (kind::REOPEN_LOG, _) => self.log.as_mut().map_or(Ok(()), Log::reopen)?,
            (other, _) => return Err(io::Error::other(format!("unknown frame {other}"))),
        }
        Ok(())
    }

    fn remove_disconnected_clients(&mut self) {
        let role = self.options.role;
        let removed = self.clients.connected.extract_if(.., |client| {
            client.is_disconnected || (role == Role::Container && client.has_stalled())
        });
        for client in removed {
            self.is_stdin_closing |= client.owns_stdin;
            if role.is_exec() && self.exit_code.is_none() {
                kill_command(self.pid, role);
            }
        }
    }
}

fn kill_command(pid: i32, role: Role) {
    // A probe's process group is killed with it, if it leads one. The background jobs of a user's exec keep running.
    if role == Role::ExecSync && system::send_signal(-pid, system::SIGKILL).is_ok() {
        return;
    }
    if let Err(error) = system::send_signal(pid, system::SIGKILL) {
        system::report("failed to kill a command", &error);
    }
}
