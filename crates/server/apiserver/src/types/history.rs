//! The hook through which the embedding program keeps the history of objects, for `skiff history`.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;

use api_machinery::status::ApiError;
use bytes::Bytes;
use futures::future::BoxFuture;
use jiff::Timestamp;
use store::Store;

/// The queries that may run or wait before each user is held to a share. `skiff why` sends eight at once.
pub(crate) const QUEUE_CAPACITY: usize = 64;

/// A DELETE of this path, followed by that of an object, erases the object's changes.
pub(crate) const FORGET_PATH: &str = "/v1-skiff/history";

/// With this parameter, a request for a history is not passed on to the other servers.
pub(crate) const THIS_SERVER: &str = "thisServer";

/// A committed write. Objects are in stored form.
#[derive(Clone, Debug)]
pub struct ObjectChange {
    /// The object's key in the store.
    pub key: String,
    /// The revision of the write.
    pub revision: u64,
    /// When it was committed.
    pub time: Timestamp,
    /// The name of the user.
    pub user: String,
    /// The field manager, or else the client program.
    pub manager: String,
    /// The previous revision and state; `None` for a new object.
    pub before: Option<(u64, Bytes)>,
    /// The new state; `None` if the object is gone.
    pub after: Option<Bytes>,
}

/// The changes that a query selects.
#[derive(Clone, Debug)]
pub enum HistoryScope {
    /// All changes of the object with this key in the store.
    Object(String),
    /// The deletions of the objects whose keys have this prefix, which ends with a slash.
    DeletionsBelow(String),
}

/// The part of the history that a permission covers.
#[derive(Clone, Debug)]
pub enum Visibility {
    /// The permission is cluster-wide.
    Everything,
    /// The permission is in a namespace, and ends where that was created. An earlier namespace of the same name may have
    /// been another team's.
    SinceCreationOf(CurrentNamespace),
    /// The permission is in a namespace that does not exist.
    Nothing,
}

/// A Namespace, as opposed to earlier ones of its name.
#[derive(Clone, Debug)]
pub struct CurrentNamespace {
    /// Its key in the store.
    pub key: String,
    /// Its UID.
    pub uid: String,
    /// The earliest revision at which the store knows it to have existed. The history may know an earlier one.
    pub existed_at: u64,
}

impl CurrentNamespace {
    /// Whether the store was restored, repaired or reset between that revision and `existed_at`. The writes that were lost
    /// may have replaced the namespace with another team's, so a record from before proves nothing about its age.
    #[must_use]
    pub fn is_cut_off_from(&self, revision: u64) -> bool {
        // The jump counts from the last revision that was kept, and a record may be of a later one.
        self.existed_at.saturating_sub(revision) >= store::offset::MIN_REVISION_JUMP / 2
    }
}

/// Tells whether a user may see a change.
pub type ChangeFilter = Box<dyn Fn(&ObjectChange) -> bool + Send>;

/// The part of the past that a query covers.
pub struct Extent {
    /// The revision at which it begins; `None` if it is empty.
    pub first_revision: Option<u64>,
    /// Whether the user had access at the time of a change.
    pub had_access: ChangeFilter,
}

/// Finds out at which revisions a user had the permission that a query needs.
pub trait PastAccess: Debug + Send + Sync {
    /// Whether the changes of the object with this key in the store are evidence. Its name, after the last slash, does not matter.
    fn depends_on(&self, key: &[u8]) -> bool;

    /// `changes` are those that it depends on and those in the query's scope, in any order.
    fn evaluate(&self, changes: &mut dyn Iterator<Item = ObjectChange>) -> ChangeFilter;
}

/// An authorized request for the history of an object or a collection.
#[derive(Clone, Debug)]
pub struct HistoryQuery {
    /// The changes to read.
    pub scope: HistoryScope,
    /// Leaves out the changes up to this revision.
    pub above_revision: u64,
    /// How far back the user may see.
    pub visibility: Visibility,
    /// Limits the changes to those made while the user had access. `None` for a user who may read all.
    pub past_access: Option<Arc<dyn PastAccess>>,
    /// Continues an earlier response with the changes below this revision.
    pub below_revision: u64,
    /// Whether the object's values are confidential.
    pub is_confidential: bool,
}

/// Records changes and reads them back.
pub trait History: Debug + Send + Sync {
    /// Queues a change. It must not block.
    fn record(&self, change: ObjectChange);

    /// Writes queued changes until the future is dropped. `store` is the one that the server uses.
    fn run(self: Arc<Self>, store: Arc<dyn Store>) -> BoxFuture<'static, ()>;

    /// Writes what is still queued, after the last request.
    fn close(&self) -> BoxFuture<'_, ()>;

    /// The JSON response to a query. No budget covers its memory, so queries must run one at a time.
    fn read(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Bytes, ApiError>>;

    /// What [`History::read`] would show, for records that are kept elsewhere. It too must run one at a time.
    fn extent(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Extent, ApiError>>;

    /// Durably erases the changes of the object with this key in the store, and returns their number.
    fn forget(&self, key: String) -> BoxFuture<'_, Result<usize, ApiError>>;
}

/// A user's request for a history, as the other servers get it.
#[derive(Debug)]
pub struct PeerRequest {
    /// It impersonates the user.
    pub request: http::Request<Vec<u8>>,
    /// The addresses of the servers that have a Lease.
    pub leased: Vec<SocketAddr>,
}

/// The histories of the other servers of a shared store.
pub trait HistoryPeers: Debug + Send + Sync {
    /// Keeps this server known to the others until the future is dropped.
    fn run(self: Arc<Self>) -> BoxFuture<'static, ()>;

    /// Adds their changes to this server's response. Like [`History::read`], it must run once at a time.
    fn read(&self, request: PeerRequest, own: Bytes) -> BoxFuture<'_, Result<Bytes, ApiError>>;

    /// Has all of them erase an object's changes, and adds their number to this server's.
    fn forget(&self, request: PeerRequest, own: u64) -> BoxFuture<'_, Result<u64, ApiError>>;
}
