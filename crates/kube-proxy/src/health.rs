//! Serves `healthCheckNodePort`, at which load balancers check whether the node has ready endpoints of a Service with
//! `externalTrafficPolicy: Local`. Responses match upstream's.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use k8s_openapi::serde_json::json;
use retry::Backoff;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::accept::ConnectionLimit;

use crate::plan::{HealthCheck, ServiceName};

/// Limit on concurrent connections per port; further clients wait.
const MAX_CONNECTIONS: usize = 64;
/// Timeout for reading a request's header.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff for binding a port that is in use.
const BIND_BACKOFF: Backoff = Backoff::from_millis(500, 5_000);

/// The contents of a health check response.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HealthStatus {
    service: ServiceName,
    endpoints: usize,
}

struct Port {
    answer: watch::Sender<HealthStatus>,
    stop: CancellationToken,
}

/// Serves the health check node ports of all Services.
pub struct Server {
    tasks: TaskTracker,
    shutdown: CancellationToken,
    ports: BTreeMap<u16, Port>,
}

impl Server {
    /// Without any port.
    pub fn new(tasks: TaskTracker, shutdown: CancellationToken) -> Self {
        Self { tasks, shutdown, ports: BTreeMap::new() }
    }

    /// Serves exactly these health checks from now on.
    pub fn serve(&mut self, wanted: &BTreeMap<ServiceName, HealthCheck>) {
        let wanted: BTreeMap<u16, HealthStatus> = wanted
            .iter()
            .map(|(service, check)| {
                (check.port, HealthStatus { service: service.clone(), endpoints: check.endpoints })
            })
            .collect();
        self.ports.retain(|number, port| {
            let keep = wanted.contains_key(number);
            if !keep {
                port.stop.cancel();
            }
            keep
        });
        for (number, answer) in wanted {
            if let Some(port) = self.ports.get(&number) {
                port.answer.send_replace(answer);
                continue;
            }
            let (answer, statuses) = watch::channel(answer);
            let stop = self.shutdown.child_token();
            let tasks = self.tasks.clone();
            let serving = stop.clone();
            self.tasks.spawn(async move {
                serving.run_until_cancelled(listen(number, statuses, &tasks, &serving)).await;
            });
            self.ports.insert(number, Port { answer, stop });
        }
    }
}

async fn listen(
    number: u16,
    statuses: watch::Receiver<HealthStatus>,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) {
    let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, number));
    let mut backoff = BIND_BACKOFF;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                tracing::warn!(%error, port = number, "failed to listen on a health check node port; retrying")
            }
        }
        backoff.wait().await;
    };
    let limit = ConnectionLimit::new(MAX_CONNECTIONS);
    loop {
        let (stream, _, permit) = limit.accept(&listener).await;
        let (statuses, stop) = (statuses.clone(), stop.clone());
        tasks.spawn(async move {
            stop.run_until_cancelled(serve_connection(stream, statuses)).await;
            drop(permit);
        });
    }
}

async fn serve_connection(stream: TcpStream, statuses: watch::Receiver<HealthStatus>) {
    let service = hyper::service::service_fn(|_: Request<hyper::body::Incoming>| {
        let response = response(&statuses.borrow());
        async move { Ok::<_, Infallible>(response) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "health check connection failed");
    }
}

fn response(HealthStatus { service: (namespace, name), endpoints }: &HealthStatus) -> Response<Full<Bytes>> {
    let body = json!({
        "service": {"namespace": namespace, "name": name},
        "localEndpoints": endpoints,
        "serviceProxyHealthy": true,
    });
    let status = if *endpoints > 0 { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert("content-type", hyper::header::HeaderValue::from_static("application/json"));
    headers.insert("x-content-type-options", hyper::header::HeaderValue::from_static("nosniff"));
    headers.insert("x-load-balancing-endpoint-weight", hyper::header::HeaderValue::from(*endpoints));
    response
}
