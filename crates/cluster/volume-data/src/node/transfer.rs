//! The two ends of a move's pass. The tree is read and written on a blocking thread, which a channel joins to the connection.

use std::io::{self, BufWriter, Read, Write};
use std::path::PathBuf;

use anyhow::Result;
use bytes::{Buf as _, Bytes};
use http::Method;
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;

use super::Session;
use super::link::Link;
use crate::protocol::{PASS, Reply, full, streamed};

const PIECE_BYTES: usize = 256 << 10;
const QUEUED_PIECES: usize = 8;
/// Eight of them fit into a reply, and into an event.
const MAX_MOUNT_BYTES: usize = 80;

/// For [`Reply::left_out`]. A pod chooses the names, so they are shortened, and all but printable ASCII is escaped.
pub(super) fn describe_mounts(mounts: &[PathBuf]) -> Vec<String> {
    let describe = |path: &PathBuf| {
        let name = path.as_os_str().as_encoded_bytes().escape_ascii().to_string();
        if name.len() > MAX_MOUNT_BYTES { format!("{}...", &name[..MAX_MOUNT_BYTES]) } else { name }
    };
    mounts.iter().map(describe).collect()
}

struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map(|()| bytes.len()).map_err(|_| io::Error::other("the other node has stopped receiving"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct ChannelReader {
    pieces: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(piece) = self.pieces.blocking_recv() else { return Ok(0) };
            self.current = piece;
        }

        let length = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

impl Session {
    pub(super) async fn send(&mut self, path: PathBuf) -> Result<Reply> {
        let (pieces, queued) = mpsc::channel(QUEUED_PIECES);
        let upload = self.link.clone().send(Link::request(Method::PUT, PASS, streamed(queued))?);

        let earlier = self.sender.take();
        let reading = self.blocking(move || {
            let mut sender = earlier.map_or_else(|| file_tree::Sender::new(&path), Ok)?;
            let mut out = BufWriter::with_capacity(PIECE_BYTES, ChannelWriter(pieces));
            let pass = sender.send_pass(&mut out)?;
            out.flush()?;
            Ok((sender, pass))
        });

        let (read, uploaded) = tokio::join!(reading, upload);
        let (sender, pass) = read?;
        drop(uploaded?);
        self.sender = Some(sender);
        Ok(Reply {
            bytes: pass.bytes,
            digest: pass.digest,
            fingerprint: pass.fingerprint,
            left_out: describe_mounts(&pass.mounts),
            ..Reply::default()
        })
    }

    pub(super) async fn receive(&mut self, incoming: PathBuf) -> Result<Reply> {
        let mut body = self.link.clone().send(Link::request(Method::GET, PASS, full(""))?).await?;
        let (queue, pieces) = mpsc::channel(QUEUED_PIECES);
        let download = async move {
            while let Some(frame) = body.frame().await {
                // The writer's own result says why it has stopped reading.
                if queue.send(frame?.into_data().unwrap_or_default()).await.is_err() {
                    break;
                }
            }
            anyhow::Ok(())
        };

        let earlier = self.receiver.take();
        let writing = self.blocking(move || {
            let mut receiver = earlier.map_or_else(|| file_tree::Receiver::new(&incoming), Ok)?;
            let digest = receiver.receive_pass(&mut ChannelReader { pieces, current: Bytes::new() })?;
            Ok((receiver, digest))
        });

        let (downloaded, written) = tokio::join!(download, writing);
        downloaded?;
        let (receiver, digest) = written?;
        self.receiver = Some(receiver);
        Ok(Reply { digest, ..Reply::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_mounts_are_short_and_printable() {
        let names = describe_mounts(&["a/\x1b[2J\n".into(), "d/".repeat(2000).into()]);
        assert_eq!(names, [r"a/\x1b[2J\n".to_owned(), "d/".repeat(40) + "..."]);
    }
}
