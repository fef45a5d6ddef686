//! The encoding of responses for the clients that people use: client-go, curl and kubectl.

use std::io::Read;

use api_machinery::negotiate::PROTOBUF;
use api_machinery::resource::Storage;
use apiserver::types::Body;
use http::Response;
use serde_json::{Value, json};

use crate::fixture::{Fixture, read, request, text};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn get(fixture: &Fixture, path: &str, headers: &[(&'static str, &str)]) -> Response<Body> {
    let mut request = request("GET", path, None);
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().expect("a header value"));
    }
    fixture.call(request).await
}

#[tokio::test(start_paused = true)]
async fn client_go_gets_protobuf_for_every_stored_kind() {
    let fixture = Fixture::new().await;
    let metadata = ";as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let headers = [
        format!("{PROTOBUF},application/json"),
        format!("{PROTOBUF}, */*"),
        format!("{PROTOBUF}{metadata},application/json{metadata},application/json"),
    ];

    for resource in api_catalog::catalog().iter().filter(|resource| resource.storage == Storage::Stored) {
        let root = if resource.group.is_empty() { "api" } else { "apis" };
        let path = format!("/{root}/{}/{}", resource.api_version(), resource.plural);
        for accept in &headers {
            let response = get(&fixture, &path, &[("accept", accept)]).await;
            assert_eq!(response.status(), 200, "{path}");
            assert!(text(response).await.starts_with(b"k8s\0"), "{path} with {accept}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn json_is_indented_for_curl_and_on_request() {
    let fixture = Fixture::new().await;
    let cases = [
        ("/api/v1/namespaces/default", "curl/8.0.0", true),
        ("/api/v1/namespaces", "Wget/1.21", true),
        ("/api/v1/namespaces/missing", "Mozilla/5.0 (X11)", true),
        ("/apis/apps/v1?pretty=true", "kubectl", true),
        ("/version", "kubectl", true),
        ("/version?pretty=false", "curl/8.0.0", true),
        ("/?pretty=false", "curl/8.0.0", true),
        ("/api/v1/namespaces", "kubectl", false),
        ("/api/v1/namespaces?pretty=false", "curl/8.0.0", false),
        ("/api/v1/namespaces?watch=1&timeoutSeconds=1", "curl/8.0.0", false),
    ];
    for (path, agent, is_indented) in cases {
        let body = text(get(&fixture, path, &[("user-agent", agent)]).await).await;
        assert_eq!(body.starts_with(b"{\n  \""), is_indented, "{path} for {agent}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_list_is_indented_and_compressed() {
    let fixture = Fixture::new().await;
    for name in ["a", "b", "c"] {
        let map = json!({"metadata": {"name": name}, "data": {"text": "{\"\\,".repeat(15_000)}});
        fixture.must("POST", MAPS, Some(&map)).await;
    }

    let response = get(&fixture, MAPS, &[("user-agent", "curl"), ("accept-encoding", "gzip")]).await;
    assert_eq!(response.headers()["content-encoding"], "gzip");
    let mut indented = String::new();
    flate2::read::GzDecoder::new(&text(response).await[..]).read_to_string(&mut indented).expect("gzip");

    assert!(indented.contains("\n        \"name\": \"c\",\n"));
    let list: Value = serde_json::from_str(&indented).expect("JSON");
    assert_eq!(list["items"], fixture.must("GET", MAPS, None).await["items"]);
}

/// The first row of a Table. Its age follows the wall clock, so it can change between two requests.
fn cells_without_age(table: &Value) -> Vec<&Value> {
    let columns = table["columnDefinitions"].as_array().expect("columns");
    let cells = table["rows"][0]["cells"].as_array().expect("cells");
    assert_eq!(cells.len(), columns.len());

    cells.iter().zip(columns).filter(|(_, column)| column["name"] != "Age").map(|(cell, _)| cell).collect()
}

#[tokio::test(start_paused = true)]
async fn every_version_of_a_kind_has_the_same_cells() {
    let fixture = Fixture::new().await;
    let event = json!({"metadata": {"name": "a"}, "message": "full",
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "web"}});
    let autoscaler = json!({"metadata": {"name": "a"}, "spec": {"maxReplicas": 3,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}});
    let cases = [
        (["api/v1", "apis/events.k8s.io/v1"], "events", event),
        (["apis/autoscaling/v2", "apis/autoscaling/v1"], "horizontalpodautoscalers", autoscaler),
    ];

    for (versions, plural, object) in cases {
        let [stored, other] = versions.map(|version| format!("/{version}/namespaces/default/{plural}"));
        fixture.must("POST", &stored, Some(&object)).await;

        let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
        let (_, expected) = read(get(&fixture, &stored, &accept).await).await;
        for path in [format!("{other}/a"), other] {
            let (_, table) = read(get(&fixture, &path, &accept).await).await;
            assert_eq!(cells_without_age(&table), cells_without_age(&expected), "{path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn discovery_starts_each_resource_with_its_name() {
    let body = text(get(&Fixture::new().await, "/api/v1", &[]).await).await;
    let pods = r#"{"name":"pods","singularName":"pod","namespaced":true,"kind":"Pod","verbs":["#;
    assert!(String::from_utf8_lossy(&body).contains(pods));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_protobuf_field_in_options_is_a_warning() {
    let fixture = Fixture::new().await;
    fixture.must("POST", MAPS, Some(&json!({"metadata": {"name": "a"}}))).await;

    // Field 15 is set to 1.
    let options = "k8s\0\x0a\x13\x0a\x02v1\x12\x0dDeleteOptions\x12\x02\x78\x01";
    let mut request = request("DELETE", &format!("{MAPS}/a"), None).map(|_| options.into());
    request.headers_mut().insert("content-type", PROTOBUF.parse().expect("a header value"));

    let response = fixture.call(request).await;
    assert_eq!(response.status(), 200);
    assert!(response.headers()["warning"].to_str().expect("text").contains("unknown field number 15"));
}

#[tokio::test(start_paused = true)]
async fn metadata_in_protobuf_has_the_requested_version_except_in_lists() {
    let fixture = Fixture::new().await;
    let accept = format!("{PROTOBUF};as=PartialObjectMetadata;g=meta.k8s.io;v=v1beta1");

    for (suffix, version) in [("/default", "v1beta1"), ("?watch=1&timeoutSeconds=1", "v1beta1"), ("", "v1")] {
        let path = format!("/api/v1/namespaces{suffix}");
        let body = text(get(&fixture, &path, &[("accept", &accept)]).await).await;
        assert!(String::from_utf8_lossy(&body).contains(&format!("meta.k8s.io/{version}\x12")), "{path}");
    }
}
