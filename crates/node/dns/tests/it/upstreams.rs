//! Forwarding to upstream name servers that are down, slow, failing or that truncate.

use std::sync::atomic::{AtomicBool, Ordering};

use dns::answer::Transport;
use dns::forward::Forwarder;
use dns::stub_domains::{KUBE_DNS, Parser};

use super::*;

/// A name server on UDP. `respond` returns `None` to stay silent.
async fn scripted(
    tasks: &TaskTracker,
    address: SocketAddr,
    respond: impl Fn(&[u8]) -> Option<Vec<u8>> + Send + 'static,
) -> SocketAddr {
    let socket = UdpSocket::bind(address).await.unwrap();
    let address = socket.local_addr().unwrap();
    tasks.spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let response = respond(&buffer[..length]);
            if let Some(response) = response {
                socket.send_to(&response, client).await.expect("sent");
            }
        }
    });
    address
}

/// A response with the addresses 198.51.100.1 and up.
pub fn response(query: &[u8], code: RCODE, records: u8) -> Vec<u8> {
    let packet = Packet::parse(query).unwrap();
    let mut reply = Packet::new_reply(packet.id());
    reply.questions.clone_from(&packet.questions);
    *reply.rcode_mut() = code;
    for last in 1..=records {
        let data = RData::A(A { address: Ipv4Addr::new(198, 51, 100, last).into() });
        reply.answers.push(ResourceRecord::new(packet.questions[0].qname.clone(), CLASS::IN, 60, data));
    }
    reply.build_bytes_vec_compressed().unwrap()
}

pub fn forwarder(servers: &[SocketAddr]) -> Arc<Forwarder> {
    Arc::new(Forwarder::new(Upstreams::Fixed(servers.to_vec()), Entropy::seeded(1)))
}

/// The response, once the checks of servers that are down have finished too.
async fn look_up(forwarder: &Arc<Forwarder>, name: &str) -> String {
    let checks = TaskTracker::new();
    let response = forwarder.forward(&query(name, None), Transport::Udp, &checks).await;
    checks.close();
    checks.wait().await;
    print(&response.expect("a response"))
}

#[tokio::test]
async fn a_server_that_is_down_is_skipped_until_it_responds() {
    let tasks = TaskTracker::new();
    let is_up = Arc::new(AtomicBool::new(false));
    let switch = is_up.clone();
    let respond =
        move |query: &[u8]| switch.load(Ordering::SeqCst).then(|| response(query, RCODE::NoError, 1));
    let forwarder = forwarder(&[scripted(&tasks, LOOPBACK, respond).await, upstream(&tasks).await]);
    assert_eq!(look_up(&forwarder, "example.org").await, "NoError 192.0.2.1");
    is_up.store(true, Ordering::SeqCst);
    assert_eq!(look_up(&forwarder, "example.org").await, "NoError 192.0.2.1", "the first is not waited for");
    assert_eq!(look_up(&forwarder, "example.org").await, "NoError 198.51.100.1", "the order is restored");
}

#[tokio::test]
async fn a_lost_packet_fails_no_lookup() {
    let tasks = TaskTracker::new();
    let has_lost_one = AtomicBool::new(false);
    let respond = move |query: &[u8]| {
        has_lost_one.swap(true, Ordering::SeqCst).then(|| response(query, RCODE::NoError, 1))
    };

    let forwarder = forwarder(&[scripted(&tasks, LOOPBACK, respond).await]);
    assert_eq!(look_up(&forwarder, "example.org").await, "NoError 198.51.100.1");
}

#[tokio::test]
async fn the_only_server_gets_its_full_time_after_an_outage() {
    let tasks = TaskTracker::new();
    let back_since = Arc::new(std::sync::OnceLock::<tokio::time::Instant>::new());
    let since = back_since.clone();
    let respond = move |query: &[u8]| {
        (since.get()?.elapsed() > std::time::Duration::from_millis(500))
            .then(|| response(query, RCODE::NoError, 1))
    };
    let forwarder = forwarder(&[scripted(&tasks, LOOPBACK, respond).await]);
    assert_eq!(forwarder.forward(&query("example.org", None), Transport::Udp, &tasks).await, None);

    back_since.set(tokio::time::Instant::now()).unwrap();
    assert_eq!(look_up(&forwarder, "example.org").await, "NoError 198.51.100.1");
}

#[tokio::test]
async fn a_slow_name_does_not_count_against_a_server() {
    let tasks = TaskTracker::new();
    let respond = |query: &[u8]| {
        let is_slow = dns::answer::queried_name(query)? == "mx.example.org";
        (!is_slow).then(|| response(query, RCODE::NoError, 1))
    };
    let forwarder = forwarder(&[scripted(&tasks, LOOPBACK, respond).await, upstream(&tasks).await]);
    assert_eq!(look_up(&forwarder, "mx.example.org").await, "NoError 192.0.2.25");
    assert_eq!(look_up(&forwarder, "example.org").await, "NoError 198.51.100.1");
}

#[tokio::test]
async fn a_server_error_leads_to_the_next_server() {
    let tasks = TaskTracker::new();
    let refusing = scripted(&tasks, LOOPBACK, |query| Some(response(query, RCODE::Refused, 0))).await;
    assert_eq!(look_up(&forwarder(&[refusing]), "example.org").await, "Refused");
    let both = forwarder(&[refusing, upstream(&tasks).await]);
    assert_eq!(look_up(&both, "example.org").await, "NoError 192.0.2.1");
}

#[tokio::test]
async fn an_empty_truncated_response_is_filled_over_tcp() {
    let tasks = TaskTracker::new();
    let tcp = test_support::bind_tcp(LOOPBACK).await.unwrap();
    let truncate = |query: &[u8]| {
        let mut empty = response(query, RCODE::NoError, 0);
        empty[2] |= 0x02;
        Some(empty)
    };
    let server = scripted(&tasks, tcp.local_addr().unwrap(), truncate).await;
    tasks.spawn(async move {
        let (mut stream, _) = tcp.accept().await.unwrap();
        let query = read_frame(&mut stream).await.unwrap();
        write_frame(&mut stream, &response(&query, RCODE::NoError, 100)).await.unwrap();
    });
    let found = look_up(&forwarder(&[server]), "example.org").await;
    assert!(found.starts_with("NoError cut 198.51.100.1 ") && found.ends_with(".30"), "{found}");
}

#[tokio::test]
async fn a_stub_domain_has_its_own_servers() {
    let tasks = TaskTracker::new();
    let stub = scripted(&tasks, LOOPBACK, |query| Some(response(query, RCODE::NoError, 1))).await;
    let forwarder = forwarder(&[upstream(&tasks).await]);
    let mut parser = Parser::new("cluster.local", &[]);
    let data = [("stubDomains".to_owned(), json!({"corp.example": [stub]}).to_string())].into();
    assert_eq!(parser.add(KUBE_DNS, &data), [""; 0]);
    forwarder.set_stub_domains(parser.finish());
    assert_eq!(look_up(&forwarder, "Wiki.CORP.example").await, "NoError 198.51.100.1");
    assert_eq!(look_up(&forwarder, "example.org").await, "NoError 192.0.2.1");
}
