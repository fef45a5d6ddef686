//! Carries a session's streams over a WebSocket, where the first byte of each message names its channel.

use std::io;
use std::pin::pin;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, BytesMut};
use streaming::websocket::{self, Receiver, Sender};
use streaming::{FrameError, Stream};
use tokio::time::timeout;

use crate::connection::{DISCONNECT_GRACE, Event, IdleTimer, Inbox, Outbox, Outgoing, Queues};

/// Since version 5, a message on this channel closes another one.
const CLOSE_CHANNEL: u8 = 255;

/// Reads the messages of `channel.k8s.io`, in whatever parts they arrive.
#[derive(Debug)]
pub struct ChannelDecoder {
    is_base64: bool,
    channel: u8,
    /// Fewer than the four characters that can be decoded together.
    undecoded: Vec<u8>,
}

impl ChannelDecoder {
    /// In the base64 protocols, channels are counted from the character `0`.
    pub fn new(is_base64: bool) -> Self {
        Self { is_base64, channel: 0, undecoded: Vec::new() }
    }

    /// Takes a part of a message, which must not be empty.
    pub fn decode(&mut self, is_first: bool, mut part: BytesMut) -> Result<Option<Event>, FrameError> {
        const INVALID_BASE64: FrameError = FrameError::Broken("invalid base64");
        if is_first {
            if !self.undecoded.is_empty() {
                return Err(INVALID_BASE64);
            }
            self.channel = part.get_u8().wrapping_sub(if self.is_base64 { b'0' } else { 0 });
        }

        let mut bytes = part.freeze();
        if self.is_base64 {
            self.undecoded.extend(bytes.iter().filter(|byte| !b"\r\n".contains(byte)));
            let whole = self.undecoded.len() / 4 * 4;
            bytes = STANDARD.decode(self.undecoded.drain(..whole)).map_err(|_| INVALID_BASE64)?.into();
        }

        match *bytes {
            [] => Ok(None),
            _ if self.channel != CLOSE_CHANNEL => Ok(Some(Event::Data(self.channel.into(), bytes))),
            [channel] => Ok(Some(Event::Close(channel.into()))),
            _ => Err(FrameError::Broken("a close message must name exactly one channel")),
        }
    }
}

/// Runs until one side closes.
pub(crate) async fn carry(stream: Stream, is_base64: bool, queues: Queues, idle: &IdleTimer) {
    let (mut from, mut to) = websocket::split(stream);
    let exchange = async {
        let mut reading = pin!(read_messages(&mut from, is_base64, queues.inbox, idle));
        let written = tokio::select! {
            read = &mut reading => return read,
            written = write_messages(&mut to, is_base64, queues.outbox, idle) => written,
        };
        if written.is_err() {
            // What the client sent before it left is still to be delivered.
            timeout(DISCONNECT_GRACE, reading).await.map_err(io::Error::from)??;
        }
        written.map_err(FrameError::Io)
    };

    let ended = exchange.await;
    websocket::close(from, to, ended).await;
}

async fn read_messages(
    from: &mut Receiver,
    is_base64: bool,
    inbox: Inbox,
    idle: &IdleTimer,
) -> Result<(), FrameError> {
    let mut decoder = ChannelDecoder::new(is_base64);
    while let Some((is_first, part)) = from.next().await? {
        idle.reset();
        if let Some(event) = decoder.decode(is_first, part)? {
            inbox.deliver(event).await;
        }
    }
    Ok(())
}

async fn write_messages(
    to: &mut Sender,
    is_base64: bool,
    mut outbox: Outbox,
    idle: &IdleTimer,
) -> io::Result<()> {
    loop {
        tokio::select! {
            ping = to.next_ping() => to.pong(&ping).await?,
            outgoing = outbox.next() => match outgoing {
                Some(Outgoing::Data(channel, bytes)) if is_base64 => {
                    let mut text = char::from(b'0' + channel as u8).to_string();
                    STANDARD.encode_string(bytes, &mut text);
                    to.send_text(text.as_bytes()).await?;
                }
                Some(Outgoing::Data(channel, bytes)) => to.send(&[&[channel as u8], &bytes]).await?,
                Some(Outgoing::Probe) => to.pong(&[]).await?,
                // A server's channels begin and end with the connection.
                Some(Outgoing::Accept(_) | Outgoing::Refuse(_) | Outgoing::Close(_)) => {}
                None => return Ok(()),
            },
        }
        idle.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_may_be_split_anywhere_but_not_truncated() {
        let mut decoder = ChannelDecoder::new(true);
        assert_eq!(decoder.decode(true, "4aG".into()).unwrap(), None);
        assert_eq!(decoder.decode(false, "VsbG8=\n".into()).unwrap(), Some(Event::Data(4, "hello".into())));
        assert_eq!(decoder.decode(true, "0a".into()).unwrap(), None);
        decoder.decode(true, "0aGVs".into()).unwrap_err();
    }
}
