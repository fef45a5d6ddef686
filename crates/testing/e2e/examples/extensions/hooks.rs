//! The operator's webhooks: version conversion, a mutation that records the author, and a validation that rejects duplicate
//! text within a namespace. Rules about a single poster are in its schema.

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Request;
use kube::ResourceExt;
use kube::core::DynamicObject;
use kube::core::conversion::{ConversionRequest, ConversionResponse, ConversionReview};
use kube_runtime::reflector::Store;
use serde_json::{Value, json};

use crate::kinds::{self, text};
use crate::serve::{Reply, respond};

/// Handles the API server's reviews and the kubelet's probes.
pub async fn reply(posters: Store<DynamicObject>, request: Request<Bytes>) -> Reply {
    match review(&posters, &request).await {
        Ok(reply) => reply,
        Err(error) => respond(400, &error.to_string()).expect("text is JSON"),
    }
}

async fn review(posters: &Store<DynamicObject>, request: &Request<Bytes>) -> Result<Reply> {
    match request.uri().path() {
        "/healthz" => respond(200, &"ok"),
        "/convert" => respond(200, &convert(serde_json::from_slice(request.body())?)?),
        "/sign" => admit(request, sign),
        "/compare" => {
            // A poster that is not cached yet could have the same text.
            posters.wait_until_ready().await?;
            admit(request, |_, poster| Ok(compare(posters, poster)))
        }
        other => bail!("no handler for {other}"),
    }
}

fn convert(review: ConversionReview) -> Result<ConversionReview> {
    let mut request = ConversionRequest::from_review(review)?;
    let objects = std::mem::take(&mut request.objects);
    let version = request.desired_api_version.clone();
    let converted = objects.into_iter().map(|poster| kinds::convert(poster, &version)).collect();
    Ok(ConversionResponse::for_request(request).success(converted).into_review())
}

/// Responds to an AdmissionReview with the result of `evaluate` for the request and its poster.
fn admit(
    request: &Request<Bytes>,
    evaluate: impl Fn(&Value, &DynamicObject) -> Result<Value>,
) -> Result<Reply> {
    let mut review: Value = serde_json::from_slice(request.body())?;
    let request = review["request"].take();
    let mut response = evaluate(&request, &serde_json::from_value(request["object"].clone())?)?;
    response["uid"] = request["uid"].clone();
    respond(200, &json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response}))
}

fn sign(request: &Value, poster: &DynamicObject) -> Result<Value> {
    let author = request["userInfo"]["username"].as_str().context("a user")?;
    let mut annotations = poster.annotations().clone();
    annotations.insert(format!("{}/author", kinds::GROUP), author.to_owned());
    let patch = json!([{"op": "add", "path": "/metadata/annotations", "value": annotations}]);
    Ok(json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())}))
}

fn compare(posters: &Store<DynamicObject>, poster: &DynamicObject) -> Value {
    let same = posters.find(|other| {
        let another = other.namespace() == poster.namespace() && other.name_any() != poster.name_any();
        another && text(other) == text(poster)
    });
    match same {
        Some(other) => {
            json!({"allowed": false, "status": {"message": format!("{} says that already", other.name_any())}})
        }
        None => json!({"allowed": true}),
    }
}
