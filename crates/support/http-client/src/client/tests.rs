//! The client against scripted servers, on in-memory connections and virtual time.

use streaming::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::dial::{Attempt, Dialer};

/// Passes the server's end of each connection to the test, with its destination.
struct MemoryDialer(UnboundedSender<(String, Stream)>);

impl Dialer for MemoryDialer {
    fn dial<'a>(&'a self, host: &'a str, port: u16) -> Attempt<'a> {
        let (near, far) = tokio::io::duplex(1 << 16);
        self.0.send((format!("{host}:{port}"), Box::new(far))).expect("the test is listening");
        Box::pin(async { Ok(Box::new(near) as Stream) })
    }
}

struct Network {
    connections: UnboundedReceiver<(String, Stream)>,
    tls: TlsAcceptor,
}

impl Network {
    async fn accept(&mut self, expected: &str) -> Stream {
        let (destination, stream) = self.connections.recv().await.expect("a connection");
        assert_eq!(destination, expected);
        stream
    }

    async fn start_tls(&mut self, stream: Stream) -> Stream {
        Box::new(self.tls.accept(stream).await.expect("a handshake"))
    }
}

fn set_up(proxies: Proxies) -> (Client, Network) {
    let identity =
        rcgen::generate_simple_self_signed(["a.test".into(), "proxy.test".into()]).expect("a certificate");
    let server = transport::tls::TlsOptions::default().builder().expect("TLS").with_no_client_auth();
    let server = server.with_single_cert(vec![identity.cert.der().clone()], identity.signing_key.into());
    let mut server = server.expect("a key");
    server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

    let (sender, connections) = unbounded_channel();
    let client = Client::with_options(ClientOptions {
        tls: Some(Arc::new(tls_config(identity.cert.pem().as_bytes()).expect("a CA"))),
        server_name: None,
        proxies,
        dialer: Some(Box::new(MemoryDialer(sender))),
    });
    (client, Network { connections, tls: Arc::new(server).into() })
}

async fn call(client: &Client, method: Method, url: &str) -> Result<Bytes, CallError> {
    // Virtual time advances only when the pool's tasks have nothing left to do.
    tokio::time::sleep(Duration::from_millis(1)).await;

    let request = Request::builder().method(method).uri(url).body(Bytes::new()).expect("a request");
    client.send(request, 5, Duration::from_secs(10)).await.map(Response::into_body)
}

async fn read_until(stream: &mut Stream, end: &[u8]) -> String {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end) {
        bytes.push(stream.read_u8().await.expect("a request"));
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

async fn respond(stream: &mut Stream, body: &str) -> String {
    let head = read_until(stream, b"\r\n\r\n").await;
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await.expect("written");
    head
}

#[tokio::test(start_paused = true)]
async fn connections_are_reused_and_calls_are_bounded() {
    const URL: &str = "http://a.test?secret";
    let (client, mut network) = set_up(Proxies::default());
    let server = async {
        let mut stream = network.accept("a.test:80").await;
        assert!(respond(&mut stream, "one").await.starts_with("GET /?secret HTTP/1.1\r\n"));
        respond(&mut stream, "too long").await;
    };
    let calls = async {
        assert_eq!(call(&client, Method::GET, URL).await, Ok("one".into()));
        assert_eq!(call(&client, Method::GET, URL).await, Err(CallError::TooLarge(5)));
    };
    tokio::join!(server, calls);

    let timeout = CallError::Timeout("Get \"http://a.test/\"".to_owned());
    assert_eq!(call(&client, Method::GET, URL).await, Err(timeout));
}

#[tokio::test(start_paused = true)]
async fn only_a_repeatable_request_is_sent_again_when_a_reused_connection_closes() {
    let (client, mut network) = set_up(Proxies::default());
    let server = async {
        for body in ["one", "two"] {
            let mut stream = network.accept("a.test:80").await;
            respond(&mut stream, body).await;
            read_until(&mut stream, b"\r\n\r\n").await;
        }
    };
    let calls = async {
        for body in ["one", "two"] {
            assert_eq!(call(&client, Method::GET, "http://a.test/").await, Ok(body.into()));
        }
        call(&client, Method::POST, "http://a.test/").await
    };

    let ((), posted) = tokio::join!(server, calls);
    assert!(matches!(posted, Err(CallError::ConnectionLost { .. })), "{posted:?}");
    assert!(network.connections.is_empty());
}

#[tokio::test(start_paused = true)]
async fn no_call_waits_for_another() {
    let (client, network) = set_up(Proxies::default());
    let calls = futures::future::join_all((0..300).map(|_| call(&client, Method::GET, "http://a.test/")));

    tokio::time::timeout(Duration::from_secs(1), calls).await.expect_err("nobody responds");
    assert_eq!(network.connections.len(), 300);
}

#[tokio::test(start_paused = true)]
async fn an_https_proxy_gets_its_password_and_the_server_does_not() {
    let (client, mut network) = set_up(Proxies::from_url("https://a:b@proxy.test").expect("a proxy"));
    let server = async {
        let stream = network.accept("proxy.test:443").await;
        let mut stream = network.start_tls(stream).await;
        let connect = respond(&mut stream, "").await;
        assert!(connect.starts_with("CONNECT a.test:443 ") && connect.contains("Basic YTpi"), "{connect}");

        assert!(!respond(&mut network.start_tls(stream).await, "one").await.contains("YTpi"));
    };
    assert_eq!(tokio::join!(server, call(&client, Method::GET, "https://a.test/")).1, Ok("one".into()));
}

#[tokio::test(start_paused = true)]
async fn a_socks_proxy_resolves_the_name() {
    let proxies =
        Proxies::from_variables(&|name| (name == "HTTP_PROXY").then(|| "socks5://proxy.test".into()));
    let (client, mut network) = set_up(proxies);
    let server = async {
        let mut stream = network.accept("proxy.test:1080").await;
        read_until(&mut stream, &[5, 1, 0]).await;
        stream.write_all(&[5, 0]).await.expect("written");
        read_until(&mut stream, b"a.test\x00\x50").await;
        stream.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await.expect("written");

        assert!(respond(&mut stream, "one").await.starts_with("GET / "));
    };
    assert_eq!(tokio::join!(server, call(&client, Method::GET, "http://a.test/")).1, Ok("one".into()));
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_is_silent_or_refuses_is_not_bypassed() {
    let variables =
        |name: &str| (name == "HTTPS_PROXY").then(|| "http://a:sesame@proxy.test:3128".to_owned());
    for response in ["", "HTTP/1.1 502 Bad Gateway\r\n\r\n"] {
        let (client, mut network) = set_up(Proxies::from_variables(&variables));
        let proxy = async {
            let mut stream = network.accept("proxy.test:3128").await;
            read_until(&mut stream, b"\r\n\r\n").await;
            stream.write_all(response.as_bytes()).await.expect("written");
            stream
        };
        let (_stream, outcome) = tokio::join!(proxy, call(&client, Method::GET, "https://a.test/"));

        let error = outcome.expect_err("no tunnel").to_string();
        assert!(error.contains("proxy proxy.test:3128 (NO_PROXY does not list a.test)"), "{error}");
        assert!(!error.contains("sesame"), "{error}");
        assert!(network.connections.is_empty(), "the server was dialled");
    }
}

#[tokio::test(start_paused = true)]
async fn a_body_without_a_length_may_end_without_close_notify() {
    let (client, mut network) = set_up(Proxies::default());
    for (headers, expected) in [("", Some("one".into())), ("Content-Length: 4\r\n", None)] {
        let server = async {
            let stream = network.accept("a.test:443").await;
            let mut stream = network.start_tls(stream).await;
            read_until(&mut stream, b"\r\n\r\n").await;
            stream
                .write_all(format!("HTTP/1.0 200 OK\r\n{headers}\r\none").as_bytes())
                .await
                .expect("written");
        };
        let ((), response) = tokio::join!(server, call(&client, Method::GET, "https://a.test/"));
        assert_eq!(response.ok(), expected, "{headers}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_watch_lasts_until_its_server_freezes() {
    let (client, mut network) = set_up(Proxies::default());
    let lifetime = Duration::from_secs(600);
    let started = tokio::time::Instant::now();

    let server = async {
        let stream = network.accept("a.test:443").await;
        let stream = hyper_util::rt::TokioIo::new(network.start_tls(stream).await);
        let service = hyper::service::service_fn(|_| async {
            let silence = futures::stream::pending::<Result<hyper::body::Frame<Bytes>, BoxError>>();
            Ok::<_, BoxError>(Response::new(http_body_util::StreamBody::new(silence)))
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let mut connection = Box::pin(builder.serve_connection(stream, service));
        tokio::time::timeout(lifetime, &mut connection).await.expect_err("the client stays");
        // It stays open, but is no longer polled.
        Some(connection)
    };
    let request =
        Request::get("https://a.test/").extension(LongRunning).body(Bytes::new()).expect("a request");
    let (_frozen, watched) = tokio::join!(server, client.send(request, 5, 2 * lifetime));

    assert!(matches!(watched, Err(CallError::ConnectionLost { .. })), "{watched:?}");
    assert!((lifetime..lifetime + Duration::from_secs(46)).contains(&started.elapsed()));
}
