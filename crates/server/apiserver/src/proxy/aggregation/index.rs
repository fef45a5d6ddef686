//! The APIServices that aggregated API servers serve, indexed by group and version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use offload::RwLock;

use super::discovery;
use super::local::{GROUP, PLURAL};
use super::remote::RemoteApiService;
use crate::storage::catalog::Catalog;
use crate::storage::watch::{Cache, ResourceCache, Selection};
use crate::types::RequestInfo;
use crate::types::discovery::RootDiscovery;

/// By group and version.
type RemoteApiServices = BTreeMap<(Arc<str>, Arc<str>), Arc<RemoteApiService>>;

/// The APIServices that aggregated API servers serve.
#[derive(Default)]
pub struct ApiServiceIndex {
    cache: Option<Arc<ResourceCache>>,
    snapshot: RwLock<Snapshot>,
    merged: RwLock<Option<MergedDiscovery>>,
    /// Incremented when a backend's discovery changes.
    discovery_generation: AtomicU64,
}

struct IndexEntry {
    revision: u64,
    /// `None` for a local APIService.
    remote: Option<Arc<RemoteApiService>>,
}

/// All APIServices at one revision.
#[derive(Clone, Default)]
struct Snapshot {
    /// The latest change that it includes.
    changed_at: u64,
    /// All APIServices by name; most are local.
    by_name: Arc<BTreeMap<String, IndexEntry>>,
    remotes: Arc<RemoteApiServices>,
}

impl Snapshot {
    /// Parses only the APIServices that have changed since this snapshot.
    fn refreshed(&self, cache: &ResourceCache, changed_at: u64) -> Snapshot {
        let mut by_name = BTreeMap::new();
        for object in cache.list(&Selection::all("")) {
            let remote = match self.by_name.get(object.name()) {
                Some(known) if known.revision == object.revision => known.remote.clone(),
                outdated => {
                    let before = outdated.and_then(|entry| entry.remote.as_deref());
                    object.value().and_then(|value| RemoteApiService::parse(&value, before)).map(Arc::new)
                }
            };
            by_name.insert(object.name().to_owned(), IndexEntry { revision: object.revision, remote });
        }

        let mut remotes = RemoteApiServices::new();
        for remote in by_name.values().filter_map(|entry| entry.remote.clone()) {
            remotes.insert((remote.group.clone(), remote.version.clone()), remote);
        }
        Snapshot { changed_at, by_name: Arc::new(by_name), remotes: Arc::new(remotes) }
    }
}

/// The merged discovery documents, valid until one of their inputs changes.
struct MergedDiscovery {
    catalog: Arc<Catalog>,
    changed_at: u64,
    discovery_generation: u64,
    root: Arc<RootDiscovery>,
}

impl ApiServiceIndex {
    pub fn new(cache: &Cache) -> ApiServiceIndex {
        ApiServiceIndex { cache: cache.by_name(GROUP, PLURAL), ..ApiServiceIndex::default() }
    }

    fn current(&self) -> Snapshot {
        let Some(cache) = &self.cache else { return Snapshot::default() };
        let snapshot = self.snapshot.read().clone();
        if snapshot.changed_at == cache.changed_at() {
            return snapshot;
        }

        // Serialized: otherwise two readers could create separate discovery state for one new backend.
        let mut snapshot = self.snapshot.write();
        // Read before the list, so that a concurrent change causes another read.
        let changed_at = cache.changed_at();
        if snapshot.changed_at != changed_at {
            *snapshot = snapshot.refreshed(cache, changed_at);
        }
        snapshot.clone()
    }

    /// The remote APIService of a group version, if there is one.
    pub fn find(&self, group: &str, version: &str) -> Option<Arc<RemoteApiService>> {
        let remotes = self.current().remotes;
        if remotes.is_empty() {
            return None;
        }
        remotes.get(&(group.into(), version.into())).cloned()
    }

    /// The remote APIService of a path that begins with `/apis/GROUP/VERSION`, if there is one.
    pub fn find_for_path(&self, path: &str) -> Option<Arc<RemoteApiService>> {
        let mut segments = path.strip_prefix("/apis/")?.split('/');
        self.find(segments.next()?, segments.next()?)
    }

    /// The remote APIService that serves a request, if there is one.
    pub fn find_for_request(&self, info: &RequestInfo) -> Option<Arc<RemoteApiService>> {
        if info.is_resource {
            return self.find(&info.api_group, &info.api_version);
        }

        let path: Vec<&str> = info.path.trim_matches('/').split('/').collect();
        match path.as_slice() {
            ["api", version] => self.find("", version),
            ["apis", group, version] => self.find(group, version),
            _ => None,
        }
    }

    pub fn all(&self) -> Vec<Arc<RemoteApiService>> {
        self.current().remotes.values().cloned().collect()
    }

    /// The root discovery documents, including the remote APIServices.
    pub fn root_discovery(&self, catalog: &Arc<Catalog>) -> Arc<RootDiscovery> {
        let discovery_generation = self.discovery_generation.load(Ordering::Acquire);
        let snapshot = self.current();
        if snapshot.remotes.is_empty() {
            return catalog.root_discovery().clone();
        }

        if let Some(known) = &*self.merged.read()
            && Arc::ptr_eq(&known.catalog, catalog)
            && known.changed_at == snapshot.changed_at
            && known.discovery_generation == discovery_generation
        {
            return known.root.clone();
        }

        let root = Arc::new(discovery::merge(catalog, snapshot.remotes.values()));
        let catalog = catalog.clone();
        let changed_at = snapshot.changed_at;
        let entry = MergedDiscovery { catalog, changed_at, discovery_generation, root: root.clone() };
        *self.merged.write() = Some(entry);
        root
    }

    /// Invalidates the merged documents after a backend's discovery changed.
    pub(super) fn invalidate_discovery(&self) {
        self.discovery_generation.fetch_add(1, Ordering::AcqRel);
    }
}
