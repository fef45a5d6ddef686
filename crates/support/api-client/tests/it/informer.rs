//! Informer tests: pagination, changes, expired watches and failures.

use std::sync::{Arc, Mutex};

use api_client::Api as KubeApi;
use api_client::ObjectKey;
use api_client::informer::{Change, Informer, Selection};
use k8s_openapi::api::core::v1::ConfigMap;
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::api::{Api, Reply};
use crate::controller::compute_for_a_while;

fn object(name: &str, version: u64) -> Value {
    json!({"metadata": {"name": name, "namespace": "n", "uid": name, "resourceVersion": version.to_string()}})
}

fn list(version: u64, items: &[Value]) -> Reply {
    Reply::Json(200, json!({"metadata": {"resourceVersion": version.to_string()}, "items": items}))
}

fn event(kind: &str, object: Value) -> Value {
    json!({"type": kind, "object": object})
}

fn status(code: u16, reason: &str) -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "code": code, "reason": reason,
           "message": reason})
}

struct World {
    api: Api,
    informer: Informer<ConfigMap>,
    changes: Arc<Mutex<Vec<String>>>,
    _stop: DropGuard,
}

fn world(script: impl IntoIterator<Item = Reply>) -> World {
    let api = Api::of(script);
    let shutdown = CancellationToken::new();
    let informer = Informer::start(
        &TaskTracker::new(),
        shutdown.clone(),
        KubeApi::all(api.client()),
        Selection { labels: Some("a=b".to_owned()), fields: None },
    );
    let changes: Arc<Mutex<Vec<String>>> = Arc::default();
    let log = changes.clone();
    informer.on_change(move |change| log.lock().expect("no handler panicked").push(line(change)));
    World { api, informer, changes, _stop: shutdown.drop_guard() }
}

/// `+a1`, `~a1>2`, `-a2`.
fn line(change: Change<'_, ConfigMap>) -> String {
    let version = |object: Option<&Arc<ConfigMap>>| {
        object.and_then(|object| object.metadata.resource_version.clone()).unwrap_or_default()
    };
    let old = version(change.old);
    let new = version(change.new);
    let name = change.latest().metadata.name.clone().unwrap_or_default();
    match (change.old, change.new) {
        (None, _) => format!("+{name}{new}"),
        (_, None) => format!("-{name}{old}"),
        _ => format!("~{name}{old}>{new}"),
    }
}

impl World {
    fn changes(&self) -> String {
        self.changes.lock().expect("no handler panicked").join(" ")
    }
}

#[tokio::test(start_paused = true)]
async fn pages_become_one_view_and_changes_follow_from_its_version() {
    let first = json!({"metadata": {"resourceVersion": "10", "continue": "next"}, "items": [object("a", 1)]});
    let world = world([
        Reply::Json(200, first),
        list(10, &[object("b", 2)]),
        Reply::Stays(vec![
            event("ADDED", object("c", 11)),
            event("MODIFIED", object("a", 12)),
            event("DELETED", object("b", 13)),
            event(
                "BOOKMARK",
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"resourceVersion": "20"}}),
            ),
        ]),
    ]);
    world.informer.reached(20).await;
    assert_eq!(world.changes(), "+a1 +b2 +c11 ~a1>12 -b2");
    assert_eq!(world.api.requested("continue"), ["-", "next", "-"]);
    assert_eq!(world.api.requested("resourceVersion"), ["-", "-", "10"]);
    assert!(world.api.requested("labelSelector").iter().all(|selector| selector.ends_with("b")));
    assert_eq!(world.informer.in_namespace("n").len(), 2);
    assert!(world.informer.get(&ObjectKey::new("n", "b")).is_none());
}

#[tokio::test(start_paused = true)]
async fn after_a_gap_only_the_difference_is_delivered() {
    for gap in
        [Reply::Ends(vec![event("ERROR", status(410, "Expired"))]), Reply::Json(410, status(410, "Expired"))]
    {
        let world = world([
            list(10, &[object("a", 1), object("b", 2), object("d", 3)]),
            gap,
            list(20, &[object("a", 1), object("c", 15), object("d", 16)]),
            Reply::Stays(Vec::new()),
        ]);
        world.informer.reached(20).await;
        assert_eq!(world.changes(), "+a1 +b2 +d3 +c15 ~d3>16 -b2");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_watch_resumes_and_keeps_the_cache() {
    let world = world([
        list(10, &[object("a", 1)]),
        Reply::Ends(vec![event("ADDED", object("b", 11))]),
        Reply::Json(500, status(500, "InternalError")),
        Reply::Json(429, status(429, "TooManyRequests")),
        Reply::Stays(vec![event("ADDED", object("c", 12))]),
    ]);
    world.informer.reached(11).await;
    assert_eq!(world.informer.len(), 2, "while the server is away the last view stays");
    world.informer.reached(12).await;
    assert_eq!(world.changes(), "+a1 +b11 +c12");
    assert_eq!(world.api.requested("resourceVersion"), ["-", "10", "11", "11", "11"]);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_fails_is_tried_again_and_a_late_handler_sees_all() {
    let world = world([
        Reply::Json(503, status(503, "ServiceUnavailable")),
        list(10, &[object("a", 1), object("b", 2)]),
        Reply::Stays(Vec::new()),
    ]);
    assert!(!world.informer.has_synced());
    world.informer.synced().await;
    let late: Arc<Mutex<Vec<String>>> = Arc::default();
    let log = late.clone();
    world.informer.on_change(move |change| log.lock().expect("no handler panicked").push(line(change)));
    assert_eq!(late.lock().expect("no handler panicked").join(" "), "+a1 +b2");
}

/// An informer that knows `a` and `b`, loses its watch, and is refused the second page of its next list.
async fn after_an_expired_page(then: impl IntoIterator<Item = Reply>) -> World {
    let page = json!({"metadata": {"resourceVersion": "15", "continue": "next"}, "items": [object("a", 14)]});
    let expired = || Reply::Json(410, status(410, "Expired"));
    let script = [list(10, &[object("a", 1), object("b", 2)]), expired(), Reply::Json(200, page), expired()];
    let world = world(script.into_iter().chain(then));
    let reached = tokio::time::timeout(std::time::Duration::from_secs(60), world.informer.reached(21));
    reached.await.expect("the informer goes on");
    world
}

#[tokio::test(start_paused = true)]
async fn a_list_that_expires_is_streamed_and_the_same_watch_goes_on() {
    let end = json!({"resourceVersion": "20", "annotations": {"k8s.io/initial-events-end": "true"}});
    let world = after_an_expired_page([Reply::Stays(vec![
        event("ADDED", object("a", 16)),
        event("BOOKMARK", json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": end})),
        event("ADDED", object("c", 21)),
    ])])
    .await;
    assert_eq!(world.changes(), "+a1 +b2 ~a1>16 -b2 +c21");
    assert_eq!(world.api.requested("sendInitialEvents"), ["-", "-", "-", "-", "true"]);
    assert_eq!(world.api.requested("resourceVersion")[4], "", "it must not be stale");
    assert!(world.api.requested("labelSelector").iter().all(|selector| selector.ends_with("b")));
}

#[tokio::test(start_paused = true)]
async fn a_streamed_list_that_fails_deletes_nothing() {
    let first = || event("ADDED", object("a", 16));
    // Only a server that cannot stream lists is asked for all objects at once.
    for (stream, limit) in [
        (Reply::Ends(vec![first()]), "500"),
        (Reply::Ends(vec![first(), event("ERROR", status(410, "Expired"))]), "500"),
        (Reply::Json(422, status(422, "Invalid")), "-"),
        (Reply::Ends(vec![event("ERROR", status(500, "InternalError"))]), "-"),
    ] {
        let world = after_an_expired_page([stream, list(21, &[object("a", 17), object("b", 2)])]).await;
        assert_eq!(world.changes(), "+a1 +b2 ~a1>17");
        assert_eq!(world.api.requested("limit")[5], limit);
    }
}

#[tokio::test]
async fn a_list_that_takes_long_to_store_lets_other_tasks_run() {
    const OBJECTS: u64 = 20;
    let objects: Vec<Value> = (1..=OBJECTS).map(|number| object(&format!("o{number}"), number)).collect();
    let page = json!({"metadata": {"resourceVersion": "15", "continue": "next"}, "items": []});
    let streamed = vec![
        Reply::Json(200, page),
        Reply::Json(410, status(410, "Expired")),
        Reply::Stays(objects.iter().map(|object| event("ADDED", object.clone())).collect()),
    ];
    for script in [vec![list(30, &objects), Reply::Stays(Vec::new())], streamed] {
        let api = Api::of(script);
        let shutdown = CancellationToken::new();
        let _stop = shutdown.clone().drop_guard();
        let pods = KubeApi::<PartialPod>::all(api.client());
        let informer = Informer::start_packed(&TaskTracker::new(), shutdown, pods, Selection::default());
        let (count, mut stored) = tokio::sync::watch::channel(0);
        informer.on_change(move |_| {
            compute_for_a_while();
            count.send_modify(|count| *count += 1);
        });
        let first_seen = *stored.wait_for(|count| *count > 0).await.expect("an informer");
        assert!(first_seen < OBJECTS, "all objects were stored in one turn");
    }
}

fn undecodable(name: &str, version: u64) -> Value {
    let mut object = object(name, version);
    object["data"] = 7.into();
    object
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_object_blocks_no_other_and_is_not_deleted() {
    let placeholder = |name: &str, version| api_machinery::unreadable::placeholder("n", name, version);
    for bad in [undecodable, placeholder] {
        let world = world([
            list(10, &[object("a", 1), bad("b", 2), object("c", 3), bad("x", 4), bad("y", 5)]),
            Reply::Ends(vec![
                event("MODIFIED", bad("a", 11)),
                event("ADDED", object("d", 12)),
                event("ADDED", json!("not an object")),
            ]),
            list(20, &[bad("a", 11), bad("b", 2), bad("c", 14), object("d", 12), bad("x", 4)]),
            Reply::Stays(vec![event("DELETED", bad("c", 21)), event("MODIFIED", object("b", 22))]),
        ]);
        let reached = tokio::time::timeout(std::time::Duration::from_secs(60), world.informer.reached(22));
        reached.await.expect("the informer goes on");
        assert_eq!(world.changes(), "+a1 +c3 +d12 -c3 +b22");
        assert_eq!(world.informer.unreadable(), [ObjectKey::new("n", "x")].into());
    }
}
