//! Allocation of cluster IPs and node ports under concurrency and in nearly full ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::entropy::Entropy;
use api_machinery::meta;
use apiserver::proxy::NoKubelets;
use apiserver::{ApiServer, Config};
use serde_json::{Value, json};
use store::simdisk::SimDisk;
use store::{EmbeddedStore, ListOptions, Options, Store, Txn};

use crate::fixture::Fixture;
use crate::servers::{call, server_with};

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn service(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}})
}

fn few() -> Config {
    Config {
        service_cidr: "10.43.0.0/27".parse().expect("a range"),
        node_ports: 30000..=30019,
        ..Config::default()
    }
}

async fn small() -> Fixture {
    Fixture::with(few(), Arc::new(NoKubelets), SimDisk::new(1)).await
}

/// 28 addresses are free (32 without the first, the last, `kubernetes` and DNS), but only 20 ports.
#[tokio::test(start_paused = true)]
async fn all_values_are_allocated_exactly_once() {
    let fixture = small().await;
    let names: Vec<String> = (0..24).map(|number| format!("s{number}")).collect();
    let made = names.iter().map(|name| {
        let fixture = &fixture;
        async move { fixture.send("POST", SERVICES, Some(&service(name))).await }
    });
    let responses = futures::future::join_all(made).await;
    let (good, bad): (Vec<_>, Vec<_>) = responses.into_iter().partition(|(code, _)| *code == 201);
    assert_eq!(good.len(), 20, "every port is given");
    let addresses: BTreeSet<&str> =
        good.iter().filter_map(|(_, made)| made["spec"]["clusterIP"].as_str()).collect();
    let ports: BTreeSet<u64> =
        good.iter().filter_map(|(_, made)| made["spec"]["ports"][0]["nodePort"].as_u64()).collect();
    assert_eq!((addresses.len(), ports.len()), (20, 20), "none is given twice");
    for (code, status) in bad {
        assert_eq!(code, 500, "{status}");
        assert_eq!(
            status["message"],
            "Internal error occurred: failed to allocate a nodePort: range is full"
        );
    }
    // A released address can be allocated again, once.
    let first = good[0].1["metadata"]["name"].as_str().expect("a name");
    fixture.must("DELETE", &format!("{SERVICES}/{first}"), None).await;
    let again = fixture.must("POST", SERVICES, Some(&service("again"))).await;
    assert_eq!(again["spec"]["ports"][0]["nodePort"], good[0].1["spec"]["ports"][0]["nodePort"]);
    assert_eq!(fixture.send("POST", SERVICES, Some(&service("no"))).await.0, 500);
}

#[tokio::test(start_paused = true)]
async fn a_contested_node_port_goes_to_one_service() {
    let fixture = small().await;
    let made = (0..8).map(|number| {
        let fixture = &fixture;
        let mut wanted = service(&format!("s{number}"));
        wanted["spec"]["ports"][0]["nodePort"] = 30007.into();
        async move { fixture.send("POST", SERVICES, Some(&wanted)).await }
    });
    let responses = futures::future::join_all(made).await;
    assert_eq!(responses.iter().filter(|(code, _)| *code == 201).count(), 1);
    for (_, status) in responses.iter().filter(|(code, _)| *code != 201) {
        let message = status["message"].as_str().expect("a message");
        assert!(
            message
                .contains("spec.ports[0].nodePort: Invalid value: 30007: provided port is already allocated"),
            "{message}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn addresses_run_out_with_a_name_and_a_further_range_helps() {
    let fixture = small().await;
    let plain = |name: String| json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}});
    for number in 0..28 {
        let made = fixture.must("POST", SERVICES, Some(&plain(format!("s{number}")))).await;
        let address: std::net::Ipv4Addr =
            made["spec"]["clusterIP"].as_str().and_then(|text| text.parse().ok()).expect("an address");
        // The lower values are kept for explicit requests while others are free.
        assert_eq!(address.octets()[3] > 16, number < 14, "{number}: {address}");
    }
    let (code, status) = fixture.send("POST", SERVICES, Some(&plain("last".to_owned()))).await;
    assert_eq!(code, 500);
    assert_eq!(status["message"], "Internal error occurred: failed to allocate a serviceIP: range is full");

    const RANGES: &str = "/apis/networking.k8s.io/v1/servicecidrs";
    let mut more = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.99.0.0/30", "fd00::/64"]}});
    more = fixture.must("POST", RANGES, Some(&more)).await;
    more["status"] = json!({"conditions": [{"type": "Ready", "status": "True", "reason": "", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
    fixture.must("PUT", &format!("{RANGES}/more/status"), Some(&more)).await;
    let mut given = BTreeSet::new();
    for number in 0..2 {
        let made = fixture.must("POST", SERVICES, Some(&plain(format!("more{number}")))).await;
        given.insert(made["spec"]["clusterIP"].to_string());
    }
    assert_eq!(given, BTreeSet::from(["\"10.99.0.1\"".to_owned(), "\"10.99.0.2\"".to_owned()]));
    assert_eq!(fixture.send("POST", SERVICES, Some(&plain("last".to_owned()))).await.0, 500);
}

/// Deleting a collection releases everything, and so does removing a Service's last finalizer.
#[tokio::test(start_paused = true)]
async fn every_kind_of_removal_releases_allocations() {
    let fixture = small().await;
    for round in 0..3 {
        for number in 0..20 {
            let mut made = service(&format!("s{number}"));
            made["metadata"]["finalizers"] = json!(["example.com/x"]);
            fixture.must("POST", SERVICES, Some(&made)).await;
        }
        fixture.must("DELETE", &format!("{SERVICES}?fieldSelector=metadata.name!%3Dkubernetes"), None).await;
        for number in 0..20 {
            let mut kept = fixture.must("GET", &format!("{SERVICES}/s{number}"), None).await;
            kept["metadata"]["finalizers"] = json!([]);
            fixture.must("PUT", &format!("{SERVICES}/s{number}"), Some(&kept)).await;
        }
        let left = fixture.must("GET", SERVICES, None).await;
        assert_eq!(left["items"].as_array().map(Vec::len), Some(1), "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn addresses_are_objects_that_come_back_and_go_with_their_service() {
    let fixture = small().await;
    let ranges = fixture.must("GET", "/apis/networking.k8s.io/v1/servicecidrs/kubernetes", None).await;
    assert_eq!(ranges["spec"]["cidrs"], json!(["10.43.0.0/27"]));
    let made = fixture.must("POST", SERVICES, Some(&service("s"))).await;
    let address = made["spec"]["clusterIP"].as_str().expect("an address").to_owned();
    let path = format!("{ADDRESSES}/{address}");
    let object = fixture.must("GET", &path, None).await;
    let parent = json!({"group": "", "resource": "services", "namespace": "default", "name": "s"});
    assert_eq!(object["spec"]["parentRef"], parent);

    // A user reserves an address by creating its IPAddress.
    let kept = json!({"metadata": {"name": "10.43.0.9"}, "spec": {"parentRef": {"resource": "gateways", "name": "g"}}});
    fixture.must("POST", ADDRESSES, Some(&kept)).await;
    let mut wanted = service("t");
    wanted["spec"]["clusterIP"] = "10.43.0.9".into();
    let (code, status) = fixture.send("POST", SERVICES, Some(&wanted)).await;
    assert_eq!(code, 422);
    assert!(status["message"].as_str().is_some_and(|text| text.contains("provided IP is already allocated")));

    // Deleting the IPAddress of an allocated address does not release it.
    let mut events =
        fixture.watch(&format!("{ADDRESSES}?watch=true&fieldSelector=metadata.name%3D{address}")).await;
    assert_eq!(events.brief().await, format!("ADDED {address}"));
    fixture.must("DELETE", &path, None).await;
    assert_eq!(events.brief().await, format!("DELETED {address}"));
    assert_eq!(events.brief().await, format!("ADDED {address}"));
    assert_eq!(fixture.must("GET", &path, None).await["spec"]["parentRef"], parent);

    fixture.must("DELETE", &format!("{SERVICES}/s"), None).await;
    assert_eq!(fixture.send("GET", &path, None).await.0, 404);
    assert_eq!(
        fixture.must("GET", &format!("{ADDRESSES}/10.43.0.9"), None).await["metadata"]["name"],
        "10.43.0.9"
    );
}

const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";
const CLAIMS: &str = "/skiff/allocations/node-ports/";

/// Seeded concurrent clients of several servers create, update and delete Services.
async fn churn(servers: &[Arc<ApiServer>], seed: u64, steps: usize) {
    let chance = Entropy::seeded(seed);
    let one_of = |several: &[&str]| several[chance.below(several.len() as u64) as usize].to_owned();
    for _ in 0..steps {
        let server = &servers[chance.below(servers.len() as u64) as usize];
        let name = format!("s{}", chance.below(12));
        let path = format!("{SERVICES}/{name}");
        let kind = one_of(&["ClusterIP", "NodePort", "ExternalName"]);
        let policy = one_of(&["SingleStack", "PreferDualStack", "RequireDualStack"]);
        let mut wanted = json!({"metadata": {"name": name}, "spec": {"type": kind, "ports": [{"port": 80}]}});
        if kind == "ExternalName" {
            wanted["spec"]["externalName"] = "example.com".into();
        } else {
            wanted["spec"]["ipFamilyPolicy"] = policy.into();
        }
        // Some clients request the same address.
        if chance.below(4) == 0 && kind != "ExternalName" {
            wanted["spec"]["clusterIP"] = format!("10.43.0.{}", 2 + chance.below(4)).into();
        }
        let (code, reply) = match chance.below(8) {
            0 => call(server, "DELETE", &path, None).await,
            1..4 => call(server, "PUT", &path, Some(&wanted)).await,
            _ => call(server, "POST", SERVICES, Some(&wanted)).await,
        };
        // A full range and a failed disk both give 500.
        assert!(matches!(code, 200 | 201 | 404 | 409 | 422 | 500), "{code} {reply}");
        assert!(!reply["message"].as_str().is_some_and(|text| text.contains("unexpectedly")), "{reply}");
    }
}

/// The addresses and ports of Services, which must be unique, and their allocations.
async fn accounts(
    server: &Arc<ApiServer>,
    store: &EmbeddedStore,
) -> (BTreeMap<String, String>, BTreeMap<String, String>) {
    let mut held = BTreeMap::new();
    let mut hold = |what: String, service: &Value| {
        let owner = format!("{}/{}", meta::namespace(service), meta::name(service));
        let other = held.insert(what.clone(), owner.clone());
        assert_eq!(other, None, "{what} is {owner}'s as well");
    };
    for service in list(server, "/api/v1/services").await {
        let addresses =
            service["spec"]["clusterIPs"].as_array().into_iter().flatten().filter_map(Value::as_str);
        addresses.filter(|address| *address != "None").for_each(|address| hold(address.to_owned(), &service));
        let ports = service["spec"]["ports"].as_array().into_iter().flatten();
        ports.filter_map(|port| port["nodePort"].as_u64()).for_each(|port| hold(port.to_string(), &service));
    }
    let mut claimed = BTreeMap::new();
    for object in list(server, ADDRESSES).await {
        let parent = &object["spec"]["parentRef"];
        let text = |field: &str| parent[field].as_str().unwrap_or_default();
        claimed.insert(meta::name(&object).to_owned(), format!("{}/{}", text("namespace"), text("name")));
    }
    let ports =
        store.list(CLAIMS, ListOptions { limit: 1000, ..ListOptions::default() }).await.expect("a list");
    for claim in ports.items {
        let owner = String::from_utf8(claim.value.to_vec()).expect("text");
        claimed.insert(claim.key[CLAIMS.len()..].to_owned(), owner);
    }
    (held, claimed)
}

async fn list(server: &Arc<ApiServer>, path: &str) -> Vec<Value> {
    let (code, list) = call(server, "GET", path, None).await;
    assert_eq!(code, 200, "{list}");
    list["items"].as_array().cloned().expect("items")
}

/// Servers that allocate in several steps and crash leave Services without allocations, and the reverse.
async fn break_claims(store: &EmbeddedStore) {
    let everything = ListOptions { limit: 1000, ..ListOptions::default() };
    let objects = store.list("/registry/ipaddresses/", everything).await.expect("a list");
    let ports = store.list(CLAIMS, everything).await.expect("a list");
    let mut txn = Txn::new().put(format!("{CLAIMS}30020"), "default/nobody");
    for (index, claim) in objects.items.iter().chain(&ports.items).enumerate() {
        match index % 4 {
            0 => txn = txn.delete(claim.key.clone()),
            1 if claim.key.starts_with(CLAIMS) => txn = txn.put(claim.key.clone(), "default/nobody"),
            _ => {}
        }
    }
    store.commit(txn).await.expect("committed");
}

/// Three servers on one store that repeatedly loses power.
#[tokio::test(start_paused = true)]
async fn failures_neither_duplicate_nor_leak_allocations() {
    for seed in 1..=3 {
        let mut disk = SimDisk::new(seed);
        for round in 0..3 {
            let store =
                EmbeddedStore::open(Arc::new(disk.clone()), Options::simulated(seed)).expect("a store");
            let store = Arc::new(store);
            break_claims(&store).await;
            let config = Config { secondary_service_cidr: "fd00::/123".parse().ok(), ..few() };
            let mut servers = Vec::new();
            for last in 1..=3 {
                servers.push(server_with(&store, last, config.clone()).await);
            }
            // The first repair pass fixes whatever the last crash left.
            let fixed = async {
                loop {
                    let (held, claimed) = accounts(&servers[0], &store).await;
                    if held == claimed {
                        return;
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(60), fixed).await.expect("claims are repaired");

            let users = |first: u64| {
                (first..first + 6).map(|user| churn(&servers, seed * 1000 + round * 100 + user, 12))
            };
            futures::future::join_all(users(0)).await;
            let (held, claimed) = accounts(&servers[1], &store).await;
            assert_eq!(held, claimed, "seed {seed}, round {round}");
            assert!(held.len() > 6, "there is something to hold: {held:?}");

            let nobody = json!({"resource": "services", "namespace": "default", "name": "nobody"});
            let labels = json!({"ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"});
            let orphan =
                json!({"metadata": {"name": "10.44.0.1", "labels": labels}, "spec": {"parentRef": nobody}});
            assert_eq!(call(&servers[2], "POST", ADDRESSES, Some(&orphan)).await.0, 201);
            disk.cut_power_after(20 + seed * 7 + round * 13);
            futures::future::join_all(users(50)).await;
            disk = disk.lose_power();
            for server in servers {
                server.stop().await;
            }
        }
    }
}

/// A server that gets a second family later, and one that finds problems which only users can fix.
#[tokio::test(start_paused = true)]
async fn allocations_after_a_restart() {
    let first = small().await;
    let mut prefers = service("prefers");
    prefers["spec"]["ipFamilyPolicy"] = "PreferDualStack".into();
    for made in [&prefers, &service("twin"), &service("far")] {
        first.must("POST", SERVICES, Some(made)).await;
    }
    let old = first.must("GET", &format!("{SERVICES}/prefers"), None).await;
    first.server.stop().await;
    let address = old["spec"]["clusterIP"].as_str().expect("an address");
    for (name, instead) in [("twin", address), ("far", "192.0.2.7")] {
        let key = format!("/registry/services/specs/default/{name}");
        let stored = first.store.get(&key).await.expect("it can be read").expect("it is there").value;
        let mut text = String::from_utf8(stored.to_vec()).expect("text");
        let value: Value = serde_json::from_str(&text).expect("JSON");
        text = text.replace(value["spec"]["clusterIP"].as_str().expect("an address"), instead);
        first.store.commit(Txn::new().put(key, text)).await.expect("committed");
    }
    first.store.close().await.expect("closed");

    let config = Config { secondary_service_cidr: "fd00::/112".parse().ok(), ..few() };
    let second = Fixture::with(config, Arc::new(NoKubelets), first.disk.clone()).await;
    let ranges = second.must("GET", "/apis/networking.k8s.io/v1/servicecidrs/kubernetes", None).await;
    assert_eq!(ranges["spec"]["cidrs"], json!(["10.43.0.0/27", "fd00::/112"]));
    let mut now = second.must("GET", &format!("{SERVICES}/prefers"), None).await;
    assert_eq!(now["spec"], old["spec"], "a larger cluster alone changes nothing");
    now["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
    now = second.must("PUT", &format!("{SERVICES}/prefers"), Some(&now)).await;
    assert_eq!(now["spec"]["clusterIPs"].as_array().map(Vec::len), Some(2));

    let mut events = second.watch("/api/v1/namespaces/default/events?watch=true").await;
    let mut reported = BTreeSet::new();
    while reported.len() < 3 {
        let event = events.next().await.expect("the watch goes on");
        let text =
            |pointer: &str| event.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
        reported.insert(format!("{} {}", text("/object/involvedObject/name"), text("/object/reason")));
    }
    let expected = ["far ClusterIPNotAllocated", "far ClusterIPOutOfRange", "twin ClusterIPAlreadyAllocated"];
    assert_eq!(reported, expected.map(str::to_owned).into());
    // Deleting one does not release the other's address.
    second.must("DELETE", &format!("{SERVICES}/twin"), None).await;
    assert_eq!(
        second.must("GET", &format!("{ADDRESSES}/{address}"), None).await["spec"]["parentRef"]["name"],
        "prefers"
    );
}

/// A stock server's bitmap of node ports. The end-to-end tests run a real one.
#[tokio::test(start_paused = true)]
async fn a_stock_servers_allocations_are_respected_until_they_have_leaked() {
    let fixture = small().await;
    // It is about to store a Service with the port 30001 and the address 10.43.0.9.
    let key = "/registry/ranges/servicenodeports";
    let bitmap = json!({"range": "30000-30019", "data": "Ag=="});
    fixture.store.commit(Txn::new().put(key, bitmap.to_string())).await.expect("committed");
    let parent = json!({"resource": "services", "namespace": "default", "name": "coming"});
    let labels = json!({"ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"});
    let address = json!({"metadata": {"name": "10.43.0.9", "labels": labels}, "spec": {"parentRef": parent}});
    fixture.must("POST", ADDRESSES, Some(&address)).await;
    let create = async |name: &str, port: u16| {
        let mut wanted = service(name);
        wanted["spec"]["ports"][0]["nodePort"] = port.into();
        fixture.send("POST", SERVICES, Some(&wanted)).await.0
    };
    let data = async || {
        let stored = fixture.store.get(key).await.expect("read").expect("stored");
        serde_json::from_slice::<Value>(&stored.value).expect("JSON")["data"].clone()
    };
    assert_eq!((create("a", 30001).await, create("a", 30008).await), (422, 201));
    assert_eq!(data().await, "AQI=");
    tokio::time::sleep(Duration::from_secs(200)).await;
    assert_eq!(create("b", 30001).await, 422, "one comparison does not show a leak");
    fixture.must("GET", &format!("{ADDRESSES}/10.43.0.9"), None).await;
    tokio::time::sleep(Duration::from_secs(400)).await;
    assert_eq!(data().await, "AQA=");
    fixture.must("DELETE", &format!("{SERVICES}/a"), None).await;
    assert_eq!(data().await, "");
}

#[tokio::test(start_paused = true)]
async fn port_zero_of_a_range_is_never_allocated() {
    let fixture =
        Fixture::with(Config { node_ports: 0..=1, ..few() }, Arc::new(NoKubelets), SimDisk::new(1)).await;
    let first = fixture.must("POST", SERVICES, Some(&service("first"))).await;
    assert_eq!(first["spec"]["ports"][0]["nodePort"], 1);
    assert_eq!(fixture.send("POST", SERVICES, Some(&service("second"))).await.0, 500);
}
