//! Starts only as many TLS handshakes as the server can finish.
//!
//! If thousands of nodes reconnect at once and all handshakes start, the last step of each waits behind the first steps of all the
//! others. They time out together and are repeated, and the requests of connected nodes wait behind them too. So a handshake first
//! takes a turn, which lasts for one pass through the run queue. On an idle server that takes microseconds. A client holds no turn
//! while it sets the pace, so a slow one delays nobody. The source addresses that wait get their turns in rotation, so
//! neither does one with many connections.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use offload::Mutex;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::timeout;
use transport::fair::source_network;
use transport::round_robin::RoundRobin;

/// The handshakes that start in one pass through the run queue.
const TURNS: usize = 32;
/// Clients give up after 10 s. A later start would leave too little time to finish.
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

/// The connections of one listener that wait for their handshake. Cheaply cloned.
#[derive(Clone)]
pub(crate) struct HandshakeQueue(Arc<Mutex<State>>);

struct State {
    /// Zero while any connection waits.
    free_turns: usize,
    waiting: RoundRobin<IpAddr, oneshot::Sender<Turn>>,
}

/// Passes to the next connection when it is dropped.
struct Turn(Option<HandshakeQueue>);

impl Drop for Turn {
    fn drop(&mut self) {
        let Some(queue) = self.0.take() else { return };
        while let Some(next) = queue.next_or_release() {
            match next.send(Turn(Some(queue.clone()))) {
                Ok(()) => return,
                // That connection has stopped waiting. This loop passes the turn on, which avoids a deep recursion.
                Err(mut unused) => unused.0 = None,
            }
        }
    }
}

impl HandshakeQueue {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(State { free_turns: TURNS, waiting: RoundRobin::default() })))
    }

    async fn take_turn(&self, address: IpAddr) -> Turn {
        let receiver = {
            let mut state = self.0.lock();
            if state.free_turns > 0 {
                state.free_turns -= 1;
                return Turn(Some(self.clone()));
            }
            let (sender, receiver) = oneshot::channel();
            state.waiting.push(source_network(address), sender);
            receiver
        };
        receiver.await.expect("the queue keeps the sender until it has a turn to send")
    }

    /// The connection that gets a turn which has ended. Without one, the turn becomes free.
    fn next_or_release(&self) -> Option<oneshot::Sender<Turn>> {
        let mut state = self.0.lock();
        let next = state.waiting.pop();
        if next.is_none() {
            state.free_turns += 1;
        }
        next
    }

    /// Returns when the client has begun its handshake, and the server may respond.
    pub(crate) async fn wait_for_turn(&self, stream: &TcpStream, address: IpAddr) -> Result<(), NotStarted> {
        // Unlike `readable`, this has no false positives.
        stream.peek(&mut [0]).await?;

        let turn = timeout(MAX_WAIT, self.take_turn(address)).await.map_err(|_| NotStarted::Busy)?;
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

    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;

    const SOURCE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    async fn take_all_turns(queue: &HandshakeQueue) -> Vec<Turn> {
        join_all((0..TURNS).map(|_| queue.take_turn(SOURCE))).await
    }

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
            queue.wait_for_turn(&stream, SOURCE).await.unwrap();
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
            _ = join_all((0..2 * TURNS).map(|_| queue.wait_for_turn(&silent, SOURCE))) => panic!("a silent client got a turn"),
            turn = queue.wait_for_turn(&stream, SOURCE) => turn.unwrap(),
        }
    }

    #[tokio::test]
    async fn a_handshake_that_cannot_finish_is_not_started() {
        let queue = HandshakeQueue::new();
        let (client, stream) = connect(b"hello").await;
        stream.peek(&mut [0]).await.unwrap();
        tokio::time::pause();

        let all_turns = take_all_turns(&queue).await;
        assert!(matches!(queue.wait_for_turn(&stream, SOURCE).await, Err(NotStarted::Busy)));
        drop(all_turns);

        drop(client);
        while !stream.ready(Interest::READABLE).await.unwrap().is_read_closed() {
            yield_now().await;
        }
        assert!(matches!(queue.wait_for_turn(&stream, SOURCE).await, Err(NotStarted::Abandoned)));
    }

    #[tokio::test]
    async fn a_source_with_many_handshakes_does_not_hold_up_another() {
        let queue = HandshakeQueue::new();
        let mut turns = take_all_turns(&queue).await;
        let wait = |address: String| {
            let mut waiting = Box::pin(queue.take_turn(address.parse().unwrap()));
            assert!((&mut waiting).now_or_never().is_none());
            waiting
        };
        // These addresses are one source.
        let flood: Vec<_> = (0..900).map(|host| wait(format!("2001:db8::{host}"))).collect();
        let other = wait("192.0.2.1".to_owned());

        turns.truncate(TURNS - 2);
        assert!(other.now_or_never().is_some());

        drop((flood, turns));
        assert_eq!(queue.0.lock().free_turns, TURNS, "no turn is lost with a connection that gives up");
    }
}
