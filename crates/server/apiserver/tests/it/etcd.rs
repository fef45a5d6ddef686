//! Several API servers on one etcd: consistent reads, unique allocations, and the guarantees without a quorum.

#[path = "../../../store/tests/it/etcd/harness.rs"]
mod harness;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::catalog::Catalog;
use apiserver::proxy::NoKubelets;
use apiserver::types::{Body, Gate, Lookup, UserInfo};
use apiserver::{ApiServer, Config, Dependencies};
use http::Response;
use serde_json::{Value, json};
use store::EtcdStore;
use tokio::time::Instant;

use self::harness::Etcd;
use crate::fixture::{Events, OpenGate, read, request, tester, text};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SERVICES: &str = "/api/v1/namespaces/default/services";
/// A write that is not acknowledged by then never will be.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// One of several servers.
struct Replica(Arc<ApiServer>);

impl Replica {
    async fn new(etcd: &Etcd, seed: u64, config: Config) -> Replica {
        Replica::with(etcd.options("ours"), seed, config).await
    }

    async fn with(options: store::EtcdOptions, seed: u64, config: Config) -> Replica {
        let dependencies = Dependencies {
            store: Arc::new(EtcdStore::open(options).await.expect("opened")),
            catalog: Catalog::built_in(),
            clock: Clock::system(),
            entropy: Entropy::seeded(seed),
            kubelets: Arc::new(NoKubelets),
        };
        let gate = |_: Arc<dyn Lookup>| Arc::new(OpenGate) as Arc<dyn Gate>;
        Replica(ApiServer::start(config, dependencies, gate).await.expect("a server"))
    }

    async fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Response<Body> {
        let (parts, body) = request(method, path, body).into_parts();
        self.0.call(tester(), http::Request::from_parts(parts, body.into())).await
    }

    async fn send(&self, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        read(self.call(method, path, body).await).await
    }

    async fn must(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        let (code, value) = self.send(method, path, body).await;
        assert!((200..300).contains(&code), "{method} {path}: {code} {value}");
        value
    }

    async fn watch(&self, path: &str) -> Events {
        let response = self.call("GET", path, None).await;
        assert_eq!(response.status(), 200, "{path}");
        Events::new(response)
    }
}

fn map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"n": "0"}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_read_and_watch_each_others_writes() {
    let etcd = Etcd::start(1).await;
    // Both start at once, as after a power failure: each bootstrap object is created once.
    let (a, b) =
        tokio::join!(Replica::new(&etcd, 1, Config::default()), Replica::new(&etcd, 2, Config::default()));
    let at =
        a.must("GET", MAPS, None).await["metadata"]["resourceVersion"].as_str().expect("text").to_owned();
    let path = format!("{MAPS}?watch=true&resourceVersion={at}");
    let mut by_a = a.watch(&path).await;
    let mut by_b = b.watch(&path).await;
    for number in 0..15 {
        let (writer, reader) = if number % 2 == 0 { (&a, &b) } else { (&b, &a) };
        let name = format!("m{number}");
        let made = writer.must("POST", MAPS, Some(&map(&name))).await;
        // Lists, gets, and gets with a minimum resourceVersion all see the other server's write.
        let listed = reader.must("GET", MAPS, None).await;
        let names = listed["items"].as_array().expect("items").iter().map(|item| &item["metadata"]["name"]);
        assert_eq!(names.filter(|listed| **listed == *name).count(), 1);
        assert_eq!(reader.must("GET", &format!("{MAPS}/{name}"), None).await, made);
        let revision = made["metadata"]["resourceVersion"].as_str().expect("text");
        let cached = reader.must("GET", &format!("{MAPS}/{name}?resourceVersion={revision}"), None).await;
        assert_eq!(cached, made);
        // A write that is based on what another server wrote.
        let mut changed = made.clone();
        changed["data"]["n"] = "1".into();
        let changed = reader.must("PUT", &format!("{MAPS}/{name}"), Some(&changed)).await;
        let (code, status) = writer.send("PUT", &format!("{MAPS}/{name}"), Some(&made)).await;
        assert_eq!((code, &status["reason"]), (409, &json!("Conflict")));
        for events in [&mut by_a, &mut by_b] {
            let first = events.next().await.expect("the watch goes on");
            assert_eq!((&first["type"], &first["object"]), (&json!("ADDED"), &made));
            let second = events.next().await.expect("the watch goes on");
            assert_eq!((&second["type"], &second["object"]), (&json!("MODIFIED"), &changed));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn addresses_and_ports_are_unique_across_servers() {
    let etcd = Etcd::start(1).await;
    let config = Config { node_ports: 30000..=30019, ..Config::default() };
    let a = Replica::new(&etcd, 1, config.clone()).await;
    let b = Replica::new(&etcd, 1, config).await;
    let made = (0..30).map(|number| {
        // The same seed: they try the same ports.
        let replica = if number % 2 == 0 { &a } else { &b };
        let service = json!({"metadata": {"name": format!("s{number}")},
            "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
        async move { replica.send("POST", SERVICES, Some(&service)).await }
    });
    let responses = futures::future::join_all(made).await;
    let (good, bad): (Vec<_>, Vec<_>) = responses.into_iter().partition(|(code, _)| *code == 201);
    let addresses: BTreeSet<&str> =
        good.iter().filter_map(|(_, made)| made["spec"]["clusterIP"].as_str()).collect();
    let ports: BTreeSet<u64> =
        good.iter().filter_map(|(_, made)| made["spec"]["ports"][0]["nodePort"].as_u64()).collect();
    assert_eq!((good.len(), addresses.len(), ports.len()), (20, 20, 20), "none twice, and all");
    let full = "Internal error occurred: failed to allocate a nodePort: range is full";
    assert!(bad.iter().all(|(code, status)| *code == 500 && status["message"] == full), "{bad:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_may_have_more_node_ports_than_a_transaction_has_operations() {
    let etcd = Etcd::start(1).await;
    let config = Config { node_ports: 30000..=30599, ..Config::default() };
    let a = Replica::new(&etcd, 1, config.clone()).await;
    let b = Replica::new(&etcd, 2, config).await;
    let service = |name: &str, ports: std::ops::Range<u16>| {
        let ports: Vec<Value> = ports.map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
        json!({"metadata": {"name": name}, "spec": {"type": "NodePort", "ports": ports}})
    };
    let node_ports = |service: Value| -> Vec<u64> {
        let ports = service["spec"]["ports"].as_array().expect("ports");
        ports.iter().filter_map(|port| port["nodePort"].as_u64()).collect()
    };
    let (one, two, path) = (service("one", 1..126), service("two", 1..176), format!("{SERVICES}/one"));
    let (one, two) = tokio::join!(a.must("POST", SERVICES, Some(&one)), b.must("POST", SERVICES, Some(&two)));
    let one = node_ports(one);
    let two = node_ports(two);
    assert_eq!(one.iter().chain(&two).collect::<BTreeSet<_>>().len(), 300);
    // One update releases 125 ports and allocates 300.
    let changed = node_ports(b.must("PUT", &path, Some(&service("one", 1001..1301))).await);
    assert_eq!(changed.iter().chain(&two).collect::<BTreeSet<_>>().len(), 475);
    assert_eq!(a.send("POST", SERVICES, Some(&service("full", 1..127))).await.0, 500);
    for name in ["one", "two"] {
        a.must("DELETE", &format!("{SERVICES}/{name}"), None).await;
    }
    let all = node_ports(b.must("POST", SERVICES, Some(&service("all", 1..601))).await);
    assert_eq!(all.into_iter().collect::<BTreeSet<_>>(), (30000..30600).collect(), "none has leaked");
}

/// The last known state comes whole, since further pages would need the store, and only to those who may have it.
async fn only_administrators_get_the_last_known_state(stale: &Replica) {
    let namespaces = stale.must("GET", "/last-known/api/v1/namespaces?limit=1", None).await;
    assert!(
        namespaces["items"][1].is_object() && namespaces["metadata"]["continue"].is_null(),
        "{namespaces}"
    );

    // The gate allows everything, so this user is an administrator by rules that may be out of date.
    let bound = UserInfo::new("ann", &[]);
    let master = UserInfo::new("admin", &["system:masters"]);
    let node = UserInfo::new("system:node:a", &["system:nodes"]);
    let secret = "/api/v1/namespaces/default/secrets/m";
    let cases = [
        (&bound, format!("/last-known{MAPS}/m"), 200),
        (&bound, format!("/last-known{MAPS}?watch=true"), 200),
        (&bound, format!("/last-known{MAPS}/newer"), 500),
        (&bound, format!("/last-known{secret}"), 500),
        (&bound, format!("{secret}?resourceVersion=0"), 500),
        (&bound, format!("{MAPS}/m?history=true"), 500),
        (&bound, "/api/v1/namespaces/default/pods/p/exec?command=sh&stdout=true".to_owned(), 500),
        (&bound, "/last-known/api/v1/namespaces/default/pods/p/proxy/".to_owned(), 500),
        (&master, format!("/last-known{secret}"), 200),
        (&master, secret.to_owned(), 500),
        (&master, format!("{MAPS}?watch=true"), 500),
        (&node, format!("/last-known{MAPS}"), 500),
        (&node, format!("{secret}?resourceVersion=0"), 200),
    ];

    let checks = cases.map(|(user, path, expected)| async move {
        let (parts, body) = request("GET", &path, None).into_parts();
        let response = stale.0.call(user.clone(), http::Request::from_parts(parts, body.into())).await;
        assert_eq!(response.status(), expected, "{} {path}", user.name);
        if expected == 500 {
            let (_, status) = read(response).await;
            assert!(status.to_string().contains("has no quorum"), "{} {path}: {status}", user.name);
        }
    });
    futures::future::join_all(checks).await;
}

/// Each would otherwise wait more than a second for the store, and `kubectl get why` would time out.
async fn many_reads_of_the_last_known_state_share_one_wait(stale: &Replica) {
    let begin = Instant::now();
    for _ in 0..30 {
        stale.must("GET", &format!("/last-known{MAPS}"), None).await;
        stale.must("GET", &format!("/last-known{MAPS}/m"), None).await;
        assert_eq!(stale.send("GET", "/last-known/apis/example.com/v1/boats", None).await.0, 500);
        assert!(begin.elapsed() < Duration::from_secs(30), "every read waits for the store");
    }
}

/// What works without a quorum, and what reports an error.
async fn without_quorum(strict: &Replica, stale: &Replica) {
    let (code, status) = strict.send("POST", MAPS, Some(&map("late"))).await;
    let message = status["message"].as_str().unwrap_or_default();
    assert!(code == 500 && message.starts_with("etcdserver: request timed out"), "{code} {status}");
    for replica in [strict, stale] {
        assert_eq!(replica.must("GET", &format!("{MAPS}/m?resourceVersion=0"), None).await["data"]["n"], "0");
        assert_eq!(
            replica.must("GET", &format!("{MAPS}?resourceVersion=0"), None).await["items"]
                .as_array()
                .map(Vec::len),
            Some(1)
        );
        let health = replica.call("GET", "/readyz?verbose", None).await;
        assert_eq!(health.status(), 500);
        let health = String::from_utf8(text(health).await.to_vec()).expect("text");
        assert!(health.contains("[-]etcd failed: etcdserver: request timed out"), "{health}");
        assert!(health.contains("[+]ping ok") && health.contains("readyz check failed"), "{health}");
        assert_eq!(replica.send("GET", "/livez", None).await.0, 200, "a restart would not help");
    }
    for path in [format!("{MAPS}/m"), MAPS.to_owned()] {
        let (code, status) = strict.send("GET", &format!("/last-known{path}"), None).await;
        assert!(code == 500 && !status.to_string().contains("/last-known"), "{status}");
        let (code, status) = stale.send("GET", &path, None).await;
        assert!(code == 500 && status.to_string().contains("/last-known"), "{status}");

        let response = stale.call("GET", &format!("/last-known{path}"), None).await;
        assert!(response.headers().contains_key("skiff-last-known"), "{path}");
        assert_eq!(response.status(), 200, "{path}");
        let warning = response.headers()["warning"].to_str().expect("text");
        assert!(warning.starts_with("299 - ") && warning.contains("may be out of date"), "{warning}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_reads_of_the_cache_and_watches_go_on() {
    let mut etcd = Etcd::start(3).await;
    let config = Config { stale_reads_without_quorum: true, ..Config::default() };
    let strict = Replica::new(&etcd, 1, Config::default()).await;
    let stale = Replica::new(&etcd, 2, config).await;
    strict.must("POST", MAPS, Some(&map("m"))).await;
    strict
        .must("POST", "/api/v1/namespaces/default/secrets", Some(&json!({"metadata": {"name": "m"}})))
        .await;
    stale.must("GET", MAPS, None).await;
    let mut watches =
        [strict.watch(&format!("{MAPS}?watch=true")).await, stale.watch(&format!("{MAPS}?watch=true")).await];
    for events in &mut watches {
        assert_eq!(events.brief().await, "ADDED m");
    }
    etcd.kill(0);
    etcd.kill(1);
    without_quorum(&strict, &stale).await;
    only_administrators_get_the_last_known_state(&stale).await;
    many_reads_of_the_last_known_state_share_one_wait(&stale).await;
    etcd.run(0);
    etcd.run(1);
    let begin = Instant::now();
    while strict.send("POST", MAPS, Some(&map("after"))).await.0 != 201 {
        assert!(begin.elapsed() < WRITE_TIMEOUT, "{:?} to resume", begin.elapsed());
    }
    assert_eq!(strict.send("GET", "/readyz", None).await.0, 200);
    loop {
        let response = stale.call("GET", &format!("/last-known{MAPS}"), None).await;
        assert_eq!(response.status(), 200);
        if !response.headers().contains_key("warning") {
            break;
        }
        assert!(begin.elapsed() < WRITE_TIMEOUT * 2, "the state is still the last known one");
        tokio::task::yield_now().await;
    }
    for events in &mut watches {
        // The abandoned write may have happened; a list or watch shows whether it did.
        let next = events.brief().await;
        assert!(next == "ADDED after" || next == "ADDED late", "{next}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_values_block_neither_other_objects_nor_a_start() {
    use store::{Store, Txn};
    let etcd = Etcd::start(1).await;
    let options = |prefixes: Vec<String>| {
        let foreign = apiserver::Foreign::new(Catalog::built_in());
        let keys = vec![store::EncryptionKey { id: 1, secret: [1; 32] }];
        store::EtcdOptions {
            encryption: store::Encryption { prefixes, keys },
            translate: Some(Arc::new(move |key, value| foreign.read(key, value))),
            ..etcd.options("ours")
        }
    };
    let start = |seed| Replica::with(options(vec!["/registry/secrets/".to_owned()]), seed, Config::default());
    let running = start(1).await;
    let raw = EtcdStore::open(options(Vec::new())).await.expect("opened");
    let values = [
        ("secrets", "k8s:enc:aescbc:v1:unknown:xxxx"),
        ("pods", "k8s\0garbage"),
        ("podtemplates", ""),
        ("serviceaccounts", r#"{"metadata":{"name":"bad","#),
        ("limitranges", r#"{"metadata":{"name":"other","namespace":"default"}}"#),
    ];
    for (plural, value) in values {
        raw.commit(Txn::new().put(format!("/registry/{plural}/default/bad"), value)).await.expect("written");
    }
    let restarted = start(2).await;
    running.must("POST", MAPS, Some(&map("later"))).await;
    for server in [&running, &restarted] {
        assert_eq!(server.must("GET", MAPS, None).await["items"][0]["metadata"]["name"], "later");
    }
    for (plural, _) in values {
        let path = format!("/api/v1/namespaces/default/{plural}");
        assert_eq!(running.send("GET", &path, None).await.1["reason"], "StorageReadError", "{plural}");
        restarted.must("DELETE", &format!("{path}/bad"), None).await;
        running.must("GET", &path, None).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_that_fits_only_without_its_managers_loses_them() {
    let etcd = Etcd::start(1).await;
    let server = Replica::new(&etcd, 1, Config::default()).await;
    let data: Value = (0..4000).map(|number| (format!("{number:0>220}"), "")).collect();
    server.must("POST", MAPS, Some(&map("updated"))).await;

    for (method, path, name) in
        [("POST", MAPS.to_owned(), "created"), ("PUT", format!("{MAPS}/updated"), "updated")]
    {
        let written =
            server.must(method, &path, Some(&json!({"metadata": {"name": name}, "data": data}))).await;
        assert!(written["data"] == data && written["metadata"].get("managedFields").is_none(), "{method}");
    }
}
