//! What is known about one request, and its events.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api_machinery::clock::rfc3339_micro;
use api_machinery::value_ext::ValueExt;
use http::HeaderMap;
use http::header::USER_AGENT;
use http::request::Parts;
use offload::Mutex;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::auditor::Auditor;
use crate::backend::Mode;
use crate::event::{Event, ObjectReference, TRUNCATED, User};
use crate::metrics::{EVENTS, LEVELS, REJECTED};
use crate::policy::{API_VERSION, Attributes, Level, Selection, Stage};

/// A larger object or list is left out of its event.
pub const MAX_OBJECT_BYTES: usize = 4 << 20;
/// The limit on the lists that all requests together hold for their events.
const MAX_HELD_LIST_BYTES: usize = 16 << 20;
const MAX_ANNOTATION_BYTES: usize = 256 << 10;
const MAX_TOTAL_ANNOTATION_BYTES: usize = 1 << 20;
/// The limit on the message, and on the details, of `responseStatus`.
const MAX_STATUS_BYTES: usize = 16 << 10;
/// The limit on the user agent, and on names from a body that is not validated yet.
const MAX_TEXT_BYTES: usize = 1024;
const MAX_FORWARDED_ADDRESSES: usize = 32;

/// The audit record of one request. If the request has no final event yet, dropping the record generates it.
pub struct Record {
    auditor: Arc<Auditor>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    event: Event,
    /// `None` until the policy is applied.
    selection: Option<Selection>,
    is_long_running: bool,
    is_unauthenticated: bool,
    has_panicked: bool,
    /// The final event was generated.
    is_finished: bool,
    annotation_bytes: usize,
    /// This record's share of [`Auditor::list_bytes`].
    list_bytes: usize,
}

impl Record {
    /// Opens the record of a request that arrived from `peer` just now.
    pub fn new(auditor: Arc<Auditor>, id: &str, request: &Parts, peer: IpAddr) -> Record {
        let agent = request.headers.get(USER_AGENT).map(|agent| String::from_utf8_lossy(agent.as_bytes()));
        let event = Event {
            kind: "Event",
            api_version: API_VERSION,
            audit_id: id.to_owned(),
            request_uri: request.uri.path_and_query().map_or("/", |target| target.as_str()).to_owned(),
            verb: request.method.as_str().to_ascii_lowercase(),
            source_ips: source_ips(&request.headers, peer),
            user_agent: truncate_text(&agent.unwrap_or_default(), MAX_TEXT_BYTES),
            request_received_timestamp: rfc3339_micro(auditor.clock.now()),
            ..Event::default()
        };
        Record { auditor, state: Mutex::new(State { event, ..State::default() }) }
    }

    /// Applies the policy. `user` is the authenticated one, before impersonation; `None` if authentication failed.
    pub fn apply_policy(&self, user: Option<User>, request: &Attributes<'_>) {
        let mut state = self.state.lock();
        state.is_unauthenticated = user.is_none();
        state.is_long_running = request.verb == "watch"
            || matches!(request.subresource, "attach" | "exec" | "log" | "portforward" | "proxy");

        state.event.user = user.unwrap_or_default();
        request.verb.clone_into(&mut state.event.verb);
        state.event.object_ref = object_reference(request);
        self.select(&mut state, request);
    }

    fn select(&self, state: &mut State, request: &Attributes<'_>) {
        let User { username, groups, .. } = &state.event.user;
        let selection = self.auditor.policy.select(username, groups, request);
        LEVELS.with([selection.level.as_str()]).inc();
        state.selection = Some(selection);
        state.event.level = selection.level;
    }

    /// A request that ends before authentication counts as one for a non-resource URL, without a user.
    fn select_by_default(&self, state: &mut State) {
        if state.selection.is_none() {
            let verb = state.event.verb.clone();
            let uri = state.event.request_uri.clone();
            let path = uri.split('?').next().unwrap_or_default();
            self.select(state, &Attributes { verb: &verb, path, ..Attributes::default() });
        }
    }

    /// Whether details of this level are recorded. Before the policy is applied, metadata is.
    pub fn wants(&self, level: Level) -> bool {
        let state = self.state.lock();
        !state.is_finished && state.selection.map_or(Level::Metadata, |selection| selection.level) >= level
    }

    /// Generates the `RequestReceived` event. False if the request must be rejected, because a strict backend lost the event.
    pub async fn emit_request_received(&self) -> bool {
        let is_stored = self.emit_and_wait(Stage::RequestReceived).await;
        if !is_stored {
            REJECTED.with([]).inc();
            self.state.lock().is_finished = true;
        }
        is_stored
    }

    /// Records the user that the request acts as.
    pub fn set_impersonated_user(&self, user: User) {
        self.state.lock().event.impersonated_user = Some(user);
    }

    /// Records the verb that allowed a constrained impersonation.
    pub fn set_impersonation_constraint(&self, verb: &str) {
        self.state.lock().event.authentication_metadata =
            serde_json::json!({"impersonationConstraint": verb});
    }

    /// Adds an annotation. As in upstream's `addAuditAnnotationLocked`, the first value of a key stays.
    pub fn annotate(&self, key: &str, value: String) {
        let mut state = self.state.lock();
        let bytes = key.len() + value.len();
        if state.event.annotations.contains_key(key) {
            return;
        }
        if bytes > MAX_ANNOTATION_BYTES || state.annotation_bytes + bytes > MAX_TOTAL_ANNOTATION_BYTES {
            return state.mark_truncated();
        }

        state.annotation_bytes += bytes;
        state.event.annotations.insert(key.to_owned(), value);
    }

    /// Notes that something is left out because of its size.
    pub fn mark_truncated(&self) {
        self.state.lock().mark_truncated();
    }

    /// Completes `objectRef` from the request's object, such as with the name of one that is created.
    pub fn identify_object(&self, object: &Value) {
        let mut state = self.state.lock();
        let Some(ObjectReference { namespace, name, uid, resource_version, .. }) =
            &mut state.event.object_ref
        else {
            return;
        };

        for (field, key) in
            [(namespace, "namespace"), (name, "name"), (uid, "uid"), (resource_version, "resourceVersion")]
        {
            if field.is_empty() {
                *field = truncate_text(object["metadata"][key].str_or_empty(), MAX_TEXT_BYTES);
            }
        }
    }

    /// Records the request's object or patch. The caller has checked the level.
    pub fn set_request_object(&self, object: Value) {
        self.state.lock().event.request_object = self.within_size_limit(self.encode(object));
    }

    /// Records the response's object. The caller has checked the level.
    pub fn set_response_object(&self, object: Value) {
        self.state.lock().event.response_object = self.within_size_limit(self.encode(object));
    }

    /// Records a list or table: `head` with `items` in its `field`. The caller has checked the level.
    pub fn set_response_list(&self, head: &Value, field: &str, items: &mut dyn Iterator<Item = Value>) {
        let head = head.to_string();
        let mut list = format!("{},\"{field}\":[", head.strip_suffix('}').unwrap_or(&head));
        for (index, item) in items.enumerate() {
            if index > 0 {
                list.push(',');
            }
            list.push_str(&self.encode(item));
            if list.len() > MAX_OBJECT_BYTES {
                return self.mark_truncated();
            }
        }
        list.push_str("]}");

        let held = &self.auditor.list_bytes;
        let bytes = list.len();
        if held.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_HELD_LIST_BYTES {
            held.fetch_sub(bytes, Ordering::Relaxed);
            return self.mark_truncated();
        }

        let list = self.within_size_limit(list);
        let mut state = self.state.lock();
        state.list_bytes += bytes;
        state.event.response_object = list;
    }

    /// The JSON of an object or of a table's row.
    fn encode(&self, mut object: Value) -> String {
        if self.state.lock().selection.is_some_and(|selection| selection.omit_managed_fields) {
            for pointer in ["/metadata", "/object/metadata"] {
                if let Some(Value::Object(metadata)) = object.pointer_mut(pointer) {
                    metadata.remove("managedFields");
                }
            }
        }
        object.to_string()
    }

    fn within_size_limit(&self, json: String) -> Option<Box<RawValue>> {
        if json.len() <= MAX_OBJECT_BYTES
            && let Ok(raw) = RawValue::from_string(json)
        {
            return Some(raw);
        }

        self.mark_truncated();
        None
    }

    /// Records a `Status` that is the response.
    pub fn set_status(&self, status: &Value) {
        let mut bounded = json!({"metadata": {}});
        for key in ["status", "message", "reason", "details", "code"] {
            match &status[key] {
                Value::Null => {}
                Value::String(text) => bounded[key] = truncate_text(text, MAX_STATUS_BYTES).into(),
                value if value.to_string().len() > MAX_STATUS_BYTES => self.mark_truncated(),
                value => bounded[key] = value.clone(),
            }
        }

        self.state.lock().event.response_status = bounded;
        if self.wants(Level::RequestResponse) {
            self.set_response_object(status.clone());
        }
    }

    /// Records the response's status code.
    pub fn set_code(&self, code: u16) {
        let status = &mut self.state.lock().event.response_status;
        status["metadata"] = json!({});
        status["code"] = code.into();
    }

    /// Notes that serving the request panicked.
    pub fn set_panicked(&self) {
        self.state.lock().has_panicked = true;
    }

    /// The response's headers are ready. Only a long-running request has a further event, when the record is dropped.
    pub async fn emit_response(&self, code: u16) {
        self.set_code(code);
        let stage = {
            let mut state = self.state.lock();
            self.select_by_default(&mut state);
            if state.is_long_running || state.is_unauthenticated {
                Stage::ResponseStarted
            } else {
                state.final_stage()
            }
        };
        self.emit_and_wait(stage).await;
    }

    /// Generates an event and waits for the blocking backends. False if a strict one lost it.
    async fn emit_and_wait(&self, stage: Stage) -> bool {
        let backends = &self.auditor.backends;
        let is_included = self.state.lock().includes(stage);
        if is_included {
            for backend in backends {
                backend.wait_for_capacity().await;
            }
        }

        let receipts = self.emit(&mut self.state.lock(), stage, true);
        let mut is_stored = true;
        for (backend, receipt) in backends.iter().zip(receipts) {
            if backend.mode() == Mode::Batch {
                continue;
            }
            if receipt.await.is_err() && backend.mode() == Mode::BlockingStrict {
                is_stored = false;
            }
        }
        is_stored
    }

    /// Queues the event of `stage`, if there is one, for every backend.
    fn emit(&self, state: &mut State, stage: Stage, has_waited: bool) -> Vec<oneshot::Receiver<()>> {
        let mut receipts = Vec::new();
        if state.includes(stage) {
            let event = &mut state.event;
            event.stage = stage;
            event.stage_timestamp = match stage {
                Stage::RequestReceived => event.request_received_timestamp.clone(),
                _ => rfc3339_micro(self.auditor.clock.now()),
            };
            EVENTS.with([]).inc();
            receipts.extend(self.auditor.backends.iter().map(|backend| backend.push(event, has_waited)));
        }

        // As in upstream's `WithFailedAuthenticationAudit`, a request that fails authentication has only `ResponseStarted`.
        if matches!(stage, Stage::ResponseComplete | Stage::Panic) || state.is_unauthenticated {
            state.is_finished = true;
            state.event.request_object = None;
            state.event.response_object = None;
            self.auditor.list_bytes.fetch_sub(std::mem::take(&mut state.list_bytes), Ordering::Relaxed);
        }
        receipts
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if !state.is_finished {
            self.select_by_default(&mut state);
            state.has_panicked |= std::thread::panicking();
            if state.event.response_status.is_null() {
                state.event.response_status = if state.has_panicked {
                    json!({"metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500})
                } else {
                    json!({"metadata": {}, "status": "Success", "message": "Connection closed early", "code": 200})
                };
            }

            let stage = state.final_stage();
            self.emit(&mut state, stage, false);
        }
        self.auditor.list_bytes.fetch_sub(state.list_bytes, Ordering::Relaxed);
    }
}

impl State {
    fn includes(&self, stage: Stage) -> bool {
        !self.is_finished && self.selection.is_some_and(|selection| selection.includes(stage))
    }

    fn final_stage(&self) -> Stage {
        if self.has_panicked { Stage::Panic } else { Stage::ResponseComplete }
    }

    fn mark_truncated(&mut self) {
        self.event.annotations.insert(TRUNCATED.to_owned(), "true".to_owned());
    }
}

/// `None` for a non-resource URL.
fn object_reference(request: &Attributes<'_>) -> Option<ObjectReference> {
    if request.resource.is_empty() {
        return None;
    }

    Some(ObjectReference {
        resource: request.resource.to_owned(),
        namespace: request.namespace.to_owned(),
        name: request.name.to_owned(),
        api_group: request.api_group.to_owned(),
        api_version: request.api_version.to_owned(),
        subresource: request.subresource.to_owned(),
        ..ObjectReference::default()
    })
}

fn truncate_text(text: &str, max_bytes: usize) -> String {
    if text.len() > max_bytes {
        format!("{}...TRUNCATED", &text[..text.floor_char_boundary(max_bytes)])
    } else {
        text.to_owned()
    }
}

/// As upstream's `SourceIPs`: the addresses that proxies report, which a client can forge, and last that of the connection.
fn source_ips(headers: &HeaderMap, peer: IpAddr) -> Vec<String> {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let forwarded = header("x-forwarded-for").split(',').filter_map(|address| address.trim().parse().ok());
    let mut addresses: Vec<IpAddr> = forwarded.take(MAX_FORWARDED_ADDRESSES).collect();

    if let Ok(real) = header("x-real-ip").parse()
        && !addresses.contains(&real)
    {
        addresses.push(real);
    }
    if addresses.last() != Some(&peer) {
        addresses.push(peer);
    }
    addresses.iter().map(IpAddr::to_string).collect()
}
