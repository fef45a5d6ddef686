//! Sends each request of a client to a server and records the response, or responds to it from the records.

use std::sync::Arc;

use api_machinery::clock::Clock;
use api_machinery::literal_json;
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use http::request::Parts;
use http::{Request, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use serde_json::Value;
use tower::BoxError;

use crate::keys::{self, ALL_PODS, Call, Role};
use crate::recording::{self, WatchRecorder};
use crate::state::{Mode, SAVED_VERSION, Shared, is_saved_copy};
use crate::{pods, replay};

type Body = UnsyncBoxBody<Bytes, BoxError>;
type Response = http::Response<Body>;

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("no server responds, so the node runs its saved pods")]
    NoServer,
    #[error("the pod has not been read from the server yet")]
    SavedPod,
}

#[derive(Clone)]
pub(crate) struct Layer {
    /// The client that reaches the servers.
    pub client: kube::Client,
    pub role: Role,
    pub shared: Arc<Shared>,
    pub clock: Clock,
}

fn whole(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(BoxError::from).boxed_unsync()
}

/// Reads the body of a response. It is null if it is no JSON, which the caller of the client then reports.
pub(crate) async fn read_json(response: Response) -> Result<(Response, Value), BoxError> {
    let (parts, body) = response.into_parts();
    let bytes = body.collect().await?.to_bytes();
    let value = literal_json::from_slice(&bytes).unwrap_or_default();
    Ok((Response::from_parts(parts, whole(bytes)), value))
}

fn token_key(request: &Parts, body: &Value) -> String {
    keys::token(body.str_at("/spec/boundObjectRef/uid"), request.uri.path(), &body["spec"])
}

impl Layer {
    pub fn into_client(self) -> kube::Client {
        kube::Client::new(tower::service_fn(move |request| self.clone().respond(request).boxed()), "default")
    }

    async fn respond(self, request: Request<kube::client::Body>) -> Result<Response, BoxError> {
        let (parts, body) = request.into_parts();
        let call = keys::classify(&parts, self.role, &self.shared.node);
        if call == Call::NoResource {
            return self.forward(Request::from_parts(parts, body)).await;
        }

        let (body, json) = if matches!(call, Call::Token | Call::PodStatus(_) | Call::PodDeletion) {
            let bytes = body.collect_bytes().await?;
            (bytes.clone().into(), literal_json::from_slice(&bytes)?)
        } else {
            (body, Value::Null)
        };

        let mut reported_pod = None;
        match &call {
            // Once the server knows that a pod has ended, its containers are removed and its volumes may move.
            Call::PodStatus(_) if pods::is_terminal(&json) => self.shared.finish(pods::uid(&json)).await,
            Call::PodDeletion => self.shared.flush().await,
            Call::PodStatus(name) => reported_pod = self.shared.note_report(name, &json)?,
            _ => {}
        }

        let mode = *self.shared.mode.subscribe().wait_for(|mode| *mode != Mode::Undecided).await?;
        if mode.is_alone(self.role) {
            // The kubelet repeats the other reports: it keeps a pod's final status and its containers only until that is
            // accepted, and does not go back from a server's pod to a saved one.
            let body = match reported_pod {
                Some(pod) if is_saved_copy(&json) => Some(whole(replay::patched(pod))),
                _ => self.replay(call, &parts, &json),
            };
            return Ok(Response::new(body.ok_or(Refusal::NoServer)?));
        }
        self.record(call, Request::from_parts(parts, body), &json).await
    }

    fn replay(&self, call: Call, request: &Parts, json: &Value) -> Option<Body> {
        let shared = &self.shared;
        let text = match call {
            Call::List { key, .. } => replay::list(shared, &key)?,
            Call::Watch { key, from, .. } if from == SAVED_VERSION => {
                let frames =
                    replay::watch(shared.clone(), key, self.role).map(|events| Ok(Frame::data(events)));
                return Some(StreamBody::new(frames).boxed_unsync());
            }
            Call::Watch { .. } => replay::EXPIRED.to_owned(),
            Call::Get => replay::object(shared, request.uri.path())?,
            Call::Token => replay::token(shared, &token_key(request, json), self.clock.now())?,
            _ => return None,
        };
        Some(whole(text))
    }

    async fn record(
        &self,
        call: Call,
        request: Request<kube::client::Body>,
        json: &Value,
    ) -> Result<Response, BoxError> {
        match &call {
            // To a server, this version means that any state will do.
            Call::Watch { from, .. } if from == SAVED_VERSION => {
                return Ok(Response::new(whole(replay::EXPIRED)));
            }
            // It lacks the changes that only this node has accepted.
            Call::PodStatus(_) if is_saved_copy(json) => {
                return Err(Refusal::SavedPod.into());
            }
            _ => {}
        }

        let (parts, body) = request.into_parts();
        let token_key = (call == Call::Token).then(|| token_key(&parts, json));
        let response = self.forward(Request::from_parts(parts, body)).await?;
        if !response.status().is_success() {
            return Ok(response);
        }

        let is_settled = self.shared.state.lock().is_settled;
        match (call, token_key) {
            (Call::PodStatus(_), _) if !is_settled => {
                let (response, pod) = read_json(response).await?;
                recording::record_patched_pod(&self.shared, pod);
                Ok(response)
            }
            (Call::List { key, continue_token }, _) if key != ALL_PODS => {
                let (response, page) = read_json(response).await?;
                if page.is_object() {
                    recording::record_page(&self.shared, &key, &continue_token, page);
                }
                Ok(response)
            }
            (Call::Watch { key, from, is_list }, _) if key != ALL_PODS => {
                let mut recorder = WatchRecorder::new(self.shared.clone(), key, &from, is_list);
                let record = move |frame: Frame<Bytes>| {
                    recorder.receive(frame.data_ref().map_or(&[], |data| data));
                    frame
                };
                Ok(response.map(|body| body.map_frame(record).boxed_unsync()))
            }
            (_, Some(key)) => {
                let (response, token) = read_json(response).await?;
                self.shared.set_object(&key, token);
                Ok(response)
            }
            _ => Ok(response),
        }
    }

    /// Sends a request to a server, and erases the records if that says that the node is revoked.
    pub async fn forward(&self, request: Request<kube::client::Body>) -> Result<Response, BoxError> {
        let response =
            self.client.send(request).await?.map(|body| body.map_err(BoxError::from).boxed_unsync());
        if response.status() != StatusCode::UNAUTHORIZED || self.role != Role::Kubelet {
            return Ok(response);
        }

        let (response, status) = read_json(response).await?;
        if status
            .array_at("/details/causes")
            .iter()
            .any(|cause| cause["reason"] == pki::access::REVOKED_CAUSE)
        {
            self.shared.revoke().await;
        }
        Ok(response)
    }
}
