//! Starts only as many TLS handshakes as the server can finish.
//!
//! If thousands of nodes reconnect at once and all handshakes start, the last step of each waits behind the first steps of all the
//! others. They time out together and are repeated, and the requests of connected nodes wait behind them too. So a handshake first
//! takes a turn, which lasts for one pass through the run queue. On an idle server that takes microseconds. A client holds no turn
//! while it sets the pace, so a slow one delays nobody.

use std::io;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::timeout;

/// The handshakes that start in one pass through the run queue.
const TURNS: usize = 32;
/// Clients give up after 10 s, and those of Skiff before 0.3 after 5 s. A later start would leave too little time to finish.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// Why a handshake was not started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotStarted {
    #[error("the server is too busy")]
    Busy,
    #[error("the client has given up")]
    Abandoned,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The connections of one listener that wait for their handshake, in order of arrival.
pub(crate) struct HandshakeQueue {
    turns: Semaphore,
}

impl HandshakeQueue {
    pub(crate) fn new() -> Self {
        Self { turns: Semaphore::new(TURNS) }
    }

    /// Returns when the client has begun its handshake, and the server may respond.
    pub(crate) async fn wait_for_turn(&self, stream: &TcpStream) -> Result<(), NotStarted> {
        // Unlike `readable`, this has no false positives.
        stream.peek(&mut [0]).await?;

        let turn = timeout(MAX_WAIT, self.turns.acquire()).await.map_err(|_| NotStarted::Busy)?;
        yield_now().await;
        drop(turn);

        // While the server starts, its backlog fills with such connections.
        if stream.ready(Interest::READABLE).await?.is_read_closed() {
            return Err(NotStarted::Abandoned);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io::Write as _;
    use std::net::{Ipv4Addr, TcpStream as Client};

    use futures::future::join_all;

    use super::*;

    async fn connect(greeting: &[u8]) -> (Client, TcpStream) {
        let listener = test_support::bind_tcp((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut client = Client::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(greeting).unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn other_work_runs_between_the_handshakes_of_a_burst() {
        let queue = HandshakeQueue::new();
        let (_client, stream) = connect(b"hello").await;
        let started = Cell::new(0);
        let burst = (0..10 * TURNS).map(|_| async {
            queue.wait_for_turn(&stream).await.unwrap();
            started.set(started.get() + 1);
        });

        let other_work = async {
            while started.get() == 0 {
                yield_now().await;
            }
            started.get()
        };
        let (_, started_before) = tokio::join!(join_all(burst), other_work);
        assert!(started_before <= 2 * TURNS, "{started_before}");
    }

    #[tokio::test]
    async fn silent_clients_hold_no_turn() {
        let queue = HandshakeQueue::new();
        let (_silent_client, silent) = connect(b"").await;
        let (_client, stream) = connect(b"hello").await;

        tokio::select! {
            biased;
            _ = join_all((0..2 * TURNS).map(|_| queue.wait_for_turn(&silent))) => panic!("a silent client got a turn"),
            turn = queue.wait_for_turn(&stream) => turn.unwrap(),
        }
    }

    #[tokio::test]
    async fn a_handshake_that_cannot_finish_is_not_started() {
        let queue = HandshakeQueue::new();
        let (client, stream) = connect(b"hello").await;
        stream.peek(&mut [0]).await.unwrap();
        tokio::time::pause();

        let all_turns = queue.turns.acquire_many(TURNS as u32).await.unwrap();
        assert!(matches!(queue.wait_for_turn(&stream).await, Err(NotStarted::Busy)));
        drop(all_turns);

        drop(client);
        while !stream.ready(Interest::READABLE).await.unwrap().is_read_closed() {
            yield_now().await;
        }
        assert!(matches!(queue.wait_for_turn(&stream).await, Err(NotStarted::Abandoned)));
    }
}
