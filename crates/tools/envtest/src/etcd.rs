//! The stand-in for etcd, and how the API server finds it.
//!
//! It passes envtest's health check and tells the API server its `--data-dir`, in which that keeps the embedded store.
//! So the data lives as long as etcd's would: across restarts of the API server, until envtest removes the directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Full, Limited};
use http_connection::ClientConnection;
use hyper::body::Incoming;
use hyper_util::rt::TokioTimer;
use offload::fs::File;
use small_code::SpawnBoxed as _;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::fair::FairConnectionLimit;
use transport::reservation::{self, Listener};

use crate::suite::{self, Suite};

const DATA_DIR_PATH: &str = "/skiff/data-dir";
const MAX_PATH_BYTES: usize = 4096;
const MAX_CONNECTIONS: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long the API server may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_mins(2);

const DESCRIPTION: &str = "This is Skiff's stand-in for etcd. It works only with the kube-apiserver beside it.\n\
    For a suite that uses etcd itself, set TEST_ASSET_ETCD to a real one.\n";
const USAGE: &str = "Usage: etcd --listen-client-urls=http://HOST:PORT --data-dir=DIRECTORY";

#[derive(Debug, PartialEq)]
struct Flags {
    /// Each is `HOST:PORT`.
    addresses: Vec<String>,
    data_dir: String,
    /// The names of etcd's other flags.
    unused: Vec<String>,
}

impl Flags {
    fn parse(arguments: &[String]) -> Result<Flags> {
        let mut flags = Flags { addresses: Vec::new(), data_dir: String::new(), unused: Vec::new() };
        let mut arguments = arguments.iter().filter(|argument| !argument.is_empty()).peekable();

        while let Some(argument) = arguments.next() {
            if !argument.starts_with('-') {
                bail!("{argument:?} is not a valid flag");
            }

            let flag = argument.trim_start_matches('-');
            let (name, value) = match flag.split_once('=') {
                Some(parts) => parts,
                None => (flag, arguments.next_if(|next| !next.starts_with('-')).map_or("", String::as_str)),
            };

            match name {
                "data-dir" => value.clone_into(&mut flags.data_dir),
                "listen-client-urls" => {
                    let addresses: Option<_> = value.split(',').map(plain_address).collect();
                    flags.addresses = addresses.context(
                        "--listen-client-urls: expected http://HOST:PORT; for TLS, set TEST_ASSET_ETCD to a real etcd",
                    )?;
                }
                _ => flags.unused.push(name.to_owned()),
            }
        }

        if flags.addresses.is_empty() || flags.data_dir.is_empty() {
            bail!("--listen-client-urls and --data-dir are required");
        }
        Ok(flags)
    }
}

/// `HOST:PORT` of an `http` URL.
fn plain_address(url: &str) -> Option<String> {
    let url: Uri = url.parse().ok()?;
    if url.scheme_str() != Some("http") {
        return None;
    }
    Some(format!("{}:{}", url.host()?, url.port()?))
}

/// Runs until shutdown, or until the suite exits.
pub async fn run(arguments: &[String], shutdown: CancellationToken) -> Result<()> {
    let suite = Suite::find();
    if arguments.iter().any(|argument| matches!(argument.as_str(), "-h" | "--help" | "--version")) {
        println!("{DESCRIPTION}\n{USAGE}");
        return Ok(());
    }

    let flags = Flags::parse(arguments)?;
    if !flags.unused.is_empty() {
        tracing::warn!(flags = %flags.unused.join(", "), "these flags have no effect on the stand-in for etcd");
    }

    let data_dir = std::path::absolute(&flags.data_dir).context("--data-dir")?;
    host::files::create_dir_if_missing(&data_dir, 0o700)
        .with_context(|| format!("--data-dir: cannot create {}", data_dir.display()))?;

    let tasks = TaskTracker::new();
    let name = Bytes::from(data_dir.to_str().context("--data-dir is not UTF-8")?.to_owned());
    for address in &flags.addresses {
        let listener = listen(address).await.with_context(|| format!("cannot listen on {address}"))?;
        tasks.spawn_boxed(serve(listener, name.clone(), tasks.clone()));
    }
    shutdown.run_until_cancelled(suite.exited()).await;

    if suite.has_abandoned(&data_dir) {
        // The API server is exiting too. It holds the lock until it has closed the store.
        let locked = File::open(&data_dir)
            .and_then(|directory| host::files::lock::acquire_within(directory, EXIT_TIMEOUT));
        locked.context("cannot lock --data-dir")?;
        suite::remove(&data_dir)?;
    }
    Ok(())
}

/// Listens on the first address of `HOST:PORT` that this machine has.
async fn listen(address: &str) -> std::io::Result<Listener> {
    let mut outcome = Err(std::io::Error::other("the host has no address"));
    for resolved in tokio::net::lookup_host(address).await? {
        outcome = reservation::bind(resolved).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

async fn serve(listener: Listener, data_dir: Bytes, tasks: TaskTracker) {
    let limit = FairConnectionLimit::new(MAX_CONNECTIONS);
    // Any local user can connect, so only the first failure is a warning.
    let has_warned = Arc::new(AtomicBool::new(false));
    loop {
        let (stream, _, slot) = limit.accept(&listener).await;
        let data_dir = data_dir.clone();
        let has_warned = has_warned.clone();
        let handler = http_connection::handler(move |request: Request<Incoming>| {
            std::future::ready(respond(request.uri().path(), &data_dir))
        });

        tasks.spawn_isolated(async move {
            let mut builder = hyper::server::conn::http1::Builder::new();
            builder.timer(TokioTimer::new()).header_read_timeout(TIMEOUT).keep_alive(false);
            let serving = http_connection::serve_http1(Box::new(stream), &builder, handler);
            if let Some(Err(error)) = slot.run(serving).await
                && !has_warned.swap(true, Ordering::Relaxed)
            {
                tracing::warn!(%error, "failed to serve a client; if it needs etcd's API, set TEST_ASSET_ETCD to a real etcd");
            }
        });
    }
}

fn respond(path: &str, data_dir: &Bytes) -> Response<Full<Bytes>> {
    let (status, body) = match path {
        "/health" => (StatusCode::OK, Bytes::from(r#"{"health":"true","reason":""}"#)),
        DATA_DIR_PATH => (StatusCode::OK, data_dir.clone()),
        _ => (StatusCode::NOT_FOUND, Bytes::from(DESCRIPTION)),
    };
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response
}

/// The data directory of a stand-in, which does not remove it while this exists.
pub struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Requests it from the server at `url`. Returns `None` if that is a real etcd.
    pub async fn request(url: &str) -> Result<Option<DataDir>> {
        let Some(address) = plain_address(url) else { return Ok(None) };
        let response = tokio::time::timeout(TIMEOUT, request_path(&address)).await;
        let response = response.unwrap_or_else(|_| Err(anyhow!("the request timed out")));
        let Some(path) = response.with_context(|| format!("--etcd-servers: cannot reach {address}"))? else {
            return Ok(None);
        };

        let lock = File::open(&path).and_then(|lock| Ok(lock.try_lock_shared().map(|()| lock)?));
        let lock = lock.with_context(|| format!("cannot open etcd's --data-dir {path:?}"))?;
        Ok(Some(DataDir { path, _lock: lock }))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

async fn request_path(address: &str) -> Result<Option<PathBuf>> {
    let stream = Box::new(connect(address).await?);
    let options = hyper::client::conn::http1::Builder::new();
    let ClientConnection { mut sender, driver } = http_connection::handshake(stream, options).await?;
    let request =
        Request::get(DATA_DIR_PATH).header(http::header::HOST, address).body(Empty::<Bytes>::new())?;

    let exchange = async move {
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::OK {
            return Ok(None);
        }
        let body = Limited::new(response.into_body(), MAX_PATH_BYTES).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
        Ok(Some(PathBuf::from(std::str::from_utf8(&body)?)))
    };
    tokio::select! {
        path = exchange => path,
        Err(error) = driver => Err(error.into()),
    }
}

/// Scripts that use these programs without envtest start both at once.
async fn connect(address: &str) -> std::io::Result<TcpStream> {
    let mut backoff = transport::retry::Backoff::from_millis(10, 500);
    loop {
        match TcpStream::connect(address).await {
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => backoff.wait().await,
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Flags> {
        Flags::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn flags_are_read_as_go_reads_them() {
        let flags =
            parse("--unsafe-no-fsync -data-dir /d --listen-client-urls=http://localhost:1,http://[::1]:2");
        let expected = Flags {
            addresses: vec!["localhost:1".to_owned(), "[::1]:2".to_owned()],
            data_dir: "/d".to_owned(),
            unused: vec!["unsafe-no-fsync".to_owned()],
        };
        assert_eq!(flags.expect("valid flags"), expected);
    }

    #[test]
    fn invalid_flags_are_explained() {
        for (line, message) in [
            ("--data-dir=/d", "are required"),
            ("--data-dir=/d --listen-client-urls=https://localhost:1", "TEST_ASSET_ETCD"),
            ("--data-dir=/d gateway", "not a valid flag"),
        ] {
            let error = parse(line).expect_err(line).to_string();
            assert!(error.contains(message), "{line}: {error}");
        }
    }
}
