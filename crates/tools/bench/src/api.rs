//! A fake in-process API with paginated lists and a watch of Services with two endpoints each, so that kube-proxy is
//! measured without the API server's cost.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;

/// The port of every Service.
pub const SERVICE_PORT: u16 = 80;
/// The port of every endpoint.
pub const TARGET_PORT: u16 = 8080;

pub struct Api {
    services: Vec<String>,
    slices: Vec<String>,
    sender: mpsc::UnboundedSender<String>,
    receiver: Mutex<Option<mpsc::UnboundedReceiver<String>>>,
}

fn metadata(kind: &str, number: u32, revision: u32) -> Value {
    json!({
        "name": format!("service-{number}"), "namespace": format!("team-{}", number % 100),
        "uid": format!("{kind}-00000000-0000-4000-8000-{number:012x}"),
        "resourceVersion": revision.to_string(), "generation": 1, "creationTimestamp": "2026-01-01T00:00:00Z",
        "labels": {
            "app.kubernetes.io/name": "web", "app.kubernetes.io/instance": format!("web-{number}"),
            "kubernetes.io/service-name": format!("service-{number}"),
            "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
        },
    })
}

fn service(number: u32, address: Ipv4Addr) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": metadata("service", number, 1),
        "spec": {
            "type": "ClusterIP", "clusterIP": address, "clusterIPs": [address], "sessionAffinity": "None",
            "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "internalTrafficPolicy": "Cluster",
            "selector": {"app.kubernetes.io/name": "web", "app.kubernetes.io/instance": format!("web-{number}")},
            "ports": [{"name": "http", "port": SERVICE_PORT, "protocol": "TCP", "targetPort": TARGET_PORT}],
        },
        "status": {"loadBalancer": {}},
    })
}

fn slice(number: u32, endpoints: &[Ipv4Addr], revision: u32) -> Value {
    let endpoint = |address: &Ipv4Addr| {
        json!({
            "addresses": [address], "nodeName": format!("node-{}", u32::from(*address) % 200),
            "conditions": {"ready": true, "serving": true, "terminating": false},
            "targetRef": {"kind": "Pod", "namespace": format!("team-{}", number % 100), "name": format!("web-{address}")},
        })
    };

    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata("slice", number, revision),
        "addressType": "IPv4", "ports": [{"name": "http", "port": TARGET_PORT, "protocol": "TCP"}],
        "endpoints": endpoints.iter().map(endpoint).collect::<Vec<_>>(),
    })
}

impl Api {
    /// `addresses_of` returns the cluster IP and the endpoints of each Service.
    pub fn new(services: u32, addresses_of: impl Fn(u32) -> (Ipv4Addr, [Ipv4Addr; 2])) -> Arc<Self> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let objects = |number| {
            let (address, endpoints) = addresses_of(number);
            (service(number, address).to_string(), slice(number, &endpoints, 1).to_string())
        };
        let (services, slices) = (0..services).map(objects).unzip();
        Arc::new(Self { services, slices, sender, receiver: Mutex::new(Some(receiver)) })
    }

    /// Sends a watch event with a Service's new endpoints.
    pub fn send_endpoint_change(&self, number: u32, endpoints: &[Ipv4Addr], revision: u32) -> Result<()> {
        let event = json!({"type": "MODIFIED", "object": slice(number, endpoints, revision)});
        self.sender.send(format!("{event}\n")).context("the EndpointSlice watch was closed")
    }

    pub fn client(self: Arc<Self>) -> kube::Client {
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let response = self.respond(&request);
            std::future::ready(Ok::<_, Infallible>(Response::new(response)))
        });
        kube::Client::new(service, "default")
    }

    fn respond(&self, request: &Request<kube::client::Body>) -> BoxBody<Bytes, Infallible> {
        let query = request.uri().query().unwrap_or_default();
        let parameter = |name: &str| api_machinery::query::parameter(query, name);
        let is_services = request.uri().path().ends_with("/services");

        if parameter("watch").as_deref() == Some("true") {
            // Services do not change, and one watch of endpoints is enough.
            let receiver = if is_services { None } else { self.receiver.lock().take() };
            return watch_body(receiver);
        }

        let objects = if is_services { &self.services } else { &self.slices };
        let number = |name| parameter(name).and_then(|number| number.parse().ok());
        let from = number("continue").unwrap_or(0).min(objects.len());
        let to = number("limit").map_or(objects.len(), |limit| objects.len().min(from + limit));
        let next = if to < objects.len() { to.to_string() } else { String::new() };

        let metadata = json!({"resourceVersion": "1", "continue": next});
        let items = objects[from..to].join(",");
        Full::new(Bytes::from(format!("{{\"metadata\":{metadata},\"items\":[{items}]}}"))).boxed()
    }
}

/// A watch response that never ends.
fn watch_body(receiver: Option<mpsc::UnboundedReceiver<String>>) -> BoxBody<Bytes, Infallible> {
    let events = futures::stream::unfold(receiver, async |receiver| {
        let mut receiver = receiver?;
        let event = receiver.recv().await?;
        Some((Ok(Frame::data(Bytes::from(event))), Some(receiver)))
    });
    BodyExt::boxed(StreamBody::new(events.chain(futures::stream::pending())))
}

#[cfg(test)]
mod tests {
    use api_client::informer::{Informer, Selection};
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;

    use super::*;

    fn addresses_of(number: u32) -> (Ipv4Addr, [Ipv4Addr; 2]) {
        let at = |last| Ipv4Addr::from(0x0a00_0000 + last);
        (at(number), [at(number * 2), at(number * 2 + 1)])
    }

    #[tokio::test]
    async fn endpoints_are_paginated_and_watched() {
        let api = Api::new(1200, addresses_of);
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let all = api_client::Api::all(api.clone().client());
        let slices: Informer<EndpointSlice> =
            Informer::start(&tasks, stop.clone(), all, Selection::default());
        slices.synced().await;
        assert_eq!(slices.list().len(), 1200);
        let (sender, mut receiver) = mpsc::unbounded_channel();
        slices.on_change(move |change| {
            let latest = change.latest();
            sender
                .send((latest.metadata.name.clone(), latest.endpoints.iter().flatten().count()))
                .expect("the test listens");
        });
        api.send_endpoint_change(7, &[Ipv4Addr::LOCALHOST], 2).expect("somebody follows");
        while receiver.recv().await != Some((Some("service-7".to_owned()), 1)) {}
        stop.cancel();
    }
}
