//! Coalesces the writes of an HTTP/2 connection.
//!
//! hyper flushes after every body, which costs a TLS record, a system call and a wakeup of the peer per response. Here
//! a flush only schedules another poll of the connection's task, and the buffered bytes are sent when that poll starts
//! to read. There is no timer, so an idle connection sends at once.
//!
//! Not for protocols that do not read continuously, such as HTTP/1: their writes would stay in the buffer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// When this many bytes are buffered, a write first waits for them to be sent.
const MAX_BUFFERED: usize = 63 << 10;

/// A connection with buffered writes. One task must own it, and read from it whenever it is polled.
#[derive(Debug)]
pub struct Corked<S> {
    stream: S,
    waiting: BytesMut,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Sent,
    Gathering,
    /// The task will be polled again: it has woken itself, or the stream will wake it when writable.
    Due,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Gathers what is written to a stream.
    pub fn new(stream: S) -> Self {
        Self { stream, waiting: BytesMut::new(), state: State::Sent }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.state == State::Sent {
            return Poll::Ready(Ok(()));
        }

        self.state = State::Due;
        while !self.waiting.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.waiting))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.waiting.advance(written),
            }
        }

        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.state = State::Sent;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Read even while writes are blocked: the peer may not read until its own writes have been received.
        if self.poll_send(context)?.is_ready() {
            // Free the buffer, since most connections are idle most of the time.
            self.waiting = BytesMut::new();
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.waiting.len() == MAX_BUFFERED {
            ready!(self.poll_send(context))?;
        }

        let before = self.waiting.len();
        for piece in pieces {
            let fits = piece.len().min(MAX_BUFFERED - self.waiting.len());
            self.waiting.extend_from_slice(&piece[..fits]);
        }

        if self.state == State::Sent {
            self.state = State::Gathering;
        }
        Poll::Ready(Ok(self.waiting.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.state == State::Gathering {
            self.state = State::Due;
            context.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, split};
    use tokio::time::timeout;

    use super::*;

    const LONG: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn what_is_flushed_in_one_turn_leaves_in_the_next() {
        let (ours, mut theirs) = duplex(64);
        let (mut reading, mut writing) = split(Corked::new(ours));
        let talking = async {
            let mut received = [0; 4];
            let began = tokio::time::Instant::now();
            for frame in [b"ab", b"cd"] {
                writing.write_all(frame).await.expect("written");
                writing.flush().await.expect("flushed");
            }
            assert_eq!(theirs.read(&mut received).await.expect("read"), 4);
            assert_eq!((&received, began.elapsed()), (b"abcd", Duration::ZERO));
        };
        tokio::select! {
            biased;
            received = reading.read_u8() => panic!("{received:?}"),
            done = timeout(LONG, talking) => done.expect("there is a next turn"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_peer_blocks_writes_but_not_reads_and_loses_nothing() {
        let (ours, mut theirs) = duplex(64);
        let mut ours = Corked::new(ours);
        let all: Vec<u8> = (0..=250).cycle().take(3 * MAX_BUFFERED).collect();
        let mut left = &all[..];
        assert!(timeout(LONG, ours.write_all_buf(&mut left)).await.is_err());
        assert!(all.len() - left.len() <= MAX_BUFFERED + 64);
        theirs.write_u8(7).await.expect("written");
        assert_eq!(ours.read_u8().await.expect("heard"), 7);
        let mut received = Vec::new();
        let rest = async {
            ours.write_all(left).await?;
            ours.shutdown().await
        };
        tokio::try_join!(rest, theirs.read_to_end(&mut received)).expect("carried");
        assert!(received == all);
    }
}
