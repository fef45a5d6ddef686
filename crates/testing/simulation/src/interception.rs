//! Chosen requests of the control plane's components fail, or get an edited response. This stands in for admission webhooks
//! and for aggregated API servers with gaps.

use std::sync::Arc;

use apiserver::types::Body as ReplyBody;
use http::{Method, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};

/// A component's request.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// Its method.
    pub method: &'a Method,
    /// Its path, without the query.
    pub path: &'a str,
    /// Its body.
    pub body: &'a str,
}

/// What becomes of a request.
#[derive(Clone, Copy, Debug)]
pub enum Interception {
    /// It is not executed, and fails with this HTTP status.
    Fail(u16),
    /// It is executed, and its response is edited. Not for watches.
    Edit(fn(&mut Value)),
}

/// Decides about each request; `None` lets it pass.
pub type Interceptor = Arc<dyn Fn(Call<'_>) -> Option<Interception> + Send + Sync>;

pub(crate) fn failure(code: u16) -> Response<ReplyBody> {
    let status = json!({"kind": "Status", "status": "Failure", "code": code, "message": "intercepted"});
    let mut response = Response::new(body_of(&status));
    *response.status_mut() = StatusCode::from_u16(code).expect("an HTTP status");
    response
}

pub(crate) async fn edited(response: Response<ReplyBody>, edit: fn(&mut Value)) -> Response<ReplyBody> {
    let (head, body) = response.into_parts();
    let body = body.collect().await.expect("a body in memory has no errors").to_bytes();
    let mut value = serde_json::from_slice(&body).expect("a component gets JSON");
    edit(&mut value);
    Response::from_parts(head, body_of(&value))
}

fn body_of(value: &Value) -> ReplyBody {
    Full::new(bytes::Bytes::from(value.to_string())).map_err(|never| match never {}).boxed_unsync()
}
