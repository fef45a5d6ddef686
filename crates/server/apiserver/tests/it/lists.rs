//! Pages across a compaction, and large lists.

use std::convert::Infallible;
use std::io::Read;
use std::sync::Arc;

use api_client::Api;
use api_client::informer::{Informer, Selection};
use api_client::metadata_api::MetadataApi;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};
use store::Store;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::fixture::{Fixture, WAIT_TIMEOUT, request, tester, text};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn fill(fixture: &Fixture, count: usize, data: &str) {
    for number in 0..count {
        let map = json!({"metadata": {"name": format!("m{number:04}")}, "data": {"a": data}});
        fixture.must("POST", MAPS, Some(&map)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_whose_revision_is_gone_is_410() {
    let fixture = Fixture::new().await;
    fill(&fixture, 5, "x").await;
    let page = fixture.must("GET", &format!("{MAPS}?limit=2"), None).await;
    let token = page["metadata"]["continue"].as_str().expect("a token").to_owned();
    fixture.must("DELETE", &format!("{MAPS}/m0003"), None).await;
    fixture.store.compact(fixture.store.current_revision()).await.expect("compacted");
    let (code, status) = fixture.send("GET", &format!("{MAPS}?limit=2&continue={token}"), None).await;
    assert_eq!((code, &status["reason"]), (410, &json!("Expired")));
    assert!(
        status["message"]
            .as_str()
            .is_some_and(|text| text.starts_with("The provided continue parameter is too old"))
    );
    let token = status["metadata"]["continue"].as_str().expect("a token that resumes at the newest revision");
    let rest = fixture.must("GET", &format!("{MAPS}?limit=2&continue={token}"), None).await;
    let names: Vec<&Value> =
        rest["items"].as_array().into_iter().flatten().map(|map| &map["metadata"]["name"]).collect();
    assert_eq!(names, ["m0002", "m0004"]);
    assert_eq!(rest["metadata"]["resourceVersion"], fixture.store.current_revision().to_string());
}

#[tokio::test(start_paused = true)]
async fn informers_sync_although_every_second_page_comes_too_late() {
    let fixture = Arc::new(Fixture::new().await);
    fill(&fixture, 501, "x").await;
    let busy_server = fixture.clone();
    let compact_and_serve = tower::service_fn(move |request| {
        let fixture = busy_server.clone();
        async move {
            let secret = json!({"metadata": {"generateName": "unrelated-"}});
            fixture.must("POST", "/api/v1/namespaces/default/secrets", Some(&secret)).await;
            fixture.store.compact(fixture.store.current_revision()).await.expect("compacted");
            Ok::<_, Infallible>(fixture.server.call(tester(), request).await)
        }
    });
    let client = kube::Client::new(compact_and_serve, "default");
    let tasks = TaskTracker::new();
    let shutdown = CancellationToken::new();
    let api = Api::<ConfigMap>::namespaced(client.clone(), "default");
    let whole = Informer::start(&tasks, shutdown.clone(), api, Selection::default());
    let api = MetadataApi::new(client, Some("default"), &kube::core::ApiResource::erase::<ConfigMap>(&()));
    let metadata = Informer::start_metadata(&tasks, shutdown, api, Selection::default());
    timeout(WAIT_TIMEOUT, async { tokio::join!(whole.synced(), metadata.synced()) }).await.expect("a sync");
    assert_eq!([whole.len(), metadata.len()], [501, 501]);

    fixture.must("DELETE", &format!("{MAPS}/m0003"), None).await;
    let revision = fixture.store.current_revision();
    let reached = async { tokio::join!(whole.reached(revision), metadata.reached(revision)) };
    timeout(WAIT_TIMEOUT, reached).await.expect("the deletion");
    assert_eq!([whole.len(), metadata.len()], [500, 500]);
}

#[tokio::test(start_paused = true)]
async fn pages_add_up_to_the_list_of_their_revision() {
    let fixture = Fixture::new().await;
    fill(&fixture, 23, "x").await;
    let whole = fixture.must("GET", MAPS, None).await;
    for limit in [1, 5, 22, 23, 24] {
        let mut items: Vec<Value> = Vec::new();
        let mut path = format!("{MAPS}?limit={limit}");
        loop {
            let page = fixture.must("GET", &path, None).await;
            items.extend(page["items"].as_array().expect("items").clone());
            assert_eq!(page["metadata"]["resourceVersion"], whole["metadata"]["resourceVersion"]);
            let left = 23 - items.len();
            match page["metadata"]["continue"].as_str() {
                Some(token) => {
                    assert_eq!(page["metadata"]["remainingItemCount"], left);
                    path = format!("{MAPS}?limit={limit}&continue={token}");
                }
                None => break,
            }
        }
        assert_eq!(items, *whole["items"].as_array().expect("items"), "limit {limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn large_lists_are_streamed_and_compressed() {
    let fixture = Fixture::new().await;
    fill(&fixture, 40, &"words and words ".repeat(500)).await;
    let plain = text(fixture.call(request("GET", MAPS, None)).await).await;
    let mut requested = request("GET", MAPS, None);
    requested.headers_mut().insert("accept-encoding", "gzip".parse().expect("a header"));
    let response = fixture.call(requested).await;
    assert_eq!(response.headers().get("content-encoding").map(|value| value.as_bytes()), Some(&b"gzip"[..]));
    let packed = text(response).await;
    let mut unpacked = Vec::new();
    flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut unpacked).expect("gzip");
    assert_eq!(unpacked, plain);
    assert!(packed.len() * 10 < plain.len(), "{} of {}", packed.len(), plain.len());
    let list: Value = serde_json::from_slice(&plain).expect("JSON");
    assert_eq!(list["items"].as_array().map(Vec::len), Some(40));
}

/// Read-your-writes: a list or get without a resourceVersion never sees a stale cache.
#[tokio::test(start_paused = true)]
async fn acknowledged_writes_are_visible() {
    let fixture = Fixture::new().await;
    for number in 0..50 {
        let name = format!("r{number}");
        let made = fixture.must("POST", MAPS, Some(&json!({"metadata": {"name": name}}))).await;
        let list = fixture.must("GET", &format!("{MAPS}?labelSelector=!none"), None).await;
        let names = list["items"].as_array().expect("items").iter().map(|item| &item["metadata"]["name"]);
        assert!(names.into_iter().any(|found| *found == name.as_str()));
        let revision = made["metadata"]["resourceVersion"].as_str().expect("a revision");
        let got = fixture.must("GET", &format!("{MAPS}/{name}?resourceVersion={revision}"), None).await;
        assert_eq!(got, made);
    }
}

/// A field selector finds the same objects as a full scan, however often fields change after its index is built.
#[tokio::test(start_paused = true)]
async fn a_selected_field_that_changes_is_found_by_its_new_value() {
    let fixture = Fixture::new().await;
    let list = |namespace: &str| format!("/api/v1{namespace}/pods");
    let names = |list: &Value, wanted: &dyn Fn(&Value) -> bool| -> Vec<String> {
        let items = list["items"].as_array().expect("items").iter().filter(|item| wanted(item));
        items.map(|item| format!("{}/{}", item["metadata"]["namespace"], item["metadata"]["name"])).collect()
    };
    for namespace in ["one", "two"] {
        let object = json!({"metadata": {"name": namespace}});
        fixture.must("POST", "/api/v1/namespaces", Some(&object)).await;
    }
    let mut found = 0;
    for step in 0..90_usize {
        let namespace = if step % 3 == 0 { "/namespaces/one" } else { "/namespaces/two" };
        let path = format!("{}/p{}", list(namespace), step % 7);
        let phase = ["Running", "Pending", "Failed"][step % 11 % 3];
        if fixture.send("GET", &path, None).await.0 == 404 {
            let pod = json!({"metadata": {"name": format!("p{}", step % 7)},
                "spec": {"containers": [{"name": "c", "image": "i"}]}});
            fixture.must("POST", &list(namespace), Some(&pod)).await;
        } else if step % 5 == 0 {
            fixture.must("DELETE", &format!("{path}?gracePeriodSeconds=0"), None).await;
            continue;
        }
        let mut pod = fixture.must("GET", &path, None).await;
        pod["status"] = json!({"phase": phase});
        fixture.must("PUT", &format!("{path}/status"), Some(&pod)).await;
        for namespace in ["", "/namespaces/one", "/namespaces/two"] {
            let all = fixture.must("GET", &list(namespace), None).await;
            for phase in ["Running", "Pending", "Failed", "Succeeded"] {
                let selector = format!("{}?fieldSelector=status.phase%3D{phase}", list(namespace));
                let selected = names(&fixture.must("GET", &selector, None).await, &|_| true);
                assert_eq!(selected, names(&all, &|pod| pod["status"]["phase"] == phase), "step {step}");
                found += selected.len();
            }
        }
    }
    assert!(found > 500, "{found}");
}

#[tokio::test(start_paused = true)]
async fn protobuf_clients_can_write_back_what_they_read() {
    const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
    let fixture = Fixture::new().await;
    fill(&fixture, 3, "x").await;
    let send_request = |path: &str| {
        let mut requested = request("GET", path, None);
        requested.headers_mut().insert("accept", PROTOBUF.parse().expect("a value"));
        requested
    };
    let response = fixture.call(send_request(&format!("{MAPS}/m0001"))).await;
    assert_eq!(
        (response.status().as_u16(), &response.headers()["content-type"]),
        (200, &PROTOBUF.parse().expect("a value"))
    );
    let mut write = request("PUT", &format!("{MAPS}/m0001"), None);
    write.headers_mut().insert("content-type", PROTOBUF.parse().expect("a value"));
    *write.body_mut() = text(response).await;
    let before = fixture.must("GET", &format!("{MAPS}/m0001"), None).await;
    let (code, written) = crate::fixture::read(fixture.call(write).await).await;
    assert_eq!((code, written), (200, before));

    let holds = |bytes: &[u8], text: &str| bytes.windows(text.len()).any(|part| part == text.as_bytes());
    let list = text(fixture.call(send_request(MAPS)).await).await;
    assert!(list.starts_with(b"k8s\0") && holds(&list, "ConfigMapList") && holds(&list, "m0002"));
    let missing = fixture.call(send_request(&format!("{MAPS}/none"))).await;
    assert_eq!(missing.status().as_u16(), 404);
    let missing = text(missing).await;
    assert!(missing.starts_with(b"k8s\0") && holds(&missing, "configmaps \"none\" not found"));
    let watch = fixture.call(send_request(&format!("{MAPS}?watch=true&timeoutSeconds=1"))).await;
    assert_eq!(watch.headers()["content-type"], format!("{PROTOBUF};stream=watch"));
    let events = text(watch).await;
    let length = u32::from_be_bytes(events[..4].try_into().expect("four bytes")) as usize;
    assert!(holds(&events[4..4 + length], "ADDED") && holds(&events[4..4 + length], "m0000"));
    let (code, _) = crate::fixture::read(fixture.call(send_request("/version")).await).await;
    assert_eq!(code, 406, "documents have no form in it");
}

#[tokio::test(start_paused = true)]
async fn the_items_of_built_in_lists_have_no_kind() {
    let fixture = Fixture::new().await;
    fill(&fixture, 2, "x").await;
    let mut expected = fixture.must("GET", &format!("{MAPS}/m0000"), None).await;
    expected.as_object_mut().expect("an object").retain(|key, _| key != "kind" && key != "apiVersion");
    assert_eq!(fixture.must("GET", MAPS, None).await["items"][0], expected);
    let partial = ";as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    for (form, expected) in [
        ("", expected.clone()),
        (
            partial,
            json!({"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": expected["metadata"]}),
        ),
    ] {
        let mut list = request("GET", MAPS, None);
        let accept = format!("application/json{form}");
        list.headers_mut().insert("accept", accept.parse().expect("a value"));
        let (_, list) = crate::fixture::read(fixture.call(list).await).await;
        assert_eq!(list["items"][0], expected);
    }
}

/// `kubectl exec` sends each argument of its command as a parameter.
#[tokio::test(start_paused = true)]
async fn a_query_may_have_thousands_of_parameters() {
    let fixture = Fixture::new().await;
    for (query, code) in [("command=some-file&".repeat(3000), 200), ("a&".repeat(10_001), 400)] {
        assert_eq!(fixture.send("GET", &format!("{MAPS}?{query}"), None).await.0, code);
    }
}
