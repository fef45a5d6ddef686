//! A server over an embedded store on a simulated disk, behind a permissive gate, with client helpers.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use apiserver::catalog::Catalog;
use apiserver::proxy::{Kubelets, NoKubelets};
use apiserver::types::{ANONYMOUS, AdmissionRequest, Body, Decision, Gate, Lookup, RequestInfo, UserInfo};
use apiserver::{ApiServer, Config, Dependencies, PeerCertificate};
use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use store::simdisk::SimDisk;
use store::{EmbeddedStore, Options};

/// How long a test waits for something that should happen.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

thread_local! {
    /// Whether the stored object that [`OpenGate`] last validated had its containers decoded.
    pub static OLD_HAS_CONTAINERS: Cell<Option<bool>> = const { Cell::new(None) };
}

/// The identity of the tests.
pub fn tester() -> UserInfo {
    UserInfo::new("tester", &["system:masters", "system:authenticated"])
}

/// A gate without RBAC: a certificate or the token `good` may do anything, the user `nobody` may do nothing, and
/// anonymous clients may read health and version.
pub struct OpenGate;

#[async_trait]
impl Gate for OpenGate {
    async fn authenticate(
        &self,
        request: &http::request::Parts,
        _: &RequestInfo,
    ) -> Result<UserInfo, ApiError> {
        let token = request.headers.get(http::header::AUTHORIZATION).map(|value| value.as_bytes());
        match token {
            Some(b"Bearer good") => return Ok(tester()),
            Some(b"Bearer nobody") => return Ok(UserInfo::new("nobody", &["system:authenticated"])),
            Some(_) => return Err(ApiError::unauthorized()),
            None => {}
        }
        if request.extensions.get::<PeerCertificate>().is_some() {
            return Ok(tester());
        }
        Ok(UserInfo::new(ANONYMOUS, &["system:unauthenticated"]))
    }

    async fn authorize(&self, user: &UserInfo, info: &RequestInfo) -> Result<Decision, ApiError> {
        let public = ["/healthz", "/livez", "/readyz", "/version"];
        let open = !info.is_resource && public.iter().any(|path| info.path.starts_with(path));
        let allowed = open || !matches!(user.name.as_str(), ANONYMOUS | "nobody");
        let allowed = allowed && !(user.name == "tenant" && info.verb.starts_with("unsafe-"));
        Ok(if allowed { Decision::Allow } else { Decision::Deny(String::new()) })
    }

    async fn admit(&self, _: &mut AdmissionRequest<'_>) -> Result<Vec<String>, ApiError> {
        Ok(Vec::new())
    }

    async fn validate(&self, request: &AdmissionRequest<'_>) -> Result<Vec<String>, ApiError> {
        if let Some(spec) = request.old.and_then(|old| old.get("spec")) {
            let lists = [&spec["containers"], &spec["template"]["spec"]["containers"]];
            OLD_HAS_CONTAINERS.set(Some(lists.iter().any(|list| list[0].is_object())));
        }
        Ok(Vec::new())
    }

    async fn review(
        &self,
        user: &UserInfo,
        _: &Resource,
        _: &str,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        object["status"] = json!({"allowed": true, "reason": user.name});
        Ok(())
    }

    async fn issue_token(&self, _: &UserInfo, account: &Value, request: &mut Value) -> Result<(), ApiError> {
        request["status"] = json!({"token": format!("token of {}", account["metadata"]["name"])});
        Ok(())
    }

    fn default_token_audiences(&self) -> &[String] {
        static AUDIENCES: std::sync::LazyLock<[String; 1]> = std::sync::LazyLock::new(|| ["api".to_owned()]);
        &*AUDIENCES
    }

    fn bootstrap_objects(&self) -> Vec<Value> {
        vec![json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
            "metadata": {"name": "system-node-critical"}, "value": 2_000_001_000})]
    }

    fn reconcile(&self, _: &Value, _: &Value) -> Option<Value> {
        None
    }

    fn jwks(&self) -> Value {
        json!({"keys": []})
    }

    fn openid_configuration(&self) -> Value {
        json!({"issuer": "https://test"})
    }
}

/// A server with its store.
pub struct Fixture {
    pub server: Arc<ApiServer>,
    pub store: Arc<EmbeddedStore>,
    pub disk: SimDisk,
}

impl Fixture {
    /// A server on an empty disk.
    pub async fn new() -> Fixture {
        Fixture::with(Config::default(), Arc::new(NoKubelets), SimDisk::new(1)).await
    }

    /// A server on a disk.
    pub async fn with(config: Config, kubelets: Arc<dyn Kubelets>, disk: SimDisk) -> Fixture {
        Fixture::start(config, kubelets, disk, Clock::system()).await
    }

    /// A server on an empty disk, with this clock.
    pub async fn at(clock: Clock) -> Fixture {
        Fixture::start(Config::default(), Arc::new(NoKubelets), SimDisk::new(1), clock).await
    }

    async fn start(config: Config, kubelets: Arc<dyn Kubelets>, disk: SimDisk, clock: Clock) -> Fixture {
        let store = EmbeddedStore::open(Arc::new(disk.clone()), Options::simulated(1)).expect("a store");
        let store = Arc::new(store);
        let dependencies = Dependencies {
            store: store.clone(),
            catalog: Catalog::built_in(),
            clock,
            entropy: Entropy::seeded(1),
            kubelets,
        };
        let gate = |_: Arc<dyn Lookup>| Arc::new(OpenGate) as Arc<dyn Gate>;
        let server = ApiServer::start(config, dependencies, gate).await.expect("a server");
        Fixture { server, store, disk }
    }

    /// Sends a request as the tester.
    pub async fn call(&self, request: Request<Bytes>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        self.server.call(tester(), Request::from_parts(parts, body.into())).await
    }

    /// Sends an optional JSON body and parses the response as JSON.
    pub async fn send(&self, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        read(self.call(request(method, path, body)).await).await
    }

    /// The same, where anything but success is a failure of the test.
    pub async fn must(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        let (code, value) = self.send(method, path, body).await;
        assert!((200..300).contains(&code), "{method} {path}: {code} {value}");
        value
    }

    /// Creates a CRD, and waits until its resource is served.
    pub async fn establish(&self, crd: &Value) {
        let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        let mut events = self.watch(&format!("{crds}?watch=1")).await;
        self.must("POST", crds, Some(crd)).await;

        let group = crd["spec"]["group"].as_str().expect("a group");
        let plural = crd["spec"]["names"]["plural"].as_str().expect("a plural");
        while self.server.catalog().crd(group, plural).is_none() {
            events.next().await.expect("the watch goes on");
        }
    }

    /// Sends a body of any media type.
    pub async fn send_as(&self, method: &str, path: &str, media: &str, body: String) -> (u16, Value) {
        let builder = Request::builder().method(method).uri(path).header("content-type", media);
        read(self.call(builder.body(body.into()).expect("a request")).await).await
    }

    /// A watch.
    pub async fn watch(&self, path: &str) -> Events {
        let response = self.call(request("GET", path, None)).await;
        assert_eq!(response.status(), 200, "{path}");
        Events::new(response)
    }
}

/// A request with a JSON body or none.
pub fn request(method: &str, path: &str, body: Option<&Value>) -> Request<Bytes> {
    let bytes = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
    let builder = Request::builder().method(method).uri(path);
    builder.header("content-type", "application/json").body(bytes).expect("a request")
}

/// A response as JSON; other text becomes a string.
pub async fn read(response: Response<Body>) -> (u16, Value) {
    let code = response.status().as_u16();
    let bytes = text(response).await;
    (code, serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into()))
}

/// The whole body of a response.
pub async fn text(response: Response<Body>) -> Bytes {
    let body = tokio::time::timeout(WAIT_TIMEOUT, response.into_body().collect()).await;
    body.expect("the response ends").expect("the response is complete").to_bytes()
}

/// The events of a watch, one by one.
pub struct Events {
    body: Body,
    pending: Vec<u8>,
}

impl Events {
    pub fn new(response: Response<Body>) -> Events {
        Events { body: response.into_body(), pending: Vec::new() }
    }

    /// The next event, or `None` at the end of the watch.
    pub async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.pending.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.pending.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("an event is a line of JSON"));
            }
            let frame = tokio::time::timeout(WAIT_TIMEOUT, self.body.frame()).await;
            match frame.expect("an event, or the end") {
                Some(frame) => {
                    let data = frame.expect("the watch goes on").into_data().unwrap_or_default();
                    self.pending.extend_from_slice(&data);
                }
                None => return None,
            }
        }
    }

    /// `TYPE name` of the next event.
    pub async fn brief(&mut self) -> String {
        let event = self.next().await.expect("the watch goes on");
        let word = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        format!("{} {}", word(&event["type"]), word(&event["object"]["metadata"]["name"]))
    }
}
