//! No error response repeats a value of a Secret, whether it was sent or is stored.

use serde_json::json;

use crate::fixture::Fixture;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
/// Valid as base64, as a number and as a YAML alias.
const VALUE: &str = "98765432";
const WRITES: [(&str, &str); 6] = [
    ("POST", "application/json"),
    ("POST", "application/yaml"),
    ("PUT", "application/json"),
    ("PATCH", "application/merge-patch+json"),
    ("PATCH", "application/strategic-merge-patch+json"),
    ("PATCH", "application/apply-patch+yaml"),
];
const INVALID: [&str; 11] = [
    r#""data": {"k": "VALUE!"}"#,
    r#""data": {"k": "VALUE1"}"#,
    r#""data": "VALUE""#,
    r#""data": {"k": {"$patch": "VALUE"}}"#,
    r#""stringData": {"k": VALUE}"#,
    r#""stringData": ["VALUE"]"#,
    r#""stringData": {"k": *VALUE}"#,
    r#""stringData": {"k": VALUEe999}, "unknown": 1"#,
    r#""stringData": {"k": "VALUE"}, "unknown": 1"#,
    r#""unknown": 1"#,
    r#""type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": "VALUE"}"#,
];

#[tokio::test]
async fn errors_do_not_repeat_secret_values() {
    let fixture = Fixture::new().await;
    fixture.must("POST", SECRETS, Some(&json!({"metadata": {"name": "s"}, "data": {"stored": VALUE}}))).await;
    let object = |fields| {
        format!(r#"{{"apiVersion": "v1", "kind": "Secret", "metadata": {{"name": "s"}}, {fields}}}"#)
    };
    let objects = WRITES.into_iter().flat_map(|write| INVALID.map(|fields| (write, object(fields))));
    let patches = [("add", "/unknown"), ("add", "/data/k"), ("test", "/data/stored")].map(|(op, path)| {
        (
            ("PATCH", "application/json-patch+json"),
            json!([{"op": op, "path": path, "value": "VALUE!"}]).to_string(),
        )
    });
    for ((method, media), body) in objects.chain(patches) {
        let name = if method == "POST" { "" } else { "/s" };
        let path = format!("{SECRETS}{name}?fieldValidation=Strict&fieldManager=m");
        let (code, status) = fixture.send_as(method, &path, media, body.replace("VALUE", VALUE)).await;
        assert!(code >= 400 && !status.to_string().contains(VALUE), "{method} {media} {body}: {status}");
    }
}
