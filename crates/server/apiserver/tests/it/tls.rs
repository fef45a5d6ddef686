//! The listener: client authentication, limits and shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use apiserver::serve;
use apiserver::tls::Tls;
use apiserver::types::Body;
use apiserver::{ApiServer, Config};
use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::fixture::{Events, Fixture, WAIT_TIMEOUT, read, request};
use crate::scenario::Transport;

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub certificate: CertificateDer<'static>,
}

impl Authority {
    pub fn new() -> Authority {
        Authority::with(CertificateParams::default())
    }

    fn with(mut params: CertificateParams) -> Authority {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("a certificate").der().clone();
        Authority { issuer: Issuer::new(params, key), certificate }
    }

    /// A certificate for `NAME` or `COMMON_NAME/NAME`, and its key.
    pub fn sign(&self, name: &str) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let (subject, name) = name.split_once('/').unwrap_or(("", name));
        let mut params = CertificateParams::new(vec![name.to_owned()]).expect("parameters");
        if !subject.is_empty() {
            params.distinguished_name.push(rcgen::DnType::CommonName, subject);
        }
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        (vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))
    }
}

/// The version of HTTP that a client offers.
#[derive(Clone, Copy, Debug)]
pub enum Version {
    Http1,
    Http2,
}

/// A server behind its listener.
pub struct Secured {
    pub fixture: Fixture,
    authority: Authority,
    tls: watch::Sender<Tls>,
    pub address: SocketAddr,
    shutdown: CancellationToken,
    listening: JoinHandle<()>,
}

impl Secured {
    pub async fn start(fixture: Fixture, _: Config) -> Secured {
        let authority = Authority::new();
        let (chain, key) = authority.sign("localhost");
        let tls = Tls::new(chain, key, std::slice::from_ref(&authority.certificate)).expect("TLS");
        let listener = transport::reservation::bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let shutdown = CancellationToken::new();
        let server: Arc<ApiServer> = fixture.server.clone();
        let (tls, current) = watch::channel(tls);
        let serving =
            serve::listen_reloading(server, listener, move || current.borrow().clone(), shutdown.clone());
        let listening = TaskTracker::new().spawn(serving);
        Secured { fixture, authority, tls, address, shutdown, listening }
    }

    /// Replaces the client CA.
    fn trust(&self, clients: &Authority) {
        let (chain, key) = self.authority.sign("localhost");
        self.tls.send_replace(Tls::new(chain, key, std::slice::from_ref(&clients.certificate)).expect("TLS"));
    }

    /// A client with a trusted certificate.
    pub async fn client(&self, version: Version) -> Client {
        Client::new(self, version, Some(self.authority.sign("client"))).await
    }

    pub async fn stop(self) {
        self.shutdown.cancel();
        tokio::time::timeout(WAIT_TIMEOUT, self.listening)
            .await
            .expect("the listener ends")
            .expect("in peace");
        tokio::time::timeout(WAIT_TIMEOUT, self.fixture.server.stop()).await.expect("the server ends");
    }
}

/// A client: a connection for each request with HTTP/1, one for all with HTTP/2.
pub struct Client {
    tls: TlsConnector,
    version: Version,
    address: SocketAddr,
    shared: Mutex<Option<hyper::client::conn::http2::SendRequest<Full<Bytes>>>>,
    connections: Mutex<JoinSet<()>>,
}

impl Client {
    async fn new(
        secured: &Secured,
        version: Version,
        certificate: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    ) -> Client {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(secured.authority.certificate.clone()).expect("a CA");
        let provider = Arc::new(trust::crypto_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots);
        let mut config = match certificate {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key).expect("a client certificate"),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![match version {
            Version::Http1 => b"http/1.1".to_vec(),
            Version::Http2 => b"h2".to_vec(),
        }];
        Client {
            tls: TlsConnector::from(Arc::new(config)),
            version,
            address: secured.address,
            shared: Mutex::new(None),
            connections: Mutex::new(JoinSet::new()),
        }
    }

    async fn connect(&self) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.address).await?;
        self.tls.connect(ServerName::try_from("localhost").expect("a name"), stream).await
    }

    /// One HTTP/2 connection.
    async fn http2(&self) -> hyper::client::conn::http2::SendRequest<Full<Bytes>> {
        let stream = TokioIo::new(self.connect().await.expect("a connection"));
        let (sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.expect("HTTP/2");
        self.connections.lock().await.spawn(async { drop(connection.await) });
        sender
    }
}

#[async_trait]
impl Transport for Client {
    async fn send(&self, request: Request<Bytes>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let mut request = Request::from_parts(parts, Full::new(body));
        let response = match self.version {
            Version::Http1 => {
                request.headers_mut().insert("host", "localhost".parse().expect("a header"));
                let stream = TokioIo::new(self.connect().await.expect("a connection"));
                let (mut sender, connection) =
                    hyper::client::conn::http1::handshake(stream).await.expect("HTTP/1.1");
                self.connections.lock().await.spawn(async { drop(connection.await) });
                sender.send_request(request).await
            }
            Version::Http2 => {
                let mut shared = self.shared.lock().await;
                if shared.is_none() {
                    *shared = Some(self.http2().await);
                }
                let mut sender = shared.as_ref().expect("just made").clone();
                drop(shared);
                let uri = format!("https://localhost{}", request.uri());
                *request.uri_mut() = uri.parse().expect("a URI");
                sender.send_request(request).await
            }
        };
        response.expect("a response").map(|body| body.map_err(Into::into).boxed_unsync())
    }
}

#[tokio::test]
async fn clients_are_authenticated() {
    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    let stranger = Authority::new().sign("client");
    let forbidden = "pods is forbidden: User \"system:anonymous\" cannot list resource \"pods\" in API group \"\" at the cluster scope";
    let cases = [
        (None, None, "/livez", 200, "ok"),
        (None, None, "/version", 200, ""),
        (None, None, "/api/v1/pods", 403, forbidden),
        (None, None, "/metrics", 403, "forbidden: User \"system:anonymous\" cannot get path \"/metrics\""),
        (None, Some("Bearer good"), "/api/v1/pods", 200, ""),
        (None, Some("Bearer bad"), "/api/v1/pods", 401, "Unauthorized"),
        (None, Some("Bearer bad"), "/livez", 401, "Unauthorized"),
        (Some(()), None, "/api/v1/pods", 401, "Unauthorized"),
        (Some(()), None, "/livez", 401, "Unauthorized"),
        (Some(()), Some("Bearer good"), "/api/v1/pods", 200, ""),
    ];
    for version in [Version::Http1, Version::Http2] {
        for (certificate, token, path, code, message) in &cases {
            let certificate = certificate.map(|()| (stranger.0.clone(), stranger.1.clone_key()));
            let client = Client::new(&secured, version, certificate).await;
            let mut request = request("GET", path, None);
            if let Some(token) = token {
                request.headers_mut().insert("authorization", token.parse().expect("a header"));
            }
            let (got, value) = read(client.send(request).await).await;
            let text = value["message"].as_str().or(value.as_str()).unwrap_or_default();
            assert_eq!(
                (got, message.is_empty() || text == *message),
                (*code, true),
                "{version:?} {path} {value}"
            );
        }
    }
    secured.stop().await;
}

async fn list_pods(client: &Client) -> u16 {
    read(client.send(request("GET", "/api/v1/pods", None)).await).await.0
}

#[tokio::test]
async fn an_open_connection_is_refused_once_its_ca_is_removed_or_has_expired() {
    // The test would hang long before the last hour of this CA is over.
    let clock = Clock::simulated("2039-12-31T23:00:00Z".parse().expect("a time"));
    let mut params = CertificateParams::default();
    params.not_after = date_time_ymd(2040, 1, 1);
    let expiring = Authority::with(params);
    let secured = Secured::start(Fixture::at(clock).await, Config::default()).await;

    let first = secured.client(Version::Http2).await;
    assert_eq!(list_pods(&first).await, 200);
    secured.trust(&expiring);
    assert_eq!(list_pods(&first).await, 401);

    let second = Client::new(&secured, Version::Http2, Some(expiring.sign("client"))).await;
    assert_eq!(list_pods(&second).await, 200);
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(3601)).await;
    tokio::time::resume();
    assert_eq!(list_pods(&second).await, 401);
    secured.stop().await;
}

#[tokio::test]
async fn a_certificate_may_have_no_expiry() {
    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let mut params = CertificateParams::new(vec!["client".to_owned()]).expect("parameters");
    params.not_after = date_time_ymd(9999, 12, 31) + Duration::from_secs(86_399);
    let certificate = params.signed_by(&key, &secured.authority.issuer).expect("a certificate");
    let identity = (vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()));

    let client = Client::new(&secured, Version::Http2, Some(identity)).await;
    assert_eq!(list_pods(&client).await, 200);
    secured.stop().await;
}

#[tokio::test]
async fn a_shutdown_ends_watches_and_connections() {
    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    let mut watches = Vec::new();
    let mut clients = Vec::new();
    for version in [Version::Http1, Version::Http2] {
        let client = secured.client(version).await;
        let path = "/api/v1/namespaces/default/configmaps?watch=true";
        watches.push(Events::new(client.send(request("GET", path, None)).await));
        clients.push(client);
    }
    let address = secured.address;
    secured.shutdown.cancel();
    for watch in &mut watches {
        assert_eq!(watch.next().await, None, "it ends, and not in an error");
    }
    secured.stop().await;
    assert!(TcpStream::connect(address).await.is_err(), "the listener is closed");
}

#[tokio::test]
async fn connections_beyond_the_limit_wait() {
    let config = Config { max_connections: 1, ..Config::default() };
    let fixture =
        Fixture::with(config, Arc::new(apiserver::proxy::NoKubelets), store::simdisk::SimDisk::new(1)).await;
    let secured = Secured::start(fixture, Config::default()).await;
    let client = secured.client(Version::Http1).await;
    let first = client.connect().await.expect("a connection");
    let mut second = Box::pin(client.connect());
    // Handshakes alternate on one thread, so the second could have finished once the first has received a response.
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(first)).await.expect("HTTP/1.1");
    let driver = TaskTracker::new().spawn(async { drop(connection.await) });
    let request = Request::get("/livez").header("host", "localhost").body(Full::<Bytes>::default());
    let mut response = Box::pin(sender.send_request(request.expect("a request")));
    tokio::select! {
        response = &mut response => assert_eq!(response.expect("a response").status(), 200),
        second = &mut second => panic!("two connections at once: {}", second.is_ok()),
    }
    drop(response);
    drop(sender);
    driver.await.expect("the first connection ends");
    tokio::time::timeout(WAIT_TIMEOUT, second).await.expect("a place").expect("a connection");
    secured.stop().await;
}

#[tokio::test]
async fn idle_unauthenticated_connections_are_evicted() {
    let config = Config { max_connections: 64, ..Config::default() };
    let fixture =
        Fixture::with(config, Arc::new(apiserver::proxy::NoKubelets), store::simdisk::SimDisk::new(1)).await;
    let secured = Secured::start(fixture, Config::default()).await;
    let path = "/api/v1/namespaces/default/configmaps";
    let with_token = async |client: &Client, method: &str, target: &str, body: Option<&serde_json::Value>| {
        let mut request = request(method, target, body);
        request.headers_mut().insert("authorization", "Bearer good".parse().expect("a header"));
        tokio::time::timeout(WAIT_TIMEOUT, client.send(request)).await.expect("a response")
    };
    let client = Client::new(&secured, Version::Http1, None).await;
    let mut watch = Events::new(with_token(&client, "GET", &format!("{path}?watch=true"), None).await);
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(
            tokio::time::timeout(WAIT_TIMEOUT, client.connect()).await.expect("capacity").expect("TLS"),
        );
    }
    let created = with_token(&client, "POST", path, Some(&json!({"metadata": {"name": "m"}}))).await;
    assert_eq!(created.status(), 201);
    assert!(watch.next().await.is_some(), "the oldest connection has authenticated, and stays open");
    let closed = tokio::time::timeout(WAIT_TIMEOUT, idle[0].read(&mut [0])).await.expect("an eviction");
    assert!(matches!(closed, Ok(0) | Err(_)));
    drop(idle);
    secured.stop().await;
}

/// One HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a small frame").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Each client sends its request and then nothing, and must be sent something before a load balancer's 20 seconds are over.
#[tokio::test]
async fn idle_streams_are_kept_alive() {
    const WATCH: &str = "GET /api/v1/namespaces/none/pods?watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan";
    const WEBSOCKET: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                             Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    let http2 = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[])].concat();
    let bookmarks = format!("{WATCH}&allowWatchBookmarks=true HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let websocket = format!("{WATCH} HTTP/1.1\r\nHost: localhost\r\n{WEBSOCKET}\r\n\r\n");
    let cases = [
        (Version::Http2, &http2[..], &frame(4, 1, 0, &[])[..], &frame(6, 0, 0, &[0; 8])[..9]),
        (Version::Http1, bookmarks.as_bytes(), b"\r\n\r\n", b"BOOKMARK"),
        (Version::Http1, websocket.as_bytes(), b"\r\n\r\n", &[0x89, 0]),
    ];

    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    for (version, request, response, sign_of_life) in cases {
        let mut stream = secured.client(version).await.connect().await.expect("a connection");
        stream.write_all(request).await.expect("sent");
        read_until(&mut stream, response).await;

        // The second one comes although the cluster's revision has not changed.
        let rounds = if matches!(version, Version::Http1) { 2 } else { 1 };
        for _ in 0..rounds {
            tokio::time::pause();
            tokio::time::sleep(Duration::from_secs(19)).await;
            tokio::time::resume();
            read_until(&mut stream, sign_of_life).await;
        }
    }
    secured.stop().await;
}

async fn read_until(stream: &mut TlsStream<TcpStream>, end: &[u8]) {
    let mut received = Vec::new();
    while !received.ends_with(end) {
        let byte = tokio::time::timeout(Duration::from_secs(10), stream.read_u8()).await;
        received.push(byte.unwrap_or_else(|_| panic!("no {end:?} in {received:?}")).expect("a byte"));
    }
}

/// `GET / HTTP/2` by a client that resets it at once, over and over.
#[tokio::test]
async fn a_flood_of_resets_ends_its_connection_only() {
    const HEADERS: &[u8] = b"\x82\x87\x84\x41\x09localhost";
    const CANCEL: [u8; 4] = 8u32.to_be_bytes();
    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    let client = secured.client(Version::Http2).await;
    let mut stream = client.connect().await.expect("a connection");
    let mut flood = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    flood.extend(frame(4, 0, 0, &[]));
    for number in 0..5000 {
        // END_HEADERS and END_STREAM, then RST_STREAM.
        flood.extend(frame(1, 5, 2 * number + 1, HEADERS));
        flood.extend(frame(3, 0, 2 * number + 1, &CANCEL));
    }
    let flooding = async {
        // The server hangs up in the middle of it.
        if let Err(error) = stream.write_all(&flood).await {
            eprintln!("the flood was cut off: {error}");
        }
        let mut response = Vec::new();
        if let Err(error) = stream.read_to_end(&mut response).await {
            eprintln!("the connection was cut off: {error}");
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, flooding).await.expect("the connection ends");
    let other = secured.client(Version::Http2).await;
    assert_eq!(other.send(request("GET", "/livez", None)).await.status(), 200);
    secured.stop().await;
}

/// A client that sends nothing, or never finishes its headers, is disconnected within a minute.
#[tokio::test]
async fn slow_clients_are_disconnected() {
    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    let client = secured.client(Version::Http1).await;
    let mut half = client.connect().await.expect("a connection");
    half.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n").await.expect("half a request");
    let mut silent = TcpStream::connect(secured.address).await.expect("a connection");
    // From here on time advances whenever all tasks are idle.
    tokio::time::pause();
    let start = tokio::time::Instant::now();
    let mut rest = Vec::new();
    let ends = async {
        if let Err(error) = silent.read_to_end(&mut rest).await {
            eprintln!("the silent connection: {error}");
        }
        if let Err(error) = half.read_to_end(&mut rest).await {
            eprintln!("the slow connection: {error}");
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(91), ends).await.expect("both are closed");
    assert!(start.elapsed() > std::time::Duration::from_secs(9), "{:?}", start.elapsed());
    tokio::time::resume();
    secured.stop().await;
}

/// A selector of 62 kB is read and gets 414 (`scenarios/bad_input.txt`); one of 1 MiB exceeds the
/// limit on a request's head.
#[tokio::test]
async fn a_selector_of_a_mebibyte_is_not_read() {
    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    let client = secured.client(Version::Http1).await;
    let mut stream = client.connect().await.expect("a connection");
    let head =
        format!("GET /api/v1/pods?labelSelector={} HTTP/1.1\r\nHost: localhost\r\n\r\n", "a".repeat(1 << 20));
    let mut response = Vec::new();
    let exchange = async {
        // The server hangs up in the middle of it.
        if let Err(error) = stream.write_all(head.as_bytes()).await {
            eprintln!("the request was cut off: {error}");
        }
        if let Err(error) = stream.read_to_end(&mut response).await {
            eprintln!("the connection was cut off: {error}");
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, exchange).await.expect("the connection ends");
    let response = String::from_utf8_lossy(&response);
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 431 "), "{response}");
    let other = secured.client(Version::Http1).await;
    assert_eq!(other.send(request("GET", "/livez", None)).await.status(), 200);
    secured.stop().await;
}

#[tokio::test]
async fn oversized_requests_are_rejected() {
    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    let path = "/api/v1/namespaces/default/configmaps";
    for version in [Version::Http1, Version::Http2] {
        let client = secured.client(version).await;
        let body = json!({"metadata": {"name": "big"}, "data": {"a": "x".repeat(3 << 20)}});
        let (code, value) = read(client.send(request("POST", path, Some(&body))).await).await;
        assert_eq!((code, &value["message"]), (413, &json!("Request entity too large: limit is 3145728")));
        let mut long = request("GET", path, None);
        long.headers_mut().insert("x-long", "x".repeat(80 << 10).parse().expect("a header"));
        assert_eq!(client.send(long).await.status(), 431, "{version:?}");
    }
    secured.stop().await;
}

#[test]
fn a_stored_pki_configures_tls_and_gives_the_same_token_keys() {
    let dir = tempfile::tempdir().expect("a directory");
    let clock = api_machinery::clock::Clock::system();
    let entropy = api_machinery::entropy::Entropy::from_os();
    let load =
        || pki::Pki::load_or_create(dir.path(), &pki::Names::default(), &clock, &entropy).expect("a PKI");
    let first = load();
    let again = load();
    let keys = [&first, &again].map(|pki| {
        let tokens =
            apiserver::tokens::Tokens::new(pki.service_account_key(), "https://issuer", entropy.clone());
        tokens.expect("a key").jwks()
    });
    assert_eq!(keys[0], keys[1]);
    Tls::from_pki(&first).expect("a listener's TLS");
    let pods = api_client::connect::any_certificate().expect("TLS");
    apiserver::proxy::kubelets::TlsKubelets::from_pki(&first, pods).expect("a client's TLS");
}

#[tokio::test]
async fn after_a_refused_write_the_connection_is_kept_or_its_close_is_announced() {
    let secured = Secured::start(Fixture::new().await, Config::default()).await;
    let client = secured.client(Version::Http1).await;
    let next_request = "GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

    // The first body is more than the server reads with the headers. The second never comes.
    for rest in [" ".repeat(200_000) + next_request, String::new()] {
        let mut stream = client.connect().await.expect("a connection");
        let head = "POST /api/v1/nothing HTTP/1.1\r\nHost: localhost\r\nContent-Length: 200000\r\n\r\n";
        stream.write_all([head, &rest].concat().as_bytes()).await.expect("the body is read");
        stream.flush().await.expect("it is sent");

        let mut responses = String::new();
        let reading = tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_string(&mut responses));
        reading.await.expect("the connection ends").expect("it is not reset");
        assert!(
            responses.starts_with("HTTP/1.1 404 ") && responses.contains("connection: close"),
            "{responses}"
        );
        assert_eq!(responses.contains("HTTP/1.1 200 "), !rest.is_empty(), "{responses}");
    }
    secured.stop().await;
}
