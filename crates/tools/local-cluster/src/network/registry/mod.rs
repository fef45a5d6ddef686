//! `--registry`: the push and pull parts of the OCI distribution API, without authentication. The switch serves it on a
//! loopback port of this machine and on the bridge, to which each node forwards the same loopback port.

mod announcement;
pub mod mirrors;
mod storage;

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_machinery::entropy::Entropy;
use api_machinery::untrusted_json;
use futures::{FutureExt, TryStreamExt};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HOST, LOCATION, ORIGIN, RANGE};
use http::{HeaderName, StatusCode};
use http_body_util::{BodyExt, Full, StreamBody};
use http_connection::Body;
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioTimer;
use offload::PathExt;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_util::io::ReaderStream;
use transport::reservation::{self, DetachedListener};

pub use self::announcement::announce;
use self::storage::{ManifestRecord, Storage, invalid};
use crate::layout::Layout;
use crate::network::proxy;

/// Its port on the bridge.
pub const BRIDGE_PORT: u16 = 5000;
/// For each listener. A connection takes up to 1 MiB of buffers, and any pod can open one.
const MAX_CONNECTIONS: usize = 256;
const MAX_BLOB_BYTES: u64 = 64 << 30;
const MAX_MANIFEST_BYTES: u64 = 4 << 20;
const READ_BUFFER_BYTES: usize = 256 << 10;
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const DIGEST_HEADER: &str = "docker-content-digest";

type Request = http::Request<Incoming>;
type Response = http::Response<Body>;

/// Returns only on failure. `on_host` is `None` for a cluster without a registry.
pub async fn serve(layout: &Layout, on_host: Option<DetachedListener>) -> Result<()> {
    let Some(on_host) = on_host else { return std::future::pending().await };
    let storage = Storage::open(layout.directory.join("registry")).context("cannot open the registry")?;
    let on_host = on_host.attach()?;
    let description = layout.description()?;
    let on_bridge = reservation::bind((description.subnet.switch(), BRIDGE_PORT).into())
        .await
        .context("cannot listen on the bridge")?;

    let name: Arc<str> = description.registry_name.as_deref().unwrap_or("localhost").into();
    let handle = |client| serve_connection(storage.clone(), name.clone(), client).boxed();
    tokio::select! {
        never = proxy::serve(on_host, MAX_CONNECTIONS, handle) => match never {},
        never = proxy::serve(on_bridge, MAX_CONNECTIONS, handle) => match never {},
    }
}

async fn serve_connection(storage: Storage, own_name: Arc<str>, client: TcpStream) -> Result<()> {
    client.set_nodelay(true)?;
    let handler = Box::new(move |request| respond(storage.clone(), own_name.clone(), request).boxed());
    let mut options = hyper::server::conn::http1::Builder::new();
    options.timer(TokioTimer::new());
    Ok(http_connection::serve_http1(Box::new(client), &options, handler).await?)
}

async fn respond(storage: Storage, own_name: Arc<str>, mut request: Request) -> Response {
    let path = request.uri().path().to_owned();
    if may_be_from_web_page(&request, &own_name) {
        return error_response(&path, &io::Error::from(ErrorKind::PermissionDenied).into());
    }

    match route(&storage, &path, &mut request).await {
        Ok(response) => response,
        Err(error) => error_response(&path, &error),
    }
}

/// The distribution API has a code for each kind of failure in each collection.
fn error_response(path: &str, error: &anyhow::Error) -> Response {
    let collection = path.rsplit('/').nth(1).unwrap_or_default();
    let (status, code) = match (error.downcast_ref::<io::Error>().map(io::Error::kind), collection) {
        (Some(ErrorKind::NotFound), "manifests") => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
        (Some(ErrorKind::NotFound), "blobs") => (StatusCode::NOT_FOUND, "BLOB_UNKNOWN"),
        (Some(ErrorKind::NotFound), "uploads") => (StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN"),
        (Some(ErrorKind::NotFound), _) => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
        (Some(ErrorKind::InvalidInput), "manifests") => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
        (Some(ErrorKind::InvalidInput), _) => (StatusCode::BAD_REQUEST, "BLOB_UPLOAD_INVALID"),
        (Some(ErrorKind::Unsupported), _) => (StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED"),
        (Some(ErrorKind::PermissionDenied), _) => (StatusCode::FORBIDDEN, "DENIED"),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
    };

    let message = if status == StatusCode::NOT_FOUND { "not found".to_owned() } else { format!("{error:#}") };
    json_response(status, &json!({"errors": [{"code": code, "message": message}]}))
        .expect("the headers are constants")
}

async fn route(storage: &Storage, path: &str, request: &mut Request) -> Result<Response> {
    let segments: Vec<&str> = path.trim_matches('/').split('/').collect();
    let method = request.method().clone();
    match (method.as_str(), &segments[..]) {
        ("GET" | "HEAD", ["v2"]) => json_response(StatusCode::OK, &json!({})),
        ("GET", ["v2", "_catalog"]) => {
            json_response(StatusCode::OK, &json!({"repositories": storage.repositories()?}))
        }
        ("GET", ["v2", name @ .., "tags", "list"]) => {
            let name = name.join("/");
            json_response(StatusCode::OK, &json!({"tags": storage.tags(&name)?, "name": name}))
        }
        ("GET" | "HEAD", ["v2", name @ .., "manifests", reference]) => {
            let record = storage.manifest(&name.join("/"), reference)?;
            send_blob(storage, &record.digest, &record.media_type)
        }
        ("PUT", ["v2", name @ .., "manifests", reference]) => {
            put_manifest(storage, &name.join("/"), reference, request).await
        }
        ("GET" | "HEAD", ["v2", .., "blobs", digest]) => {
            send_blob(storage, digest, "application/octet-stream")
        }
        ("POST", ["v2", name @ .., "blobs", "uploads"]) => {
            let id = begin_upload(storage)?;
            continue_upload(storage, &name.join("/"), &id, request).await
        }
        ("GET" | "PATCH" | "PUT", ["v2", name @ .., "blobs", "uploads", id]) => {
            continue_upload(storage, &name.join("/"), id, request).await
        }
        ("DELETE", ["v2", .., "blobs", "uploads", id]) => {
            std::fs::remove_file(storage.upload(id)?)?;
            Ok(response_with(StatusCode::NO_CONTENT).body(Body::default())?)
        }
        ("GET" | "HEAD", _) => Err(io::Error::from(ErrorKind::NotFound).into()),
        _ => Err(io::Error::from(ErrorKind::Unsupported).into()),
    }
}

fn header(request: &Request, name: HeaderName) -> Option<&str> {
    request.headers().get(name)?.to_str().ok()
}

/// A page in the user's browser can send requests to loopback, also under a name of its own (DNS rebinding).
fn may_be_from_web_page(request: &Request, own_name: &str) -> bool {
    let host = header(request, HOST).and_then(|host| host.split(':').next()).unwrap_or_default();
    let is_local_name = [own_name, "localhost"].contains(&host)
        || host.ends_with(".localhost")
        || host.ends_with(".internal");
    request.headers().contains_key(ORIGIN) || !(is_local_name || host.parse::<std::net::Ipv4Addr>().is_ok())
}

fn response_with(status: StatusCode) -> http::response::Builder {
    http::Response::builder().status(status).header("docker-distribution-api-version", "registry/2.0")
}

fn json_response(status: StatusCode, value: &Value) -> Result<Response> {
    let body = Full::from(value.to_string()).map_err(|never: Infallible| match never {});
    Ok(response_with(status).header(CONTENT_TYPE, "application/json").body(body.boxed_unsync())?)
}

fn created_response(repository: &str, collection: &str, digest: &str) -> Result<Response> {
    let response = response_with(StatusCode::CREATED).header(DIGEST_HEADER, digest);
    Ok(response.header(LOCATION, format!("/v2/{repository}/{collection}/{digest}")).body(Body::default())?)
}

fn send_blob(storage: &Storage, digest: &str, media_type: &str) -> Result<Response> {
    let file = std::fs::File::open(storage.blob(digest)?)?;
    let response = response_with(StatusCode::OK)
        .header(CONTENT_LENGTH, file.metadata()?.len())
        .header(CONTENT_TYPE, media_type.as_bytes())
        .header(DIGEST_HEADER, digest);

    let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), READ_BUFFER_BYTES);
    Ok(response.body(StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync())?)
}

fn begin_upload(storage: &Storage) -> Result<String> {
    let id = Entropy::from_os().uuid();
    storage.create_upload(&id)?;
    Ok(id)
}

/// Adds the request's body to an upload, and returns the upload's size. An upload that grows beyond `limit` is discarded.
async fn append_body(storage: &Storage, id: &str, request: &mut Request, limit: u64) -> Result<u64> {
    let path = storage.upload(id)?;
    let file = std::fs::File::options().append(true).open(&path)?;
    file.try_lock().map_err(|_| invalid("another request is using this upload"))?;

    let mut size = file.metadata()?.len();
    let mut file = tokio::fs::File::from_std(file);
    while let Some(frame) = tokio::time::timeout(UPLOAD_IDLE_TIMEOUT, request.body_mut().frame()).await? {
        let Ok(data) = frame?.into_data() else { continue };
        size += data.len() as u64;
        if size > limit {
            std::fs::remove_file(path)?;
            return Err(invalid(format!("the content is larger than {limit} bytes")).into());
        }
        file.write_all(&data).await?;
    }

    file.flush().await?;
    file.into_std().await.unlock()?;
    Ok(size)
}

async fn continue_upload(
    storage: &Storage,
    repository: &str,
    id: &str,
    request: &mut Request,
) -> Result<Response> {
    let progress_response = |status, size: u64| {
        let response = response_with(status)
            .header(LOCATION, format!("/v2/{repository}/blobs/uploads/{id}"))
            .header(RANGE, format!("0-{}", size.saturating_sub(1)))
            .header("docker-upload-uuid", id);
        Ok(response.body(Body::default())?)
    };

    let stored = storage.upload(id)?.stat()?.len();
    if request.method() == http::Method::GET {
        return progress_response(StatusCode::NO_CONTENT, stored);
    }
    if header(request, CONTENT_RANGE).is_some_and(|range| !range.starts_with(&format!("{stored}-"))) {
        return progress_response(StatusCode::RANGE_NOT_SATISFIABLE, stored);
    }

    let size = append_body(storage, id, request, MAX_BLOB_BYTES).await?;
    let query = request.uri().query().unwrap_or_default();
    let Some(expected) = api_machinery::query::parameter(query, "digest") else {
        ensure!(request.method() != http::Method::PUT, invalid("the digest parameter is missing"));
        return progress_response(StatusCode::ACCEPTED, size);
    };

    created_response(repository, "blobs", &storage.commit(id, Some(&expected)).await?)
}

async fn put_manifest(
    storage: &Storage,
    repository: &str,
    reference: &str,
    request: &mut Request,
) -> Result<Response> {
    let media_type = header(request, CONTENT_TYPE).filter(|media_type| media_type.contains("+json"));
    let media_type =
        media_type.ok_or_else(|| invalid("the Content-Type is not that of a manifest"))?.to_owned();

    let id = begin_upload(storage)?;
    append_body(storage, &id, request, MAX_MANIFEST_BYTES).await?;
    let digest = storage.commit(&id, reference.contains(':').then_some(reference)).await?;
    let manifest: Value = untrusted_json::from_slice(&std::fs::read(storage.blob(&digest)?)?)
        .map_err(|error| invalid(format!("the manifest is not JSON: {error}")))?;

    // A tag must not move to an image that cannot be pulled.
    let parts = manifest["layers"].as_array().into_iter().flatten().chain([&manifest["config"]]);
    for part in parts.filter_map(|descriptor| descriptor["digest"].as_str()) {
        ensure!(storage.blob(part)?.exists(), invalid(format!("the blob {part} was not pushed")));
    }

    let record = ManifestRecord { digest, media_type };
    storage.name_manifest(repository, reference, &record)?;
    created_response(repository, "manifests", &record.digest)
}
