//! Detects that a stream has carried nothing in either direction (`streamingConnectionIdleTimeout`).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

/// A connection that reports its reads and writes.
pub(super) struct Observed<'a, T> {
    pub connection: T,
    pub activity: &'a Notify,
}

/// Returns once there was no activity for `timeout`; never without one.
pub(super) async fn expired(activity: &Notify, timeout: Option<Duration>) {
    let Some(timeout) = timeout else { return std::future::pending().await };
    while tokio::time::timeout(timeout, activity.notified()).await.is_ok() {}
}

impl<T> Observed<'_, T> {
    fn report_activity<R>(&self, outcome: Poll<R>) -> Poll<R> {
        if outcome.is_ready() {
            self.activity.notify_one();
        }
        outcome
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Observed<'_, T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.connection).poll_read(context, buffer);
        self.report_activity(outcome)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Observed<'_, T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.connection).poll_write(context, bytes);
        self.report_activity(outcome)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn traffic_in_either_direction_postpones_the_timeout() {
        let activity = Notify::new();
        let (connection, mut peer) = tokio::io::duplex(8);
        let mut observed = Observed { connection, activity: &activity };
        let traffic = async {
            sleep(Duration::from_secs(4)).await;
            observed.write_u8(1).await.expect("written");
            sleep(Duration::from_secs(4)).await;
            peer.write_u8(2).await.expect("written");
            observed.read_u8().await.expect("read");
        };
        let began = Instant::now();
        tokio::join!(traffic, expired(&activity, Some(Duration::from_secs(5))));
        assert_eq!(began.elapsed().as_secs(), 13);
    }
}
