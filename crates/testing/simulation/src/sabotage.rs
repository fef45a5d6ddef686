//! Injected bugs that test the checkers. A component's requests are altered in transit, as if it or the API server were
//! faulty.
//!
//! No scenario in `scenarios/` uses them.

use std::sync::Arc;

use apiserver::ApiServer;
use apiserver::types::{Body as ReplyBody, UserInfo};
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::Value;

/// An injected bug.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// Every pod that a component creates is created twice.
    Doubles,
    /// Every pod is bound to this node, regardless of the scheduler's decision.
    Crowding(String),
    /// Pod deletions are acknowledged but not executed.
    LostDeletes,
}

impl Sabotage {
    /// Executes a component's request, incorrectly if the bug applies to it.
    pub(crate) async fn call(
        &self,
        server: &Arc<ApiServer>,
        user: UserInfo,
        request: Request<Body>,
    ) -> Response<ReplyBody> {
        let (mut head, body) = request.into_parts();
        let mut body = body.collect().await.expect("a body in memory has no errors").to_bytes();
        let path = head.uri.path();
        let of_pods = path.contains("/pods");
        match self {
            Self::Doubles if head.method == Method::POST && path.ends_with("/pods") => {
                let first = Request::from_parts(head.clone(), Body::from(body.clone()));
                drop(server.call(user.clone(), first).await);
            }
            Self::Crowding(node) if of_pods && path.ends_with("/binding") => {
                let mut binding: Value = serde_json::from_slice(&body).expect("a component sends JSON");
                binding["target"]["name"] = node.as_str().into();
                body = binding.to_string().into();
            }
            Self::LostDeletes if of_pods && head.method == Method::DELETE => {
                head.method = Method::GET;
                head.headers.clear();
                body.clear();
            }
            _ => {}
        }
        server.call(user, Request::from_parts(head, Body::from(body))).await
    }
}
