//! A session between the controller and a node.
//!
//! The controller upgrades a request to the kubelet, and the node then speaks HTTP/2 on that connection as the client. It fetches
//! its orders one by one. Whatever it is doing stops when the connection is lost.

use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use http_connection::Body;
use hyper::body::{Frame, Incoming};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use pod_rules::deleted_volumes::DeletedVolume;
use pod_rules::local_path::{self, NODE};
use pod_rules::volume_record::{Leftover, Place};
use pod_rules::volumes::annotation;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// Takes the [`Reply`] to the previous order, and responds with the next [`Order`] once there is one.
pub const NEXT: &str = "/next";
/// One pass of a move: the source puts it, and the target gets it.
pub const PASS: &str = "/pass";
/// Takes the bytes that the current step has to read in all.
pub const TOTAL: &str = "/total";
/// Takes the bytes of the holes that restic has to read too.
pub const HOLES: &str = "/holes";
/// The prefix of restic's requests.
pub const REPOSITORY: &str = "/repository";

/// A lost peer is noticed within the sum of these.
pub const PING_INTERVAL: Duration = Duration::from_secs(10);
pub const PING_TIMEOUT: Duration = Duration::from_secs(30);
/// The data in flight of a stream. The connection has room for all of restic's and the request for the next order.
pub const STREAM_BYTES: u32 = 2 << 20;
pub const CONNECTION_BYTES: u32 = 8 * STREAM_BYTES;
pub const FRAME_BYTES: u32 = 256 << 10;
/// The limit on an order and on a reply.
pub const MAX_MESSAGE_BYTES: usize = 16 << 10;
/// Why a volume is neither backed up nor moved.
pub const FILES_MISSING: &str = "the volume's directory is another one than before, and lacks its files; a copy may have been \
    interrupted. Bring the data back, or start its pod and follow `skiff why`";
/// The limit on an error's text, which ends up in annotations and events.
const MAX_ERROR_CHARACTERS: usize = 900;

/// It names no path to read or write: the node takes those from the PV.
#[derive(Serialize, Deserialize)]
pub struct Order {
    pub volume: String,
    /// The ID of the operation in the PV's record.
    pub operation: String,
    pub step: Step,
    /// The birth time that the PVC has recorded for the directory that is read.
    #[serde(default)]
    pub born: Option<Timestamp>,
}

#[derive(Serialize, Deserialize)]
pub enum Step {
    /// Back the volume up. The snapshot that restic saves last is of one instant.
    Backup(BackupOrder),
    /// Report whether the volume's data is missing. It needs no operation.
    Inspect,
    /// Report what the volume holds.
    Measure,
    /// Report the size of the largest copy for which [`Step::Prepare`] would find space at this path. Nothing is opened there.
    MeasureSpace { path: String },
    /// Create the directory of the new copy, if its disk has room for this much.
    Prepare { bytes: u64 },
    /// Fill that directory from a snapshot.
    Restore { password: String, snapshot: String, has_holes: bool },
    /// Wait until no pod has the volume.
    AwaitRelease,
    /// Send what has changed since the previous pass.
    Send,
    /// Apply a pass to the new copy, and read it back.
    Receive,
    /// Give the new copy the volume's name, and keep any directory that had it.
    Activate,
    /// Rename or remove a directory.
    Clean(Leftover),
    /// Report the deleted volume with this ID, or else the latest that had the PV's name. The PV need not exist.
    FindDeleted { id: Option<String> },
    /// Make the deleted volume with the operation's ID the PV's directory.
    Undelete,
}

#[derive(Serialize, Deserialize)]
pub struct BackupOrder {
    pub password: String,
    /// `None` if all files must be read.
    pub parent: Option<Parent>,
    pub max_pause: Duration,
    /// For 0.5: its servers send none.
    #[serde(default)]
    pub label: Option<Label>,
}

/// What the server has restic's snapshot say, for those who read the repository without its catalog.
#[derive(Clone, Serialize, Deserialize)]
pub struct Label {
    /// Separated by commas.
    pub tags: String,
    pub time: Timestamp,
}

/// What a backup holds.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Contents {
    pub bytes: u64,
    pub has_holes: bool,
}

/// A deleted volume, as its node describes it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Found {
    pub volume: DeletedVolume,
    /// The directory in which it is kept.
    pub base: String,
}

/// The snapshot with which restic compares the files.
#[derive(Clone, Serialize, Deserialize)]
pub struct Parent {
    pub id: String,
    /// For 0.5: its agents need it. It is by the server's clock.
    pub time: Timestamp,
}

/// Each step sets the fields that it has a result for.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    pub error: Option<String>,
    /// What the volume holds.
    pub bytes: u64,
    /// Of a tree's contents and metadata.
    pub digest: String,
    /// Of the source's inodes and change times.
    pub fingerprint: String,
    /// How long pods were paused.
    pub paused: Option<Duration>,
    /// For 0.5: its agents report none after a backup.
    pub contents: Option<Contents>,
    /// The first few mounts inside the volume, whose files are not copied. They are relative to its directory.
    pub left_out: Vec<String>,
    /// Whether a directory was set aside.
    pub has_kept: bool,
    pub found: Option<Found>,
    /// Whether the volume's directory is gone, or lacks its files.
    pub is_missing: bool,
    /// The `resourceVersion` of the PV that was inspected.
    pub revision: Option<String>,
    /// The birth time of the directory that has become the volume.
    pub born: Option<Timestamp>,
}

/// Where a local-path PV says that its files are.
pub fn place_of(volume: &PersistentVolume) -> Result<Place> {
    let path = local_path::path(volume).context("the PersistentVolume is not a directory of a node")?;

    let node = annotation(&volume.metadata, NODE)
        .with_context(|| format!("the PersistentVolume lacks the annotation {NODE} with its node's name"))?;
    Ok(Place { node: node.to_owned(), path: path.trim_end_matches('/').to_owned() })
}

/// An error with its causes, as one bounded line.
pub fn describe_error(error: &anyhow::Error) -> String {
    let text = format!("{error:#}");
    let line = text.chars().map(|letter| if letter.is_control() { ' ' } else { letter });
    line.take(MAX_ERROR_CHARACTERS).collect()
}

/// Runs blocking work on a thread of its own.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    small_code::spawn_blocking(work).await?
}

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A body that ends with the channel.
pub fn streamed(mut pieces: mpsc::Receiver<Bytes>) -> Body {
    let frames = futures::stream::poll_fn(move |context| {
        pieces.poll_recv(context).map(|piece| piece.map(|piece| io::Result::Ok(Frame::data(piece))))
    });
    StreamBody::new(frames).boxed_unsync()
}

pub fn respond(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(body));
    *response.status_mut() = status;
    response
}

pub async fn read_body(body: Incoming, limit: usize) -> Result<Bytes> {
    Ok(Limited::new(body, limit).collect().await.map_err(|error| anyhow!(error))?.to_bytes())
}
