//! A fake GCP or Azure for one test: a program of `tests/fakes` behind a loopback server, in a network namespace with no
//! route out. A test fails if a request or response differs from the vendor's description of the API, or if a request goes
//! to the host that links in responses name.
#![expect(clippy::disallowed_methods, reason = "the test starts the simulated cloud")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

use api_client::ObjectKey;
use async_trait::async_trait;
use bytes::Bytes;
use cloud::environment::Environment;
use cloud::provider::{
    LoadBalancerPort, LoadBalancerSpec, NodeRef, Progress, Provider, ProviderResult, Route, ServiceId,
    VolumeSpec,
};
use http::{Request, Response};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use crate::contract::{Faults, TestCloud};
use crate::loopback::{Server, environment, response};

struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
    violations: Vec<String>,
}

#[derive(Clone)]
struct Program(Arc<Mutex<Process>>);

impl Program {
    fn lock(&self) -> MutexGuard<'_, Process> {
        self.0.lock()
    }

    /// It blocks, so that a client that crashes cannot interrupt it.
    fn call(&self, name: &str, arguments: Value) -> Value {
        let mut process = self.lock();
        let mut line = String::new();
        let message = format!("{}\n", json!({"call": name, "arguments": arguments}));
        process.child.stdin.as_mut().expect("piped").write_all(message.as_bytes()).expect("the fake runs");
        process.output.read_line(&mut line).expect("the fake runs");
        let mut reply: Value = serde_json::from_str(&line).expect("the fake responds");
        for violation in reply["violations"].as_array().expect("a list") {
            eprintln!("violation: {violation}");
            process.violations.push(violation.as_str().expect("text").to_owned());
        }
        reply["result"].take()
    }

    fn respond(&self, name: &str, arguments: Value) -> Response<Bytes> {
        let (status, headers, body): (u16, BTreeMap<String, String>, String) =
            serde_json::from_value(self.call(name, arguments)).expect("a response");
        let mut response = response(status, body);
        *response.headers_mut() = headers
            .iter()
            .map(|(name, value)| {
                (name.parse::<http::HeaderName>().expect("a name"), value.parse().expect("a value"))
            })
            .collect();
        response
    }

    async fn serve(self, faults: Arc<Faults>, request: Request<Bytes>) -> Response<Bytes> {
        let headers: BTreeMap<&str, &str> = request
            .headers()
            .iter()
            .map(|(name, value)| (name.as_str(), value.to_str().expect("text")))
            .collect();
        let method = request.method().as_str();
        let path = request.uri().path();
        let arguments =
            json!([method, request.uri().to_string(), headers, String::from_utf8_lossy(request.body())]);
        let handle = async { self.respond("http", arguments) };
        if !path.starts_with("/compute/") && !path.starts_with("/subscriptions/") {
            return handle.await;
        }
        let is_write = method != "GET" && !path.ends_with("/listNetworkEndpoints");
        faults
            .serve(is_write, |refusal| self.respond("refusal", json!([format!("{refusal:?}")])), handle)
            .await
    }
}

pub struct Fake {
    /// `gce` or `azure`.
    vendor: &'static str,
    program: Program,
    faults: Arc<Faults>,
    pub server: Server,
    /// The server that links name.
    pub elsewhere: Server,
    stray_requests: Arc<Mutex<Vec<String>>>,
}

impl Fake {
    /// The test's runtime must have one thread.
    pub async fn start(vendor: &'static str) -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let description = root.join(format!("../../../out/cloud-apis/{vendor}.json"));
        assert!(description.exists(), "this test needs {}; run `make setup-tests`", description.display());
        test_support::isolate_network();
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().expect("ip runs").success());
        let stray_requests = Arc::new(Mutex::new(Vec::new()));
        let seen = stray_requests.clone();
        let elsewhere = Server::start(move |request: Request<Bytes>| {
            seen.lock().push(request.uri().to_string());
            std::future::ready(response(500, ""))
        })
        .await;
        let mut command = Command::new("python3");
        command
            .args(["-B", "-S"])
            .arg(root.join(format!("tests/fakes/{vendor}.py")))
            .arg(description)
            .arg(&elsewhere.url);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the fake starts");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        let program = Program(Arc::new(Mutex::new(Process { child, output, violations: Vec::new() })));
        let faults = Arc::new(Faults::default());
        let serving = program.clone();
        let injected = faults.clone();
        let server = Server::start(move |request| serving.clone().serve(injected.clone(), request)).await;
        Self { vendor, program, faults, server, elsewhere, stray_requests }
    }

    /// Calls a method of the fake.
    pub fn call(&self, name: &str, arguments: Value) -> Value {
        self.program.call(name, arguments)
    }

    /// One field of every resource of a kind.
    pub fn each(&self, kind: &str, pointer: &str) -> Value {
        let all = self.call("all", json!([kind]));
        all.as_array()
            .expect("a list")
            .iter()
            .map(|one| one.pointer(pointer).cloned().unwrap_or_default())
            .collect()
    }

    pub fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.program.lock().violations)
    }

    /// A configuration file with every endpoint on loopback. `more` is further lines, or further JSON fields.
    fn file(&self, more: &str) -> String {
        let url = &self.server.url;
        if self.vendor == "gce" {
            return format!("[global]\napi-endpoint = {url}/compute/v1/\nmetadata-endpoint = {url}\n{more}");
        }
        let mut file = json!({
            "resourceManagerEndpoint": url, "activeDirectoryEndpoint": url, "instanceMetadataEndpoint": url,
            "useManagedIdentityExtension": true, "vnetName": "vnet", "subnetName": "nodes", "securityGroupName": "nsg",
            "routeTableName": "table",
        });
        let more =
            serde_json::from_str::<serde_json::Map<String, Value>>(&format!("{{{more}}}")).expect("fields");
        file.as_object_mut().expect("an object").extend(more);
        file.to_string()
    }

    pub async fn try_provider(
        &self,
        more: &str,
        environment: &Environment,
    ) -> Result<Arc<dyn Provider>, String> {
        let provider = cloud::config::provider(self.vendor, &self.file(more), "test", environment).await;
        provider.map_err(|error| error.to_string())
    }

    pub async fn configured(&self, more: &str) -> Arc<dyn Provider> {
        self.try_provider(more, &environment(&[])).await.expect("a provider")
    }

    /// Starts an instance with these arguments of `add_instance`, and returns its initialized node.
    pub async fn node(&self, provider: &dyn Provider, arguments: Value) -> NodeRef {
        let name = self.call("add_instance", arguments).as_str().expect("a name").to_owned();
        let node = NodeRef { name, ..NodeRef::default() };
        let metadata = provider.instances().expect("instances").metadata(&node).await.expect("found by name");
        NodeRef { provider_id: Some(metadata.provider_id), ..node }
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        // Waiting closes its input, which ends it.
        let status = self.program.lock().child.wait().expect("it was started");
        if !std::thread::panicking() {
            assert!(status.success(), "the fake failed");
            assert_eq!(self.take_violations(), [""; 0], "the API's description was violated");
            assert_eq!(*self.stray_requests.lock(), [""; 0], "a link's host was contacted");
        }
    }
}

#[async_trait(?Send)]
impl TestCloud for Fake {
    async fn provider(&self, cluster: &str) -> Arc<dyn Provider> {
        cloud::config::provider(self.vendor, &self.file(""), cluster, &environment(&[]))
            .await
            .expect("a provider")
    }

    fn faults(&self) -> &Faults {
        &self.faults
    }

    async fn add_instance(&self) -> String {
        self.call("add_instance", json!([])).as_str().expect("a name").to_owned()
    }

    async fn stop_instance(&self, node: &NodeRef) {
        self.call("stop_instance", json!([node.name]));
    }

    async fn remove_instance(&self, node: &NodeRef) {
        self.call("remove_instance", json!([node.name]));
    }

    async fn add_foreign_volume(&self) -> String {
        self.call("add_foreign_volume", json!([])).as_str().expect("a handle").to_owned()
    }

    async fn resources(&self) -> BTreeSet<String> {
        serde_json::from_value(self.call("resources", json!([]))).expect("a list")
    }

    fn internal_annotation(&self) -> (&'static str, &'static str) {
        match self.vendor {
            "gce" => ("networking.gke.io/load-balancer-type", "Internal"),
            _ => ("service.beta.kubernetes.io/azure-load-balancer-internal", "true"),
        }
    }
}

pub fn pairs(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

pub fn ports(ports: &[(&str, u16)]) -> Vec<LoadBalancerPort> {
    let port = |(protocol, port): &(&str, u16)| LoadBalancerPort {
        protocol: (*protocol).to_owned(),
        port: *port,
        ..LoadBalancerPort::default()
    };
    ports.iter().map(port).collect()
}

/// A public load balancer on port 80 for the Service `name`.
pub fn service(name: &str, nodes: &[NodeRef]) -> LoadBalancerSpec {
    LoadBalancerSpec {
        service: ServiceId { key: ObjectKey::new("default", name), uid: format!("uid-of-{name}") },
        ports: ports(&[("TCP", 80)]),
        nodes: nodes.to_vec(),
        health_check_port: None,
        requested_address: None,
        source_ranges: Vec::new(),
        client_affinity: false,
        annotations: BTreeMap::new(),
    }
}

/// Ensures a load balancer, and returns its address or the error's text.
pub async fn ensure(provider: &dyn Provider, spec: &LoadBalancerSpec) -> Result<String, String> {
    let ingress = provider.load_balancers().expect("load balancers").ensure(spec).await;
    Ok(ingress.map_err(|error| error.to_string())?[0].ip.expect("an address").to_string())
}

pub async fn delete(provider: &dyn Provider, spec: &LoadBalancerSpec) {
    provider.load_balancers().expect("load balancers").delete(&spec.service).await.expect("deleted");
}

pub fn volume(name: &str, zone: &str, parameters: &[(&str, &str)]) -> VolumeSpec {
    VolumeSpec {
        name: name.to_owned(),
        claim: ObjectKey::new("default", "data"),
        gibibytes: 10,
        zone: Some(zone.to_owned()),
        parameters: pairs(parameters),
    }
}

/// Asserts that no volume can be created with any of the StorageClass parameters, and that its error has the given text.
pub async fn assert_invalid_parameters(provider: &dyn Provider, zone: &str, cases: &[((&str, &str), &str)]) {
    let volumes = provider.volumes().expect("volumes");
    for &(parameter, expected) in cases {
        assert_fails(volumes.create(&volume("pvc-1", zone, &[parameter])).await, expected);
    }
}

pub fn route(node: &NodeRef, cidr: &str) -> Route {
    Route { provider_id: node.provider_id.clone().expect("an ID"), cidr: cidr.to_owned(), blackhole: false }
}

/// Tries to replace and to delete the user's route with this name and CIDR. Then routes 10.42.1.0/24 to `first`, and
/// 10.42.2.0/24 to `first` and then to `second`.
pub async fn create_routes_beside(
    provider: &dyn Provider,
    (name, cidr): (&str, &str),
    [first, second]: [&NodeRef; 2],
) {
    let routes = provider.routes().expect("routes");
    assert_fails(routes.create(&route(first, cidr)).await, &format!("the route {name} already leads"));
    routes.delete(&route(first, cidr)).await.expect("left alone");
    for (node, cidr) in [(first, "10.42.1.0/24"), (first, "10.42.2.0/24"), (second, "10.42.2.0/24")] {
        routes.create(&route(node, cidr)).await.expect("created");
    }
}

#[track_caller]
pub fn done<T: std::fmt::Debug>(result: ProviderResult<Progress<T>>) -> T {
    match result {
        Ok(Progress::Done(done)) => done,
        other => panic!("{other:?}"),
    }
}

/// Asserts that `result` is an error whose text contains `expected`.
#[track_caller]
pub fn assert_fails<T, E: ToString>(result: Result<T, E>, expected: &str) {
    let error = result.err().unwrap_or_else(|| panic!("no error with {expected:?}")).to_string();
    assert!(error.contains(expected), "{error:?} lacks {expected:?}");
}
