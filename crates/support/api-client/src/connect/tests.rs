//! Clients from kubeconfigs with `tls-server-name`, `proxy-url` and `exec`, against servers on loopback.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;

use api_machinery::clock::Clock;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use jiff::SignedDuration;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::exec_plugin::RENEWAL_MARGIN;
use super::*;

/// An HTTPS server for `api.test` and `localhost`. It responds with the request's credentials and any path but `/`, and
/// rejects the token `expired`.
struct Fixture {
    directory: tempfile::TempDir,
    address: SocketAddr,
    acceptor: TlsAcceptor,
    tasks: JoinSet<()>,
}

async fn listen() -> (SocketAddr, TcpListener) {
    let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
    (listener.local_addr().expect("an address"), listener)
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, certified: bool) {
    let service = hyper::service::service_fn(move |request: Request<Incoming>| async move {
        let mut parts = Vec::from_iter(certified.then_some("certificate"));
        for name in ["authorization", "impersonate-user", "impersonate-group"] {
            parts.extend(request.headers().get_all(name).iter().map(|value| value.to_str().expect("text")));
        }
        if request.uri() != "/" {
            parts.push(request.uri().path());
        }

        let response = Response::builder().status(if parts == ["Bearer expired"] { 401 } else { 200 });
        Ok::<_, Infallible>(response.body(Full::<bytes::Bytes>::from(parts.join(", "))).expect("valid"))
    });
    let mut server = hyper::server::conn::http1::Builder::new();
    drop(server.keep_alive(false).serve_connection(TokioIo::new(stream), service).await);
}

impl Fixture {
    async fn start() -> Self {
        let names = ["api.test", "localhost"].map(str::to_owned);
        let signed = rcgen::generate_simple_self_signed(names).expect("a certificate");
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::write(directory.path().join("ca.pem"), signed.cert.pem()).expect("written");
        std::fs::write(directory.path().join("key.pem"), signed.signing_key.serialize_pem())
            .expect("written");
        let clients =
            crate::serving::clients::ClientAuthenticator::new(Some(signed.cert.pem().as_bytes()), None)
                .expect("a CA");
        let key =
            rustls_pki_types::PrivateKeyDer::try_from(signed.signing_key.serialize_der()).expect("a key");
        let config = rustls::ServerConfig::builder_with_provider(trust::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(clients.verifier());
        let config = config.with_single_cert(vec![signed.cert.der().clone()], key).expect("valid");
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let (address, listener) = listen().await;
        let tls = acceptor.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = tls.accept(stream).await else { continue };
                let certified = stream.get_ref().1.peer_certificates().is_some();
                serve(stream, certified).await;
            }
        });
        Self { directory, address, acceptor, tasks }
    }

    fn client(&self, mut cluster: Value, user: Value) -> Result<kube::Client, ConnectError> {
        cluster["certificate-authority"] = "ca.pem".into();
        let path = self.directory.path().join("kubeconfig");
        let config = json!({"clusters": [{"cluster": cluster}], "users": [{"user": user}]});
        std::fs::write(&path, config.to_string()).expect("written");
        from_kubeconfig(&path)
    }

    fn tool_config(&self, cluster: &Value, user: &Value) -> Kubeconfig {
        let file = json!({"clusters": [{"cluster": cluster}], "users": [{"user": user}]});
        let path = self.directory.path().join("kubeconfig");
        let file = http_client::kubeconfig::parse(file.to_string().as_bytes(), &path).expect("a kubeconfig");
        Kubeconfig::for_tool(&file, &path, &[]).expect("valid")
    }

    fn cluster(&self) -> Value {
        json!({"server": format!("https://{}", self.address), "tls-server-name": "api.test"})
    }

    /// A client whose plugin, named by a relative path, prints the file `status`.
    fn exec_client(&self) -> kube::Client {
        symlink("/bin/sh", self.directory.path().join("sh")).expect("a link");
        let exec = json!({
            "apiVersion": "client.authentication.k8s.io/v1", "command": "./sh", "interactiveMode": "Never",
            "args": ["-c", r#"case $KUBERNETES_EXEC_INFO in *api.test*) cat "$FILE";; esac"#],
            "env": [{"name": "FILE", "value": self.directory.path().join("status")}], "provideClusterInfo": true,
        });
        self.client(self.cluster(), json!({"exec": exec})).expect("a client")
    }

    fn set_plugin_status(&self, status: Value) {
        std::fs::write(self.directory.path().join("status"), json!({"status": status}).to_string())
            .expect("written");
    }
}

async fn get(client: &kube::Client) -> kube::Result<String> {
    client.request_text(Request::get("/").body(Vec::new()).expect("a request")).await
}

#[tokio::test]
async fn tls_server_name_replaces_the_host() {
    let fixture = Fixture::start().await;
    for (name, expected) in [("api.test", Some("Bearer t")), ("other.test", None), ("", None)] {
        let mut cluster = fixture.cluster();
        cluster["tls-server-name"] = name.into();
        let client = fixture.client(cluster, json!({"token": "t"})).expect("a client");
        assert_eq!(get(&client).await.ok().as_deref(), expected, "{name}");
    }
}

/// Checks each request of a proxy handshake, responds to it, and then relays to `server`.
async fn relay(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    steps: &[(&[u8], &[u8])],
    server: SocketAddr,
) {
    for (expected, response) in steps {
        let mut request = Vec::new();
        while !request.to_ascii_lowercase().ends_with(&expected.to_ascii_lowercase()) {
            request.push(client.read_u8().await.expect("the expected request"));
        }
        client.write_all(response).await.expect("written");
    }
    let mut server = TcpStream::connect(server).await.expect("connected");
    drop(tokio::io::copy_bidirectional(&mut client, &mut server).await);
}

#[tokio::test]
async fn proxy_url_is_used_with_its_credentials() {
    const CONNECT: &[(&[u8], &[u8])] =
        &[(b"Proxy-Authorization: Basic dTpwQA==\r\n\r\n", b"HTTP/1.1 200 OK\r\n\r\n")];
    const SOCKS: &[(&[u8], &[u8])] = &[
        (b"\x05\x01\x02", b"\x05\x02"),
        (b"\x01\x01u\x02p@", b"\x01\x00"),
        (b"\x7f\0\0\x01\0\x01", b"\x05\0\0\x01\0\0\0\0\0\0"),
    ];
    let mut fixture = Fixture::start().await;
    // Only the proxy's relay reaches the server, not this port.
    let cluster = |proxy: &str| json!({"server": "https://127.0.0.1:1", "tls-server-name": "api.test", "proxy-url": proxy});
    for (scheme, steps) in [("http", CONNECT), ("https", CONNECT), ("socks5", SOCKS)] {
        let (proxy, listener) = listen().await;
        let server = fixture.address;
        let tls = fixture.acceptor.clone();
        fixture.tasks.spawn(async move {
            let (stream, _) = listener.accept().await.expect("a connection");
            match scheme {
                "https" => relay(tls.accept(stream).await.expect("TLS"), steps, server).await,
                _ => relay(stream, steps, server).await,
            }
        });
        let url = format!("{scheme}://u:p%40@localhost:{}", proxy.port());
        let client = fixture.client(cluster(&url), json!({"token": "t"})).expect("a client");
        assert_eq!(get(&client).await.expect(scheme), "Bearer t");
    }
    let error =
        fixture.client(cluster("ftp://u:secret@localhost"), json!({"token": "t"})).err().expect("invalid");
    assert!(
        error.to_string().ends_with("kubeconfig: invalid proxy-url: must be an http, https or socks5 URL")
    );
}

#[tokio::test]
async fn an_exec_token_is_cached_until_it_is_rejected() {
    let fixture = Fixture::start().await;
    let client = fixture.exec_client();
    let error = format!("{:?}", get(&client).await.expect_err("the plugin fails without its file"));
    assert!(error.contains("exec plugin failed with exit status: 1") && !error.contains("FILE"), "{error}");
    for (token, expected) in [("expired", None), ("a", Some("Bearer a")), ("b", Some("Bearer a"))] {
        fixture.set_plugin_status(json!({"token": token}));
        assert_eq!(get(&client).await.ok().as_deref(), expected, "{token}");
    }
}

#[tokio::test]
async fn an_exec_token_is_renewed_before_it_expires() {
    let fixture = Fixture::start().await;
    let client = fixture.exec_client();
    for (token, lifetime, expected) in
        [("a", 5, "Bearer a"), ("b", 3600, "Bearer b"), ("c", 3600, "Bearer b")]
    {
        let expires = Clock::system().now() + SignedDuration::from_secs(lifetime);
        fixture.set_plugin_status(json!({"token": token, "expirationTimestamp": expires}));
        assert_eq!(get(&client).await.expect("a response"), expected);
    }
}

#[tokio::test]
async fn an_exec_plugin_may_print_yaml_and_its_invalid_output_is_not_quoted() {
    let fixture = Fixture::start().await;
    let client = fixture.exec_client();
    let file = fixture.directory.path().join("status");
    let too_large = format!("status:\n  token: {}", "secret".repeat(200_000));
    let cases = [
        ("{secret", "neither JSON nor YAML"),
        ("secret", "neither a token nor"),
        ("status: {clientKeyData: secret}", "neither a token nor"),
        ("status: {token: a, expirationTimestamp: secret}", "not a time"),
        (too_large.as_str(), "too large"),
    ];
    for (output, expected) in cases {
        std::fs::write(&file, output).expect("written");
        let error = format!("{:?}", get(&client).await.expect_err(expected));
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }

    std::fs::write(&file, "status:\n  token: a\n  expirationTimestamp: 2999-01-01T00:00:00Z\n")
        .expect("written");
    assert_eq!(get(&client).await.expect("a response"), "Bearer a");
}

#[tokio::test]
async fn a_missing_exec_plugin_is_reported_with_its_install_hint() {
    let fixture = Fixture::start().await;
    let user = json!({"exec": {"command": "./missing", "installHint": "Install it with apt."}});
    let client = fixture.client(fixture.cluster(), user).expect("a client");

    let error = get(&client).await.expect_err("there is no plugin");
    assert!(matches!(error, kube::Error::Auth(_)), "{error:?}");
    let error = error.to_string();
    assert!(error.contains("missing: No such file") && error.ends_with("Install it with apt."), "{error}");
}

#[tokio::test]
async fn an_exec_plugin_runs_once_for_requests_that_give_up_waiting() {
    let fixture = Fixture::start().await;
    let directory = fixture.directory.path();
    let script = "cd $0; echo run >>runs; until [ -s status ]; do sleep 0.05; done; cat status";
    let user = json!({"exec": {"command": "sh", "args": ["-c", script, directory]}});
    let client = fixture.client(fixture.cluster(), user).expect("a client");

    while !directory.join("runs").exists() {
        let request = tokio::time::timeout(std::time::Duration::from_millis(200), get(&client));
        request.await.expect_err("the user has not logged in yet");
    }
    fixture.set_plugin_status(json!({"token": "a"}));

    assert_eq!(get(&client).await.expect("a response"), "Bearer a");
    assert_eq!(std::fs::read_to_string(directory.join("runs")).expect("a file"), "run\n");
}

#[tokio::test]
async fn certificates_come_from_files_or_from_an_exec_plugin() {
    let fixture = Fixture::start().await;
    let user =
        json!({"client-certificate": "ca.pem", "client-key": "key.pem", "exec": {"command": "./missing"}});
    let client = fixture.client(fixture.cluster(), user).expect("a client");
    assert_eq!(get(&client).await.expect("the plugin does not run"), "certificate");
    let read = |name| std::fs::read_to_string(fixture.directory.path().join(name)).expect("a file");
    fixture.set_plugin_status(
        json!({"clientCertificateData": read("ca.pem"), "clientKeyData": read("key.pem")}),
    );
    assert_eq!(get(&fixture.exec_client()).await.expect("a response"), "certificate");
}

#[tokio::test]
async fn a_short_lived_exec_certificate_is_reused() {
    let fixture = Fixture::start().await;
    let client = fixture.exec_client();
    let read = |name| std::fs::read_to_string(fixture.directory.path().join(name)).expect("a file");
    let expires = Clock::system().now() + RENEWAL_MARGIN / 2;
    fixture.set_plugin_status(json!({
        "clientCertificateData": read("ca.pem"), "clientKeyData": read("key.pem"), "expirationTimestamp": expires,
    }));
    assert_eq!(get(&client).await.expect("a response"), "certificate");

    fixture.set_plugin_status(json!({"token": "of-a-second-run"}));
    assert_eq!(get(&client).await.expect("a response"), "certificate");
}

#[tokio::test]
async fn an_exec_plugin_may_give_a_token_beside_a_certificate() {
    let fixture = Fixture::start().await;
    let read = |name| std::fs::read_to_string(fixture.directory.path().join(name)).expect("a file");
    fixture.set_plugin_status(
        json!({"clientCertificateData": read("ca.pem"), "clientKeyData": read("key.pem"), "token": "t"}),
    );
    assert_eq!(get(&fixture.exec_client()).await.expect("a response"), "certificate, Bearer t");
}

#[tokio::test]
async fn tools_send_the_credentials_that_kubectl_sends() {
    let fixture = Fixture::start().await;
    std::fs::write(fixture.directory.path().join("token"), "newer").expect("written");
    let mut cluster = fixture.cluster();
    cluster["certificate-authority"] = "ca.pem".into();
    let jwt = format!("a.{}.c", URL_SAFE_NO_PAD.encode(r#"{"exp": 99999999999}"#));
    let plugin =
        json!({"command": "echo", "args": ["status: {token: t}"], "env": [{"name": "A", "value": null}]});

    for (user, expected) in [
        (json!({}), ""),
        (json!({"username": "u", "password": "p"}), "Basic dTpw"),
        (
            json!({"token": "t", "client-certificate": "ca.pem", "client-key": "key.pem"}),
            "certificate, Bearer t",
        ),
        (json!({"token": "t", "client-certificate": "missing"}), "Bearer t"),
        (json!({"token": "t", "tokenFile": "token"}), "Bearer newer"),
        (json!({"token": "t", "tokenFile": "missing"}), "Bearer t"),
        (json!({"exec": plugin, "as": "ann", "as-groups": ["a", "b"]}), "Bearer t, ann, a, b"),
        (json!({"auth-provider": {"name": "oidc", "config": {"id-token": jwt}}}), &format!("Bearer {jwt}")),
    ] {
        let client = from_parsed(&fixture.tool_config(&cluster, &user)).expect("a client");
        assert_eq!(get(&client).await.expect("a response"), expected, "{user}");
    }
}

#[tokio::test]
async fn tools_reach_and_verify_servers_as_kubectl_does() {
    let mut fixture = Fixture::start().await;
    let (plain, listener) = listen().await;
    fixture.tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            serve(stream, false).await;
        }
    });
    let url = format!("https://{}", fixture.address);
    let mut wrapped =
        STANDARD.encode(std::fs::read(fixture.directory.path().join("ca.pem")).expect("a file"));
    wrapped.insert(76, '\n');

    for (cluster, expected) in [
        (json!({"server": url, "tls-server-name": "api.test"}), None),
        (
            json!({"server": url, "tls-server-name": "api.test", "certificate-authority-data": wrapped}),
            Some("Bearer t"),
        ),
        (json!({"server": url, "insecure-skip-tls-verify": true}), Some("Bearer t")),
        (json!({"server": url, "insecure-skip-tls-verify": true, "certificate-authority": "ca.pem"}), None),
        (
            json!({"server": format!("{url}/k8s/c-1/"), "insecure-skip-tls-verify": true}),
            Some("Bearer t, /k8s/c-1/"),
        ),
        (json!({"server": format!("http://{plain}")}), Some("")),
        (json!({"server": plain}), Some("")),
    ] {
        let client = from_parsed(&fixture.tool_config(&cluster, &json!({"token": "t"}))).expect("a client");
        assert_eq!(get(&client).await.ok().as_deref(), expected, "{cluster}");
    }
}

#[tokio::test]
async fn the_environments_proxy_is_not_bypassed_when_it_fails() {
    let fixture = Fixture::start().await;
    let (proxy, listener) = listen().await;
    let variables = |name: &str| (name == "https_proxy").then(|| proxy.to_string());
    let proxy_for = |url| http_client::proxy_from_variables(&Uri::from_static(url), &variables);
    assert_eq!(proxy_for("https://localhost"), None);

    let cluster = json!({"server": fixture.address, "insecure-skip-tls-verify": true});
    let mut config = fixture.tool_config(&cluster, &json!({"token": "t"}));
    config.endpoint.environment_proxy = Some(proxy_for("https://api.test").expect("a proxy"));
    let client = from_parsed(&config).expect("a client");

    let refuse = async { drop(listener.accept().await.expect("a connection")) };
    let (response, ()) = tokio::join!(get(&client), refuse);
    let error = format!("{:?}", response.expect_err("no tunnel"));
    assert!(error.contains(&format!("proxy {proxy} (NO_PROXY does not list 127.0.0.1)")), "{error}");
}

#[tokio::test]
async fn a_certificate_of_another_authority_is_known_by_its_type() {
    let (fixture, other) = (Fixture::start().await, Fixture::start().await);
    let client = fixture.client(other.cluster(), json!({"token": "t"})).expect("a client");

    let error = anyhow::Error::new(get(&client).await.expect_err("another CA"));
    let handshake = error.chain().find_map(|cause| cause.downcast_ref::<HandshakeError>());
    assert!(handshake.is_some_and(HandshakeError::is_from_other_authority), "{error:#}");
}

#[tokio::test]
async fn leaving_a_server_ends_the_requests_that_it_has_not_responded_to() {
    let fixture = Fixture::start().await;
    let (address, listener) = listen().await;
    let failover = Arc::new(Failover::default());
    let cluster = json!({"server": format!("https://{address}"), "insecure-skip-tls-verify": true});
    let mut config = fixture.tool_config(&cluster, &json!({"token": "t"}));
    config.endpoint.failover = Some(failover.clone());
    let client = from_parsed(&config).expect("a client");

    let hang_until_closed = async {
        let (stream, _) = listener.accept().await.expect("a connection");
        let mut stream = fixture.acceptor.accept(stream).await.expect("a handshake");
        stream.read_u8().await.expect("a request");

        failover.set_servers(vec![fixture.address]);
        failover.switch_to_next();
        std::future::pending::<()>().await;
    };
    // The request's own deadline is longer.
    tokio::select! {
        response = tokio::time::timeout(std::time::Duration::from_secs(20), get(&client)) => {
            response.expect("the connection is closed").expect_err("no response");
        }
        () = hang_until_closed => {}
    }
}
