//! API Priority and Fairness: the default configuration, custom levels, and clients that stall.

use std::time::Duration;

use apiserver::types::{Body, BoxError, UserInfo};
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{FutureExt, StreamExt};
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Cluster, admin, user};
use crate::fixture::{read, request};

const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
/// On virtual time, a sleep ends only after every task has run.
const SETTLE: Duration = Duration::from_millis(10);

impl Cluster {
    async fn open(&self, user: &UserInfo, path: &str) -> Response<Body> {
        self.server.call(user.clone(), request("GET", path, None).map(Into::into)).await
    }

    async fn stored(&self, path: &str) -> Value {
        self.must(&admin(), "GET", path, None).await
    }

    /// The rows of a debug table that belong to a level.
    async fn dump(&self, table: &str, level: &str) -> Vec<String> {
        let text = self.stored(&format!("/debug/api_priority_and_fairness/{table}")).await;
        let rows = text.as_str().expect("text").lines().map(|line| line.replace(' ', ""));
        rows.filter_map(|row| row.strip_prefix(&format!("{level},")).map(str::to_owned)).collect()
    }

    /// Sends `ann` and `bob` to the level `narrow`, which is created if it has a `limitResponse`. It has one seat.
    async fn narrow(&self, response: Option<Value>) -> Value {
        if let Some(response) = response {
            let limited =
                json!({"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": response});
            let level =
                json!({"metadata": {"name": "narrow"}, "spec": {"type": "Limited", "limited": limited}});
            self.must(&admin(), "POST", LEVELS, Some(&level)).await;
        }
        let subjects = ["ann", "bob"].map(|name| json!({"kind": "User", "user": {"name": name}}));
        let all = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"]});
        let schema = json!({"metadata": {"name": "narrow"}, "spec": {
            "priorityLevelConfiguration": {"name": "narrow"}, "distinguisherMethod": {"type": "ByUser"},
            "rules": [{"subjects": subjects, "resourceRules": [all]}],
        }});
        let (code, body) = self.send(&admin(), "POST", SCHEMAS, Some(&schema)).await;
        assert!(matches!(code, 201 | 409), "{body}");
        sleep(SETTLE).await;
        self.stored(&format!("{SCHEMAS}/narrow")).await
    }

    /// Lets `ann` and `bob` use ConfigMaps, of which there are enough for a streamed list.
    async fn fill(&self) {
        self.grant("ann", "cluster-admin").await;
        self.grant("bob", "cluster-admin").await;
        for number in 0..4 {
            let map = json!({"metadata": {"name": format!("m{number}")}, "data": {"a": "x".repeat(100_000)}});
            self.must(&admin(), "POST", MAPS, Some(&map)).await;
        }
    }
}

fn uids(response: &Response<Body>) -> [Value; 2] {
    ["x-kubernetes-pf-flowschema-uid", "x-kubernetes-pf-prioritylevel-uid"]
        .map(|name| response.headers()[name].to_str().expect("text").into())
}

#[tokio::test(start_paused = true)]
async fn the_defaults_are_restored_unless_a_user_takes_control() {
    let cluster = Cluster::new().await;
    let schemas = cluster.stored(SCHEMAS).await["items"].as_array().cloned().expect("items");
    assert_eq!(schemas.len(), 11);
    assert!(
        schemas.iter().all(|schema| schema["status"]["conditions"][0]["reason"] == "Found"),
        "{schemas:?}"
    );
    for (name, maintained) in [("system", "true"), ("node-high", "false")] {
        let mut level = cluster.stored(&format!("{LEVELS}/{name}")).await;
        level["metadata"]["annotations"][AUTO_UPDATE] = maintained.into();
        level["spec"]["limited"]["nominalConcurrencyShares"] = 7.into();
        cluster.must(&admin(), "PUT", &format!("{LEVELS}/{name}"), Some(&level)).await;
    }
    let obsolete = json!({
        "metadata": {"name": "obsolete", "annotations": {AUTO_UPDATE: "true"}},
        "spec": {"priorityLevelConfiguration": {"name": "system"}},
    });
    cluster.must(&admin(), "POST", SCHEMAS, Some(&obsolete)).await;
    cluster.must(&admin(), "DELETE", &format!("{SCHEMAS}/exempt"), None).await;
    sleep(Duration::from_secs(60)).await;
    for (name, shares) in [("system", 30), ("node-high", 7)] {
        let level = cluster.stored(&format!("{LEVELS}/{name}")).await;
        assert_eq!(level["spec"]["limited"]["nominalConcurrencyShares"], shares, "{name}");
    }
    let restored = cluster.stored(SCHEMAS).await["items"].clone();
    let names =
        |items: &[Value]| items.iter().map(|item| item["metadata"]["name"].clone()).collect::<Vec<_>>();
    assert_eq!(names(restored.as_array().expect("items")), names(&schemas));
    sleep(Duration::from_secs(120)).await;
    assert_eq!(cluster.stored(SCHEMAS).await["items"], restored, "nothing more is written");
}

#[tokio::test(start_paused = true)]
async fn a_flow_schema_takes_effect_once_its_level_exists() {
    let cluster = Cluster::new().await;
    let uid = async |path: String| cluster.stored(&path).await["metadata"]["uid"].clone();
    let of =
        async |name: &str| [uid(format!("{SCHEMAS}/{name}")).await, uid(format!("{LEVELS}/{name}")).await];
    let dangling = cluster.narrow(None).await;
    assert_eq!(dangling["status"]["conditions"][0]["status"], "True");
    let forbidden = cluster.open(&user("ann"), MAPS).await;
    assert_eq!((forbidden.status().as_u16(), uids(&forbidden)), (403, of("global-default").await));
    let found = cluster.narrow(Some(json!({"type": "Reject"}))).await;
    assert_eq!(found["status"]["conditions"][0]["status"], "False");
    assert_eq!(uids(&cluster.open(&user("ann"), MAPS).await), of("narrow").await);
    assert_eq!(uids(&cluster.open(&admin(), MAPS).await), of("exempt").await);
    assert_eq!(cluster.dump("dump_priority_levels", "narrow").await, ["0,true,false,0,0,1,0,0,0"]);
    cluster.refused(&user("ann"), 403, "GET", "/debug/api_priority_and_fairness/dump_queues", None).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_level_rejects_and_a_slow_reader_loses_its_seat() {
    let cluster = Cluster::new().await;
    cluster.fill().await;
    cluster.narrow(Some(json!({"type": "Reject"}))).await;
    let unread = cluster.open(&user("ann"), MAPS).await;
    let rejected = cluster.open(&user("bob"), &format!("{MAPS}/m0")).await;
    assert_eq!((rejected.status().as_u16(), uids(&rejected)), (429, uids(&unread)));
    assert_eq!(rejected.headers()["retry-after"], "1");
    sleep(Duration::from_secs(1)).await;
    cluster.must(&user("bob"), "GET", &format!("{MAPS}/m0"), None).await;
    assert_eq!(read(unread).await.1["items"].as_array().map(Vec::len), Some(4));
}

#[tokio::test(start_paused = true)]
async fn a_flood_fills_its_own_queues_and_another_user_overtakes_it() {
    let cluster = Cluster::new().await;
    cluster.fill().await;
    let queuing = json!({"queues": 64, "handSize": 2, "queueLengthLimit": 10});
    cluster.narrow(Some(json!({"type": "Queue", "queuing": queuing}))).await;
    let mut flood = JoinSet::new();
    for _ in 0..30 {
        let server = cluster.server.clone();
        flood
            .spawn(async move { server.call(user("ann"), request("GET", MAPS, None).map(Into::into)).await });
    }
    sleep(SETTLE).await;
    assert_eq!(cluster.dump("dump_priority_levels", "narrow").await, ["2,false,false,20,1,1,9,0,0"]);
    assert_eq!(cluster.dump("dump_requests", "narrow").await.len(), 21);
    let began = Instant::now();
    cluster.must(&user("bob"), "GET", &format!("{MAPS}/m0"), None).await;
    assert!(began.elapsed() < Duration::from_secs(1), "the flood takes 4 s; waited {:?}", began.elapsed());
    cluster.refused(&user("ann"), 429, "GET", &format!("{MAPS}/m0?timeout=400ms"), None).await;
    let served = flood.join_all().await.into_iter().filter(|response| response.status() == 200);
    assert_eq!(served.count(), 21);
}

#[tokio::test(start_paused = true)]
async fn a_node_renews_its_lease_past_full_queues() {
    const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let cluster = Cluster::new().await;
    cluster.fill().await;
    let lease = json!({"metadata": {"name": "a"}, "spec": {"holderIdentity": "a"}});
    let lease = cluster.must(&admin(), "POST", LEASES, Some(&lease)).await;

    let queuing = json!({"queues": 1, "handSize": 1, "queueLengthLimit": 10});
    let mut schema = cluster.narrow(Some(json!({"type": "Queue", "queuing": queuing}))).await;
    schema["spec"]["matchingPrecedence"] = 10.into();
    schema["spec"]["rules"][0]["subjects"][1] = json!({"kind": "Group", "group": {"name": "system:nodes"}});
    cluster.must(&admin(), "PUT", &format!("{SCHEMAS}/narrow"), Some(&schema)).await;
    sleep(SETTLE).await;

    let mut flood = JoinSet::new();
    for _ in 0..20 {
        let server = cluster.server.clone();
        flood
            .spawn(async move { server.call(user("ann"), request("GET", MAPS, None).map(Into::into)).await });
    }
    sleep(SETTLE).await;

    let node = |name: &str| UserInfo::new(&format!("system:node:{name}"), &["system:nodes"]);
    // The queue takes 2 s, and these requests wait for at most 100 ms.
    let path = format!("{LEASES}/a?timeout=400ms");
    cluster.refused(&node("a"), 429, "GET", &format!("{MAPS}/m0?timeout=400ms"), None).await;
    cluster.refused(&node("b"), 429, "GET", &path, None).await;
    cluster.must(&node("a"), "GET", &path, None).await;
    cluster.must(&node("a"), "PUT", &path, Some(&lease)).await;
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_hold_no_seat_and_complete_later() {
    let cluster = Cluster::new().await;
    let token = cluster.token_of_editor().await;
    let mut senders = Vec::new();
    let mut uploads = JoinSet::new();
    // More than the seats and the queues of one flow hold at a time.
    for _ in 0..500 {
        sleep(Duration::from_millis(1)).await;
        let (sender, receiver) = mpsc::unbounded::<Bytes>();
        let body = StreamBody::new(receiver.map(|data| Ok::<_, BoxError>(http_body::Frame::data(data))));
        let upload = Request::post(MAPS).header("authorization", format!("Bearer {token}"));
        let upload = upload.header("content-type", "application/json").body(BodyExt::boxed_unsync(body));
        uploads.spawn(cluster.server.handle(upload.expect("a request")).map(|response| response.status()));
        senders.push(sender);
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.dump("dump_requests", "workload-low").await, [""; 0]);
    cluster.grant("ann", "cluster-admin").await;
    let began = Instant::now();
    cluster.must(&user("ann"), "POST", MAPS, Some(&json!({"metadata": {"name": "other"}}))).await;
    assert!(began.elapsed() < Duration::from_secs(1));
    for (number, sender) in senders.into_iter().enumerate() {
        sender
            .unbounded_send(json!({"metadata": {"name": format!("m{number}")}}).to_string().into())
            .expect("a reader");
    }
    assert!(uploads.join_all().await.iter().all(|status| *status == 201));
}

impl Cluster {
    /// A token of a service account that may do anything.
    async fn token_of_editor(&self) -> String {
        self.account("editor").await;
        let binding = json!({
            "metadata": {"name": "editor"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"kind": "ServiceAccount", "name": "editor", "namespace": "default"}],
        });
        self.must(&admin(), "POST", &format!("{}/clusterrolebindings", super::RBAC), Some(&binding)).await;
        let path = "/api/v1/namespaces/default/serviceaccounts/editor/token";
        let issued = self.must(&admin(), "POST", path, Some(&json!({"spec": {}}))).await;
        issued["status"]["token"].as_str().expect("a token").to_owned()
    }
}
