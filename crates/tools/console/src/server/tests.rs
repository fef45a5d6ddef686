//! The console against a mock API server whose pods a hostile user wrote.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use api_client::kubeconfig::Kubeconfig;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::cluster::Sampling;
use crate::cluster::watches::Listing;

/// Only detects a hang.
const TIMEOUT: Duration = Duration::from_secs(120);

fn pod(name: &str, spec: &str) -> String {
    format!(r#"{{"metadata": {{"namespace": "team", "name": "{name}"}}, "spec": {spec}}}"#)
}

/// Serves discovery and pages of these pods.
fn respond_as_api_server(pods: &[String], target: &Location) -> http::Response<kube::client::Body> {
    let body = match target.segments()[..] {
        ["api"] => {
            let pods = json!({"resource": "pods", "responseKind": {"kind": "Pod"}, "scope": "Namespaced", "verbs": ["list"]});
            json!({"items": [{"versions": [{"version": "v1", "resources": [pods]}]}]}).to_string()
        }
        ["api", "v1", "pods"] => {
            let start = target.get("continue").parse().unwrap_or(0);
            let end = pods.len().min(start + target.get("limit").parse::<usize>().expect("a limit"));
            let next = if end < pods.len() { end.to_string() } else { String::new() };
            let rows: Vec<_> = pods[start..end].iter().map(|pod| format!(r#"{{"object": {pod}}}"#)).collect();
            format!(r#"{{"metadata": {{"continue": "{next}"}}, "rows": [{}]}}"#, rows.join(","))
        }
        _ => "{}".to_owned(),
    };
    http::Response::new(body.into_bytes().into())
}

fn start_cluster(pods: Vec<String>) -> Arc<Cluster> {
    start_cluster_with(move |target| respond_as_api_server(&pods, target))
}

fn start_cluster_with(
    respond: impl Fn(&Location) -> http::Response<kube::client::Body> + Send + 'static,
) -> Arc<Cluster> {
    let api_server = tower::service_fn(move |request: Request<kube::client::Body>| {
        let target = Location::parse(&request.uri().to_string());
        std::future::ready(Ok::<_, kube::Error>(respond(&target)))
    });
    let certified = rcgen::generate_simple_self_signed(["mock.invalid".to_owned()]).expect("a certificate");
    let authority = STANDARD.encode(certified.cert.pem());
    let config = json!({
        "current-context": "own", "contexts": [{"name": "own", "context": {"cluster": "mock", "user": "mock"}}],
        "users": [{"name": "mock", "user": {"token": "mock"}}],
        "clusters": [{"name": "mock", "cluster": {"server": "https://mock.invalid", "certificate-authority-data": authority}}],
    });
    let session = api_client::session::Session {
        client: kube::Client::new(api_server, "default"),
        namespace: "default".to_owned(),
        address: "mock".to_owned(),
        config: Kubeconfig::parse(&config.to_string(), Path::new("mock")).expect("a kubeconfig"),
        context: "own".to_owned(),
        contexts: Vec::new(),
        cluster_flags: Vec::new(),
    };
    Cluster::start(session, Sampling::Always, false, CancellationToken::new()).expect("a cluster")
}

async fn list_pods(cluster: &Cluster) -> Listing {
    let mut changes = cluster.background.subscribe();
    loop {
        let listing = cluster.list("pods", "");
        if listing.problem != Some(api::Unavailable::Loading) {
            return listing;
        }
        tokio::time::timeout(TIMEOUT, changes.changed()).await.expect("a change").expect("the cluster runs");
    }
}

#[tokio::test]
async fn large_and_undecodable_pods_do_not_hide_the_others() {
    let large = json!({"nodeName": "node", "hostname": "x".repeat(1 << 20)}).to_string();
    let mut pods: Vec<String> = (0..20).map(|number| pod(&format!("large-{number}"), &large)).collect();
    pods.push(pod("nested", &format!("{}{}", "[".repeat(500), "]".repeat(500))));
    pods.push(pod("plain", "{}"));
    let cluster = start_cluster(pods);

    let listing = list_pods(&cluster).await;
    assert_eq!((&listing.problem, listing.entries.len()), (&None, 22));

    let location = Location::parse("/resources/pods");
    let html = pages::render(&View::new(&cluster, &location)).body.0;
    assert!(html.contains(">plain</a>") && html.contains(">nested</a>"), "{html}");
    assert_eq!(html.matches("title=\"Unreadable").count(), 1, "{html}");
}

#[tokio::test]
async fn a_panic_or_endless_work_costs_only_its_own_place() {
    let listing = list_pods(&start_cluster(vec![pod("web", &json!("x".repeat(1 << 20)).to_string())])).await;
    let endless = || loop {
        assert_ne!(listing.entries[0].object(), Value::Null);
    };

    assert!(crate::widgets::contained(&endless).0.contains("too large"));
    assert!(crate::widgets::contained(&|| panic!("on purpose")).0.contains("a bug"));
}

#[tokio::test]
async fn a_page_is_live_only_once_the_store_is_known_to_work() {
    let render = |cluster: &Arc<Cluster>| {
        pages::render(&View::new(cluster, &Location::parse("/resources/pods"))).body.0
    };

    for (report, is_down) in [
        ("[+]ping ok\n[-]etcd failed: etcdserver: no leader\n", true),
        ("[+]etcd ok\n[-]kms-providers failed: reason withheld\n", false),
    ] {
        let cluster = start_cluster_with(move |target| match target.segments()[..] {
            ["healthz"] => http::Response::new(report.as_bytes().to_vec().into()),
            _ => respond_as_api_server(&[], target),
        });
        let mut changes = cluster.background.subscribe();
        let html = render(&cluster);
        assert!(html.contains("Connecting") && !html.contains("Live"), "{html}");

        while cluster.health().is_err() {
            tokio::time::timeout(TIMEOUT, changes.changed())
                .await
                .expect("a change")
                .expect("the cluster runs");
        }
        let html = render(&cluster);
        assert_eq!(
            html.contains("role=\"alert\"") && html.contains("the last known state"),
            is_down,
            "{html}"
        );
        assert_eq!((html.contains("Last known"), html.contains("Live")), (is_down, !is_down), "{html}");
    }
}

/// Sends a request with the key, after `idle` connections that send nothing.
async fn send_request(idle: usize, target: &str, body: &Value) -> String {
    let listener = transport::reservation::bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let contexts = Contexts::new(start_cluster(Vec::new()), None, CancellationToken::new());
    let body = body.to_string();
    let request = format!(
        "{target} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer key\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );

    // Paused time stands still while blocking work runs, so no connection of the console times out.
    let client = small_code::spawn_blocking(move || {
        let connect = || TcpStream::connect(address).expect("a connection");
        let _idle: Vec<TcpStream> = (0..idle).map(|_| connect()).collect();
        let mut stream = connect();
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.write_all(request.as_bytes()).expect("the request is sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        response
    });
    tokio::select! {
        response = client => response.expect("the client ends"),
        () = serve(listener, Guard::new(address.port(), "key"), contexts) => unreachable!("it never returns"),
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connections_without_the_key_keep_no_request_waiting() {
    let response = send_request(MAX_CONNECTIONS + 1, "GET /data/session?id=none", &Value::Null).await;
    assert!(response.ends_with("no such session."), "{response}");
}

#[tokio::test(start_paused = true)]
async fn a_confined_console_refuses_another_context_on_every_route() {
    let form =
        json!({"action": "Delete", "resource": "pods", "namespace": "a", "name": "b", "context": "other"});
    for target in [
        "GET /data/page?url=%2F%3Fcontext%3Dother",
        "GET /data/page?context=other",
        "GET /data/fields?context=other",
        "GET /data/log?context=other",
        "GET /data/logs?context=other",
        "GET /data/session?context=other",
        "POST /data/action",
        "POST /data/forecast",
    ] {
        let response = send_request(0, target, &form).await;
        assert!(response.contains("--context confines this console"), "{target}: {response}");
    }
}

/// A cluster with these core objects, each of which has the `history` in that field. A write returns the object.
async fn start_cluster_of(objects: Vec<Value>) -> Arc<Cluster> {
    let plural = |object: &Value| object["kind"].as_str().expect("a kind").to_lowercase() + "s";
    let cluster = start_cluster_with(move |target| {
        let body = match target.segments()[..] {
            ["api"] => {
                let resources = Vec::from_iter(objects.iter().map(|object| {
                    json!({
                        "resource": plural(object), "responseKind": {"kind": object["kind"]}, "scope": "Namespaced",
                        "verbs": ["list", "patch", "delete", "create"],
                    })
                }));
                json!({"items": [{"versions": [{"version": "v1", "resources": resources}]}]})
            }
            [.., name] => match objects.iter().find(|object| object["metadata"]["name"] == name) {
                Some(object) if target.get("history").is_empty() => object.clone(),
                Some(object) => json!({"kind": "History", "items": object["history"]}),
                None => json!({}),
            },
            [] => json!({}),
        };
        http::Response::new(body.to_string().into_bytes().into())
    });

    let mut changes = cluster.background.subscribe();
    while cluster.catalog().is_err() {
        tokio::time::timeout(TIMEOUT, changes.changed()).await.expect("a change").expect("the cluster runs");
    }
    cluster
}

async fn open_dialog(cluster: &Cluster, mut form: Value) -> String {
    form["namespace"] = "team".into();
    let reply = crate::actions::submit(cluster, serde_json::from_value(form).expect("a form")).await;
    reply["dialog"].as_str().expect("a dialog").to_owned()
}

#[tokio::test]
async fn helms_record_is_not_reverted_and_its_deletion_has_a_warning() {
    let record = |status: &str| {
        let labels = json!({"owner": "helm", "version": "2", "status": status});
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "record", "labels": labels}})
    };
    let mut current = record("deployed");
    current["history"] = json!([{
        "revision": 7, "time": "2026-01-01T00:00:00Z", "user": "ann", "manager": "Helm",
        "before": record("pending-upgrade"), "after": current,
    }]);
    let cluster = start_cluster_of(vec![current]).await;
    let form =
        |action: &str| json!({"action": action, "resource": "secrets", "name": "record", "input": "7"});

    let revert = open_dialog(&cluster, form("Revert")).await;
    assert!(revert.contains("helm rollback") && revert.contains("--change=7 --force"), "{revert}");
    assert!(!revert.contains("Confirm"), "{revert}");

    let deletion = open_dialog(&cluster, form("Delete")).await;
    assert!(deletion.contains("helm uninstall") && deletion.contains("Confirm"), "{deletion}");
}

#[tokio::test]
async fn a_deletion_says_what_is_lost_with_each_object() {
    let object = |kind: &str, name: &str, spec: Value| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let cluster = start_cluster_of(vec![
        object("PersistentVolumeClaim", "kept", json!({"volumeName": "a"})),
        object("PersistentVolumeClaim", "lost", json!({"volumeName": "b"})),
        object("PersistentVolume", "a", json!({"persistentVolumeReclaimPolicy": "Retain"})),
        object("PersistentVolume", "b", json!({"persistentVolumeReclaimPolicy": "Delete"})),
        object("Pod", "bare", json!({"volumes": [{"emptyDir": {}}]})),
    ])
    .await;

    let selection = ["kept", "lost"].map(|name| json!({"namespace": "team", "name": name}));
    let form =
        json!({"action": "Delete", "resource": "persistentvolumeclaims", "name": "", "selection": selection});
    let pvcs = open_dialog(&cluster, form).await;
    assert!(pvcs.contains("volume a is retained") && pvcs.contains("lost for good"), "{pvcs}");

    let pod = open_dialog(&cluster, json!({"action": "Delete", "resource": "pods", "name": "bare"})).await;
    assert!(pod.contains("will not come back") && pod.contains("emptyDir"), "{pod}");
}

#[tokio::test]
async fn a_local_volume_shows_its_state_in_the_list_and_on_its_page() {
    let hours_ago =
        |hours| api_machinery::clock::Clock::system().now() - jiff::SignedDuration::from_hours(hours);
    let status = json!({
        "node": "node-2", "usedBytes": 3_u64 << 30, "protection": "Scheduled",
        "backups": [{"id": "0a1b2c3d", "time": hours_ago(30), "bytes": 1}, {"id": "4e5f", "time": hours_ago(12), "bytes": 1, "damaged": true}],
        "health": {
            "damage": {"time": hours_ago(10), "message": "a pack is missing"}, "leftOut": ["<b id=mount>"],
            "maintenanceFailure": {"time": hours_ago(8), "message": "the index is locked"},
        },
        "backupFailure": {"time": hours_ago(9), "message": "<b id=injected> is unreadable"},
        "activity": {"request": "1", "action": "Move", "step": "copying the last changes", "holdsPods": true},
    });
    let annotations = json!({pod_rules::volume_status::STATUS: status.to_string()});
    let claim = json!({"metadata": {"namespace": "team", "name": "db", "annotations": annotations}});

    let row = json!({"object": claim});
    let cluster = start_cluster_with(move |target| {
        let body = match target.segments()[..] {
            ["api"] => {
                let kind = json!({"kind": "PersistentVolumeClaim"});
                let claims = json!({"resource": "persistentvolumeclaims", "responseKind": kind, "scope": "Namespaced", "verbs": ["list"]});
                json!({"items": [{"versions": [{"version": "v1", "resources": [claims]}]}]})
            }
            [.., "persistentvolumeclaims"] => json!({"metadata": {}, "rows": [row]}),
            [.., "db"] => claim.clone(),
            _ => json!({}),
        };
        http::Response::new(body.to_string().into_bytes().into())
    });

    let list = render_with(&cluster, "/resources/persistentvolumeclaims", "node-2").await;
    for expected in ["3.0 GiB", "30h ago", "Damaged", "Moving"] {
        assert!(list.contains(expected), "{expected}: {list}");
    }

    let page = render_with(&cluster, "/resources/persistentvolumeclaims/team/db", "node-2").await;
    for expected in
        ["3.0 GiB", "0a1b2c3d", "9h ago", "is unreadable", "copying the last changes", "Its pods wait"]
    {
        assert!(page.contains(expected), "{expected}: {page}");
    }
    for expected in [
        "The latest backup cannot be restored",
        "a pack is missing",
        "the index is locked",
        "Mounts left out",
    ] {
        assert!(page.contains(expected), "{expected}: {page}");
    }
    assert!(!page.contains("<b id"), "{page}");
}

#[tokio::test]
async fn the_timeline_names_a_server_whose_changes_it_lacks() {
    let cluster = start_cluster_with(|target| {
        if target.get("history").is_empty() {
            return respond_as_api_server(&[pod("web", "{}"), pod("db", "{}")], target);
        }
        let missing = json!([{"server": "two", "reason": "it does not respond"}]);
        let history =
            json!({"kind": "History", "items": [], "complete": true, "shared": true, "missing": missing});
        http::Response::new(history.to_string().into_bytes().into())
    });

    let page = render_with(&cluster, "/timeline?kind=pods", "it does not respond").await;
    assert_eq!(page.matches("Changes are missing that were made through server two").count(), 1, "{page}");
}

/// Renders a page until it has loaded this text.
async fn render_with(cluster: &Arc<Cluster>, path: &str, text: &str) -> String {
    let mut changes = cluster.background.subscribe();
    loop {
        let html = pages::render(&View::new(cluster, &Location::parse(path))).body.0;
        if html.contains(text) {
            return html;
        }
        tokio::time::timeout(TIMEOUT, changes.changed()).await.expect(&html).expect("the cluster runs");
    }
}
