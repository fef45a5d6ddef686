//! An aggregated API server: notes in memory, with a watch, behind an APIService that it registers itself. It takes the user
//! from the front proxy, and delegates authorization to the cluster. Its state is a log of events, and a
//! resourceVersion is a position in that log.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use k8s_openapi::api::authorization::v1::SubjectAccessReview;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::Client;
use kube::api::{Api, Patch, PatchParams, PostParams};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::WebPkiClientVerifier;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::SERVICE;
use crate::serve::{Certificate, Peer, Reply, respond, serve};

const GROUP: &str = "notes.example.com";
const ROOT: &str = "/apis/notes.example.com/v1";

/// A watch event for a note.
struct Event {
    what: &'static str,
    note: Value,
}

#[derive(Clone)]
struct Notes {
    client: Client,
    /// The allowed names of front proxies.
    proxies: Arc<Vec<String>>,
    log: Arc<watch::Sender<Vec<Event>>>,
}

/// The namespace and name in a request's path.
struct Place<'a> {
    namespace: Option<&'a str>,
    name: Option<&'a str>,
}

/// Serves notes until a fatal error.
pub async fn run(client: Client, namespace: &str) -> Result<()> {
    let settings: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-system");
    let settings = settings.get("extension-apiserver-authentication").await?.data.unwrap_or_default();
    let setting = |name: &str| settings.get(name).with_context(|| format!("no {name}"));
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_slice_iter(setting("requestheader-client-ca-file")?.as_bytes()) {
        roots.add(authority?)?;
    }
    let provider = Arc::new(trust::crypto_provider());
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
    // Clients without a certificate may connect, so that the kubelet's probes work. They are not authenticated.
    let clients = clients.allow_unauthenticated().build()?;
    let certificate = Certificate::new(SERVICE, namespace)?;
    let service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "spec": {
        "group": GROUP, "version": "v1", "groupPriorityMinimum": 1000, "versionPriority": 10,
        "caBundle": certificate.bundle, "service": {"name": SERVICE, "namespace": namespace}}});
    let services: Api<APIService> = Api::all(client.clone());
    let params = PatchParams::apply("notes").force();
    services.patch(&format!("v1.{GROUP}"), &params, &Patch::Apply(service)).await?;
    let proxies = serde_json::from_str(setting("requestheader-allowed-names")?)?;
    let notes = Notes { client, proxies: Arc::new(proxies), log: Arc::default() };
    serve(certificate.config(Some(clients))?, move |request| {
        let notes = notes.clone();
        async move {
            let failed = |error: anyhow::Error| failure(500, "InternalError", &error.to_string());
            notes.reply(&request).await.or_else(failed).expect("a status is JSON")
        }
    })
    .await
}

fn failure(code: u16, reason: &str, message: &str) -> Result<Reply> {
    respond(
        code,
        &json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code, "reason": reason, "message": message}),
    )
}

/// The discovery and OpenAPI documents.
fn document(path: &str) -> Option<Value> {
    let kind = json!({"group": GROUP, "version": "v1", "kind": "Note"});
    Some(match path.strip_prefix(ROOT).unwrap_or(path) {
        "" => json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": format!("{GROUP}/v1"),
            "resources": [{"name": "notes", "singularName": "note", "namespaced": true, "kind": "Note",
                "verbs": ["create", "delete", "get", "list", "watch"]}]}),
        "/openapi/v3" => {
            json!({"paths": {&ROOT[1..]: {"serverRelativeURL": format!("/openapi/v3{ROOT}?hash=1")}}})
        }
        "/openapi/v3/apis/notes.example.com/v1" => {
            let text = json!({"type": "string", "description": "What must not be forgotten."});
            let schema = json!({"type": "object", "description": "A reminder.", "properties": {"text": text},
                "x-kubernetes-group-version-kind": [kind]});
            let all =
                json!({"get": {"x-kubernetes-action": "list", "x-kubernetes-group-version-kind": kind}});
            json!({"openapi": "3.0.0", "info": {"title": "notes", "version": "1"},
                "paths": {format!("{ROOT}/namespaces/{{namespace}}/notes"): all},
                "components": {"schemas": {"com.example.notes.v1.Note": schema}}})
        }
        _ => return None,
    })
}

fn place(path: &str) -> Option<Place<'_>> {
    let parts: Vec<&str> = path.strip_prefix(ROOT)?.split('/').skip(1).collect();
    Some(match parts[..] {
        ["notes"] => Place { namespace: None, name: None },
        ["namespaces", namespace, "notes"] => Place { namespace: Some(namespace), name: None },
        ["namespaces", namespace, "notes", name] => Place { namespace: Some(namespace), name: Some(name) },
        _ => return None,
    })
}

impl Notes {
    async fn reply(&self, request: &Request<Bytes>) -> Result<Reply> {
        let path = request.uri().path();
        if path == "/healthz" {
            return respond(200, &"ok");
        }
        let Some((user, groups)) = self.caller(request) else {
            return failure(401, "Unauthorized", "Unauthorized");
        };
        if let Some(document) = document(path) {
            return respond(200, &document);
        }
        let Some(place) = place(path) else { return failure(404, "NotFound", "only notes are served") };
        let watching = request.uri().query().is_some_and(|query| query.contains("watch="));
        let verb = match (request.method().as_str(), place.name) {
            ("GET", Some(_)) => "get",
            ("GET", None) if watching => "watch",
            ("GET", None) => "list",
            ("POST", None) => "create",
            ("DELETE", Some(_)) => "delete",
            _ => return failure(405, "MethodNotAllowed", "notes can only be created, read and deleted"),
        };
        let attributes = json!({"group": GROUP, "version": "v1", "resource": "notes", "verb": verb,
            "namespace": place.namespace, "name": place.name});
        let spec = json!({"user": user, "groups": groups, "resourceAttributes": attributes});
        let review: SubjectAccessReview = serde_json::from_value(json!({"metadata": {}, "spec": spec}))?;
        let reviews: Api<SubjectAccessReview> = Api::all(self.client.clone());
        let review = reviews.create(&PostParams::default(), &review).await?;
        if !review.status.is_some_and(|status| status.allowed) {
            return failure(403, "Forbidden", &format!("{user} may not {verb} notes"));
        }
        match verb {
            "create" => self.create(&place, request, format!("{user} of {}", groups.join(", "))),
            "watch" => self.watch(&place, request),
            _ => self.look(&place, verb),
        }
    }

    /// The user and groups, if the request comes from a front proxy.
    fn caller(&self, request: &Request<Bytes>) -> Option<(String, Vec<String>)> {
        let Peer(certificate) = request.extensions().get()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let proxy = certificate.subject().iter_common_name().next()?.as_str().ok()?;
        let all = |name: &str| -> Vec<String> {
            let values = request.headers().get_all(name).iter();
            values.filter_map(|value| value.to_str().ok().map(str::to_owned)).collect()
        };
        let user = all("x-remote-user").into_iter().next()?;
        let known = self.proxies.is_empty() || self.proxies.iter().any(|name| name == proxy);
        known.then(|| (user, all("x-remote-group")))
    }

    fn create(&self, place: &Place<'_>, request: &Request<Bytes>, author: String) -> Result<Reply> {
        let mut note: Value = serde_json::from_slice(request.body())?;
        let name = note["metadata"]["name"].as_str().context("a name")?.to_owned();
        let mut response = failure(409, "AlreadyExists", &format!("notes.{GROUP} {name:?} already exists"));
        let uid = Entropy::from_os().uuid();
        let now = Clock::system().now_rfc3339();
        self.log.send_if_modified(|log| {
            if found(log, place.namespace, Some(&name)).next().is_some() {
                return false;
            }
            let own = &mut note["metadata"];
            own["namespace"] = place.namespace.into();
            own["uid"] = uid.into();
            own["creationTimestamp"] = now.into();
            own["resourceVersion"] = (log.len() + 1).to_string().into();
            note["author"] = author.into();
            response = respond(201, &note);
            log.push(Event { what: "ADDED", note });
            true
        });
        response
    }

    /// Handles get, list and delete.
    fn look(&self, place: &Place<'_>, verb: &str) -> Result<Reply> {
        let Some(name) = place.name else {
            let log = self.log.borrow();
            let items: Vec<&Value> = found(&log, place.namespace, None).collect();
            return respond(
                200,
                &json!({"kind": "NoteList", "apiVersion": format!("{GROUP}/v1"),
                    "metadata": {"resourceVersion": log.len().to_string()}, "items": items}),
            );
        };
        let mut response = failure(404, "NotFound", &format!("notes.{GROUP} {name:?} not found"));
        self.log.send_if_modified(|log| {
            let Some(mut note) = found(log, place.namespace, Some(name)).next().cloned() else {
                return false;
            };
            let deleted = verb == "delete";
            if deleted {
                note["metadata"]["resourceVersion"] = (log.len() + 1).to_string().into();
            }
            response = respond(200, &note);
            if deleted {
                log.push(Event { what: "DELETED", note });
            }
            deleted
        });
        response
    }

    /// Streams the events after a resourceVersion, or all events without one.
    fn watch(&self, place: &Place<'_>, request: &Request<Bytes>) -> Result<Reply> {
        let mut query = request.uri().query().unwrap_or_default().split('&');
        let since = query.find_map(|pair| pair.strip_prefix("resourceVersion=")).unwrap_or_default();
        let since: usize = if since.is_empty() { 0 } else { since.parse()? };
        let namespace = place.namespace.map(str::to_owned);
        let state = (self.log.subscribe(), since, namespace);
        let frames = futures::stream::unfold(state, async |(mut log, since, namespace)| {
            let (lines, next) = {
                let log = log.wait_for(|log| log.len() > since).await.ok()?;
                let news = log[since..].iter().filter(|event| is_in(&event.note, namespace.as_deref()));
                let line = |event: &Event| format!("{}\n", json!({"type": event.what, "object": event.note}));
                (news.map(line).collect::<String>(), log.len())
            };
            Some((Ok(Frame::data(Bytes::from(lines))), (log, next, namespace)))
        });
        let response = http::Response::builder().header("content-type", "application/json");
        Ok(response.body(StreamBody::new(frames).boxed_unsync())?)
    }
}

fn is_in(note: &Value, namespace: Option<&str>) -> bool {
    namespace.is_none_or(|namespace| note["metadata"]["namespace"] == namespace)
}

/// The existing notes, optionally filtered by namespace and name.
fn found<'a>(
    log: &'a [Event],
    namespace: Option<&str>,
    name: Option<&str>,
) -> impl Iterator<Item = &'a Value> {
    let mut notes = BTreeMap::new();
    let wanted = |note: &Value| name.is_none_or(|name| note["metadata"]["name"] == name);
    for Event { what, note } in
        log.iter().filter(|event| is_in(&event.note, namespace) && wanted(&event.note))
    {
        match *what {
            "DELETED" => notes.remove(note["metadata"]["uid"].as_str().unwrap_or_default()),
            _ => notes.insert(note["metadata"]["uid"].as_str().unwrap_or_default(), note),
        };
    }
    notes.into_values()
}
