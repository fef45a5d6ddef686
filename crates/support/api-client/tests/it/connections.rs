//! The client's use of connections, against a server on loopback that allows few streams on each.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use kube::client::Body;
use rustls_pki_types::PrivateKeyDer;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

const MAX_STREAMS: u32 = 10;

/// A server whose watches never end, and a client of it.
struct Fixture {
    client: kube::Client,
    accepted: Arc<AtomicUsize>,
    _server: JoinSet<()>,
}

impl Fixture {
    async fn start(protocol: &str) -> Fixture {
        let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
        let key = PrivateKeyDer::try_from(signed.signing_key.serialize_der()).expect("a key");
        let config = rustls::ServerConfig::builder_with_provider(trust::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth();
        let mut config = config.with_single_cert(vec![signed.cert.der().clone()], key).expect("valid");
        config.alpn_protocols = vec![protocol.into()];

        let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
        let url = format!("https://{}", listener.local_addr().expect("an address"));
        let accepted = Arc::new(AtomicUsize::new(0));
        let mut server = JoinSet::new();
        server.spawn(serve(listener, TlsAcceptor::from(Arc::new(config)), accepted.clone()));

        let client =
            api_client::connect::with_token(&url, signed.cert.pem().as_bytes(), "t").expect("a client");
        Fixture { client, accepted, _server: server }
    }

    async fn get(&self, path: &str) -> Response<Body> {
        let sending = self.client.send(Request::get(path).body(Body::empty()).expect("a request"));
        let response = tokio::time::timeout(Duration::from_secs(60), sending).await;
        response.expect("the request is not queued").expect("a response")
    }

    async fn watch(&self, count: usize) -> Vec<Response<Body>> {
        futures::future::join_all((0..count).map(|_| self.get("/pods?watch=true"))).await
    }

    fn connections(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }
}

async fn serve(listener: TcpListener, tls: TlsAcceptor, accepted: Arc<AtomicUsize>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        accepted.fetch_add(1, Ordering::SeqCst);
        let handshake = tls.accept(stream);

        connections.spawn(async move {
            let service = hyper::service::service_fn(|request: Request<Incoming>| async move {
                assert!(request.uri().host().is_some() != request.headers().contains_key("host"));
                let endless = futures::stream::pending::<Result<Frame<Bytes>, Infallible>>();
                let is_watch = request.uri().query().is_some();
                let body = if is_watch { StreamBody::new(endless).boxed() } else { Empty::new().boxed() };
                Ok::<_, Infallible>(Response::new(body))
            });
            let mut builder = auto::Builder::new(TokioExecutor::new());
            builder.http2().max_concurrent_streams(MAX_STREAMS);
            builder.serve_connection(TokioIo::new(handshake.await?), service).await
        });
    }
}

#[tokio::test]
async fn watches_get_further_connections_and_leave_streams_for_heartbeats() {
    let fixture = Fixture::start("h2").await;

    let _watches = fixture.watch(45).await;
    assert_eq!(fixture.connections(), 5, "nine watches share each handshake");

    for _ in 0..100 {
        assert_eq!(fixture.get("/lease").await.status(), 200);
    }
    assert_eq!(fixture.connections(), 5);
}

#[tokio::test]
async fn the_streams_of_dropped_watches_are_reused() {
    let fixture = Fixture::start("h2").await;
    for _ in 0..10 {
        drop(fixture.watch(4).await);
    }
    assert_eq!(fixture.connections(), 1);
}

#[tokio::test]
async fn watches_do_not_block_requests_over_http1() {
    let fixture = Fixture::start("http/1.1").await;

    let _watches = fixture.watch(5).await;
    assert_eq!(fixture.get("/lease").await.status(), 200);
    assert!(fixture.connections() >= 6);
}
