//! For tests: an HTTPS server on loopback with scripted responses, and flags whose files are in a temporary directory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Parser;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::{AuthConfig, AuthFlags};

/// A status for which the server never responds.
pub const HANG: u16 = 0;

#[derive(Default)]
struct Script {
    responses: BTreeMap<String, (u16, String)>,
    requests: Vec<(String, Value)>,
}

pub struct TestServer {
    pub url: String,
    pub certificate: String,
    script: Arc<Mutex<Script>>,
    directory: tempfile::TempDir,
    _tasks: JoinSet<()>,
}

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    flags: AuthFlags,
}

impl TestServer {
    /// Starts it. The file `kubeconfig` names its path `/hook`, and `ca.pem` has its certificate.
    pub async fn start() -> TestServer {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(trust::crypto_provider()));
        let config = config.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
        let acceptor = TlsAcceptor::from(Arc::new(
            config.with_single_cert(vec![identity.cert.der().clone()], key).expect("TLS"),
        ));

        let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
        let url = format!("https://{}", listener.local_addr().expect("an address"));
        let script = Arc::new(Mutex::new(Script::default()));
        let mut tasks = JoinSet::new();
        let shared = script.clone();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(acceptor.clone(), stream, shared.clone()));
            }
        });

        let directory = tempfile::tempdir().expect("a directory");
        let server = TestServer { url, certificate: identity.cert.pem(), script, directory, _tasks: tasks };
        let cluster = json!({"server": format!("{}/hook", server.url), "certificate-authority-data": STANDARD.encode(&server.certificate)});
        server.write("kubeconfig", &json!({"clusters": [{"name": "hook", "cluster": cluster}]}).to_string());
        server.write("ca.pem", &server.certificate);
        server
    }

    pub fn respond(&self, path: &str, status: u16, body: impl ToString) {
        self.script.lock().expect("the script").responses.insert(path.to_owned(), (status, body.to_string()));
    }

    /// Takes the bodies of the requests for a path.
    pub fn requests(&self, path: &str) -> Vec<Value> {
        let requests = std::mem::take(&mut self.script.lock().expect("the script").requests);
        requests.into_iter().filter(|(requested, _)| requested == path).map(|(_, body)| body).collect()
    }

    /// Replaces `$DIR`, `$URL` and `$CA`.
    fn expand(&self, text: &str) -> String {
        let text = text.replace("$DIR", &self.directory.path().to_string_lossy()).replace("$URL", &self.url);
        text.replace("$CA", &format!("{:?}", self.certificate))
    }

    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.directory.path().join(name), self.expand(text)).expect("written");
    }

    pub fn load(&self, flags: &str) -> Result<AuthConfig, String> {
        let command = Command::try_parse_from(self.expand(&format!("test {flags}")).split_whitespace());
        command
            .map_err(|error| error.to_string())?
            .flags
            .load(&["https://cluster".to_owned()])
            .map_err(|error| format!("{error:#}"))
    }
}

async fn serve(acceptor: TlsAcceptor, stream: TcpStream, script: Arc<Mutex<Script>>) -> std::io::Result<()> {
    let mut stream = BufReader::new(acceptor.accept(stream).await?);
    let mut head = String::new();
    while stream.read_line(&mut head).await? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await?;

    let path = head.split(' ').nth(1).unwrap_or_default();
    let (status, body) = {
        let mut script = script.lock().expect("the script");
        script.requests.push((path.to_owned(), serde_json::from_slice(&body).unwrap_or_default()));
        script.responses.get(path).cloned().unwrap_or((404, String::new()))
    };
    if status == HANG {
        std::future::pending::<()>().await;
    }

    let location = if status == 302 { format!("Location: {body}\r\n") } else { String::new() };
    let response = format!(
        "HTTP/1.1 {status} X\r\n{location}Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// Moves Tokio's clock ahead. It runs again afterwards, since the tests use real sockets.
pub async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}
