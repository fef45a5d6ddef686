//! Copies bytes between two connections in both directions.
//!
//! A peer may close while data is still on its way to it. No data already sent may be lost then: bytes read are always
//! written, and a peer that is still sending is drained until it sees the close.

use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink, split};
use tokio::time::timeout;

/// How long one direction continues after the other has closed.
const LINGER: Duration = Duration::from_secs(10);
/// The copy buffer's size.
const BUFFER_SIZE: usize = 8 << 10;

/// Copies both ways until one side closes, then delivers the data in flight.
///
/// # Errors
/// A connection failed. Data read from it has been delivered.
pub async fn relay(one: impl AsyncRead + AsyncWrite, other: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let (mut from_one, mut to_one) = split(one);
    let (mut from_other, mut to_other) = split(other);
    let mut there = pin!(copy_one_way(&mut from_one, &mut to_other));
    let mut back = pin!(copy_one_way(&mut from_other, &mut to_one));

    let (ended, rest) = tokio::select! {
        ended = &mut there => (ended, timeout(LINGER, back).await),
        ended = &mut back => (ended, timeout(LINGER, there).await),
    };
    ended.and(rest?)
}

/// Copies one direction until end of stream.
async fn copy_one_way(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_SIZE];
    loop {
        let bytes = match from.read(&mut buffer).await {
            Ok(0) => return to.shutdown().await,
            Ok(bytes) => bytes,
            Err(error) => {
                to.shutdown().await?;
                return Err(error);
            }
        };

        let written = async {
            to.write_all(&buffer[..bytes]).await?;
            to.flush().await
        };
        if let Err(error) = written.await {
            // Closing a socket with unread data sends a reset, which discards data that the peer has not read yet.
            copy(from, &mut sink()).await?;
            return Err(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::{ReadBuf, duplex};

    use super::*;

    /// A peer that has sent its data and closed with input pending.
    struct Closed(&'static [u8]);

    impl AsyncRead for Closed {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            out: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if self.0.is_empty() {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            out.put_slice(std::mem::take(&mut self.0));
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for Closed {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
            Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn final_output_reaches_a_peer_that_is_still_sending() {
        // A buffer smaller than the data, and a client that reads late.
        let (client, near) = duplex(4);
        let (mut hears, mut talks) = split(client);
        let talking = async {
            let mut sent = 0;
            while sent < 1_000 {
                talks.write_all(b"yes").await.expect("somebody listens");
                sent += 3;
            }
            let mut received = String::new();
            hears.read_to_string(&mut received).await.expect("the end");
            talks.shutdown().await.expect("closed");
            received
        };
        let (ended, received) = tokio::join!(relay(Closed(b"exit status 3"), near), talking);
        assert_eq!(received, "exit status 3");
        ended.expect_err("one side broke");
    }
}
