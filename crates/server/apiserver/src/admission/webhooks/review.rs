//! Encodes `AdmissionReview` requests and decodes responses, which are untrusted input.

use std::collections::BTreeMap;

use api_machinery::field::go_quote;
use api_machinery::patch::json::Patch;
use api_machinery::resource::group_version;
use api_machinery::status::{ApiError, Cause, Details, Reason};
use api_machinery::value_ext::ValueExt;
use api_machinery::{decode, unmarshal};
use base64::Engine;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::egress::webhook::decode_response;

const GROUP: &str = "admission.k8s.io";
/// Older webhook frameworks put their whole message into `status.reason`.
const MAX_REASON_BYTES: usize = 4096;
/// Go ignores the unused bits of the last character.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V1,
    /// Responses need neither a uid nor a patch type.
    V1Beta1,
}

impl Version {
    /// The first of a list that is known.
    pub fn first_of<'a>(mut versions: impl Iterator<Item = &'a str>) -> Option<Version> {
        versions.find_map(|version| match version {
            "v1" => Some(Version::V1),
            "v1beta1" => Some(Version::V1Beta1),
            _ => None,
        })
    }

    fn as_str(self) -> &'static str {
        match self {
            Version::V1 => "v1",
            Version::V1Beta1 => "v1beta1",
        }
    }
}

#[derive(Serialize)]
struct OutgoingReview<'a> {
    kind: &'static str,
    #[serde(rename = "apiVersion")]
    api_version: String,
    request: Request<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Request<'a> {
    uid: &'a str,
    #[serde(flatten)]
    request_fields: &'a Map<String, Value>,
    object: Option<&'a Value>,
    old_object: Option<&'a Value>,
}

pub fn encode_request(
    version: Version,
    uid: &str,
    request_fields: &Map<String, Value>,
    object: Option<&Value>,
    old_object: Option<&Value>,
) -> Result<Vec<u8>, serde_json::Error> {
    serde_json::to_vec(&OutgoingReview {
        kind: "AdmissionReview",
        api_version: group_version(GROUP, version.as_str()),
        request: Request { uid, request_fields, object, old_object },
    })
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Received {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    #[serde(default)]
    response: Option<Response>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    #[serde(default)]
    uid: Option<String>,
    #[serde(default)]
    allowed: Option<bool>,
    #[serde(default)]
    status: Option<ResponseStatus>,
    #[serde(default)]
    patch: Option<Value>,
    #[serde(default)]
    patch_type: Option<String>,
    #[serde(default)]
    audit_annotations: Option<BTreeMap<String, Option<String>>>,
    #[serde(default)]
    warnings: Option<Vec<Option<String>>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ResponseStatus {
    message: Option<String>,
    reason: Option<String>,
    code: Option<i64>,
    details: Option<Value>,
}

#[derive(Debug)]
pub struct Reply {
    pub audit_annotations: BTreeMap<String, String>,
    pub warnings: Vec<String>,
    /// The patch of an allowed request, or the denial.
    pub verdict: Result<Vec<u8>, ApiError>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidResponse {
    /// Not an AdmissionReview.
    #[error("failed to call webhook: {0}")]
    Malformed(String),
    /// Not a valid response to the request.
    #[error("received invalid webhook response: {0}")]
    Invalid(String),
    #[error("received undecodable patch in webhook response: {0}")]
    UndecodablePatch(String),
    #[error("unsupported patch type {}", go_quote(.0))]
    PatchType(String),
}

fn invalid<T>(message: impl Into<String>) -> Result<T, InvalidResponse> {
    Err(InvalidResponse::Invalid(message.into()))
}

pub fn parse_response(
    bytes: &[u8],
    version: Version,
    uid: &str,
    name: &str,
    mutating: bool,
) -> Result<Reply, InvalidResponse> {
    let malformed = |message: &dyn std::fmt::Display| {
        InvalidResponse::Malformed(format!("couldn't get version/kind; json parse error: {message}"))
    };
    let value = decode_response(bytes).map_err(|error| malformed(&error))?;
    let received: Received = serde_json::from_value(value).map_err(|error| malformed(&error))?;

    // As in upstream's `VerifyAdmissionResponse`, a v1beta1 response is not checked, and its patch is always a JSONPatch.
    if version == Version::V1 {
        check_v1_envelope(&received, uid)?;
    }
    let Some(response) = received.response else { return invalid("webhook response was absent") };
    let patch = decode_patch_field(response.patch)?;
    let mut patch_type = None;
    if version == Version::V1 {
        patch_type = response.patch_type.as_deref();
        check_patch_fields(&patch, patch_type, mutating)?;
    }

    // The patch of a denial is not read, so a fault in it cannot turn the denial into an ignored failure.
    let verdict = match response.allowed {
        Some(true) if mutating => Ok(usable_patch(patch, patch_type)?),
        Some(true) => Ok(Vec::new()),
        Some(false) | None => Err(denial_error(name, response.status.unwrap_or_default())),
    };

    // Go reads `null` as an empty string.
    let mut audit_annotations = BTreeMap::new();
    for (key, value) in response.audit_annotations.unwrap_or_default() {
        audit_annotations.insert(key, value.unwrap_or_default());
    }
    Ok(Reply {
        audit_annotations,
        warnings: response.warnings.unwrap_or_default().into_iter().flatten().collect(),
        verdict,
    })
}

/// A v1 response must echo the UID and the type of its request.
fn check_v1_envelope(received: &Received, uid: &str) -> Result<(), InvalidResponse> {
    let Some(response) = &received.response else { return Ok(()) };
    let response_uid = response.uid.as_deref().unwrap_or_default();
    if response_uid != uid {
        return invalid(format!("expected response.uid={}, got {}", go_quote(uid), go_quote(response_uid)));
    }

    let expected = group_version(GROUP, Version::V1.as_str());
    if received.api_version != expected || received.kind != "AdmissionReview" {
        return invalid(format!(
            "expected webhook response of {expected}, Kind=AdmissionReview, got {}, Kind={}",
            received.api_version, received.kind
        ));
    }
    Ok(())
}

/// Reads `response.patch` as Go reads bytes: from base64, which may have line breaks, or from an array of numbers, which
/// kube-rs sends.
fn decode_patch_field(field: Option<Value>) -> Result<Vec<u8>, InvalidResponse> {
    let malformed = |message: &dyn std::fmt::Display| {
        InvalidResponse::Malformed(format!("response.patch is not base64: {message}"))
    };
    match field {
        None => Ok(Vec::new()),
        Some(Value::String(mut text)) => {
            text.retain(|character| !matches!(character, '\r' | '\n'));
            BASE64.decode(text).map_err(|error| malformed(&error))
        }
        Some(other) => {
            let byte = |number: &Value| u8::try_from(number.as_u64()?).ok();
            let bytes: Option<Vec<u8>> =
                other.as_array().and_then(|numbers| numbers.iter().map(byte).collect());
            bytes.ok_or_else(|| malformed(&"expected a string or an array of bytes"))
        }
    }
}

/// In a v1 response, `patch` and `patchType` come together, and only from a mutating webhook.
fn check_patch_fields(patch: &[u8], patch_type: Option<&str>, mutating: bool) -> Result<(), InvalidResponse> {
    match (mutating, patch_type) {
        (true, None) if !patch.is_empty() => {
            invalid("webhook returned response.patch but not response.patchType")
        }
        (true, Some(_)) if patch.is_empty() => {
            invalid("webhook returned response.patchType but not response.patch")
        }
        (true, Some("")) => invalid("webhook returned invalid response.patchType of \"\""),
        (false, _) if !patch.is_empty() => invalid("validating webhook may not return response.patch"),
        (false, Some(_)) => invalid("validating webhook may not return response.patchType"),
        _ => Ok(()),
    }
}

/// The patch if it is a list of operations, and nothing if it has none. An error here is subject to the failure policy,
/// unlike one in applying the patch.
fn usable_patch(patch: Vec<u8>, patch_type: Option<&str>) -> Result<Vec<u8>, InvalidResponse> {
    if patch.is_empty() {
        return Ok(patch);
    }

    let decoded =
        decode::json(&patch, None).map_err(|error| InvalidResponse::UndecodablePatch(error.to_string()))?;
    let unexpected = |found: &Value, go_type: &str| {
        InvalidResponse::UndecodablePatch(unmarshal::not_an_object(found, go_type))
    };
    let operations = match decoded.value {
        // Webhooks in Go write an empty list like this.
        Value::Null => Vec::new(),
        Value::Array(operations) => operations,
        other => return Err(unexpected(&other, "jsonpatch.Patch")),
    };
    if let Some(other) = operations.iter().find(|operation| !operation.is_object() && !operation.is_null()) {
        return Err(unexpected(other, "jsonpatch.Operation"));
    }

    match patch_type {
        _ if operations.is_empty() => Ok(Vec::new()),
        None | Some("JSONPatch") => Ok(patch),
        Some(other) => Err(InvalidResponse::PatchType(other.to_owned())),
    }
}

fn denial_error(name: &str, result: ResponseStatus) -> ApiError {
    let message = result.message.filter(|message| !message.is_empty());
    let reason = result.reason.filter(|reason| !reason.is_empty());
    let denied = format!("admission webhook {} denied the request", go_quote(name));
    let message = match message.or_else(|| reason.clone()) {
        Some(why) => format!("{denied}: {why}"),
        None => format!("{denied} without explanation"),
    };

    // As in upstream's `ToStatusErr`, a denial never gets a code that means success.
    let code = result.code.unwrap_or(0).max(400);
    let code = u16::try_from(code).ok().filter(|code| *code < 1000).unwrap_or(500);

    let mut error = ApiError::new(Reason::Unknown, message).with_code(code);
    if let Some(reason) = reason {
        error = error.with_reason(&reason[..reason.floor_char_boundary(MAX_REASON_BYTES)]);
    }
    match result.details {
        Some(details) if details.is_object() => error.with_details(parse_details(&details)),
        _ => error,
    }
}

fn parse_details(details: &Value) -> Details {
    let causes = details.array_field("causes").iter().filter(|cause| cause.is_object());
    let retry_after = details["retryAfterSeconds"].as_u64().unwrap_or(0);
    Details {
        name: details.str_field("name").to_owned(),
        group: details.str_field("group").to_owned(),
        kind: details.str_field("kind").to_owned(),
        uid: details.str_field("uid").to_owned(),
        causes: causes.map(parse_cause).collect(),
        retry_after_seconds: u32::try_from(retry_after).unwrap_or(u32::MAX),
    }
}

fn parse_cause(cause: &Value) -> Cause {
    Cause {
        reason: cause.str_field("reason").to_owned(),
        message: cause.str_field("message").to_owned(),
        field: cause.str_field("field").to_owned(),
    }
}

/// The object after a webhook's patch; `None` if that changes nothing.
pub fn apply_patch(name: &str, patch: &[u8], object: Option<&Value>) -> Result<Option<Value>, ApiError> {
    if patch.is_empty() {
        return Ok(None);
    }
    let patch = Patch::parse(patch).map_err(|error| ApiError::internal(error.message()))?;
    if patch.is_empty() {
        return Ok(None);
    }
    let Some(object) = object else {
        return Err(ApiError::internal(format_args!(
            "admission webhook {} attempted to modify the object, which is not supported for this operation",
            go_quote(name)
        )));
    };

    let mut new = patch.try_apply(object).map_err(ApiError::internal)?;
    // A webhook that derives its patch from a typed object may drop these.
    for field in ["apiVersion", "kind"] {
        if let Some(fields) = new.as_object_mut()
            && let Some(original) = object.get(field)
        {
            fields.entry(field).or_insert_with(|| original.clone());
        }
    }

    let keeps_type = ["apiVersion", "kind"].iter().all(|field| new.get(field) == object.get(field));
    if !new.is_object() || !keeps_type {
        return Err(ApiError::internal(format_args!(
            "admission webhook {} changed the apiVersion or kind of the object",
            go_quote(name)
        )));
    }
    Ok((new != *object).then_some(new))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::engine::general_purpose::STANDARD;
    use serde_json::json;

    fn reply(response: Value, mutating: bool) -> Result<Reply, String> {
        let review =
            json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
        parse_response(review.to_string().as_bytes(), Version::V1, "u", "w", mutating)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn invalid_responses_are_rejected() {
        let patch = STANDARD.encode(r#"[{"op": "remove", "path": "/a"}]"#);
        let invalid = |why: &str| format!("received invalid webhook response: {why}");
        for (response, mutating, want) in [
            (Value::Null, true, invalid("webhook response was absent")),
            (json!({}), true, invalid("expected response.uid=\"u\", got \"\"")),
            (json!({"uid": "x", "allowed": true}), false, invalid("expected response.uid=\"u\", got \"x\"")),
            (
                json!({"uid": "u", "patch": patch}),
                true,
                invalid("webhook returned response.patch but not response.patchType"),
            ),
            (
                json!({"uid": "u", "patchType": "JSONPatch"}),
                true,
                invalid("webhook returned response.patchType but not response.patch"),
            ),
            (
                json!({"uid": "u", "patch": patch}),
                false,
                invalid("validating webhook may not return response.patch"),
            ),
            (
                json!({"uid": "u", "patchType": "JSONPatch"}),
                false,
                invalid("validating webhook may not return response.patchType"),
            ),
            (
                json!({"uid": "u", "allowed": true, "patch": patch, "patchType": "Merge"}),
                true,
                "unsupported patch type \"Merge\"".to_owned(),
            ),
        ] {
            assert_eq!(reply(response.clone(), mutating).expect_err("none"), want, "{response}");
        }
        for bytes in
            ["", "[]", "{", "1", "null", "{\"response\": 1}", "{\"response\": {\"allowed\": \"yes\"}}"]
        {
            let error =
                parse_response(bytes.as_bytes(), Version::V1, "u", "w", true).expect_err("none").to_string();
            assert!(error.contains("failed to call") || error.contains("absent"), "{bytes}: {error}");
        }
        let other = json!({"kind": "Pod", "apiVersion": "v1", "response": {"uid": "u"}}).to_string();
        let error =
            parse_response(other.as_bytes(), Version::V1, "u", "w", true).expect_err("none").to_string();
        let want = "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got v1, Kind=Pod";
        assert_eq!(error, invalid(want));
    }

    #[test]
    fn patches_are_read_as_go_reads_them() {
        let operations = br#"[{"op": "remove", "path": "/a"}]"#.to_vec();
        let encoded = STANDARD.encode(&operations);
        let wrapped = format!("{}\r\n{}\n", &encoded[..8], &encoded[8..]);
        for (sent, expected) in [
            (json!(wrapped), Some(operations.clone())),
            (json!(operations), Some(operations.clone())),
            (json!(STANDARD.encode("null")), Some(Vec::new())),
            (json!(STANDARD.encode("[1]")), None),
            (json!(STANDARD.encode("[")), None),
            (json!([256]), None),
            (json!({}), None),
        ] {
            let response = json!({"uid": "u", "allowed": true, "patch": sent, "patchType": "JSONPatch"});
            let patch = reply(response, true).ok().map(|reply| reply.verdict.expect("allowed"));
            assert_eq!(patch, expected, "{sent}");
        }
    }

    #[test]
    fn a_denial_stands_whatever_its_patch_is() {
        let response =
            json!({"uid": "u", "allowed": false, "patch": STANDARD.encode("{}"), "patchType": "Merge"});
        assert!(reply(response, true).expect("no failure of the call").verdict.is_err());
    }

    #[test]
    fn denials_always_become_errors() {
        let denied = "admission webhook \"w\" denied the request";
        for (status, code, reason, message) in [
            (Value::Null, 400, "", format!("{denied} without explanation")),
            (
                json!({"message": "no", "reason": "Forbidden", "code": 403}),
                403,
                "Forbidden",
                format!("{denied}: no"),
            ),
            (json!({"reason": "Conflict", "code": 200}), 400, "Conflict", format!("{denied}: Conflict")),
            (json!({"status": "Success", "code": 70_000}), 500, "", format!("{denied} without explanation")),
            (json!({"code": -1, "message": ""}), 400, "", format!("{denied} without explanation")),
        ] {
            let reply = reply(json!({"uid": "u", "allowed": false, "status": status}), true).expect("read");
            let error = reply.verdict.expect_err("denied");
            assert_eq!((error.code(), error.reason().as_str(), error.message()), (code, reason, &*message));
        }
        let causes = json!([{"field": "spec.a", "message": "bad", "reason": "FieldValueInvalid"}]);
        let status = json!({"message": "no", "details": {"causes": causes, "retryAfterSeconds": 3}});
        let error =
            reply(json!({"uid": "u", "status": status}), false).expect("read").verdict.expect_err("denied");
        assert_eq!(error.to_value()["details"]["causes"], causes);
        assert_eq!(error.retry_after(), Some(3));
    }

    #[test]
    fn patches() {
        let object = json!({"apiVersion": "v1", "kind": "Pod", "a": 1});
        let apply = |patch: &str, object: Option<&Value>| apply_patch("w", patch.as_bytes(), object);
        assert_eq!(apply("", Some(&object)), Ok(None));
        assert_eq!(apply("[]", None), Ok(None));
        let same = r#"[{"op": "replace", "path": "/a", "value": 1}]"#;
        assert_eq!(apply(same, Some(&object)), Ok(None));
        assert_eq!(apply(r#"[{"op": "remove", "path": "/kind"}]"#, Some(&object)), Ok(None));
        let add = r#"[{"op": "add", "path": "/b", "value": 2}]"#;
        assert_eq!(apply(add, Some(&object)).expect("applies").expect("changes")["b"], 2);
        for (patch, object, part) in [
            (add, None, "attempted to modify the object, which is not supported for this operation"),
            (r#"[{"op": "remove", "path": "/x"}]"#, Some(&object), "remove operation does not apply"),
            (
                r#"[{"op": "replace", "path": "", "value": 1}]"#,
                Some(&object),
                "changed the apiVersion or kind",
            ),
            (
                r#"[{"op": "replace", "path": "/kind", "value": "Node"}]"#,
                Some(&object),
                "changed the apiVersion or kind",
            ),
            ("{}", Some(&object), "patch"),
            ("[{}]", Some(&object), "patch"),
        ] {
            let error = apply(patch, object).expect_err(patch);
            assert!(error.code() == 500 && error.message().contains(part), "{patch}: {error:?}");
        }
    }

    #[test]
    fn any_response_is_parsed_or_rejected() {
        let patch = STANDARD.encode(r#"[{"op": "add", "path": "/a/-", "value": [1]}]"#);
        let status = json!({"code": 403, "details": {"causes": [{"field": "a"}], "retryAfterSeconds": 1}});
        let response = json!({"uid": "u", "allowed": true, "patch": patch, "patchType": "JSONPatch", "status": status,
            "warnings": ["w"], "auditAnnotations": {"a": "b"}});
        let review =
            json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
        let whole = review.to_string().into_bytes();
        let object = json!({"apiVersion": "v1", "kind": "Pod", "a": []});
        let mut read_well = 0;
        for at in 0..whole.len() {
            for byte in [0, b'"', b'{', b'[', b'9', b'-', b'\\', 0xff] {
                let mut bytes = whole.clone();
                bytes[at] = byte;
                let reply = parse_response(&bytes, Version::V1, "u", "w", true);
                read_well += usize::from(reply.is_ok());
                if let Ok(Reply { verdict: Ok(patch), .. }) = reply {
                    drop(apply_patch("w", &patch, Some(&object)));
                }
            }
            assert!(
                parse_response(&whole[..at], Version::V1, "u", "w", true).is_err(),
                "it is cut off at {at}"
            );
        }
        assert!(read_well > 100);
    }

    #[test]
    fn the_review_has_the_requests_fields() {
        let request_fields = json!({"operation": "CREATE"}).as_object().cloned().expect("an object");
        let object = json!({"a": 1});
        let body = encode_request(Version::V1Beta1, "u", &request_fields, Some(&object), None).expect("JSON");
        let want = json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1beta1", "request": {
            "uid": "u", "operation": "CREATE", "object": {"a": 1}, "oldObject": null}});
        assert_eq!(serde_json::from_slice::<Value>(&body).expect("JSON"), want);
    }
}
