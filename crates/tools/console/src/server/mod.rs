//! The HTTP endpoints. Without the key there are only static files, which say nothing about the cluster.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioTimer;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use transport::fair::{ConnectionHandle, FairConnectionLimit};
use transport::reservation::Listener;

use crate::cluster::Cluster;
use crate::cluster::activity::Activity;
use crate::contexts::Contexts;
use crate::guard::{Guard, SECURITY_HEADERS};
use crate::location::Location;
use crate::view::View;
use crate::{actions, api, containment, fields, logs, pages};

const MAX_CONNECTIONS: usize = 384;
/// Any local user can open these. A further one replaces the oldest, so that they keep no browser waiting.
const MAX_CONNECTIONS_WITHOUT_KEY: usize = 128;
const MAX_HEADER_BYTES: usize = 64 << 10;
/// An edit holds an object twice.
const MAX_BODY_BYTES: usize = 8 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first frame waits for data, so that quick responses cause no flicker.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_millis(200);
const MIN_FRAME_INTERVAL: Duration = Duration::from_millis(200);
/// Ages advance, and lookups expire, without any change.
const MAX_FRAME_INTERVAL: Duration = Duration::from_secs(1);
const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
const SCRIPTS: [(&str, &str); 7] = [
    ("/console.js", include_str!("../../assets/console.js")),
    ("/common.js", include_str!("../../assets/common.js")),
    ("/editor.js", include_str!("../../assets/editor.js")),
    ("/vendor/prism-code-editor.js", include_str!("../../assets/vendor/prism-code-editor.js")),
    ("/rows.js", include_str!("../../assets/rows.js")),
    ("/logs.js", include_str!("../../assets/logs.js")),
    ("/shell.js", include_str!("../../assets/shell.js")),
];

type Body = UnsyncBoxBody<Bytes, kube::Error>;
type Response = http::Response<Body>;

/// Never returns.
pub async fn serve(listener: Listener, guard: Guard, contexts: Contexts) {
    let contexts = Arc::new(contexts);
    let guard = Arc::new(guard);
    let limit = FairConnectionLimit::with_unauthenticated(MAX_CONNECTIONS, MAX_CONNECTIONS_WITHOUT_KEY);
    loop {
        let (stream, _, slot) = limit.accept(&listener).await;
        let guard = guard.clone();
        let served = contexts.clone();
        let connection = slot.handle();
        let handler = http_connection::handler(move |request| {
            let guard = guard.clone();
            let contexts = served.clone();
            let connection = connection.clone();
            async move { respond(&guard, &contexts, &connection, request).await }
        });

        contexts.initial.background.spawn(Box::pin(async move {
            let mut builder = hyper::server::conn::http1::Builder::new();
            builder.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
            if let Some(Err(error)) =
                slot.run(http_connection::serve_http1(Box::new(stream), &builder, handler)).await
            {
                tracing::debug!(%error, "a connection of the browser ended");
            }
        }));
    }
}

async fn respond(
    guard: &Guard,
    contexts: &Contexts,
    connection: &ConnectionHandle,
    request: Request<Incoming>,
) -> Response {
    if !guard.is_same_origin(request.headers()) {
        return refusal(StatusCode::FORBIDDEN, "The console serves only its own address and origin.");
    }

    let uri = request.uri().clone();
    if uri.path().starts_with("/data/") {
        if !guard.has_key(request.headers()) {
            return refusal(StatusCode::UNAUTHORIZED, "Open the link that `skiff console` printed.");
        }

        connection.authenticate("browser");
        return match containment::run_async(Box::pin(respond_with_data(contexts, request))).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => refusal(StatusCode::BAD_REQUEST, &format!("{error:#}")),
            Err(failure) => refusal(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
        };
    }

    if request.method() == Method::GET
        && let Some((_, script)) = SCRIPTS.into_iter().find(|(path, _)| *path == uri.path())
    {
        return full_response("text/javascript", script.into());
    }
    match (request.method(), uri.path()) {
        (&Method::GET, "/console.css") => {
            full_response("text/css", include_str!("../../assets/console.css").into())
        }
        (&Method::GET, "/vendor/prism-code-editor.css") => {
            full_response("text/css", include_str!("../../assets/vendor/prism-code-editor.css").into())
        }
        (&Method::GET, "/icon.svg") => {
            full_response("image/svg+xml", include_str!("../../assets/icon.svg").into())
        }
        (&Method::GET, _) => {
            full_response("text/html; charset=utf-8", include_str!("../../assets/index.html").into())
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

fn full_response(content_type: &'static str, bytes: Bytes) -> Response {
    response(content_type, Full::new(bytes).map_err(|never| match never {}).boxed_unsync())
}

fn refusal(status: StatusCode, message: &str) -> Response {
    let mut response = full_response(PLAIN_TEXT, message.to_owned().into());
    *response.status_mut() = status;
    response
}

fn refuse_as_read_only() -> Response {
    refusal(StatusCode::FORBIDDEN, "The console runs with --read-only.")
}

fn json_lines(lines: BoxStream<'static, Bytes>) -> Response {
    response("application/x-ndjson", StreamBody::new(lines.map(|line| Ok(Frame::data(line)))).boxed_unsync())
}

/// Serves a request that has the key. An error is the request's fault.
async fn respond_with_data(contexts: &Contexts, request: Request<Incoming>) -> Result<Response> {
    let (head, body) = request.into_parts();
    let query = Location::parse(head.uri.path_and_query().map_or("/", |target| target.as_str()));
    let cluster = contexts.open(query.get("context"))?;
    let client = &cluster.session.client;

    Ok(match (&head.method, head.uri.path()) {
        (&Method::GET, "/data/page") => stream_page(contexts, Location::parse(query.get("url"))),
        (&Method::GET, "/data/fields") => {
            full_response(PLAIN_TEXT, fields::describe(&cluster, &query).await?.0.into())
        }
        (&Method::GET, "/data/logs") => json_lines(logs::merge(client, &query)?),
        (&Method::GET, "/data/log") => match api::open(client, &logs::plain_path(&query)?, "*/*").await {
            Ok(body) => response(PLAIN_TEXT, body.boxed_unsync()),
            Err(error) => refusal(StatusCode::BAD_GATEWAY, &error.to_string()),
        },
        (&Method::POST, "/data/action") => {
            ensure!(query.get("context").is_empty(), "an action names its context in the form");
            serve_action(contexts, read_json(body).await?).await?
        }
        (&Method::POST, "/data/forecast") if cluster.is_read_only => refuse_as_read_only(),
        (&Method::POST, "/data/forecast") => {
            ensure!(query.get("context").is_empty(), "an action names its context in the form");
            let form: actions::Form = read_json(body).await?;
            json_lines(contexts.forecaster.forecast(contexts.open(&form.context)?, form))
        }
        (method, "/data/session") => serve_session(&cluster, method, query.get("id"), body).await?,
        _ => refusal(StatusCode::METHOD_NOT_ALLOWED, "This path does not support the method."),
    })
}

async fn read_json<T: DeserializeOwned>(body: Incoming) -> Result<T> {
    let reading = Limited::new(body, MAX_BODY_BYTES).collect();
    let Ok(Ok(body)) = tokio::time::timeout(READ_TIMEOUT, reading).await else {
        bail!("The request is incomplete, or larger than 8 MiB.");
    };
    serde_json::from_slice(&body.to_bytes()).context("The request is invalid")
}

async fn serve_action(contexts: &Contexts, form: actions::Form) -> Result<Response> {
    let cluster = contexts.open(&form.context)?;
    if cluster.is_read_only && form.action.is_write() {
        return Ok(refuse_as_read_only());
    }
    Ok(full_response("application/json", actions::submit(&cluster, form).await.to_string().into()))
}

/// Shows, feeds or stops a session. Only a confirmed action starts one.
async fn serve_session(cluster: &Cluster, method: &Method, id: &str, body: Incoming) -> Result<Response> {
    if cluster.is_read_only {
        return Ok(refuse_as_read_only());
    }
    let Some(session) = cluster.sessions.find(id) else {
        return Ok(refusal(StatusCode::NOT_FOUND, "This context has no such session."));
    };

    match (method, &session.activity) {
        (&Method::GET, Activity::Shell(shell)) => return Ok(json_lines(shell.watch())),
        (&Method::POST, Activity::Shell(shell)) => {
            // Input may wait for the container, which must not keep a stopped session running.
            let shell = shell.clone();
            drop(session);
            shell.accept(read_json(body).await?).await?;
        }
        (&Method::DELETE, _) => {
            cluster.sessions.stop(id);
            cluster.background.notify();
        }
        _ => return Ok(refusal(StatusCode::METHOD_NOT_ALLOWED, "This session does not support the method.")),
    }
    Ok(full_response(PLAIN_TEXT, Bytes::new()))
}

/// A page as lines of JSON, one for each change. A browser that reads slowly skips states.
fn stream_page(contexts: &Contexts, location: Location) -> Response {
    let cluster = match contexts.open(location.get("context")) {
        Ok(cluster) => cluster,
        Err(error) => {
            let page = pages::unusable_context(&error, contexts.initial.name());
            return full_response("application/x-ndjson", encode_page(&page));
        }
    };

    let changes = cluster.background.subscribe();
    let page = LivePage { cluster, location, changes, last_frame: Bytes::new(), pause: Duration::ZERO };
    let frames =
        futures::stream::unfold(page, |mut page| async move { Some((page.next_frame().await, page)) });
    json_lines(Box::pin(frames))
}

fn encode_page(page: &pages::Page) -> Bytes {
    format!("{}\n", json!({"title": page.title, "html": page.body.0})).into()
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
            if is_first && view.is_loading() && requested.elapsed() < FIRST_FRAME_TIMEOUT {
                self.pause = FIRST_FRAME_TIMEOUT / 10;
                continue;
            }

            // However busy the cluster is, a page that has loaded takes about a tenth of a core.
            let idle_factor = if view.is_loading() { 2 } else { 10 };
            self.pause = MIN_FRAME_INTERVAL.max(started.elapsed() * idle_factor);

            let frame = encode_page(&page);
            if frame != self.last_frame {
                self.last_frame = frame.clone();
                return frame;
            }
        }
    }
}
