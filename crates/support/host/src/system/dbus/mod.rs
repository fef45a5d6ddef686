//! A minimal D-Bus client, for a bus or a direct peer: method calls, file descriptors and signals, as far as
//! [`crate::system::logind`] and [`crate::cgroup`] need them.
//!
//! Deliberately absent: arrays and structs in replies, exported services, other buses.

#[cfg(test)]
pub(crate) mod fake;
mod wire;

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::path::Path;
use std::time::Duration;

use rustix::fd::{AsFd, OwnedFd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

use wire::{DESTINATION, ERROR, INTERFACE, MEMBER, PATH, REPLY};
pub use wire::{Kind, Message, Value};

const CALL_TIMEOUT: Duration = Duration::from_secs(25);
const MAX_LINE_BYTES: usize = 1024;
const MAX_QUEUED_SIGNALS: usize = 64;
/// Limit on file descriptors per message.
const MAX_DESCRIPTORS: usize = 8;

/// The target of a method call.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// Bus name.
    pub name: &'a str,
    /// Object path.
    pub path: &'a str,
    /// Interface.
    pub interface: &'a str,
}

const BUS: Target<'_> =
    Target { name: "org.freedesktop.DBus", path: "/org/freedesktop/DBus", interface: "org.freedesktop.DBus" };

/// A method's reply.
#[derive(Debug)]
pub struct Reply {
    /// Values.
    pub values: Vec<Value>,
    /// File descriptors.
    pub descriptors: Vec<OwnedFd>,
}

/// An error reply.
#[derive(Debug, thiserror::Error)]
#[error("{method}: {name}: {detail}")]
pub struct MethodError {
    method: String,
    /// Error name, such as `org.freedesktop.systemd1.NoSuchUnit`.
    pub name: String,
    detail: String,
}

/// A connection to a bus.
#[derive(Debug)]
pub struct Bus {
    stream: UnixStream,
    serial: u32,
    /// Received bytes of an incomplete message.
    read: Vec<u8>,
    descriptors: VecDeque<OwnedFd>,
    signals: VecDeque<Message>,
}

impl Bus {
    /// Connects to a bus and authenticates as this process's user.
    pub async fn connect(socket: &Path) -> io::Result<Self> {
        let mut bus = Self::connect_to_peer(socket).await?;
        bus.call(BUS, "Hello", Vec::new()).await?;
        Ok(bus)
    }

    /// Connects to a peer without a bus. Its signals arrive without a subscription.
    pub async fn connect_to_peer(socket: &Path) -> io::Result<Self> {
        let connect = async {
            let stream = UnixStream::connect(socket).await?;
            let mut bus = Self {
                stream,
                serial: 0,
                read: Vec::new(),
                descriptors: VecDeque::new(),
                signals: VecDeque::new(),
            };

            let uid = rustix::process::getuid().as_raw().to_string();
            let hex_uid = hex::encode(uid);
            bus.negotiate(&format!("\0AUTH EXTERNAL {hex_uid}\r\n"), "OK ").await?;
            bus.negotiate("NEGOTIATE_UNIX_FD\r\n", "AGREE_UNIX_FD").await?;
            bus.write(b"BEGIN\r\n", &[]).await?;
            Ok(bus)
        };
        tokio::time::timeout(CALL_TIMEOUT, connect).await?
    }

    async fn negotiate(&mut self, line: &str, wanted: &str) -> io::Result<()> {
        self.write(line.as_bytes(), &[]).await?;

        let end = loop {
            if let Some(end) = self.read.windows(2).position(|pair| pair == b"\r\n") {
                break end;
            }
            if self.read.len() > MAX_LINE_BYTES {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer is not a D-Bus server"));
            }
            self.read_more().await?;
        };

        let response: Vec<u8> = self.read.drain(..end + 2).collect();
        let response = String::from_utf8_lossy(&response);
        if response.starts_with(wanted) {
            return Ok(());
        }
        let detail = format!("D-Bus authentication failed: got {:?}, expected {wanted}", response.trim_end());
        Err(io::Error::new(io::ErrorKind::PermissionDenied, detail))
    }

    /// Calls a method and waits for the reply. A timeout or an error reply is an error.
    pub async fn call(&mut self, target: Target<'_>, method: &str, body: Vec<Value>) -> io::Result<Reply> {
        self.serial += 1;
        let serial = self.serial;
        let text = |text: &str| Value::Text(text.to_owned());
        let fields = [
            (PATH, Value::Path(target.path.to_owned())),
            (INTERFACE, text(target.interface)),
            (MEMBER, text(method)),
            (DESTINATION, text(target.name)),
        ];
        let message =
            Message { kind: Kind::Call, serial, fields: fields.into(), body, descriptors: Vec::new() };

        let response = tokio::time::timeout(CALL_TIMEOUT, self.send_and_await_response(&message)).await??;
        if response.kind == Kind::Error {
            let detail = if let Some(Value::Text(detail)) = response.body.first() { detail } else { "" };
            return Err(io::Error::other(MethodError {
                method: method.to_owned(),
                name: response.text(ERROR).to_owned(),
                detail: detail.to_owned(),
            }));
        }
        Ok(Reply { values: response.body, descriptors: response.descriptors })
    }

    /// Signals that arrive before the response are queued for [`Bus::next_signal`].
    async fn send_and_await_response(&mut self, call: &Message) -> io::Result<Message> {
        self.send(call).await?;
        loop {
            let message = self.receive().await?;
            match message.kind {
                Kind::Return | Kind::Error if message.number(REPLY) == call.serial => return Ok(message),
                Kind::Signal if self.signals.len() < MAX_QUEUED_SIGNALS => self.signals.push_back(message),
                _ => {}
            }
        }
    }

    /// Subscribes to signals.
    pub async fn subscribe(&mut self, source: Target<'_>, signal: &str) -> io::Result<()> {
        let Target { name, path, interface } = source;
        let rule =
            format!("type='signal',sender='{name}',path='{path}',interface='{interface}',member='{signal}'");
        self.call(BUS, "AddMatch", vec![Value::Text(rule)]).await.map(drop)
    }

    /// Waits for the next signal of this name and returns its arguments. Cancel safe.
    pub async fn next_signal(&mut self, name: &str) -> io::Result<Vec<Value>> {
        loop {
            let message = match self.signals.pop_front() {
                Some(message) => message,
                None => self.receive().await?,
            };
            if message.kind == Kind::Signal && message.text(MEMBER) == name {
                return Ok(message.body);
            }
        }
    }

    async fn send(&mut self, message: &Message) -> io::Result<()> {
        self.write(&message.encode(), &message.descriptors).await
    }

    async fn receive(&mut self) -> io::Result<Message> {
        loop {
            if let Some((mut message, size)) = Message::decode_first(&self.read)? {
                self.read.drain(..size);
                let count = message.promised_descriptors().min(self.descriptors.len());
                message.descriptors = self.descriptors.drain(..count).collect();
                return Ok(message);
            }
            self.read_more().await?;
        }
    }

    /// Writes all bytes; file descriptors accompany the first.
    async fn write(&mut self, mut bytes: &[u8], descriptors: &[OwnedFd]) -> io::Result<()> {
        let mut unsent: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
        while !bytes.is_empty() {
            let send = || {
                let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
                let mut control = SendAncillaryBuffer::new(&mut space);
                if !unsent.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&unsent)) {
                    return Err(io::ErrorKind::InvalidInput.into());
                }
                let parts = [IoSlice::new(bytes)];
                rustix::net::sendmsg(&self.stream, &parts, &mut control, SendFlags::NOSIGNAL)
                    .map_err(io::Error::from)
            };

            let sent = self.stream.async_io(Interest::WRITABLE, send).await?;
            bytes = &bytes[sent..];
            unsent.clear();
        }
        Ok(())
    }

    /// Reads at least one byte.
    async fn read_more(&mut self) -> io::Result<()> {
        let Self { stream, read, descriptors, .. } = self;
        let receive = || {
            let mut piece = [0; 4096];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let mut parts = [IoSliceMut::new(&mut piece)];
            let received = rustix::net::recvmsg(&*stream, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC)?;

            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(files) = message {
                    descriptors.extend(files);
                }
            }
            read.extend_from_slice(&piece[..received.bytes]);
            Ok::<_, io::Error>(received.bytes)
        };

        match stream.async_io(Interest::READABLE, receive).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}
