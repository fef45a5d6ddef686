//! A fake API server with what a kubelet uses: lists, watches, patches and tokens. It can be made unreachable. It has
//! no validation, admission or authorization.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use api_client::Context;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use futures::stream;
use http::{Method, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use kube::client::Body;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

type Reply = Response<UnsyncBoxBody<Bytes, std::io::Error>>;

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Value>,
    /// Every change: path, kind of event, object.
    log: Vec<(String, &'static str, Value)>,
    away: bool,
    /// Requests while it was unreachable.
    refused: usize,
}

/// Clones share their state.
#[derive(Clone)]
pub struct FakeApi {
    state: Arc<Mutex<State>>,
    changes: watch::Sender<usize>,
}

fn reply(code: u16, value: &Value) -> Reply {
    let body = Full::new(Bytes::from(value.to_string())).map_err(|never: Infallible| match never {});
    let mut response = Response::new(body.boxed_unsync());
    *response.status_mut() = http::StatusCode::from_u16(code).expect("a code of ours");
    response
}

fn refusal(code: u16, reason: &str) -> Reply {
    reply(
        code,
        &json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code, "reason": reason,
        "message": reason, "metadata": {}}),
    )
}

impl Default for FakeApi {
    fn default() -> Self {
        Self { state: Arc::default(), changes: watch::Sender::new(0) }
    }
}

impl FakeApi {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// A component context that talks to this server.
    pub fn context(&self, clock: Clock) -> Context {
        let tasks = TaskTracker::new();
        let shutdown = CancellationToken::new();
        Context { client: self.client(), clock, entropy: Entropy::seeded(1), tasks, shutdown }
    }

    pub fn client(&self) -> kube::Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move { api.serve(request).await }
        });
        kube::Client::new(service, "default")
    }

    /// While away, requests fail and watches break.
    pub fn set_away(&self, away: bool) {
        self.lock().away = away;
        self.changes.send_modify(|_| {});
    }

    /// How many requests failed while it was away.
    pub fn refused(&self) -> usize {
        self.lock().refused
    }

    /// Creates or replaces an object. The path is as in URLs, without the version prefix.
    pub fn put(&self, path: &str, mut object: Value) -> Value {
        let mut state = self.lock();
        let known = state.objects.get(path).cloned();
        let meta = object.as_object_mut().expect("an object").entry("metadata").or_insert_with(|| json!({}));
        let name = path.rsplit('/').next().unwrap_or_default();
        meta["name"] = json!(name);
        let mut parts = path.split('/');
        if parts.next() == Some("namespaces") {
            meta["namespace"] = json!(parts.next());
        }
        if meta.get("uid").is_none() {
            let uid = known.as_ref().and_then(|known| known.pointer("/metadata/uid").cloned());
            meta["uid"] = uid.unwrap_or_else(|| json!(format!("uid-{name}-{}", state.log.len())));
        }
        let kind = if known.is_some() { "MODIFIED" } else { "ADDED" };
        self.record(&mut state, path, kind, object)
    }

    fn record(&self, state: &mut State, path: &str, kind: &'static str, mut object: Value) -> Value {
        object["metadata"]["resourceVersion"] = json!((state.log.len() + 1).to_string());
        if kind == "DELETED" {
            state.objects.remove(path);
        } else {
            state.objects.insert(path.to_owned(), object.clone());
        }
        state.log.push((path.to_owned(), kind, object.clone()));
        self.changes.send_replace(state.log.len());
        object
    }

    /// An object.
    pub fn get(&self, path: &str) -> Option<Value> {
        self.lock().objects.get(path).cloned()
    }

    /// Objects whose path has this prefix.
    pub fn under(&self, prefix: &str) -> Vec<Value> {
        let state = self.lock();
        state
            .objects
            .iter()
            .filter(|(path, _)| path.starts_with(prefix))
            .map(|(_, object)| object.clone())
            .collect()
    }

    /// All states that an object ever had.
    pub fn history(&self, path: &str) -> Vec<Value> {
        self.lock()
            .log
            .iter()
            .filter(|(known, ..)| known == path)
            .map(|(.., object)| object.clone())
            .collect()
    }

    /// Deletes a pod gracefully; with no grace period the object is removed at once.
    pub fn delete_pod(&self, path: &str, grace: i64) {
        let mut state = self.lock();
        let Some(mut pod) = state.objects.get(path).cloned() else { return };
        if grace == 0 {
            self.record(&mut state, path, "DELETED", pod);
            return;
        }
        pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
        self.record(&mut state, path, "MODIFIED", pod);
    }

    /// Waits until an object, or its absence, satisfies a condition.
    pub async fn until<T>(
        &self,
        path: &str,
        what: &str,
        mut check: impl FnMut(Option<&Value>) -> Option<T>,
    ) -> T {
        let mut changes = self.changes.subscribe();
        let wait = async {
            loop {
                let object = self.get(path);
                if let Some(found) = check(object.as_ref()) {
                    return found;
                }
                changes.changed().await.expect("the server lives");
            }
        };
        match tokio::time::timeout(std::time::Duration::from_secs(3600), wait).await {
            Ok(found) => found,
            Err(_) => panic!("{path}: never {what}: {:#}", self.get(path).unwrap_or_default()),
        }
    }

    async fn serve(&self, request: Request<Body>) -> Result<Reply, std::io::Error> {
        let (parts, body) = request.into_parts();
        let bytes = body.collect().await.map_err(std::io::Error::other)?.to_bytes();
        let away = {
            let mut state = self.lock();
            state.refused += usize::from(state.away);
            state.away
        };
        if away {
            return Err(std::io::Error::other("the server is away"));
        }
        let path = parts.uri.path();
        let path = path.strip_prefix("/api/v1/").or_else(|| {
            let rest = path.strip_prefix("/apis/")?;
            rest.splitn(3, '/').nth(2)
        });
        let path = path.unwrap_or_default().to_owned();
        let query = query(parts.uri.query().unwrap_or_default());
        let value: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        Ok(match parts.method {
            Method::GET if is_collection(&path) => self.list(&path, &query),
            Method::GET => {
                self.get(&path).map_or_else(|| refusal(404, "NotFound"), |found| reply(200, &found))
            }
            Method::POST if path.ends_with("/token") => token(&value),
            Method::POST if path == "tokenreviews" => owner(&value),
            Method::POST if path == "subjectaccessreviews" => right(&value),
            Method::POST => self.create(&path, value),
            Method::PATCH => self.patch(path.trim_end_matches("/status"), &value),
            Method::DELETE => self.remove(&path, &value),
            _ => refusal(405, "MethodNotAllowed"),
        })
    }

    fn create(&self, collection: &str, value: Value) -> Reply {
        let name = value.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default().to_owned();
        let path = format!("{collection}/{name}");
        if self.get(&path).is_some() {
            return refusal(409, "AlreadyExists");
        }
        reply(201, &self.put(&path, value))
    }

    fn patch(&self, path: &str, patch: &Value) -> Reply {
        let Some(mut object) = self.get(path) else { return refusal(404, "NotFound") };
        let uid = patch.pointer("/metadata/uid");
        if uid.is_some_and(|uid| object.pointer("/metadata/uid") != Some(uid)) {
            return refusal(409, "Conflict: uid");
        }
        let before = object.clone();
        merge(&mut object, patch);
        if before == object {
            return reply(200, &object);
        }
        reply(200, &self.put(path, object))
    }

    fn remove(&self, path: &str, options: &Value) -> Reply {
        let mut state = self.lock();
        let Some(object) = state.objects.get(path).cloned() else { return refusal(404, "NotFound") };
        let uid = options.pointer("/preconditions/uid");
        if uid.is_some_and(|uid| object.pointer("/metadata/uid") != Some(uid)) {
            return refusal(409, "Conflict");
        }
        reply(200, &self.record(&mut state, path, "DELETED", object))
    }

    fn list(&self, path: &str, query: &BTreeMap<String, String>) -> Reply {
        let selector = query.get("fieldSelector").cloned().unwrap_or_default();
        if query.get("watch").is_some_and(|watch| watch == "true" || watch == "1") {
            let from = query.get("resourceVersion").and_then(|from| from.parse().ok()).unwrap_or(0);
            return self.follow(path.to_owned(), selector, from);
        }
        let state = self.lock();
        let found = state.objects.iter().filter(|(at, object)| is_in(at, path) && selects(&selector, object));
        let items: Vec<_> = found.map(|(_, object)| object.clone()).collect();
        reply(
            200,
            &json!({"kind": "List", "apiVersion": "v1", "items": items,
            "metadata": {"resourceVersion": state.log.len().to_string()}}),
        )
    }

    fn follow(&self, path: String, selector: String, from: usize) -> Reply {
        let start = (self.clone(), self.changes.subscribe(), from);
        let lines = stream::unfold(start, move |(api, mut changes, mut at)| {
            let path = path.clone();
            let selector = selector.clone();
            async move {
                loop {
                    let next = {
                        let state = api.lock();
                        if state.away {
                            return None;
                        }
                        state.log.get(at).cloned()
                    };
                    if let Some((changed, kind, object)) = next {
                        at += 1;
                        if is_in(&changed, &path) && selects(&selector, &object) {
                            let line = format!("{}\n", json!({"type": kind, "object": object}));
                            return Some((Ok(Frame::data(Bytes::from(line))), (api, changes, at)));
                        }
                    } else if changes.changed().await.is_err() {
                        return None;
                    }
                }
            }
        });
        Response::new(StreamBody::new(lines).boxed_unsync())
    }
}

fn token(request: &Value) -> Reply {
    let seconds = request.pointer("/spec/expirationSeconds").and_then(Value::as_i64).unwrap_or(3600);
    let mut completed = request.clone();
    let text = |path: &str| request.pointer(path).and_then(Value::as_str).unwrap_or_default();
    // Tokens for other audiences contain the audience, the service account and the pod.
    let more = ["/spec/audiences/0", "/metadata/uid", "/spec/boundObjectRef/uid"].map(text).join("-");
    let more = if text("/spec/audiences/0").is_empty() { String::new() } else { format!("-{more}") };
    // Far in the future on every clock that tests use.
    completed["status"] =
        json!({"token": format!("token-of-{seconds}{more}"), "expirationTimestamp": "2126-01-01T00:00:00Z"});
    reply(201, &completed)
}

/// The token `of-NAME` authenticates as NAME; all others are invalid.
fn owner(review: &Value) -> Reply {
    let name =
        review.pointer("/spec/token").and_then(Value::as_str).and_then(|token| token.strip_prefix("of-"));
    let mut completed = review.clone();
    completed["status"] = json!({"authenticated": name.is_some(), "user": {"username": name}});
    reply(201, &completed)
}

/// The user `may-VERB-SUBRESOURCE` is allowed exactly that on node-1.
fn right(review: &Value) -> Reply {
    let text = |path: &str| review.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
    let attributes = |field: &str| text(&format!("/spec/resourceAttributes/{field}"));
    let wanted = format!("may-{}-{}", attributes("verb"), attributes("subresource"));
    let known = (attributes("resource"), attributes("name")) == ("nodes".to_owned(), "node-1".to_owned());
    let mut completed = review.clone();
    completed["status"] = json!({"allowed": known && text("/spec/user") == wanted});
    reply(201, &completed)
}

/// `pods`, `namespaces/NAME/pods`; but `nodes/NAME` and `namespaces/NAME/pods/NAME` are objects.
fn is_collection(path: &str) -> bool {
    let parts = path.split('/').count();
    if path.starts_with("namespaces/") { parts == 3 } else { parts == 1 }
}

/// Whether an object's path is in a collection, of one namespace or of all.
fn is_in(path: &str, collection: &str) -> bool {
    let Some((parent, _)) = path.rsplit_once('/') else { return false };
    parent == collection || (!collection.contains('/') && parent.rsplit('/').next() == Some(collection))
}

fn selects(selector: &str, object: &Value) -> bool {
    selector.split(',').filter_map(|term| term.split_once('=')).all(|(field, value)| {
        let pointer = format!("/{}", field.replace('.', "/"));
        object.pointer(&pointer).and_then(Value::as_str) == Some(value)
    })
}

fn query(text: &str) -> BTreeMap<String, String> {
    let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
    let plain = |text: &str| text.replace("%3D", "=").replace("%2C", ",").replace("%2F", "/");
    pairs.map(|(key, value)| (key.to_owned(), plain(value))).collect()
}

/// A merge patch that merges the kubelet's keyed lists by their key.
fn merge(object: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else {
        *object = patch.clone();
        return;
    };
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    let target = object.as_object_mut().expect("it is one now");
    for (field, value) in fields {
        let key = match field.as_str() {
            "conditions" => Some("type"),
            "podIPs" | "hostIPs" => Some("ip"),
            _ => None,
        };
        match (value, key) {
            (Value::Null, _) => {
                target.remove(field);
            }
            (Value::Array(items), Some(key)) => {
                merge_list(target.entry(field).or_insert_with(|| json!([])), items, key)
            }
            (Value::Array(items), None) => {
                let plain: Vec<_> =
                    items.iter().filter(|item| item.get("$patch").is_none()).cloned().collect();
                target.insert(field.clone(), Value::Array(plain));
            }
            _ => merge(target.entry(field).or_insert(Value::Null), value),
        }
    }
}

fn merge_list(list: &mut Value, items: &[Value], key: &str) {
    let Some(list) = list.as_array_mut() else { return };
    for item in items {
        let at = list.iter().position(|known| known.get(key) == item.get(key));
        match (at, item.get("$patch").is_some()) {
            (Some(at), true) => {
                list.remove(at);
            }
            (Some(at), false) => list[at] = item.clone(),
            (None, true) => {}
            (None, false) => list.push(item.clone()),
        }
    }
}
