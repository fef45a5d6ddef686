//! Which datagrams count as an upstream server's response, and how long its queries keep a port.

use dns::answer::Transport;
use dns::forward::Forwarder;

use super::upstreams::{forwarder, response};
use super::*;

/// A forwarder whose only server the test plays step by step. Time passes only when the test advances it.
struct Exchanges {
    forwarder: Arc<Forwarder>,
    upstream: UdpSocket,
    _holds_time: std::sync::mpsc::Sender<()>,
}

impl Exchanges {
    async fn new() -> Exchanges {
        // A paused clock would jump to the next timeout while a datagram is under way, but not during a blocking task.
        let (holds_time, released) = std::sync::mpsc::channel();
        drop(small_code::spawn_blocking(move || released.recv()));

        let upstream = UdpSocket::bind(LOOPBACK).await.unwrap();
        Exchanges {
            forwarder: forwarder(&[upstream.local_addr().unwrap()]),
            upstream,
            _holds_time: holds_time,
        }
    }

    /// Responds to one query with these datagrams. Returns what the client gets, and where the query came from.
    async fn look_up(&self, respond: impl Fn(&[u8]) -> Vec<Vec<u8>>) -> (String, SocketAddr) {
        let serve = async {
            let mut buffer = [0; 512];
            let (length, source) = self.upstream.recv_from(&mut buffer).await.unwrap();
            for datagram in respond(&buffer[..length]) {
                self.upstream.send_to(&datagram, source).await.unwrap();
            }
            source
        };

        let (asked, checks) = (query("example.org", None), TaskTracker::new());
        let (received, source) = tokio::join!(self.forwarder.forward(&asked, Transport::Udp, &checks), serve);
        (print(&received.expect("a response")), source)
    }

    async fn next_source(&self) -> SocketAddr {
        self.look_up(|asked| vec![resolve(asked)]).await.1
    }
}

/// A response with the ID of `asked`, for another name.
fn for_another_name(asked: &[u8]) -> Vec<u8> {
    let mut forged = response(&query("other.example", None), RCODE::NoError, 1);
    forged[..2].copy_from_slice(&asked[..2]);
    forged
}

fn without_question(asked: &[u8], code: RCODE) -> Vec<u8> {
    let mut reply = Packet::new_reply(Packet::parse(asked).unwrap().id());
    *reply.rcode_mut() = code;
    reply.build_bytes_vec().unwrap()
}

/// The kernel may give a new socket the port of the last one, but not several times in a row.
fn assert_port_changes(sources: &[SocketAddr]) {
    assert!(sources.iter().any(|source| *source != sources[0]), "{sources:?}");
}

#[tokio::test(start_paused = true)]
async fn only_an_error_may_lack_the_question_of_the_query() {
    let exchanges = Exchanges::new().await;

    let forged_first = |asked: &[u8]| {
        vec![for_another_name(asked), without_question(asked, RCODE::NameError), resolve(asked)]
    };
    assert_eq!(exchanges.look_up(forged_first).await.0, "NoError 192.0.2.1");

    let not_understood = |asked: &[u8]| vec![without_question(asked, RCODE::FormatError)];
    assert_eq!(exchanges.look_up(not_understood).await.0, "FormatError");
}

#[tokio::test(start_paused = true)]
async fn queries_share_a_port_for_a_second_even_if_it_is_in_use() {
    let exchanges = Exchanges::new().await;

    let mut sources = Vec::new();
    for _ in 0..4 {
        let source = exchanges.next_source().await;
        tokio::time::advance(Duration::from_millis(600)).await;
        assert_eq!(exchanges.next_source().await, source);

        tokio::time::advance(Duration::from_millis(400)).await;
        sources.push(source);
    }
    assert_port_changes(&sources);
}

#[tokio::test(start_paused = true)]
async fn a_port_that_got_a_forged_response_is_given_up() {
    let exchanges = Exchanges::new().await;

    let mut sources = Vec::new();
    for _ in 0..4 {
        sources.push(exchanges.look_up(|asked| vec![for_another_name(asked), resolve(asked)]).await.1);
    }
    assert_port_changes(&sources);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_comes_before_its_query_is_never_read() {
    // The seed is the same, so a rehearsal reveals the ID of the second query.
    let rehearsal = Exchanges::new().await;
    let forged = std::cell::OnceCell::new();
    rehearsal.next_source().await;
    let record = |asked: &[u8]| vec![forged.get_or_init(|| response(asked, RCODE::NoError, 1)).clone()];
    rehearsal.look_up(record).await;

    let exchanges = Exchanges::new().await;
    let source = exchanges.next_source().await;
    exchanges.upstream.send_to(forged.get().unwrap(), source).await.unwrap();

    assert_eq!(exchanges.look_up(|asked| vec![resolve(asked)]).await.0, "NoError 192.0.2.1");
}
