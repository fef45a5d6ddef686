//! An etcd whose responses are late or lost: calls succeed, and a write takes effect once.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use store::{Compare, EtcdStore, Outcome, Store, Txn};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::harness::Etcd;

/// Forwards connections to a member, and delays its responses.
struct Relay {
    endpoint: String,
    delay_millis: Arc<AtomicU64>,
    _accepting: JoinSet<()>,
}

impl Relay {
    async fn to(endpoint: &str) -> Relay {
        let listener = test_support::bind_tcp((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let own = format!("https://{}", listener.local_addr().expect("an address"));
        let member = endpoint.replace("https://", "");
        let delay = Arc::new(AtomicU64::new(0));
        let delay_millis = delay.clone();
        let mut accepting = JoinSet::new();
        accepting.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(&member).await.expect("etcd listens");
                connections.spawn(forward(client, server, delay.clone()));
            }
        });
        Relay { endpoint: own, delay_millis, _accepting: accepting }
    }

    fn delay(&self, millis: u64) {
        self.delay_millis.store(millis, Ordering::Relaxed);
    }
}

async fn forward(mut client: TcpStream, mut server: TcpStream, delay: Arc<AtomicU64>) {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let (queue, mut queued) = tokio::sync::mpsc::unbounded_channel();
    let receiving = async {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from_server.read(&mut buffer).await {
            let due = Instant::now() + Duration::from_millis(delay.load(Ordering::Relaxed));
            queue.send((due, buffer[..length].to_vec())).expect("the receiver lives");
        }
    };
    let sending = async {
        while let Some((due, bytes)) = queued.recv().await {
            tokio::time::sleep_until(due).await;
            if to_client.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
        () = receiving => {}
        () = sending => {}
    }
}

/// With `is_unique`, the value identifies the transaction instead of an ID.
fn creation(key: &str, is_unique: bool) -> Txn {
    let txn = Txn::new().when(key, Compare::Absent);
    if is_unique { txn.put_unique(key, "x") } else { txn.put(key, "x") }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_responses_fail_no_call() {
    let etcd = Etcd::start(1).await;
    let mut options = etcd.options("ours");
    let relay = Relay::to(&options.endpoints[0]).await;
    options.endpoints = vec![relay.endpoint.clone()];
    let store = EtcdStore::open(options).await.expect("opened");
    for (millis, key) in [(2300, "/registry/a"), (700, "/registry/b")] {
        relay.delay(millis);
        let (created, newest, health) =
            tokio::join!(store.commit(creation(key, millis > 1000)), store.newest_revision(), store.check());
        let Ok(Outcome::Committed { revision }) = created else { panic!("{millis}: {created:?}") };
        newest.expect("a failing health check is not shared with reads");
        // As upstream, a health check waits for two seconds. Its failure does not shorten the timeout of reads.
        assert!(millis < 2000 || health.is_err());
        assert_eq!(store.get(key).await.expect("read").expect("created").mod_revision, revision);
        store.check().await.expect("by now etcd is known to be only slow");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_create_whose_response_is_lost_does_not_undo_a_later_change() {
    let etcd = Etcd::start(1).await;
    let other = EtcdStore::open(etcd.options("ours")).await.expect("opened");
    for (key, is_unique, later) in
        [("/registry/a", false, None), ("/registry/b", true, None), ("/registry/c", true, Some("y"))]
    {
        let mut options = etcd.options("ours");
        let relay = Relay::to(&options.endpoints[0]).await;
        options.endpoints.insert(0, relay.endpoint.clone());
        let store = EtcdStore::open(options).await.expect("opened");
        let mut watch = other.watch(key, other.current_revision()).await.expect("watched");
        relay.delay(3_600_000);
        let changing = async {
            let created = watch.next().await.expect("open").expect("not compacted").revision;
            let change = later.map_or(Txn::new().delete(key), |value| Txn::new().put(key, value));
            other.commit(change).await.expect("changed");
            created
        };
        let (outcome, revision) = tokio::join!(store.commit(creation(key, is_unique)), changing);
        assert_eq!(outcome, Ok(Outcome::Committed { revision }), "{key}");
        let found = other.get(key).await.expect("read").map(|item| item.value);
        assert_eq!(found, later.map(bytes::Bytes::from));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_create_whose_request_is_lost_is_sent_again_and_writes_no_id() {
    let etcd = Etcd::start(1).await;
    let mut options = etcd.options("ours");
    let relay = Relay::to(&options.endpoints[0]).await;
    options.endpoints.insert(0, relay.endpoint.clone());
    let store = EtcdStore::open(options).await.expect("opened");
    let id = store.get("/skiff/outcome").await.expect("read");
    drop(relay);
    let outcome = store.commit(creation("/registry/a", true)).await;
    let revision = store.get("/registry/a").await.expect("read").expect("created").mod_revision;
    assert_eq!(outcome, Ok(Outcome::Committed { revision }));
    assert_eq!(store.get("/skiff/outcome").await, Ok(id));
}
