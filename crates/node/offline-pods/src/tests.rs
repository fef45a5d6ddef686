//! The layer between a mock server and a real directory.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api_client::options::BaseContext;
use api_machinery::entropy::Entropy;
use http::{Request, Response};
use offload::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::files::Directory;
use crate::keys::{OWN_PODS, SLICES};
use crate::recording::{WatchRecorder, record_page};
use crate::state::Shared;
use crate::{Clients, endpoints, start_in_boot};

const PODS: &str = "/api/v1/pods?fieldSelector=spec.nodeName%3Dshop";
const SECRET: &str = "/api/v1/namespaces/default/secrets?fieldSelector=metadata.name%3Dpin";
const CLAIM: &str = "/api/v1/namespaces/default/persistentvolumeclaims/data";
const VOLUME: &str = "/api/v1/persistentvolumes/disk";
const STATUS: &str = "/api/v1/namespaces/default/pods/till/status";
const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies";

fn pod(name: &str) -> Value {
    json!({
        "metadata": {"namespace": "default", "name": name, "uid": name, "resourceVersion": "5", "labels": {"app": name}},
        "spec": {"containers": [{"name": "main", "ports": [{"name": "web", "containerPort": 8080, "protocol": "TCP"}]}], "volumes": [
            {"name": "pin", "secret": {"secretName": "pin"}}, {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
        ]},
        "status": {
            "phase": "Running", "podIP": "10.42.0.2", "podIPs": [{"ip": "10.42.0.2"}], "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "main", "containerID": "a", "image": "", "imageID": "", "ready": true, "restartCount": 0}],
        },
    })
}

fn list(items: &[Value]) -> Value {
    json!({"metadata": {"resourceVersion": "9"}, "items": items})
}

/// The responses of a server by path. Without one for a path, it is unavailable.
type Server = Arc<Mutex<Vec<(&'static str, u16, Value)>>>;

fn server(volume: &Value) -> Server {
    let secret = json!({"metadata": {"namespace": "default", "name": "pin"}, "data": {"pin": "c2VzYW1l"}});
    let mut unstarted = pod("unstarted");
    unstarted["status"] = json!({"phase": "Pending"});
    Arc::new(Mutex::new(vec![
        ("/api/v1/pods", 200, list(&[pod("till"), unstarted])),
        ("/api/v1/namespaces/default/secrets", 200, list(&[secret])),
        (POLICIES, 200, list(&[])),
        (CLAIM, 200, json!({"metadata": {"name": "data"}, "spec": {"volumeName": "disk"}})),
        (VOLUME, 200, json!({"metadata": {"name": "disk"}, "spec": volume})),
    ]))
}

fn local_server() -> Server {
    server(&json!({"local": {"path": "/data"}}))
}

struct Agent {
    base: BaseContext,
    clients: Clients,
}

impl Agent {
    fn start(data_dir: &Path, server: &Server, boot: &str) -> Self {
        let server = server.clone();
        let respond = move |request: Request<kube::client::Body>| {
            let found = server.lock().iter().find(|(path, ..)| *path == request.uri().path()).cloned();
            let (_, status, body) = found.unwrap_or(("", 502, Value::Null));
            let response = Response::builder()
                .status(status)
                .body(kube::client::Body::from(body.to_string().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response.expect("a response")))
        };
        let client = kube::Client::new(tower::service_fn(respond), "default");

        let base = BaseContext::new(&CancellationToken::new());
        let clients = start_in_boot(&base.context(client.clone()), client, "shop", data_dir, boot.to_owned());
        Self { base, clients }
    }

    /// Runs with a server until everything is saved.
    async fn record(data_dir: &Path, server: &Server) -> Self {
        let agent = Self::start(data_dir, server, "first");
        for path in [PODS, SECRET, POLICIES] {
            agent.list(path).await.expect("listed");
        }
        sleep(Duration::from_secs(5)).await;
        agent
    }

    async fn send(&self, request: http::request::Builder, body: &Value) -> Option<Value> {
        let request = request.body(body.to_string().into_bytes()).expect("a request");
        serde_json::from_str(&self.clients.kubelet.request_text(request).await.ok()?).ok()
    }

    async fn list(&self, path: &str) -> Option<Vec<Value>> {
        let request = Request::get(path).header(api_machinery::unreadable::HEADER, "true");
        self.send(request, &Value::Null).await?["items"].as_array().cloned()
    }

    async fn patch(&self, status: Value) -> Option<Value> {
        self.send(
            Request::patch(STATUS),
            &json!({"metadata": {"uid": "till", "resourceVersion": "0"}, "status": status}),
        )
        .await
    }

    /// Like `patch`, once the kubelet has read the pod from a server.
    async fn patch_from_server(&self, status: Value) -> Option<Value> {
        self.send(Request::patch(STATUS), &json!({"metadata": {"uid": "till"}, "status": status})).await
    }

    async fn stop(self) {
        self.base.shutdown.cancel();
        self.base.tasks.close();
        self.base.tasks.wait().await;
    }
}

fn saved_keys(data_dir: &Path) -> Vec<String> {
    let records = Directory::new(data_dir, "shop", Entropy::seeded(1)).load().expect("readable");
    records.into_iter().map(|record| record.key).collect()
}

#[tokio::test(start_paused = true)]
async fn only_pods_that_ran_return_and_their_reports_never_reach_a_server() {
    let directory = tempfile::tempdir().expect("a directory");
    Agent::record(directory.path(), &local_server()).await.stop().await;

    let link = Server::default();
    let agent = Agent::start(directory.path(), &link, "second");
    let pods = agent.list(PODS).await.expect("saved");
    assert_eq!(Vec::from_iter(pods.iter().map(|pod| &pod["metadata"]["name"])), ["till"]);
    assert_eq!(agent.list(SECRET).await.expect("saved")[0]["data"]["pin"], "c2VzYW1l");
    assert!(agent.send(Request::get(VOLUME), &Value::Null).await.is_some());
    assert_eq!(agent.list("/api/v1/services").await, None, "what is unknown is not empty");

    // The address from before the boot belongs to no pod.
    assert_eq!(agent.list("/api/v1/pods").await.expect("derived")[0]["status"], json!({}));
    let moved = json!({"podIP": "10.42.0.7", "podIPs": [{"ip": "10.42.0.7"}, {"$patch": "delete", "ip": "10.42.0.2"}]});
    agent.patch(moved.clone()).await.expect("accepted");
    assert_eq!(
        agent.list("/api/v1/pods").await.expect("derived")[0]["status"]["podIPs"],
        json!([{"ip": "10.42.0.7"}])
    );

    *link.lock() = vec![("/api/v1/pods", 200, list(&[])), (STATUS, 200, pod("till"))];
    sleep(Duration::from_secs(2)).await;
    assert_eq!(agent.patch(moved).await, None);
    assert_eq!(agent.list(PODS).await, Some(Vec::new()));
    agent.stop().await;
    assert_eq!(saved_keys(directory.path()).len(), 2, "only the empty lists of pods and policies");
}

#[tokio::test(start_paused = true)]
async fn a_link_that_is_up_only_until_the_pods_are_listed_leaves_none_waiting() {
    let directory = tempfile::tempdir().expect("a directory");
    Agent::record(directory.path(), &local_server()).await.stop().await;

    let link = local_server();
    let agent = Agent::start(directory.path(), &link, "second");
    agent.list(PODS).await.expect("listed");
    sleep(Duration::from_secs(20)).await;

    // The server gets the new address, and the link drops before it learns that the pod is ready there.
    let mut moved = pod("till");
    moved["metadata"]["resourceVersion"] = "10".into();
    moved["status"]["podIP"] = "10.42.0.7".into();
    moved["status"]["conditions"][0]["status"] = "False".into();
    *link.lock() = vec![(STATUS, 200, moved)];
    agent.patch_from_server(json!({"podIP": "10.42.0.7"})).await.expect("accepted");
    link.lock().clear();
    sleep(Duration::from_mins(1)).await;

    assert_eq!(agent.list(SECRET).await.expect("saved").len(), 1);
    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    assert_eq!(agent.patch_from_server(ready.clone()).await, None, "it is still due to the server");
    let status = &agent.list("/api/v1/pods").await.expect("derived")[0]["status"];
    assert_eq!((&status["podIP"], &status["conditions"]), (&json!("10.42.0.7"), &ready["conditions"]));
}

#[tokio::test(start_paused = true)]
async fn the_network_follows_a_server_only_once_that_has_the_new_addresses() {
    let directory = tempfile::tempdir().expect("a directory");
    Agent::record(directory.path(), &local_server()).await.stop().await;

    let link = Server::default();
    let agent = Agent::start(directory.path(), &link, "second");
    agent.patch(json!({"podIP": "10.42.0.7"})).await.expect("accepted");
    let read_pod = async || {
        let request = Request::get("/api/v1/pods").header(api_machinery::unreadable::HEADER, "true");
        let text = agent.clients.network.request_text(request.body(Vec::new()).expect("a request")).await;
        crate::state::parse(&text.expect("listed"))["items"][0].take()
    };

    *link.lock() = vec![("/api/v1/pods", 200, list(&[pod("till")]))];
    sleep(Duration::from_secs(2)).await;
    agent.list(PODS).await.expect("listed");
    sleep(Duration::from_secs(5)).await;
    assert_eq!(read_pod().await["status"]["podIP"], "10.42.0.7");

    let mut moved = pod("till");
    moved["status"]["podIP"] = "10.42.0.7".into();
    *link.lock() = vec![("/api/v1/pods", 200, list(&[moved.clone()]))];
    agent.list(PODS).await.expect("listed");
    sleep(Duration::from_secs(3)).await;
    assert_eq!(read_pod().await, moved);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_settled_leaves_an_outage_to_its_components() {
    for (boot, wait) in [("first", Duration::from_secs(30)), ("second", Duration::from_mins(6))] {
        let directory = tempfile::tempdir().expect("a directory");
        Agent::record(directory.path(), &local_server()).await.stop().await;

        let link = local_server();
        let agent = Agent::start(directory.path(), &link, boot);
        agent.list(PODS).await.expect("listed");
        sleep(wait).await;

        link.lock().clear();
        sleep(Duration::from_mins(1)).await;
        assert_eq!(agent.list(PODS).await, None, "{boot}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_other_nodes_can_use_is_not_served() {
    let directory = tempfile::tempdir().expect("a directory");
    Agent::record(directory.path(), &server(&json!({"csi": {"driver": "d"}}))).await.stop().await;

    let agent = Agent::start(directory.path(), &Server::default(), "second");
    assert!(agent.send(Request::get(CLAIM), &Value::Null).await.is_some());
    assert_eq!(agent.send(Request::get(VOLUME), &Value::Null).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_pod_and_its_secret_leave_the_disk_before_its_end_is_reported() {
    let directory = tempfile::tempdir().expect("a directory");
    let agent = Agent::record(directory.path(), &local_server()).await;
    assert_eq!(saved_keys(directory.path()).len(), 5);

    agent.patch(json!({"phase": "Succeeded"})).await;
    assert_eq!(saved_keys(directory.path()).len(), 2);
    assert_eq!(Agent::start(directory.path(), &Server::default(), "second").list(PODS).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_revoked_node_erases_its_pods_and_runs_none() {
    let directory = tempfile::tempdir().expect("a directory");
    Agent::record(directory.path(), &local_server()).await.stop().await;

    let refusal = json!({"code": 401, "details": {"causes": [{"reason": pki::access::REVOKED_CAUSE}]}});
    let agent =
        Agent::start(directory.path(), &Arc::new(Mutex::new(vec![("/api/v1/pods", 401, refusal)])), "second");
    sleep(Duration::from_mins(1)).await;
    assert_eq!(agent.list(SECRET).await, None);
    assert_eq!(saved_keys(directory.path()), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn no_pod_stays_saved_while_a_policy_cannot_be_written() {
    let directory = tempfile::tempdir().expect("a directory");
    let link = local_server();
    let agent = Agent::record(directory.path(), &link).await;

    // Directories take the names of all temporary files.
    let saved = directory.path().join("agent/offline-pods");
    let names = std::fs::read_dir(&saved).expect("saved").map(|file| file.expect("a file").file_name());
    let obstacles = Vec::from_iter(
        names.filter(|name| name != OWN_PODS).map(|name| saved.join(format!(".{}.new", name.display()))),
    );
    obstacles.iter().for_each(|path| std::fs::create_dir(path).expect("created"));

    link.lock().insert(0, (POLICIES, 200, list(&[json!({"metadata": {"name": "deny"}})])));
    agent.list(POLICIES).await.expect("listed");
    sleep(Duration::from_secs(30)).await;
    assert!(std::fs::metadata(saved.join(OWN_PODS)).is_err());

    obstacles.iter().for_each(|path| std::fs::remove_dir(path).expect("removed"));
    sleep(Duration::from_secs(30)).await;
    assert_eq!(saved_keys(directory.path()).len(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_keeps_changing_is_written_at_a_limited_rate() {
    let directory = tempfile::tempdir().expect("a directory");
    let link = Server::default();
    let agent = Agent::start(directory.path(), &link, "first");

    let mut versions = std::collections::BTreeSet::new();
    let read_saved =
        || Directory::new(directory.path(), "shop", Entropy::seeded(1)).load().expect("readable").pop();
    for count in 0..60 {
        let service =
            json!({"metadata": {"name": count.to_string(), "annotations": {"a": "x".repeat(100 << 10)}}});
        *link.lock() = vec![("/api/v1/services", 200, list(&[service]))];
        agent.list("/api/v1/services").await.expect("listed");
        sleep(Duration::from_secs(1)).await;
        versions.extend(read_saved().expect("saved").objects.into_keys());
    }
    assert!((6..=8).contains(&versions.len()), "{versions:?}");

    sleep(Duration::from_mins(3)).await;
    assert!(read_saved().expect("saved").objects.contains_key("/59"));
}

#[test]
fn format_1_is_read_and_a_torn_or_foreign_file_is_removed() {
    let fixture =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/e2e/fixtures/node-state/offline-pods");
    let load = |node, damage: &dyn Fn(&mut Vec<u8>)| {
        let directory = tempfile::tempdir().expect("a directory");
        let saved = directory.path().join("agent/offline-pods");
        std::fs::create_dir_all(&saved).expect("created");
        std::fs::copy(fixture.join("key"), saved.join("key")).expect("copied");
        let mut bytes = std::fs::read(fixture.join("pods")).expect("a fixture");
        damage(&mut bytes);
        std::fs::write(saved.join("pods"), bytes).expect("written");

        let records = Directory::new(directory.path(), node, Entropy::seeded(1)).load().expect("readable");
        assert_eq!(std::fs::metadata(saved.join("pods")).is_ok(), !records.is_empty());
        records
    };

    let (shared, _) = Shared::new("shop", "first".to_owned(), load("shop", &|_| {}));
    assert!(!shared.has_rebooted);
    assert_eq!(Vec::from_iter(shared.state.lock().resumed_pods().into_keys()), ["default/till"]);

    assert_eq!(load("other", &|_| {}), []);
    assert_eq!(load("shop", &|bytes| bytes.truncate(60)), []);
    assert_eq!(load("shop", &|bytes| bytes[60] ^= 1), []);
    assert_eq!(load("shop", &Vec::clear), []);
}

#[test]
fn two_watches_of_one_list_neither_skip_nor_repeat_a_change() {
    let shared = Arc::new(Shared::new("shop", String::new(), Vec::new()).0);
    let object = |name: &str, version: &str| json!({"metadata": {"name": name, "resourceVersion": version}});
    let event =
        |kind: &str, name, version| format!("{}\n", json!({"type": kind, "object": object(name, version)}));
    let names = || Vec::from_iter(shared.state.lock().entries[SLICES].objects.keys().cloned());

    record_page(&shared, SLICES, "", json!({"metadata": {"continue": "next"}, "items": [object("a", "1")]}));
    record_page(&shared, SLICES, "next", list(&[object("b", "2")]));
    let watch_from = |version| WatchRecorder::new(shared.clone(), SLICES.to_owned(), version, false);
    let (mut first, mut lagging, mut ahead) = (watch_from("9"), watch_from("9"), watch_from("11"));

    ahead.receive(event("ADDED", "d", "12").as_bytes());
    assert_eq!(names(), ["/a", "/b"]);
    for part in (event("ADDED", "c", "10") + &event("DELETED", "c", "11") + &event("ADDED", "d", "12"))
        .as_bytes()
        .chunks(7)
    {
        first.receive(part);
    }
    lagging.receive(event("ADDED", "c", "10").as_bytes());
    record_page(&shared, SLICES, "", list(&[]));
    assert_eq!(names(), ["/a", "/b", "/d"]);
}

#[test]
fn a_service_leads_to_ready_pods_here_or_else_to_other_nodes() {
    let service = json!({
        "metadata": {"namespace": "default", "name": "till"},
        "spec": {"selector": {"app": "till"}, "ipFamilies": ["IPv4", "IPv6"], "ports": [{"port": 80, "targetPort": "web", "protocol": "TCP"}]},
    });
    let saved = json!({
        "metadata": {"namespace": "default", "labels": {
            "kubernetes.io/service-name": "till", "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
        }},
        "endpoints": [{"addresses": ["10.42.0.9"], "nodeName": "shop"}, {"addresses": ["10.42.1.9"], "nodeName": "other"}],
    });
    let slices_with = |till: Value| {
        endpoints::slices("shop", std::slice::from_ref(&service), &[till, pod("stock")], vec![saved.clone()])
    };

    let [old, ipv4, ipv6] = &slices_with(pod("till"))[..] else { panic!("not three slices") };
    assert_eq!((&old["endpoints"], &ipv6["endpoints"]), (&json!([]), &json!([])));
    assert_eq!(ipv4["endpoints"][0]["addresses"], json!(["10.42.0.2"]));
    assert_eq!(ipv4["ports"][0]["port"], 8080);

    let mut unready = pod("till");
    unready["status"]["conditions"][0]["status"] = "False".into();
    let slices = slices_with(unready);
    assert_eq!(slices[0]["endpoints"], json!([{"addresses": ["10.42.1.9"], "nodeName": "other"}]));
    assert_eq!(slices[1]["endpoints"][0]["conditions"]["ready"], false);
}
