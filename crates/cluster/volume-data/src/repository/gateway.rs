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
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use http_connection::Body;
use hyper::body::{Frame, Incoming};
use offload::Mutex;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Semaphore, watch};

use super::files::{Files, WriteRefused, as_refusal, inventory_term, is_id, is_media_error, path_of};
use super::locks;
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
        _ => Some(Target::File(kind, path_of(directory, name))),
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
    files: Files,
    access: Access,
    /// The paths of damaged files, which seem not to exist.
    hidden: BTreeSet<String>,
    data_dir: PathBuf,
    /// By path, oldest first.
    held_snapshots: Mutex<Vec<(String, Bytes)>>,
    own_locks: Mutex<BTreeSet<String>>,
    /// The paths of the packs, indexes and snapshots that restic has read.
    read: Mutex<BTreeSet<String>>,
    /// The sum of the [`inventory_term`] of the new packs and indexes.
    added: AtomicU64,
    uploads: Semaphore,
    /// The store's first error.
    failure: watch::Sender<Option<StoreFailure>>,
}

#[derive(Clone)]
struct StoreFailure {
    message: String,
    is_refused_write: bool,
    is_media_error: bool,
}

fn id_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

impl Gateway {
    pub fn new(files: Files, access: Access, hidden: BTreeSet<String>, data_dir: PathBuf) -> Arc<Gateway> {
        Arc::new(Gateway {
            files,
            access,
            hidden,
            data_dir,
            held_snapshots: Mutex::default(),
            own_locks: Mutex::default(),
            read: Mutex::default(),
            added: AtomicU64::new(0),
            uploads: Semaphore::new(MAX_UPLOADS),
            failure: watch::Sender::new(None),
        })
    }

    /// Waits for `work`, unless the store fails for good. restic would retry for minutes, and then report only a status code.
    pub async fn guard<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut failure = self.failure.subscribe();
        let failed = async { failure.wait_for(Option::is_some).await.map(|failure| failure.clone()) };
        tokio::select! {
            biased;
            Ok(Some(StoreFailure { message, is_refused_write, .. })) = failed => {
                Err(if is_refused_write { WriteRefused(message).into() } else { anyhow!(message) })
            }
            outcome = work => outcome,
        }
    }

    /// As a whole, and not in one damaged file.
    pub fn has_store_failed(&self) -> bool {
        self.failure.borrow().as_ref().is_some_and(|failure| !failure.is_media_error)
    }

    /// If restic fails, one of these may be damaged.
    pub fn files_read(&self) -> BTreeSet<String> {
        self.read.lock().clone()
    }

    /// The inventory that the repository should have now, if it had this one before.
    pub fn inventory_after(&self, before: u64) -> u64 {
        before.wrapping_add(self.added.load(Ordering::Relaxed))
    }

    /// Saves the last snapshot that was held back, and returns its ID.
    pub async fn publish(&self) -> Result<String> {
        let (path, contents) = self.held_snapshots.lock().pop().context("restic has saved no snapshot")?;
        self.files.write(&path, contents).await?;
        Ok(id_of(&path).to_owned())
    }

    /// Removes the locks that restic has left.
    pub async fn release_locks(&self) -> Result<()> {
        let own = std::mem::take(&mut *self.own_locks.lock());
        for path in own {
            locks::release(&self.files, id_of(&path)).await?;
        }
        Ok(())
    }

    /// Notes an error of the store for [`Self::guard`].
    fn watch<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            let failure = StoreFailure {
                message: describe_error(error),
                is_refused_write: error.is::<WriteRefused>(),
                is_media_error: is_media_error(error),
            };
            self.failure.send_modify(|first| *first = first.take().or(Some(failure)));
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
            (Method::GET | Method::HEAD, Target::File(kind, path)) => self.read(kind, path, request).await,
            (Method::POST, Target::File(kind, path)) => self.write(kind, path, request.into_body()).await,
            (Method::DELETE, Target::File(kind, path)) => self.delete(kind, &path).await,
            _ => Ok(respond(StatusCode::FORBIDDEN, "")),
        };
        response.unwrap_or_else(|error| respond(StatusCode::INTERNAL_SERVER_ERROR, describe_error(&error)))
    }

    async fn list(&self, kind: Kind, directory: &str) -> Result<Response<Body>> {
        let describe = |name: &str, size: u64| json!({"name": name, "size": size}).to_string();

        let mut files = self.watch(self.files.list(directory).await)?;
        files.retain(|file| !self.hidden.contains(&path_of(directory, &file.name)));
        let mut entries: Vec<String> = files.iter().map(|file| describe(&file.name, file.size)).collect();
        if kind == Kind::Snapshots {
            let held = self.held_snapshots.lock();
            entries.extend(held.iter().map(|(path, contents)| describe(id_of(path), contents.len() as u64)));
        }

        let mut response = respond(StatusCode::OK, format!("[{}]", entries.join(",")));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/vnd.x.restic.rest.v2"));
        Ok(response)
    }

    async fn read(
        self: &Arc<Self>,
        kind: Kind,
        path: String,
        request: Request<Incoming>,
    ) -> Result<Response<Body>> {
        let held = self
            .held_snapshots
            .lock()
            .iter()
            .find(|(held, _)| *held == path)
            .map(|(_, contents)| contents.clone());
        let size = match &held {
            Some(contents) => Some(contents.len() as u64),
            None if self.hidden.contains(&path) => None,
            None => self.watch(self.files.size(&path).await)?,
        };
        let Some(size) = size else { return Ok(respond(StatusCode::NOT_FOUND, "")) };
        if matches!(kind, Kind::Data | Kind::Index | Kind::Snapshots) {
            self.read.lock().insert(path.clone());
        }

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
        let piece_bytes = self.files.store.piece_bytes();
        let starts = (0..(range.end - range.start).div_ceil(piece_bytes))
            .map(move |index| range.start + index * piece_bytes);
        let gateway = self.clone();
        let pieces = futures::stream::iter(starts).then(move |start| {
            let (gateway, path) = (gateway.clone(), path.clone());
            let piece = start..range.end.min(start + piece_bytes);
            if gateway.access == Access::Read {
                gateway.files.progress.add(piece.end - piece.start);
            }
            async move {
                let read =
                    gateway.files.access(&path, move |store, path| store.read(path, piece.clone())).await;
                gateway.watch(read)
            }
        });
        StreamBody::new(pieces.map_ok(Frame::data).map_err(std::io::Error::other)).boxed_unsync()
    }

    async fn write(&self, kind: Kind, path: String, body: Incoming) -> Result<Response<Body>> {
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
        let size = contents.len() as u64;

        // A fault of the node's memory, or on the way here, must not become a backup.
        let hashed = contents.clone();
        let digest = blocking(move || Ok(hex::encode(Sha256::digest(hashed)))).await?;
        if kind != Kind::Config && digest != id_of(&path) {
            return Ok(respond(StatusCode::BAD_REQUEST, "the file's name is not the hash of its contents"));
        }

        // So this is a retry.
        if self.watch(self.files.size(&path).await)?.is_some() {
            return Ok(respond(StatusCode::OK, ""));
        }

        match kind {
            Kind::Snapshots if self.access == Access::Append => {
                self.held_snapshots.lock().push((path, contents))
            }
            Kind::Locks => {
                self.own_locks.lock().insert(path);
                self.watch(locks::take(&self.files, &digest, contents).await)?;
            }
            _ => self.watch(self.store(&path, contents).await)?,
        }
        if matches!(kind, Kind::Data | Kind::Index) {
            self.added.fetch_add(inventory_term(&digest, size), Ordering::Relaxed);
            self.files.progress.add(size);
        }
        Ok(respond(StatusCode::OK, ""))
    }

    async fn store(&self, path: &str, contents: Bytes) -> Result<()> {
        // Pruning must be able to write, since it is what frees space.
        if self.access == Access::Append {
            let data_dir = self.data_dir.clone();
            self.files
                .access(path, move |store, _| store.check_capacity(&data_dir))
                .await
                .map_err(as_refusal)?;
        }
        self.files.write(path, contents).await
    }

    async fn delete(&self, kind: Kind, path: &str) -> Result<Response<Body>> {
        let is_own_lock = self.own_locks.lock().contains(path);
        if is_own_lock {
            self.watch(locks::release(&self.files, id_of(path)).await)?;
            self.own_locks.lock().remove(path);
        } else if self.access == Access::Full && kind != Kind::Locks {
            self.watch(self.files.delete(path).await)?;
        } else {
            return Ok(respond(StatusCode::FORBIDDEN, ""));
        }
        Ok(respond(StatusCode::OK, ""))
    }
}

#[cfg(test)]
mod tests;
