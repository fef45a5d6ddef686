//! Bodies written by hand and what they must become.

use api_machinery::schema::{Format, Kind, View};
use api_machinery::status::ApiError;
use api_machinery::untrusted_json::RESERVED_KEY;
use serde_json::{Value, json};

use super::*;
use crate::unions::Union;
use crate::wire::MAGIC;

fn varint(mut number: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while number >= 0x80 {
        out.push(u8::try_from(number & 0x7f).expect("seven bits") | 0x80);
        number >>= 7;
    }
    out.push(u8::try_from(number).expect("seven bits"));
    out
}

fn number(field: u64, value: u64) -> Vec<u8> {
    [varint(field << 3), varint(value)].concat()
}

fn bytes(field: u64, value: impl AsRef<[u8]>) -> Vec<u8> {
    let value = value.as_ref();
    [varint(field << 3 | 2), varint(value.len() as u64), value.to_vec()].concat()
}

fn body(version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    let meta = [bytes(1, version), bytes(2, kind)].concat();
    [MAGIC.to_vec(), bytes(1, meta), bytes(2, raw), bytes(3, ""), bytes(4, "")].concat()
}

fn read(group: &str, version: &str, plural: &str, body: &[u8]) -> Result<Value, ApiError> {
    decode_object(body, api_catalog::catalog().get(group, version, plural).expect("a kind"))
}

/// What client-go sends for `kubectl create namespace x`, unset fields included.
#[test]
fn a_namespace() {
    let meta = [
        bytes(1, "x"),
        bytes(2, ""),
        bytes(3, ""),
        bytes(4, ""),
        bytes(5, ""),
        bytes(6, ""),
        number(7, 0),
        bytes(8, ""),
        bytes(11, [bytes(1, "k"), bytes(2, "v")].concat()),
    ]
    .concat();
    let raw = [bytes(1, meta), bytes(2, ""), bytes(3, bytes(1, ""))].concat();
    let expected = json!({
        "apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x", "labels": {"k": "v"}},
        "spec": {}, "status": {},
    });
    let body = body("v1", "Namespace", &raw);
    assert_eq!(read("", "v1", "namespaces", &body), Ok(expected.clone()));
    assert_eq!(decode_any(&body).expect("a namespace").object, expected);
}

#[test]
fn only_a_stored_object_may_have_the_reserved_key() {
    let expected = json!({RESERVED_KEY: "[1]"});
    let in_map = body("v1", "ConfigMap", &bytes(2, [bytes(1, RESERVED_KEY), bytes(2, "[1]")].concat()));
    let in_json = body("apps/v1", "ControllerRevision", &bytes(2, bytes(1, expected.to_string())));

    for (group, plural, body) in [("", "configmaps", in_map), ("apps", "controllerrevisions", in_json)] {
        let resource = api_catalog::catalog().get(group, "v1", plural).expect("a kind");
        assert_eq!(decode_object(&body, resource).expect(plural)["data"], expected);

        let error = decode_request(&body, resource).expect_err(plural);
        assert!(error.to_string().contains("is reserved"), "{error}");
    }
}

#[test]
fn a_pod_with_all_sorts_of_fields() {
    let quantity = |text: &str| bytes(1, text);
    let resources = bytes(2, [bytes(1, "cpu"), bytes(2, quantity("100m"))].concat());
    let port = [bytes(1, "http"), number(2, 0), number(3, 80), bytes(4, "TCP"), bytes(5, "")].concat();
    let get = [bytes(1, "/"), bytes(2, [number(1, 1), number(2, 0), bytes(3, "http")].concat())].concat();
    let probe = [bytes(1, bytes(2, get)), number(2, 0), number(4, 5)].concat();
    let container = [
        bytes(1, "c"),
        bytes(2, "i"),
        bytes(3, "a"),
        bytes(3, "b"),
        bytes(6, port),
        bytes(8, resources),
        bytes(10, probe),
        number(16, 0),
    ]
    .concat();
    let map = [bytes(1, bytes(1, "page")), number(3, 0o644)].concat();
    let volume = [bytes(1, "v"), bytes(2, bytes(19, map))].concat();
    let spec = [bytes(1, volume), bytes(2, container), number(4, 0), number(5, 0), number(11, 0)].concat();
    let created = [number(1, 1_767_225_600), number(2, 0)].concat();
    let raw = [bytes(1, [bytes(1, "p"), bytes(8, created)].concat()), bytes(2, spec)].concat();
    let expected = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "p", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {
            "activeDeadlineSeconds": 0,
            "containers": [{
                "name": "c", "image": "i", "command": ["a", "b"],
                "ports": [{"name": "http", "containerPort": 80, "protocol": "TCP"}],
                "resources": {"requests": {"cpu": "100m"}},
                "livenessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 5},
            }],
            "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "v", "configMap": {"name": "page", "defaultMode": 0o644}}],
        },
    });
    assert_eq!(read("", "v1", "pods", &body("v1", "Pod", &raw)), Ok(expected));
}

#[test]
fn bytes_maps_of_lists_and_negative_numbers() {
    let raw = [bytes(2, [bytes(1, "k"), bytes(2, [0, 255])].concat()), bytes(3, "Opaque")].concat();
    let secret = read("", "v1", "secrets", &body("v1", "Secret", &raw)).expect("a secret");
    assert_eq!((&secret["data"]["k"], &secret["type"]), (&json!("AP8="), &json!("Opaque")));
    let extra = [bytes(1, "scopes"), bytes(2, [bytes(1, "a"), bytes(1, "b")].concat())].concat();
    let raw = bytes(2, [bytes(3, "u"), bytes(5, extra)].concat());
    let review = body("authorization.k8s.io/v1", "SubjectAccessReview", &raw);
    let review = read("authorization.k8s.io", "v1", "subjectaccessreviews", &review).expect("a review");
    assert_eq!(review["spec"], json!({"user": "u", "extra": {"scopes": ["a", "b"]}}));
    let raw = [bytes(1, bytes(1, "p")), number(2, (-5i64).cast_unsigned())].concat();
    let class = body("scheduling.k8s.io/v1", "PriorityClass", &raw);
    assert_eq!(read("scheduling.k8s.io", "v1", "priorityclasses", &class).expect("a class")["value"], -5);
    let options = decode_any(&body("v1", "DeleteOptions", &number(1, 0))).expect("options");
    assert_eq!(options.object["gracePeriodSeconds"], 0);
}

#[test]
fn invalid_messages_are_rejected() {
    let good = body("v1", "Namespace", &bytes(1, bytes(1, "x")));
    for end in 0..good.len() {
        // Cut anywhere, it is either refused or a smaller namespace, and never a panic.
        if let Ok(value) = read("", "v1", "namespaces", &good[..end]) {
            assert!(value["metadata"]["name"].is_null() || value["metadata"]["name"] == "x", "{value}");
        }
    }
    let message = |body: &[u8]| read("", "v1", "namespaces", body).expect_err("refused").message().to_owned();
    assert!(message(b"{}").contains("does not have the Kubernetes protobuf prefix"));
    let unknown = body("v1", "Namespace", &bytes(900, "set"));
    assert!(message(&unknown).contains("unknown field number 900 in io.k8s.api.core.v1.Namespace"));
    let wrong = body("v1", "Namespace", &number(1, 5));
    assert!(message(&wrong).contains("expected bytes, found a number"));
    assert_eq!(decode_any(&body("v9", "Nothing", b"")).expect_err("no such kind").code(), 400);
}

/// A value of a schema with every field set to a non-zero value. A recursive type is empty at its
/// second occurrence; `within` has the enclosing definitions.
fn full<'a>(schema: View<'a>, within: &[&str]) -> Value {
    let inner = |id| full(schema.arena.view(id), within);
    match schema.kind() {
        Kind::String => match schema.format() {
            Format::Byte => "AP8=".into(),
            Format::DateTime => "9999-12-31T23:59:59Z".into(),
            Format::MicroTime => "2026-01-01T00:00:00.000001Z".into(),
            Format::Duration => "15ns".into(),
            _ => "text".into(),
        },
        Kind::Integer => (-7).into(),
        Kind::Number => 1.5.into(),
        Kind::Boolean => true.into(),
        Kind::Quantity => "100m".into(),
        Kind::IntOrString => "http".into(),
        Kind::Any => match Union::of(schema) {
            Some(Union::Schemas) => json!([{"type": "string"}, {"maxLength": 5}]),
            Some(Union::Allowed) => json!({"type": "string"}),
            Some(Union::Names) => json!(["a", "b"]),
            None if schema.decoded_as().is_some() => json!({}),
            None => json!({"free": [1, "form"]}),
        },
        Kind::Array(items) => json!([inner(*items)]),
        Kind::Map(values) => json!({"key": inner(*values)}),
        Kind::Object(fields) => {
            let name = tags::definition(schema).expect("a message has a name");
            if within.contains(&name) {
                return json!({});
            }
            let numbered = tags::fields(name);
            let within = [within, &[name]].concat();
            // The version and kind of an object have no number; those of a reference do.
            let known = fields.iter().filter(|field| {
                !matches!(field.name.as_str(), "apiVersion" | "kind")
                    || numbered.contains(field.name.as_str())
            });
            let filled =
                known.map(|field| (field.name.clone(), full(schema.arena.view(field.node), &within)));
            Value::Object(filled.collect())
        }
        Kind::Ref(_) => unreachable!("references are followed"),
    }
}

#[test]
fn every_kind_round_trips() {
    for resource in api_catalog::catalog().iter() {
        let mut written = full(resource.schema.view(), &[]);
        written["apiVersion"] = resource.api_version().into();
        written["kind"] = resource.kind.as_ref().into();
        let bytes = encode_response(&written).unwrap_or_else(|error| panic!("{}: {error}", resource.kind));
        assert_eq!(decode_object(&bytes, resource), Ok(written), "{}", resource.kind);
    }
}

/// The same value with every scalar replaced by Go's zero value.
fn zeroed(value: &Value, schema: View<'_>) -> Value {
    match (value, schema.kind()) {
        (Value::Object(fields), Kind::Object(_) | Kind::Map(_)) => {
            let zero = |(name, value): (&String, &Value)| {
                (name.clone(), zeroed(value, schema.field(name).expect("made from the schema")))
            };
            Value::Object(fields.iter().map(zero).collect())
        }
        (Value::Array(items), Kind::Array(inner)) => {
            items.iter().map(|item| zeroed(item, schema.arena.view(*inner))).collect()
        }
        (_, Kind::String) if matches!(schema.format(), Format::None | Format::Byte) => "".into(),
        (_, Kind::Integer | Kind::Number | Kind::IntOrString) => 0.into(),
        (_, Kind::Boolean) => false.into(),
        (_, Kind::Quantity) => "0".into(),
        _ => value.clone(),
    }
}

#[test]
fn zero_values_mean_the_same_in_json_and_protobuf() {
    for resource in api_catalog::catalog().iter() {
        let schema = resource.schema.view();
        let mut json = zeroed(&full(schema, &[]), schema);
        json["apiVersion"] = resource.api_version().into();
        json["kind"] = resource.kind.as_ref().into();
        let mut protobuf =
            decode_object(&encode_response(&json).expect("has numbers"), resource).expect("decodes");
        api_machinery::normalize::object(resource, &mut json);
        api_machinery::normalize::object(resource, &mut protobuf);
        assert_eq!(protobuf, json, "{}", resource.kind);
    }
}

/// Checks that stored bytes are encoded like their decoded value. Returns whether that took one pass.
fn transcodes(object: &Value) -> bool {
    let mut object = object.clone();
    object["metadata"]["name"] = "a".into();
    let stored = api_machinery::encode::stored(&object).expect("has metadata");
    let json = api_machinery::encode::splice_revision(&stored, 7).expect("stored");
    object["metadata"]["resourceVersion"] = "7".into();
    let text = |field: &str| object[field].as_str().expect("a type");
    let transcoder = Transcoder::new(text("apiVersion"), text("kind"));
    let message = transcoder.message(&json);
    let around = |head: Vec<u8>, message: &[u8]| [&head[..], message, ENVELOPE_END].concat();
    let response = message.as_ref().map(|message| around(transcoder.response_head(message.len()), message));
    assert_eq!(response, encode_response(&object).ok().map(Vec::from), "{object}");
    if let Some(message) = &message {
        let line = json!({"type": "ADDED", "object": object}).to_string();
        assert_eq!(
            around(transcoder.event_head("ADDED", message.len()), message),
            encode_watch_events(line.as_bytes())
        );
        assert_eq!(Ok([list::item_head(message.len()), message.clone()].concat()), list::item(&object));
    }
    transcoder.in_one_pass(&json).is_some()
}

#[test]
fn every_kind_is_transcoded_to_the_bytes_of_its_decoded_value() {
    let mut decoded = std::collections::BTreeSet::new();
    for resource in api_catalog::catalog().iter() {
        let schema = resource.schema.view();
        let all = full(schema, &[]);
        for mut object in [zeroed(&all, schema), all, json!({})] {
            object["apiVersion"] = resource.api_version().into();
            object["kind"] = resource.kind.as_ref().into();
            if !transcodes(&object) {
                decoded.insert(resource.group.to_string());
            }
        }
    }
    // Admission policies inline a message within an inlined one, CRDs have unions, and metrics have durations.
    assert_eq!(
        Vec::from_iter(decoded),
        ["admissionregistration.k8s.io", "apiextensions.k8s.io", "metrics.k8s.io"]
    );
}

#[test]
fn unusual_values_are_transcoded_like_decoded_ones() {
    let long = |length: usize| json!({"nodeName": "x".repeat(length)});
    for (spec, in_one_pass) in [
        (
            json!({"nodeName": "\"é\n\u{1}", "nodeSelector": {"\"": "", "A": null, "\\": "a"}, "affinity": null}),
            true,
        ),
        (
            json!({"volumes": [{}, {"configMap": {}}], "containers": [{"livenessProbe": {"tcpSocket": {"port": -80}}}]}),
            true,
        ),
        (long(125), true),
        (long(126), true),
        (long(20_000), true),
        (long(3 << 20), true),
        (json!({"containers": [null], "priority": 1.5, "nodeName": 1, "overhead": {"cpu": 1}}), false),
        (json!({"future": 1}), false),
    ] {
        assert_eq!(transcodes(&json!({"apiVersion": "v1", "kind": "Pod", "spec": spec})), in_one_pass);
    }
    let unordered = br#"{"metadata":{"labels":{"b":"1","a":"2"},"managedFields":[{"fieldsV1":{"k:80":{},"k:443":{}}}]},"apiVersion":"v1","kind":"Pod"}"#;
    let expected =
        encode::encode_by_kind(&serde_json::from_slice(unordered).expect("JSON")).expect("has numbers").0;
    assert_eq!(Transcoder::new("v1", "Pod").message(unordered), Some(expected));
    assert_eq!(Transcoder::new("v1", "Node").message(unordered), None);
    assert!(
        (0..unordered.len()).all(|end| Transcoder::new("v1", "Pod").message(&unordered[..end]).is_none())
    );
}

#[test]
fn lists_events_and_errors() {
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x"}});
    let message = bytes(1, bytes(1, "x"));
    let whole = body("v1", "Namespace", &message);
    assert_eq!(encode_response(&object).expect("has numbers"), whole);
    let head = json!({"apiVersion": "v1", "kind": "NamespaceList", "metadata": {"resourceVersion": "7"}});
    let item = list::item(&object).expect("has numbers");
    let list = [&list::head(&head, item.len()).expect("has numbers")[..], &item[..], list::TAIL].concat();
    let raw = [bytes(1, bytes(2, "7")), bytes(2, &message)].concat();
    assert_eq!(list, body("v1", "NamespaceList", &raw));
    let event = [bytes(1, "ADDED"), bytes(2, bytes(1, &whole))].concat();
    let length = u32::try_from(event.len()).expect("short").to_be_bytes();
    let line = format!("{}\n", json!({"type": "ADDED", "object": object}));
    assert_eq!(
        encode_watch_events(line.repeat(2).as_bytes()),
        [&length[..], &event, &length, &event].concat()
    );
    let status = ApiError::not_found("apps", "deployments", "d").to_value();
    assert_eq!(decode_any(&encode_response(&status).expect("has numbers")).expect("a status").object, status);
}

#[test]
fn a_field_without_a_number_is_an_error() {
    let mut job =
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j"}, "spec": {"future": {}}});
    let error = encode_response(&job).expect_err("newer than the numbers");
    assert_eq!((error.code(), error.message().contains("no number for future")), (406, true), "{error}");
    let line = json!({"type": "MODIFIED", "object": job}).to_string();
    let frame = encode_watch_events(line.as_bytes());
    assert!(frame.windows(5).any(|part| part == b"ERROR"));
    job["spec"] = json!({"parallelism": 1});
    assert!(encode_response(&job).is_ok());
}

#[test]
fn a_request_may_have_what_go_accepts() {
    let budgets = api_catalog::catalog().get("policy", "v1", "poddisruptionbudgets").expect("a kind");
    let cut_annotation = bytes(1, bytes(12, [bytes(1, "k"), bytes(2, b"caf\xc3")].concat()));
    let unset_time = bytes(3, bytes(2, [bytes(1, "pod"), bytes(2, "")].concat()));
    let raw = [cut_annotation, bytes(2, number(40, 1)), unset_time].concat();

    let decoded = decode_request(&body("policy/v1", "PodDisruptionBudget", &raw), budgets).expect("decodes");

    assert_eq!(decoded.object["metadata"]["annotations"]["k"], "caf\u{fffd}");
    assert_eq!(decoded.object["spec"], json!({}));
    assert_eq!(decoded.object["status"]["disruptedPods"]["pod"], api_machinery::timestamp::ZERO);
    assert!(decoded.unknown_field.expect("a field").starts_with("unknown field number 40 in"));
}

#[test]
fn obsolete_metadata_is_left_out_of_partial_objects() {
    let partial = |metadata| json!({"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": metadata});
    let expected = encode_response(&partial(json!({"name": "a"}))).expect("it has numbers");

    assert_eq!(encode_response(&partial(json!({"name": "a", "clusterName": ""}))), Ok(expected));
}
