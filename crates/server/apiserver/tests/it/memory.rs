//! A server with a memory limit of 512 MiB under the requests that take the most. The heap of this whole process is
//! measured, which runs one test.

use std::sync::Arc;

use apiserver::Config;
use apiserver::proxy::NoKubelets;
use apiserver::types::{Body, UserInfo};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use store::simdisk::SimDisk;

use crate::bad_inputs::HEAP;
use crate::fixture::{Events, Fixture, read, request, text};
use crate::scenario::Transport;
use crate::tls::{Secured, Version};

const MIB: usize = 1 << 20;
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

async fn server() -> Fixture {
    let config = Config { memory_limit: 512 << 20, ..Config::default() };
    Fixture::with(config, Arc::new(NoKubelets), SimDisk::new(1)).await
}

fn map(number: usize, fill: &str, size: usize) -> Value {
    json!({"metadata": {"name": format!("m{number:03}")}, "data": {"a": fill.repeat(size)}})
}

async fn fill(fixture: &Fixture, count: usize, size: usize) {
    for number in 0..count {
        text(fixture.call(request("POST", MAPS, Some(&map(number, "x", size)))).await).await;
    }
    // A consistent read waits for the watch cache.
    fixture.must("GET", "/api/v1/namespaces", None).await;
}

fn get(path: &str, accept: &str) -> Request<Bytes> {
    Request::get(path).header("accept", accept).body(Bytes::new()).expect("a request")
}

/// The result, and the most memory that it took.
async fn peak<T>(work: impl Future<Output = T>) -> (T, usize) {
    let used = HEAP.current_usage();
    HEAP.reset_peak_usage();
    let done = work.await;
    (done, HEAP.peak_usage().saturating_sub(used))
}

async fn first_frame(response: &mut Response<Body>) -> Bytes {
    response.body_mut().frame().await.expect("a frame").expect("no error").into_data().expect("data")
}

async fn length(response: Response<Body>) -> usize {
    let mut body = response.into_body();
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        length += frame.expect("no error").data_ref().map_or(0, Bytes::len);
    }
    length
}

#[tokio::test(start_paused = true)]
async fn every_encoding_of_a_list_streams() {
    let fixture = server().await;
    fill(&fixture, 400, 20_000).await;
    let metadata = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    for accept in [PROTOBUF, "application/yaml", TABLE, metadata] {
        for coding in ["identity", "gzip"] {
            let mut list = get(&format!("{MAPS}?includeObject=Object"), accept);
            list.headers_mut().insert("accept-encoding", coding.parse().expect("a value"));
            let (length, held) = peak(async { length(fixture.call(list).await).await }).await;
            assert!(length > 1000 && held < MIB, "{held} bytes for {length} of {accept}, {coding}");
        }
    }
    // The second list uses the sizes that the first has measured. The envelope's length must be exact.
    let list = text(fixture.call(get(MAPS, PROTOBUF)).await).await;
    let start = 4 + 2 + usize::from(list[5]) + 1;
    let digits = list[start..].iter().position(|byte| *byte < 0x80).expect("a length") + 1;
    let announced =
        list[start..start + digits].iter().rev().fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
    assert!(announced > 400 * 20_000);
    assert_eq!(&list[start + digits + announced..], b"\x1a\x00\x22\x00");
}

#[tokio::test(start_paused = true)]
async fn a_list_in_another_version_is_converted_as_it_is_sent() {
    let fixture = server().await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version =
        |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema});
    let crd = json!({"metadata": {"name": "things.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"kind": "Thing", "plural": "things"}, "versions": [version("v1"), version("v2")]}});
    fixture.establish(&crd).await;
    for number in 0..200 {
        fixture.must("POST", "/apis/example.com/v1/things", Some(&map(number, "x", 30_000))).await;
    }
    let list = || fixture.call(request("GET", "/apis/example.com/v2/things", None));
    let (_, converted) = read(list().await).await;
    assert_eq!(converted["items"][199]["apiVersion"], "example.com/v2");
    let (length, held) = peak(async { length(list().await).await }).await;
    assert!(length > 200 * 30_000 && held < MIB, "{held} bytes");
}

#[tokio::test(start_paused = true)]
async fn watchers_share_the_buffer_of_an_event() {
    let fixture = server().await;
    for (number, (accept, size)) in [("application/json", 500_000), (PROTOBUF, 100)].into_iter().enumerate() {
        let path = format!("{MAPS}?watch=true&fieldSelector=metadata.name%3Dm{number:03}");
        let mut one = fixture.call(get(&path, accept)).await;
        let mut other = fixture.call(get(&path, accept)).await;
        fixture.must("POST", MAPS, Some(&map(number, "x", size))).await;
        let one = first_frame(&mut one).await;
        let other = first_frame(&mut other).await;
        assert!(one.len() > size && one.as_ptr() == other.as_ptr(), "{accept}");
    }
}

#[tokio::test(start_paused = true)]
async fn unread_lists_and_watches_lose_what_was_deleted_and_a_collection_delete_holds_little() {
    let fixture = server().await;
    fill(&fixture, 80, 1_000_000).await;
    let list = fixture.call(request("GET", MAPS, None)).await;
    let watch = fixture.call(request("GET", &format!("{MAPS}?watch=true"), None)).await;
    let (deleted, held) = peak(fixture.call(request("DELETE", MAPS, None))).await;
    assert!(held < 24 * MIB, "{held} bytes");
    assert!(deleted.headers()["warning"].to_str().is_ok_and(|text| text.contains("by name only")));
    let (_, deleted) = read(deleted).await;
    assert_eq!(deleted["items"][0]["data"]["a"].as_str().map(str::len), Some(1_000_000));
    assert_eq!(
        (&deleted["items"][79]["metadata"]["name"], &deleted["items"][79]["data"]),
        (&json!("m079"), &Value::Null)
    );
    assert_eq!(fixture.must("GET", MAPS, None).await["items"], json!([]));
    assert!(list.into_body().collect().await.is_err(), "it must not look complete");
    assert_eq!(Events::new(watch).next().await.expect("an error")["object"]["code"], 410);
}

#[tokio::test(start_paused = true)]
async fn open_watches_are_limited_for_each_user() {
    let fixture = server().await;
    let path = format!("{MAPS}?watch=true&labelSelector=a&padding={}", "x".repeat(8000));
    let mut open = Vec::new();
    while open.last().is_none_or(|last: &Response<Body>| last.status() == 200) {
        open.push(fixture.call(request("GET", &path, None)).await);
        assert!(open.len() < 200);
    }
    assert_eq!(open.pop().map(|refused| refused.status().as_u16()), Some(429));
    let other = request("GET", &path, None).map(Into::into);
    assert_eq!(fixture.server.call(UserInfo::new("other", &[]), other).await.status(), 200);
    open.pop();
    assert_eq!(fixture.call(request("GET", &path, None)).await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn dense_objects_are_refused_and_errors_are_short() {
    let fixture = server().await;
    let pods = "/api/v1/namespaces/default/pods";
    let revisions = "/apis/apps/v1/namespaces/default/controllerrevisions";
    for (containers, code) in [(100_000, 413), (20_000, 422)] {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": vec![json!({}); containers]}});
        let post = request("POST", pods, Some(&pod));
        let (response, held) = peak(fixture.call(post)).await;
        assert_eq!(response.status(), code);
        assert!(length(response).await < MIB / 4 && held < 128 * MIB, "{held} bytes");
    }
    let part = json!(vec![json!({"a": 0}); 18_000]);
    let object = json!({"metadata": {"name": "r"}, "revision": 1, "data": {"a": part}});
    fixture.must("POST", revisions, Some(&object)).await;
    let double = json!({"metadata": {"name": "s"}, "revision": 1, "data": {"a": part, "b": part}});
    let (code, status) = fixture.send("POST", revisions, Some(&double)).await;
    assert!(
        code == 413 && status["message"].as_str().is_some_and(|text| text.contains("21 MiB")),
        "{status}"
    );
}

#[tokio::test]
async fn a_connection_that_does_not_read_is_closed_when_memory_is_short() {
    let secured = Secured::start(server().await, Config::default()).await;
    fill(&secured.fixture, 1, 1_000_000).await;
    let client = secured.client(Version::Http2).await;
    let path = format!("{MAPS}/m000");
    let mut unread = Vec::new();
    // Twice the limit is unsent after about 40. The next response then waits until the connection is closed.
    let sending = async {
        for _ in 0..100 {
            unread.push(client.send(request("GET", &path, None)).await);
        }
    };
    let (closed, held) = peak(futures::FutureExt::catch_unwind(std::panic::AssertUnwindSafe(sending))).await;
    assert!(
        closed.is_err() && unread.len() > 16 && held < 64 * MIB,
        "{} responses, {held} bytes",
        unread.len()
    );
    drop(unread);
    let other = secured.client(Version::Http2).await;
    assert!(length(other.send(request("GET", &path, None)).await).await > 1_000_000);
    secured.stop().await;
}
