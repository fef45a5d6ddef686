//! Serves one PVC's restic repository by restic's REST protocol, for one operation.
//!
//! A node can thus reach nothing else, and cannot change or delete what is there. The files have restic's own layout, so restic
//! reads them without this.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, anyhow};
use backup::repository::Store;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use http_connection::Body;
use hyper::body::{Frame, Incoming};
use offload::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use crate::protocol::{REPOSITORY, blocking, describe_error, read_body, respond};

/// The limit on a pack or an index. A directory with very many files is one blob, and so makes a large pack.
const MAX_FILE_BYTES: usize = 128 << 20;
/// The limit on a snapshot, a lock, a key or the configuration.
const MAX_SMALL_FILE_BYTES: usize = 64 << 10;
/// The most snapshots, and the most locks, that an operation may have at once.
const MAX_HELD: usize = 32;
/// The uploads that are in memory at once.
const MAX_UPLOADS: usize = 2;

/// What the operation's restic may do. Each may also read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// Add files. Snapshots are held back until [`Gateway::publish`], so the repository never has one of a live pass.
    Append,
    /// Only for the server's own restic.
    Full,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Config,
    Data,
    Index,
    Keys,
    Locks,
    Snapshots,
}

const DIRECTORIES: [(&str, Kind); 5] = [
    ("data", Kind::Data),
    ("index", Kind::Index),
    ("keys", Kind::Keys),
    ("locks", Kind::Locks),
    ("snapshots", Kind::Snapshots),
];

#[derive(Debug, PartialEq, Eq)]
enum Target {
    Root,
    Listing(Kind, &'static str),
    /// With its path in the repository.
    File(Kind, String),
}

fn is_id(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn parse_target(path: &str) -> Option<Target> {
    let (directory, name) = match path.strip_prefix(REPOSITORY)?.strip_prefix('/')? {
        "" => return Some(Target::Root),
        "config" => return Some(Target::File(Kind::Config, "config".to_owned())),
        path => path.split_once('/')?,
    };

    let (directory, kind) = DIRECTORIES.into_iter().find(|(known, _)| *known == directory)?;
    match kind {
        _ if name.is_empty() => Some(Target::Listing(kind, directory)),
        _ if !is_id(name) => None,
        Kind::Data => Some(Target::File(kind, format!("data/{}/{name}", &name[..2]))),
        _ => Some(Target::File(kind, format!("{directory}/{name}"))),
    }
}

/// The part of a file that `bytes=FIRST-[LAST]` asks for.
fn parse_range(header: Option<&HeaderValue>, size: u64) -> Option<Range<u64>> {
    let Some(header) = header else { return Some(0..size) };
    let (first, last) = header.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;

    let start = first.parse().ok()?;
    let end = if last.is_empty() { size } else { last.parse::<u64>().ok()?.saturating_add(1).min(size) };
    (start <= end).then_some(start..end)
}

pub struct Gateway {
    store: Arc<Store>,
    /// The PVC's directory in the store.
    directory: String,
    access: Access,
    data_dir: PathBuf,
    /// By path, oldest first.
    held_snapshots: Mutex<Vec<(String, Bytes)>>,
    own_locks: Mutex<BTreeSet<String>>,
    uploads: Semaphore,
    /// The store's first error.
    failure: watch::Sender<Option<String>>,
    /// Counts the bytes in both directions.
    progress: Arc<AtomicU64>,
}

impl Gateway {
    pub fn new(
        store: Arc<Store>,
        directory: String,
        access: Access,
        data_dir: PathBuf,
        progress: Arc<AtomicU64>,
    ) -> Arc<Gateway> {
        Arc::new(Gateway {
            store,
            directory,
            access,
            data_dir,
            held_snapshots: Mutex::default(),
            own_locks: Mutex::default(),
            uploads: Semaphore::new(MAX_UPLOADS),
            failure: watch::Sender::new(None),
            progress,
        })
    }

    /// Waits for `work`, unless the store fails first. restic would retry for minutes, and then report only a status code.
    pub async fn guard<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut failure = self.failure.subscribe();
        let failed = async { failure.wait_for(Option::is_some).await.map(|message| message.clone()) };
        tokio::select! {
            biased;
            Ok(Some(message)) = failed => Err(anyhow!(message)),
            outcome = work => outcome,
        }
    }

    /// Saves the last snapshot that was held back, and returns its ID.
    pub async fn publish(self: &Arc<Self>) -> Result<String> {
        let (path, contents) = self.held_snapshots.lock().pop().context("restic has saved no snapshot")?;
        let id = path.trim_start_matches("snapshots/").to_owned();

        self.with_store(&path, |store, path| store.write(path, contents)).await?;
        Ok(id)
    }

    /// Removes the locks of a restic that was killed.
    pub async fn release_locks(self: &Arc<Self>) -> Result<()> {
        let locks = std::mem::take(&mut *self.own_locks.lock());
        for path in locks {
            self.with_store(&path, Store::delete).await?;
        }
        Ok(())
    }

    async fn with_store<T: Send + 'static>(
        self: &Arc<Self>,
        path: &str,
        work: impl FnOnce(&Store, &str) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (store, path) = (self.store.clone(), format!("{}/{path}", self.directory));
        let result = blocking(move || {
            host::memory::reuse_freed_memory();
            work(&store, &path)
        })
        .await;

        if let Err(error) = &result {
            self.failure.send_modify(|first| *first = first.take().or_else(|| Some(describe_error(error))));
        }
        result
    }

    pub async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let Some(target) = parse_target(request.uri().path()) else {
            return respond(StatusCode::NOT_FOUND, "");
        };

        let response = match (request.method().clone(), target) {
            // Directories are created with their first file.
            (Method::POST, Target::Root) if self.access == Access::Full => Ok(respond(StatusCode::OK, "")),
            (Method::GET, Target::Listing(kind, directory)) => self.list(kind, directory).await,
            (Method::GET | Method::HEAD, Target::File(_, path)) => self.read(path, request).await,
            (Method::POST, Target::File(kind, path)) => self.write(kind, path, request.into_body()).await,
            (Method::DELETE, Target::File(_, path)) => self.delete(&path).await,
            _ => Ok(respond(StatusCode::FORBIDDEN, "")),
        };
        response.unwrap_or_else(|error| respond(StatusCode::INTERNAL_SERVER_ERROR, describe_error(&error)))
    }

    async fn list(self: &Arc<Self>, kind: Kind, directory: &str) -> Result<Response<Body>> {
        let mut files = self.with_store(directory, Store::list).await?;
        if kind == Kind::Snapshots {
            let held = self.held_snapshots.lock();
            let names = held.iter().map(|(path, contents)| (path.trim_start_matches("snapshots/"), contents));
            files.extend(names.map(|(name, contents)| (name.to_owned(), contents.len() as u64)));
        }

        // Other names are those of temporary files.
        files.retain(|(name, _)| is_id(name));
        let entries: Vec<String> =
            files.iter().map(|(name, size)| Value::to_string(&json!({"name": name, "size": size}))).collect();
        let mut response = respond(StatusCode::OK, format!("[{}]", entries.join(",")));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/vnd.x.restic.rest.v2"));
        Ok(response)
    }

    async fn read(self: &Arc<Self>, path: String, request: Request<Incoming>) -> Result<Response<Body>> {
        let held = self
            .held_snapshots
            .lock()
            .iter()
            .find(|(held, _)| *held == path)
            .map(|(_, contents)| contents.clone());
        let size = match &held {
            Some(contents) => Some(contents.len() as u64),
            None => self.with_store(&path, Store::size).await?,
        };
        let Some(size) = size else { return Ok(respond(StatusCode::NOT_FOUND, "")) };
        let Some(range) = parse_range(request.headers().get(RANGE), size) else {
            return Ok(respond(StatusCode::RANGE_NOT_SATISFIABLE, ""));
        };

        let is_partial = request.headers().contains_key(RANGE);
        let status = if is_partial { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
        let length = range.end - range.start;
        let mut response = match held {
            _ if request.method() == Method::HEAD => respond(status, ""),
            Some(contents) => {
                respond(status, contents.slice(usize::try_from(range.start)?..usize::try_from(range.end)?))
            }
            None => respond(status, "").map(|_| self.stream_file(path, range)),
        };
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
        Ok(response)
    }

    fn stream_file(self: &Arc<Self>, path: String, range: Range<u64>) -> Body {
        let piece_bytes = self.store.piece_bytes();
        let starts = (0..(range.end - range.start).div_ceil(piece_bytes))
            .map(move |index| range.start + index * piece_bytes);
        let gateway = self.clone();
        let pieces = futures::stream::iter(starts).then(move |start| {
            let (gateway, path) = (gateway.clone(), path.clone());
            let piece = start..range.end.min(start + piece_bytes);
            gateway.progress.fetch_add(piece.end - piece.start, Ordering::Relaxed);
            async move { gateway.with_store(&path, |store, path| store.read(path, piece)).await }
        });
        StreamBody::new(pieces.map_ok(Frame::data).map_err(std::io::Error::other)).boxed_unsync()
    }

    async fn write(self: &Arc<Self>, kind: Kind, path: String, body: Incoming) -> Result<Response<Body>> {
        let is_allowed = match self.access {
            Access::Read => false,
            Access::Append => !matches!(kind, Kind::Config | Kind::Keys),
            Access::Full => true,
        };
        let is_at_limit =
            self.held_snapshots.lock().len() >= MAX_HELD || self.own_locks.lock().len() >= MAX_HELD;
        if !is_allowed || is_at_limit {
            return Ok(respond(StatusCode::FORBIDDEN, ""));
        }

        let _turn = self.uploads.acquire().await?;
        let limit =
            if matches!(kind, Kind::Data | Kind::Index) { MAX_FILE_BYTES } else { MAX_SMALL_FILE_BYTES };
        host::memory::reuse_freed_memory();
        let contents = read_body(body, limit).await?;
        self.progress.fetch_add(contents.len() as u64, Ordering::Relaxed);

        // A name is the hash of its contents, so this is a retry, or an attempt to destroy a backup.
        if self.with_store(&path, Store::size).await?.is_some() {
            return Ok(respond(StatusCode::OK, ""));
        }
        if kind == Kind::Snapshots && self.access == Access::Append {
            self.held_snapshots.lock().push((path, contents));
            return Ok(respond(StatusCode::OK, ""));
        }
        if kind == Kind::Locks {
            self.own_locks.lock().insert(path.clone());
        }

        // Pruning must be able to write, since it is what frees space.
        let shared_disk = (self.access == Access::Append).then(|| self.data_dir.clone());
        self.with_store(&path, move |store, path| {
            if let Some(data_dir) = shared_disk {
                store.check_capacity(&data_dir)?;
            }
            store.write(path, contents)
        })
        .await?;
        Ok(respond(StatusCode::OK, ""))
    }

    async fn delete(self: &Arc<Self>, path: &str) -> Result<Response<Body>> {
        let is_own_lock = self.own_locks.lock().remove(path);
        if !is_own_lock && self.access != Access::Full {
            return Ok(respond(StatusCode::FORBIDDEN, ""));
        }

        self.with_store(path, Store::delete).await?;
        Ok(respond(StatusCode::OK, ""))
    }
}

#[cfg(test)]
mod tests;
