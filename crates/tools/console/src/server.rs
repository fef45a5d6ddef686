//! The HTTP endpoints. Without the key there are only static files, which say nothing about the cluster.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use api_client::path::escape;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use transport::accept::ConnectionLimit;

use crate::cluster::Cluster;
use crate::guard::{Guard, SECURITY_HEADERS};
use crate::location::Location;
use crate::view::View;
use crate::{actions, api, pages};

const MAX_CONNECTIONS: usize = 128;
const MAX_HEADER_BYTES: usize = 64 << 10;
/// An edit holds an object twice.
const MAX_BODY_BYTES: usize = 8 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first frame waits for data, so that quick responses cause no flicker.
const FIRST_FRAME_PATIENCE: Duration = Duration::from_millis(200);
const MIN_FRAME_INTERVAL: Duration = Duration::from_millis(200);
/// Ages advance, and lookups expire, without any change.
const MAX_FRAME_INTERVAL: Duration = Duration::from_secs(1);
const LOG_TAIL_LINES: usize = 2000;
const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

type Body = UnsyncBoxBody<Bytes, kube::Error>;
type Response = http::Response<Body>;

/// Never returns.
pub async fn serve(listener: TcpListener, guard: Guard, cluster: Arc<Cluster>) {
    let guard = Arc::new(guard);
    let limit = ConnectionLimit::new(MAX_CONNECTIONS);
    loop {
        let (stream, _, permit) = limit.accept(&listener).await;
        let guard = guard.clone();
        let served = cluster.clone();
        let service = hyper::service::service_fn(move |request| {
            let guard = guard.clone();
            let cluster = served.clone();
            async move { Ok::<_, Infallible>(respond(&guard, cluster, request).await) }
        });
        cluster.background.spawn_isolated(Box::pin(async move {
            let _permit = permit;
            let mut builder = hyper::server::conn::http1::Builder::new();
            builder.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
            if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
                tracing::debug!(%error, "a connection of the browser ended");
            }
        }));
    }
}

async fn respond(guard: &Guard, cluster: Arc<Cluster>, request: Request<Incoming>) -> Response {
    if !guard.is_same_origin(request.headers()) {
        return refusal(StatusCode::FORBIDDEN, "The console serves only its own address and origin.");
    }
    let uri = request.uri().clone();
    if uri.path().starts_with("/data/") && !guard.has_key(request.headers()) {
        return refusal(StatusCode::UNAUTHORIZED, "Open the link that `skiff console` printed.");
    }
    let location = Location::parse(uri.path_and_query().map_or("/", |target| target.as_str()));
    match (request.method(), uri.path()) {
        (&Method::GET, "/data/page") => stream_page(cluster, Location::parse(location.get("url"))),
        (&Method::GET, "/data/log") => stream_log(&cluster, &location).await,
        (&Method::POST, "/data/action") => act(&cluster, request.into_body()).await,
        (&Method::GET, "/console.js") => {
            complete("text/javascript", include_str!("../assets/console.js").into())
        }
        (&Method::GET, "/console.css") => complete("text/css", include_str!("../assets/console.css").into()),
        (&Method::GET, "/icon.svg") => complete("image/svg+xml", include_str!("../assets/icon.svg").into()),
        (&Method::GET, _) => {
            complete("text/html; charset=utf-8", include_str!("../assets/index.html").into())
        }
        _ => refusal(StatusCode::METHOD_NOT_ALLOWED, "This path does not support the method."),
    }
}

fn response(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn complete(content_type: &'static str, bytes: Bytes) -> Response {
    response(content_type, Full::new(bytes).map_err(|never| match never {}).boxed_unsync())
}

fn refusal(status: StatusCode, message: &str) -> Response {
    let mut response = complete(PLAIN_TEXT, message.to_owned().into());
    *response.status_mut() = status;
    response
}

async fn act(cluster: &Arc<Cluster>, body: Incoming) -> Response {
    let reading = Limited::new(body, MAX_BODY_BYTES).collect();
    let Ok(Ok(body)) = tokio::time::timeout(READ_TIMEOUT, reading).await else {
        return refusal(StatusCode::BAD_REQUEST, "The request is incomplete, or larger than 8 MiB.");
    };
    let form: actions::Form = match serde_json::from_slice(&body.to_bytes()) {
        Ok(form) => form,
        Err(error) => return refusal(StatusCode::BAD_REQUEST, &format!("The request is invalid: {error}")),
    };
    if cluster.is_read_only && form.action.is_write() {
        return refusal(StatusCode::FORBIDDEN, "The console runs with --read-only.");
    }
    complete("application/json", actions::submit(cluster, form).await.to_string().into())
}

async fn stream_log(cluster: &Cluster, location: &Location) -> Response {
    let Ok(pod) =
        api_client::path::object("v1", Some(location.get("namespace")), "pods", location.get("pod"))
    else {
        return refusal(StatusCode::BAD_REQUEST, "The pod's name or namespace is invalid.");
    };
    let path = format!(
        "{pod}/log?container={}&follow={}&previous={}&tailLines={LOG_TAIL_LINES}",
        escape(location.get("container")),
        location.get("mode").is_empty(),
        location.get("mode") == "previous",
    );
    match api::open(&cluster.session.client, &path, "*/*").await {
        Ok(body) => response(PLAIN_TEXT, body.boxed_unsync()),
        Err(error) => refusal(StatusCode::BAD_GATEWAY, &error.to_string()),
    }
}

/// A page as lines of JSON, one for each change. A browser that reads slowly skips states.
fn stream_page(cluster: Arc<Cluster>, location: Location) -> Response {
    let changes = cluster.background.subscribe();
    let page = LivePage { cluster, location, changes, last_frame: Bytes::new(), pause: Duration::ZERO };
    let frames = futures::stream::unfold(page, |mut page| async move {
        let frame = page.next_frame().await;
        Some((Ok(Frame::data(frame)), page))
    });
    response("application/x-ndjson", StreamBody::new(frames).boxed_unsync())
}

struct LivePage {
    cluster: Arc<Cluster>,
    location: Location,
    changes: watch::Receiver<()>,
    last_frame: Bytes,
    /// The least time until the next rendering.
    pause: Duration,
}

impl LivePage {
    async fn next_frame(&mut self) -> Bytes {
        let requested = Instant::now();
        loop {
            sleep(self.pause).await;
            let is_first = self.last_frame.is_empty();
            if !is_first {
                tokio::select! {
                    _ = self.changes.changed() => {}
                    () = sleep(MAX_FRAME_INTERVAL) => {}
                }
            }
            let started = Instant::now();
            let view = View::new(&self.cluster, &self.location);
            let page = pages::render(&view);
            if is_first && view.is_loading() && requested.elapsed() < FIRST_FRAME_PATIENCE {
                self.pause = FIRST_FRAME_PATIENCE / 10;
                continue;
            }
            // However busy the cluster is, a page that has loaded takes about a tenth of a core.
            let idle_factor = if view.is_loading() { 2 } else { 10 };
            self.pause = MIN_FRAME_INTERVAL.max(started.elapsed() * idle_factor);
            let frame = Bytes::from(format!("{}\n", json!({"title": page.title, "html": page.body.0})));
            if frame != self.last_frame {
                self.last_frame = frame.clone();
                return frame;
            }
        }
    }
}
