//! Closes a connection from outside, whichever task owns it by then. After an HTTP upgrade, that is no longer the server.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Debug, Default)]
struct State {
    is_severed: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl State {
    /// The waker is registered first, so that a severing cannot fall between the check and the wait.
    fn check(&self, waker: &AtomicWaker, context: &Context<'_>) -> io::Result<()> {
        waker.register(context.waker());
        if self.is_severed.load(Ordering::Acquire) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

/// A stream whose reads and writes fail once its [`Severer`] says so.
pub struct Severable<S> {
    stream: S,
    state: Arc<State>,
}

/// Makes a [`Severable`] fail. It does not keep the stream open.
#[derive(Clone, Debug)]
pub struct Severer(Weak<State>);

impl<S> Severable<S> {
    /// Wraps a stream.
    pub fn new(stream: S) -> (Severable<S>, Severer) {
        let state = Arc::<State>::default();
        let severer = Severer(Arc::downgrade(&state));
        (Severable { stream, state }, severer)
    }
}

impl Severer {
    /// Fails the reads and writes that are waiting, and all later ones.
    pub fn sever(&self) {
        let Some(state) = self.0.upgrade() else { return };
        state.is_severed.store(true, Ordering::Release);
        state.reader.wake();
        state.writer.wake();
    }

    /// Whether the stream has been neither dropped nor severed.
    pub fn is_open(&self) -> bool {
        self.0.upgrade().is_some_and(|state| !state.is_severed.load(Ordering::Acquire))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Severable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.state.check(&self.state.reader, context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Severable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.state.check(&self.state.writer, context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.state.check(&self.state.writer, context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.check(&self.state.writer, context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.check(&self.state.writer, context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_waiting_read_and_a_waiting_write_both_fail() {
        let (stream, _peer) = tokio::io::duplex(1);
        let (stream, severer) = Severable::new(stream);
        let (mut reader, mut writer) = tokio::io::split(stream);

        let severing = async {
            tokio::task::yield_now().await;
            assert!(severer.is_open());
            severer.sever();
        };
        let (read, written, ()) =
            tokio::join!(reader.read_u8(), writer.write_all(b"more than fits"), severing);
        assert!(read.is_err() && written.is_err() && !severer.is_open());
    }
}
