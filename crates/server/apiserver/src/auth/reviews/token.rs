//! `serviceaccounts/NAME/token`: a token for a service account, bound to what the request names.

use std::sync::Arc;

use api_machinery::clock::{Clock, rfc3339};
use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::auth::tokens::{Claims, KubernetesClaim, Reference, Tokens};
use crate::types::references::node_name;
use crate::types::{DEFAULT_TOKEN_SECONDS, Lookup};

const GROUP: &str = "authentication.k8s.io";
const MIN_SECONDS: i64 = 600;
const MAX_SECONDS: i64 = 1 << 32;
const MAX_AUDIENCES: usize = 64;

pub async fn issue(
    lookup: &dyn Lookup,
    tokens: &Tokens,
    clock: &Clock,
    account: &Value,
    request: &mut Value,
) -> Result<(), ApiError> {
    check_names(account, request)?;
    check_uid(account, request)?;
    let seconds = tokens.lifetime(expiration_seconds(request)?);
    let audiences = requested_audiences(request)?;
    let audiences = if audiences.is_empty() { tokens.audiences().to_vec() } else { audiences };
    let mut kubernetes = resolve_bindings(lookup, account, request).await?;

    let now = clock.now();
    let expiry = now.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX);
    // The response still has the requested expiry, so the kubelet renews an extended token within the hour.
    let mut valid_until = expiry.as_second();
    if kubernetes.pod.is_some() && tokens.extends_pod_token(seconds, &audiences) {
        kubernetes.warnafter = Some(expiry.as_second());
        valid_until = now.as_second() + tokens.extended_seconds();
    }

    let claims = Claims {
        aud: audiences.clone(),
        exp: valid_until,
        iat: now.as_second(),
        nbf: now.as_second(),
        sub: format!("system:serviceaccount:{}:{}", meta::namespace(account), meta::name(account)),
        kubernetes,
        ..Claims::default()
    };
    let token = tokens
        .issue(claims)
        .await
        .map_err(|error| ApiError::internal(format_args!("failed to generate token: {error:#}")))?;

    if !request["spec"].is_object() {
        request["spec"] = json!({});
    }
    request["spec"]["audiences"] = audiences.into();
    request["spec"]["expirationSeconds"] = seconds.into();
    request["status"] = json!({"token": token, "expirationTimestamp": rfc3339(expiry)});
    Ok(())
}

/// A request may repeat the name and namespace of its service account.
fn check_names(account: &Value, request: &Value) -> Result<(), ApiError> {
    for (field, given, own) in [
        ("name", meta::name(request), meta::name(account)),
        ("namespace", meta::namespace(request), meta::namespace(account)),
    ] {
        if !given.is_empty() && given != own {
            let mut errors = Errors::new();
            let detail = format!("must match the service account {field} if specified");
            errors.invalid(&Path::new("metadata").child(field), given, &detail);
            return Err(ApiError::invalid(GROUP, "TokenRequest", meta::name(account), errors));
        }
    }
    Ok(())
}

fn check_uid(account: &Value, request: &Value) -> Result<(), ApiError> {
    let wanted = meta::uid(request);
    let uid = meta::uid(account);
    if wanted.is_empty() || wanted == uid {
        return Ok(());
    }

    let why = format!(
        "the UID in the token request ({wanted}) does not match the UID of the service account ({uid})"
    );
    Err(ApiError::conflict(GROUP, "TokenRequest", meta::name(account), why))
}

fn expiration_seconds(request: &Value) -> Result<i64, ApiError> {
    let Some(given) = request.pointer("/spec/expirationSeconds").filter(|given| !given.is_null()) else {
        return Ok(DEFAULT_TOKEN_SECONDS);
    };
    let seconds =
        given.as_i64().ok_or_else(|| ApiError::bad_request("spec.expirationSeconds must be an integer"))?;

    let detail = match seconds {
        MIN_SECONDS..=MAX_SECONDS => return Ok(seconds),
        ..MIN_SECONDS => "may not specify a duration less than 10 minutes",
        _ => "may not specify a duration larger than 2^32 seconds",
    };
    let mut errors = Errors::new();
    errors.invalid(&Path::new("spec").child("expirationSeconds"), seconds, detail);
    Err(ApiError::invalid(GROUP, "TokenRequest", "", errors))
}

fn requested_audiences(request: &Value) -> Result<Vec<String>, ApiError> {
    let list = match request.pointer("/spec/audiences") {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(list) => list.as_array().filter(|list| list.len() <= MAX_AUDIENCES),
    };
    let texts = list.and_then(|list| list.iter().map(|item| item.as_str().map(str::to_owned)).collect());
    texts.ok_or_else(|| {
        ApiError::bad_request(format!("spec.audiences must be a list of at most {MAX_AUDIENCES} strings"))
    })
}

fn reference(object: &Value) -> Reference {
    Reference { name: meta::name(object).to_owned(), uid: meta::uid(object).to_owned() }
}

/// The bindings of a token: the service account, and the object that the request names.
async fn resolve_bindings(
    lookup: &dyn Lookup,
    account: &Value,
    request: &Value,
) -> Result<KubernetesClaim, ApiError> {
    let namespace = meta::namespace(account);
    let mut bound = KubernetesClaim {
        namespace: namespace.to_owned(),
        serviceaccount: reference(account),
        ..KubernetesClaim::default()
    };
    let Some(wanted) = request.pointer("/spec/boundObjectRef").filter(|wanted| !wanted.is_null()) else {
        return Ok(bound);
    };

    let version = wanted.str_field("apiVersion");
    let kind = wanted.str_field("kind");
    let name = wanted.str_field("name");
    let find = async |plural: &str, namespace: &str| -> Result<Arc<Value>, ApiError> {
        let found = lookup.get("", plural, namespace, name).await?;
        found.ok_or_else(|| ApiError::not_found("", plural, name))
    };

    // Only the group counts, so `apiVersion` may be left out.
    let group = version.split_once('/').map_or("", |(group, _)| group);
    let object = match (group, kind) {
        ("", "Pod") => {
            let pod = find("pods", namespace).await?;
            let runs_as = pod.str_at("/spec/serviceAccountName");
            if runs_as != meta::name(account) {
                return Err(ApiError::bad_request(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                    meta::name(account)
                )));
            }
            bound.pod = Some(reference(&pod));
            bound.node = node_of_pod(lookup, &pod).await?;
            pod
        }
        ("", "Secret") => {
            let secret = find("secrets", namespace).await?;
            bound.secret = Some(reference(&secret));
            secret
        }
        ("", "Node") => {
            let node = find("nodes", "").await?;
            bound.node = Some(reference(&node));
            node
        }
        _ => {
            let what = if version.is_empty() { kind.to_owned() } else { format!("{version}, Kind={kind}") };
            return Err(ApiError::bad_request(format!("cannot bind token to object of type {what}")));
        }
    };

    let uid = wanted.str_field("uid");
    if !uid.is_empty() && uid != meta::uid(&object) {
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(ApiError::conflict("", kind, name, why));
    }
    Ok(bound)
}

/// The node in a pod's token is informational, so it is named even if its Node object is gone.
async fn node_of_pod(lookup: &dyn Lookup, pod: &Value) -> Result<Option<Reference>, ApiError> {
    let name = node_name(pod);
    if name.is_empty() {
        return Ok(None);
    }

    Ok(Some(match lookup.get("", "nodes", "", name).await? {
        Some(node) => reference(&node),
        None => Reference { name: name.to_owned(), uid: String::new() },
    }))
}
