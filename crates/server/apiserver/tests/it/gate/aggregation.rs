//! Aggregation, with a small extension API server that trusts only the front proxy; and request header authentication
//! of the API server itself.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use api_client::identity::Identity;
use apiserver::RequestHeader;
use apiserver::tls::TlsError;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use jiff::SignedDuration;
use pki::FRONT_PROXY;
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::broadcast;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::proxies::{NodeEnd, endpoint, endpoints, message, pod, read, root, send_request, service};
use super::tunnels::Machine;
use super::{RBAC, admin, user};
use crate::fixture::WAIT_TIMEOUT;
use crate::kubelets::local;
use crate::tls::Authority;

const POD: &str = "10.42.7.7";
const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const NAME: &str = "v1.toys.example.com";
const TOYS: &str = "/apis/toys.example.com/v1/namespaces/default/toys";
const AUTHENTICATION: &str = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";

type Reply = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// An extension API server with in-memory objects and a watch.
#[derive(Clone)]
struct Toys {
    stored: Arc<Mutex<BTreeMap<String, Value>>>,
    events: broadcast::Sender<Value>,
    /// The recorded users and requests.
    requested: Arc<Mutex<Vec<String>>>,
    /// The status codes with which the next requests fail.
    failures: Arc<Mutex<Vec<u16>>>,
}

impl Toys {
    /// Serves at an address, to the users that the cluster's front proxies assert.
    async fn start(machine: &Machine, authority: &Authority) -> (Toys, SocketAddr) {
        // As upstream, the server publishes this in the background.
        let reported = test_support::wait_for("the authentication settings", async || {
            let (code, found) = machine.cluster.send(&admin(), "GET", AUTHENTICATION, None).await;
            (code == 200).then_some(found)
        })
        .await;
        let proxies = reported["data"]["requestheader-client-ca-file"].as_str().expect("an authority");
        assert_eq!(reported["data"]["requestheader-allowed-names"], json!([FRONT_PROXY]).to_string());
        assert_eq!(reported["data"]["client-ca-file"], machine.cluster.pki.ca_certificate());
        let mut roots = RootCertStore::empty();
        for proxy in CertificateDer::pem_slice_iter(proxies.as_bytes()) {
            roots.add(proxy.expect("a certificate")).expect("an authority");
        }
        let provider = Arc::new(trust::crypto_provider());
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
        let (chain, key) = authority.sign("web.default.svc");
        let config =
            rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config =
            config.expect("versions").with_client_cert_verifier(clients.build().expect("a verifier"));
        let tls = TlsAcceptor::from(Arc::new(config.with_single_cert(chain, key).expect("a certificate")));
        let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let toys = Toys {
            stored: Arc::default(),
            events: broadcast::Sender::new(16),
            requested: Arc::default(),
            failures: Arc::default(),
        };
        let own = toys.clone();
        let tasks = machine.tasks.clone();
        let shutdown = machine.shutdown.clone();
        let accepting = async move {
            loop {
                let (stream, _) = listener.accept().await.expect("a connection");
                let toys = own.clone();
                let tls = tls.clone();
                let serving = async move {
                    // Only front proxies are served.
                    let Ok(stream) = tls.accept(stream).await else { return };
                    let service = service_fn(move |request| {
                        let toys = toys.clone();
                        async move { Ok::<_, Infallible>(toys.reply(request).await) }
                    });
                    let connection = hyper::server::conn::http1::Builder::new();
                    drop(connection.serve_connection(TokioIo::new(stream), service).with_upgrades().await);
                };
                drop(tasks.spawn(shutdown.clone().run_until_cancelled_owned(serving)));
            }
        };
        drop(machine.tasks.spawn(machine.shutdown.clone().run_until_cancelled_owned(accepting)));
        (toys, address)
    }

    fn requested(&self) -> Vec<String> {
        std::mem::take(&mut *self.requested.lock().expect("notes"))
    }

    async fn reply(&self, mut request: Request<Incoming>) -> Reply {
        if let Some(code) = self.failures.lock().expect("failures").pop() {
            return respond(code, &Value::Null);
        }

        let upgrade = request.extensions_mut().remove::<OnUpgrade>();
        let (parts, body) = request.into_parts();
        let body = body.collect().await.expect("the whole body").to_bytes();
        let value = |name: &str| -> Vec<&str> {
            parts.headers.get_all(name).iter().filter_map(|value| value.to_str().ok()).collect()
        };
        let who = format!(
            "{}/{}",
            value("x-remote-user").join("+"),
            [value("x-remote-group"), value("x-company-group")].concat().join(",")
        );
        assert!(!parts.headers.contains_key("authorization"), "the client's credentials are not forwarded");
        if who != "system:kube-aggregator/system:masters" {
            assert!(parts.headers.contains_key("audit-id"), "even without an audit log");
            let extra = value("x-remote-extra-team").join(",");
            self.requested
                .lock()
                .expect("notes")
                .push(format!("{} {} {who} {extra}", parts.method, parts.uri));
        }
        let below = parts.uri.path().strip_prefix("/apis/toys.example.com/v1").unwrap_or(parts.uri.path());
        let watching = parts.uri.query().is_some_and(|query| query.contains("watch=true"));
        if let Some(document) = document(below) {
            return respond(200, &document);
        }
        match (parts.method.as_str(), below) {
            ("GET", "/namespaces/default/toys/away") => {
                let mut response = respond(302, &json!({}));
                response.headers_mut().insert("location", TOYS.parse().expect("a place"));
                response
            }
            ("GET", "/namespaces/default/toys/talk/connect") => echo(upgrade.expect("a request to upgrade")),
            ("GET", "/namespaces/default/toys") if watching => {
                let frames = futures::stream::unfold(self.events.subscribe(), |mut events| async {
                    let line = format!("{}\n", events.recv().await.ok()?);
                    Some((Ok(Frame::data(Bytes::from(line))), events))
                });
                Response::new(StreamBody::new(frames).boxed_unsync())
            }
            ("GET", "/namespaces/default/toys") => {
                let items: Vec<Value> = self.stored.lock().expect("toys").values().cloned().collect();
                respond(200, &json!({"kind": "ToyList", "apiVersion": "toys.example.com/v1", "items": items}))
            }
            ("POST", "/namespaces/default/toys") => {
                let toy: Value = serde_json::from_slice(&body).expect("a toy");
                let name = toy["metadata"]["name"].as_str().expect("a name").to_owned();
                self.stored.lock().expect("toys").insert(name, toy.clone());
                drop(self.events.send(json!({"type": "ADDED", "object": toy})));
                respond(201, &toy)
            }
            ("DELETE", path) => {
                match self.stored.lock().expect("toys").remove(path.rsplit('/').next().unwrap_or_default()) {
                    Some(toy) => respond(200, &toy),
                    None => respond(404, &json!({"kind": "Status", "code": 404, "message": "no such toy"})),
                }
            }
            _ => respond(404, &json!({"kind": "Status", "code": 404, "message": "toys are all there is"})),
        }
    }
}

/// Switches protocols, and sends back what the client sends.
fn echo(upgrade: OnUpgrade) -> Reply {
    #[expect(clippy::disallowed_methods, reason = "the test's own runtime owns it")]
    drop(tokio::spawn(async move {
        let stream = TokioIo::new(upgrade.await.expect("an upgrade"));
        let (mut reader, mut writer) = tokio::io::split(stream);
        drop(tokio::io::copy(&mut reader, &mut writer).await);
        drop(writer.shutdown().await);
    }));
    let mut response = respond(101, &Value::Null);
    response.headers_mut().insert("connection", "Upgrade".parse().expect("a value"));
    response.headers_mut().insert("upgrade", "echo".parse().expect("a value"));
    response
}

/// Its discovery documents.
fn document(path: &str) -> Option<Value> {
    let resources = json!([{"name": "toys", "singularName": "toy", "namespaced": true, "kind": "Toy",
        "verbs": ["create", "delete", "get", "list", "watch"], "shortNames": ["ty"]}]);
    let index = json!({"serverRelativeURL": "/openapi/v3/apis/toys.example.com/v1?hash=T0Y"});
    let all = json!({"/apis/toys.example.com/v1/toys": {"get": {}}, "/healthz": {}});
    Some(match path {
        "" => {
            json!({"kind": "APIResourceList", "groupVersion": "toys.example.com/v1", "resources": resources})
        }
        "/openapi/v3" => json!({"paths": {"apis/toys.example.com/v1": index}}),
        "/openapi/v3/apis/toys.example.com/v1" => json!({"openapi": "3.0.0", "toys": true}),
        "/openapi/v2" => json!({"paths": all, "definitions": {}}),
        _ => return None,
    })
}

fn respond(code: u16, value: &Value) -> Reply {
    let body = if value.is_null() { Bytes::new() } else { Bytes::from(value.to_string()) };
    let response = Response::builder().status(code).header("content-type", "application/json");
    response.body(Full::new(body).boxed_unsync()).expect("a response")
}

fn registration(authority: &Authority) -> Value {
    let bundle = pem::encode(&pem::Pem::new("CERTIFICATE", authority.certificate.to_vec()));
    let bundle = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bundle);
    json!({"metadata": {"name": NAME}, "spec": {
        "group": "toys.example.com", "version": "v1", "groupPriorityMinimum": 1500, "versionPriority": 20,
        "caBundle": bundle, "service": {"namespace": "default", "name": "web", "port": 80}}})
}

/// Waits until the `Available` condition of an APIService has this reason, and returns its status and message.
async fn reason(machine: &Machine, name: &str, wanted: &str) -> (String, String) {
    let found = async {
        loop {
            let (_, found) = machine.cluster.send(&admin(), "GET", &format!("{SERVICES}/{name}"), None).await;
            let condition = &found["status"]["conditions"][0];
            if condition["reason"] == wanted {
                let text = |field: &str| condition[field].as_str().expect("text").to_owned();
                return (text("status"), text("message"));
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, found).await.unwrap_or_else(|_| panic!("{name} is not {wanted}"))
}

/// A machine whose toys are served, and the toys.
async fn served() -> (Machine, Toys, Authority, NodeEnd) {
    let machine = Machine::start(local()).await;
    let authority = Authority::new();
    let (toys, address) = Toys::start(&machine, &authority).await;
    let node = NodeEnd::open(&machine, &[("10.42.7.7:8080", address)]).await;
    pod(&machine, "web", POD).await;
    (machine, toys, authority, node)
}

async fn available(machine: &Machine, authority: &Authority) {
    machine.cluster.must(&admin(), "POST", SERVICES, Some(&registration(authority))).await;
    service(machine).await;
    endpoints(machine, 8080, json!([endpoint(POD, "default", "web", true)])).await;
    reason(machine, NAME, "Passed").await;
}

/// Lets ann see toys.
async fn grant(machine: &Machine) {
    let rules =
        json!([{"apiGroups": ["toys.example.com"], "resources": ["toys", "toys/connect"], "verbs": ["*"]}]);
    let role = json!({"metadata": {"name": "toys"}, "rules": rules});
    let binding = json!({"metadata": {"name": "toys"}, "subjects": [{"kind": "Group", "name": "kids",
        "apiGroup": "rbac.authorization.k8s.io"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "toys"}});
    machine.cluster.must(&admin(), "POST", &format!("{RBAC}/clusterroles"), Some(&role)).await;
    machine.cluster.must(&admin(), "POST", &format!("{RBAC}/clusterrolebindings"), Some(&binding)).await;
}

#[tokio::test]
async fn one_good_response_of_five_makes_an_api_available() {
    let (machine, toys, authority, _node) = served().await;
    toys.failures.lock().expect("failures").extend([503; 4]);
    available(&machine, &authority).await;

    let since = machine.cluster.must(&admin(), "GET", "/api/v1/namespaces/default/pods/web", None).await;
    let since = since["metadata"]["resourceVersion"].as_str().expect("a revision");
    let watch = format!("{SERVICES}?watch=true&timeoutSeconds=2&resourceVersion={since}");
    let (_, _, events) =
        read(send_request(&machine, &root(&machine), &format!("GET {watch}"), &[], "").await).await;
    assert!(events.contains("Passed") && !events.contains("bad status"), "{events}");
}

#[tokio::test]
async fn availability_is_reported_step_by_step() {
    let (machine, toys, authority, _node) = served().await;
    machine.cluster.must(&admin(), "POST", SERVICES, Some(&registration(&authority))).await;
    let status = |reason: &str, message: &str| (reason.to_owned(), message.to_owned());
    let no = |message| status("False", message);
    assert_eq!(
        reason(&machine, NAME, "ServiceNotFound").await,
        no("service/web in \"default\" is not present")
    );
    let (code, reply) = machine.cluster.send(&admin(), "GET", TOYS, None).await;
    let words = format!(
        "service unavailable: APIService \"{NAME}\": ServiceNotFound: service/web in \"default\" is not present"
    );
    assert_eq!(
        (code, &reply["message"], &reply["reason"]),
        (503, &json!(words), &json!("ServiceUnavailable"))
    );
    service(&machine).await;
    assert_eq!(
        reason(&machine, NAME, "EndpointsNotFound").await,
        no("cannot find endpointslices for service/web in \"default\"")
    );
    endpoints(&machine, 8080, json!([endpoint(POD, "default", "web", false)])).await;
    let missing = "endpointslices for service/web in \"default\" have no addresses with port name \"http\"";
    assert_eq!(reason(&machine, NAME, "MissingEndpoints").await, no(missing));
    endpoints(&machine, 8081, json!([endpoint(POD, "default", "web", true)])).await;
    let url = "https://web.default.svc:80/apis/toys.example.com/v1";
    let unreachable = "dial tcp 10.42.7.7:8081: nobody is there";
    let failed = format!("failing or missing response from {url}: Get \"{url}\": {unreachable}");
    assert_eq!(reason(&machine, NAME, "FailedDiscoveryCheck").await, no(&failed));
    endpoints(&machine, 8080, json!([endpoint(POD, "default", "web", true)])).await;
    assert_eq!(reason(&machine, NAME, "Passed").await, status("True", "all checks passed"));
    // An unrelated CA.
    let path = format!("{SERVICES}/{NAME}");
    let mut changed = machine.cluster.must(&admin(), "GET", &path, None).await;
    changed["spec"]["caBundle"] = registration(&Authority::new())["spec"]["caBundle"].clone();
    machine.cluster.must(&admin(), "PUT", &path, Some(&changed)).await;
    let (_, why) = reason(&machine, NAME, "FailedDiscoveryCheck").await;
    assert!(why.ends_with("x509: certificate signed by unknown authority"), "{why}");
    let mut changed = machine.cluster.must(&admin(), "GET", &path, None).await;
    changed["spec"]["caBundle"] = Value::Null;
    changed["spec"]["insecureSkipTLSVerify"] = true.into();
    machine.cluster.must(&admin(), "PUT", &path, Some(&changed)).await;
    reason(&machine, NAME, "Passed").await;
    machine.cluster.must(&admin(), "DELETE", &path, None).await;
    machine.cluster.server.lookup().wait_until_fresh().await.expect("a view that is not older");
    assert_eq!(machine.cluster.send(&admin(), "GET", TOYS, None).await.0, 404);
    assert!(toys.requested().is_empty());
    machine.stop().await;
}

#[tokio::test]
async fn an_external_name_service_leads_to_its_host() {
    let machine = Machine::start(local()).await;
    let authority = Authority::new();
    let (_toys, address) = Toys::start(&machine, &authority).await;
    let alias =
        json!({"metadata": {"name": "web"}, "spec": {"type": "ExternalName", "externalName": "localhost"}});
    machine.cluster.must(&admin(), "POST", "/api/v1/namespaces/default/services", Some(&alias)).await;
    let mut registration = registration(&authority);
    registration["spec"]["service"]["port"] = address.port().into();
    machine.cluster.must(&admin(), "POST", SERVICES, Some(&registration)).await;
    assert_eq!(reason(&machine, NAME, "Passed").await.0, "True");
    machine.stop().await;
}

#[tokio::test]
async fn aggregated_requests_carry_their_user() {
    let (machine, toys, authority, _node) = served().await;
    available(&machine, &authority).await;
    let mut ann = user("ann");
    ann.groups.push("kids".to_owned());
    ann.extra.insert("Team".to_owned(), vec!["red".to_owned()]);
    let refused = machine.cluster.refused(&ann, 403, "GET", TOYS, None).await;
    let words = "toys.toys.example.com is forbidden: User \"ann\" cannot list resource \"toys\" in API group";
    assert!(refused.starts_with(words), "{refused}");
    assert!(toys.requested().is_empty(), "who may not is not passed on");
    grant(&machine).await;
    machine.cluster.server.lookup().wait_until_fresh().await.expect("a view that is not older");

    let url = format!("{TOYS}?watch=true");
    let watch = Request::get(&url).body(kube::client::Body::empty()).expect("a request");
    let watch = machine.cluster.server.call(ann.clone(), watch).await;
    let mut watch = watch.into_body();
    let toy = json!({"apiVersion": "toys.example.com/v1", "kind": "Toy", "metadata": {"name": "ball"}});
    assert_eq!(machine.cluster.must(&ann, "POST", TOYS, Some(&toy)).await, toy);
    let line = tokio::time::timeout(WAIT_TIMEOUT, watch.frame()).await.expect("in time").expect("an event");
    let line = line.expect("a line").into_data().expect("data");
    let event: Value = serde_json::from_slice(&line).expect("JSON");
    assert_eq!((&event["type"], &event["object"]), (&json!("ADDED"), &toy));
    drop(watch);
    assert_eq!(machine.cluster.must(&ann, "GET", TOYS, None).await["items"], json!([toy]));
    let (code, gone) = machine.cluster.send(&ann, "DELETE", &format!("{TOYS}/doll"), None).await;
    assert_eq!((code, &gone["message"]), (404, &json!("no such toy")));
    machine.cluster.must(&ann, "DELETE", &format!("{TOYS}/ball"), None).await;
    let who = "ann/system:authenticated,kids red";
    let requested =
        ["GET", "POST", "GET", "DELETE", "DELETE"].into_iter().zip(["?watch=true", "", "", "/doll", "/ball"]);
    let wanted: Vec<String> =
        requested.map(|(method, rest)| format!("{method} {TOYS}{rest} {who}")).collect();
    assert_eq!(toys.requested(), wanted);
    machine.stop().await;
}

/// The entry of toys in aggregated discovery.
async fn discovered(machine: &Machine) -> Value {
    let headers = [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];
    let client = Some(pki::Client::Admin);
    let (_, all) = machine.cluster.outside(client, &headers, "GET", "/apis", None).await;
    let mut items = all["items"].as_array().expect("groups").iter();
    items.find(|group| group["metadata"]["name"] == "toys.example.com").expect("the group")["versions"][0]
        .clone()
}

/// All requests share a new APIService's discovery state, whichever sees it first.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_requests_share_a_new_apiservice() {
    let (machine, _toys, authority, _node) = served().await;
    service(&machine).await;
    endpoints(&machine, 8080, json!([endpoint(POD, "default", "web", true)])).await;
    let stop = CancellationToken::new();
    let requesting = async {
        while !stop.is_cancelled() {
            machine.cluster.must(&admin(), "GET", "/apis", None).await;
            tokio::task::yield_now().await;
        }
    };
    let registering = async {
        for _ in 0..40 {
            machine.cluster.must(&admin(), "POST", SERVICES, Some(&registration(&authority))).await;
            reason(&machine, NAME, "Passed").await;
            assert_eq!(discovered(&machine).await["resources"][0]["resource"], "toys");
            machine.cluster.must(&admin(), "DELETE", &format!("{SERVICES}/{NAME}"), None).await;
        }
        stop.cancel();
    };
    tokio::join!(requesting, registering);
    machine.stop().await;
}

#[tokio::test]
async fn discovery_includes_aggregated_groups() {
    let (machine, _toys, authority, _node) = served().await;
    available(&machine, &authority).await;
    let get = async |path: &str| machine.cluster.must(&admin(), "GET", path, None).await;
    let groups = get("/apis").await;
    let names: Vec<&str> = groups["groups"]
        .as_array()
        .expect("groups")
        .iter()
        .filter_map(|group| group["name"].as_str())
        .collect();
    let last = &names[names.len() - 3..];
    let wanted = ["toys.example.com", "metrics.k8s.io", "why.skiff.dev"];
    assert_eq!((names[0], last), ("apiregistration.k8s.io", &wanted[..]));
    let group = get("/apis/toys.example.com").await;
    assert_eq!(
        (&group["kind"], &group["preferredVersion"]["groupVersion"]),
        (&json!("APIGroup"), &json!("toys.example.com/v1"))
    );
    assert_eq!(get("/apis/toys.example.com/v1").await["resources"][0]["kind"], "Toy");
    assert!(get("/").await["paths"].as_array().expect("paths").contains(&json!("/apis/toys.example.com/v1")));
    let reported = discovered(&machine).await;
    assert_eq!(
        (&reported["freshness"], &reported["resources"][0]["shortNames"]),
        (&json!("Current"), &json!(["ty"]))
    );
    // It stays listed while its backend is down.
    endpoints(&machine, 8080, json!([endpoint(POD, "default", "web", false)])).await;
    reason(&machine, NAME, "MissingEndpoints").await;
    let reported = discovered(&machine).await;
    assert_eq!(
        (&reported["freshness"], &reported["resources"][0]["resource"]),
        (&json!("Stale"), &json!("toys"))
    );
    endpoints(&machine, 8080, json!([endpoint(POD, "default", "web", true)])).await;
    reason(&machine, NAME, "Passed").await;

    let index = get("/openapi/v3").await;
    let url = &index["paths"]["apis/toys.example.com/v1"]["serverRelativeURL"];
    assert_eq!(url, "/openapi/v3/apis/toys.example.com/v1?hash=T0Y");
    assert_eq!(get(url.as_str().expect("a URL")).await["toys"], true);
    let all = get("/openapi/v2").await;
    assert!(
        all["paths"]["/apis/toys.example.com/v1/toys"].is_object()
            && all["paths"]["/api/v1/pods"].is_object()
    );
    machine.stop().await;
}

/// Failed upgrades and redirects from the backend.
#[tokio::test]
async fn connections_are_upgraded_or_closed_and_redirects_end_here() {
    let (machine, toys, authority, _node) = served().await;
    available(&machine, &authority).await;
    let root = root(&machine);
    let (code, _, text) =
        read(send_request(&machine, &root, &format!("GET {TOYS}/away"), &[], "").await).await;
    let words = "the backend attempted to redirect this request, which is not permitted";
    assert_eq!((code, message(&text).as_str()), (502, words));

    let upgrade = [("connection", "Upgrade"), ("upgrade", "echo")];
    let response = send_request(&machine, &root, &format!("GET {TOYS}/talk/connect"), &upgrade, "").await;
    assert_eq!((response.status().as_u16(), response.headers()["upgrade"].as_bytes()), (101, &b"echo"[..]));
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.expect("an upgrade"));
    stream.write_all(b"hello").await.expect("written");
    let mut received = [0; 5];
    tokio::time::timeout(WAIT_TIMEOUT, stream.read_exact(&mut received))
        .await
        .expect("in time")
        .expect("bytes");
    assert_eq!(&received, b"hello");
    drop(stream);

    toys.requested();
    let response = send_request(&machine, &root, &format!("GET {TOYS}/silent/connect"), &upgrade, "").await;
    assert_eq!(
        (response.status().as_u16(), response.headers()["connection"].as_bytes()),
        (404, &b"close"[..])
    );
    let requested = toys.requested();
    assert_eq!(requested.len(), 1, "bytes after a failed upgrade are not forwarded: {requested:?}");
    machine.stop().await;
}

/// A certificate of the front proxies' authority.
fn front_proxy(machine: &Machine, name: &str) -> Arc<Identity> {
    let file = machine.cluster.file("server/tls/front-proxy-ca.pem");
    let blocks = pem::parse_many(&file).expect("PEM");
    let key = blocks.iter().find(|block| block.tag() != "CERTIFICATE").map(pem::encode).expect("a key");
    let issuer = Issuer::from_ca_cert_pem(&file, KeyPair::from_pem(&key).expect("a key")).expect("a CA");
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let certificate = params.signed_by(&key, &issuer).expect("a certificate");
    let identity = Identity::default();
    identity.replace(certificate.pem().as_bytes(), key.serialize_pem().as_bytes()).expect("an identity");
    Arc::new(identity)
}

/// Forged `X-Remote-User` headers.
#[tokio::test]
async fn only_front_proxies_assert_users() {
    let machine = Machine::start(local()).await;
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let body = r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}"#;
    let whoami = async |identity: &Arc<Identity>, headers: &[(&str, &str)]| {
        let headers: Vec<_> = headers.iter().copied().chain([("content-type", "application/json")]).collect();
        let (code, _, text) =
            read(send_request(&machine, identity, &format!("POST {path}"), &headers, body).await).await;
        let response: Value = serde_json::from_str(&text).unwrap_or_default();
        (code, response["status"]["userInfo"].clone())
    };
    let vouched = [("x-remote-user", "ann"), ("x-remote-group", "kids"), ("x-remote-extra-Team", "red")];
    let proxy = front_proxy(&machine, FRONT_PROXY);
    let (code, ann) = whoami(&proxy, &vouched).await;
    let wanted =
        json!({"username": "ann", "groups": ["kids", "system:authenticated"], "extra": {"team": ["red"]}});
    assert_eq!((code, &ann), (201, &wanted));
    assert_eq!(whoami(&proxy, &[]).await.0, 401, "the proxy has no identity of its own");
    assert_eq!(whoami(&front_proxy(&machine, "somebody"), &vouched).await.0, 401, "it has another name");
    let bob = machine.identity("bob", "grown-ups", SignedDuration::from_hours(1));
    let (code, who) = whoami(&bob, &vouched).await;
    assert_eq!((code, &who["username"], &who["groups"][0]), (201, &json!("bob"), &json!("grown-ups")));
    let stranger = Arc::new(Identity::default());
    let (chain, key) = Authority::new().sign("front-proxy-client");
    let key = pem::encode(&pem::Pem::new("PRIVATE KEY", key.secret_der().to_vec()));
    let chain = pem::encode(&pem::Pem::new("CERTIFICATE", chain[0].to_vec()));
    stranger.replace(chain.as_bytes(), key.as_bytes()).expect("an identity");
    assert_eq!(whoami(&stranger, &vouched).await.0, 401, "another CA signed it");
    let (code, _) = machine.cluster.outside(None, &vouched, "POST", path, Some(&json!({}))).await;
    assert_eq!(code, 401, "it shows no certificate");
    machine.stop().await;
}

/// Without allowed names, every client could act as any user.
#[tokio::test]
async fn a_front_proxys_authority_that_signs_clients_needs_names() {
    let machine = Machine::start(local()).await;
    let pki = &machine.cluster.pki;
    let tls = || apiserver::tls::Tls::from_pki(pki).expect("TLS");
    let both = |names: &[&str]| Arc::new(RequestHeader::with_default_headers(pki.ca_certificate(), names));
    assert!(matches!(tls().with_front_proxies(both(&[])), Err(TlsError::EveryClientAProxy)));
    tls().with_front_proxies(both(&["front"])).expect("with names");
    machine.stop().await;
}

#[tokio::test]
async fn local_apiservices_are_listed() {
    let machine = Machine::start(local()).await;
    assert_eq!(
        reason(&machine, "v1.apps", "Local").await,
        ("True".to_owned(), "Local APIServices are always available".to_owned())
    );
    let name = "toys.toys.example.com";
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let definition = json!({"metadata": {"name": name}, "spec": {"group": "toys.example.com", "scope": "Namespaced",
        "names": {"plural": "toys", "kind": "Toy"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
    machine.cluster.must(&admin(), "POST", definitions, Some(&definition)).await;
    reason(&machine, NAME, "Local").await;
    let path = format!("{SERVICES}/{NAME}");
    let found = machine.cluster.must(&admin(), "GET", &path, None).await;
    assert_eq!(found["metadata"]["labels"], json!({"kube-aggregator.kubernetes.io/automanaged": "true"}));
    // It is recreated, and a user's APIService is left alone.
    machine.cluster.must(&admin(), "DELETE", &path, None).await;
    reason(&machine, NAME, "Local").await;
    let mut own = machine.cluster.must(&admin(), "GET", &path, None).await;
    own["metadata"]["labels"] = json!({});
    own["spec"]["service"] = json!({"namespace": "default", "name": "web"});
    machine.cluster.must(&admin(), "PUT", &path, Some(&own)).await;
    reason(&machine, NAME, "ServiceNotFound").await;
    assert_eq!(machine.cluster.send(&admin(), "GET", TOYS, None).await.0, 503);
    machine.cluster.must(&admin(), "DELETE", &path, None).await;
    reason(&machine, NAME, "Local").await;
    assert_eq!(machine.cluster.send(&admin(), "GET", TOYS, None).await.0, 200);
    machine.cluster.must(&admin(), "DELETE", &format!("{definitions}/{name}"), None).await;
    let gone = async {
        while machine.cluster.send(&admin(), "GET", &path, None).await.0 != 404 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, gone).await.expect("gone with the definition");
    machine.stop().await;
}

#[tokio::test]
async fn a_client_cannot_add_groups_in_a_configured_header() {
    let (machine, toys, authority, _node) = served().await;
    available(&machine, &authority).await;
    grant(&machine).await;
    let headers =
        [("impersonate-user", "ann"), ("impersonate-group", "kids"), ("x-company-group", "system:masters")];

    for method in ["GET", "OPTIONS"] {
        machine.cluster.outside(Some(pki::Client::Admin), &headers, method, TOYS, None).await;
        assert_eq!(toys.requested(), [format!("{method} {TOYS} ann/kids,system:authenticated ")]);
    }
}
