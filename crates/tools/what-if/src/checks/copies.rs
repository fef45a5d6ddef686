//! The API servers of the states after and before a change.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use http::{Request, Response};
use import::copy::resource_key;
use kube::Client;
use kube::client::Body;
use serde_json::json;

use crate::prepare::PreparedCluster;
use crate::sandbox::ControlPlane;
use crate::state::State;

pub struct Copies<'a> {
    cluster: &'a Arc<PreparedCluster>,
    state_before: &'a State,
    before: Option<ControlPlane>,
    pub after: &'a ControlPlane,
}

impl<'a> Copies<'a> {
    pub fn new(
        cluster: &'a Arc<PreparedCluster>,
        state_before: &'a State,
        after: &'a ControlPlane,
    ) -> Copies<'a> {
        Copies { cluster, state_before, before: None, after }
    }

    /// It is started only when there is a problem to compare, and runs no controller.
    pub async fn before(&mut self) -> Result<&ControlPlane> {
        let control_plane = match self.before.take() {
            Some(running) => running,
            None => {
                let starting = ControlPlane::start(self.cluster, self.state_before, 0);
                let (started, _) = starting.await.context("cannot start a second copy")?;
                started
            }
        };
        Ok(self.before.insert(control_plane))
    }

    /// Adds to a client what `why` requests from kubelets: empty logs, and the sockets on which pods would listen.
    pub fn with_kubelets(&self, client: Client, state: &State) -> Client {
        let shared = Arc::new((self.cluster.clone(), state.clone()));
        let service = tower::service_fn(move |request: Request<Body>| {
            let client = client.clone();
            let (cluster, state) = &*shared;
            let log = kubelet_response(cluster, state, request.uri());
            async move {
                match log {
                    Some(log) => Ok(Response::new(Body::from(log.into_bytes()))),
                    None => client.send(request).await,
                }
            }
        });
        Client::new(service, "default")
    }
}

/// `None` unless the request is for a log.
fn kubelet_response(cluster: &PreparedCluster, state: &State, uri: &http::Uri) -> Option<String> {
    let (namespace, name) =
        uri.path().strip_prefix("/api/v1/namespaces/")?.strip_suffix("/log")?.split_once("/pods/")?;
    let key = resource_key("pods", namespace, name);

    if uri.query().is_some_and(|query| query.contains("sockets=true"))
        && let Some(facts) = state.pods.get(key.as_str())
        && let Some(pod) = state.objects.at(&key)
        && let Some(sockets) = cluster.precedents.sockets_of(&facts.workload, &pod, &state.objects)
    {
        return Some(json!({"kind": "ListeningSockets", "items": sockets}).to_string());
    }
    Some(String::new())
}
