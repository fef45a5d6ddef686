//! Discovers every deletable resource, and runs a metadata-only informer for each that can be watched. The garbage
//! collector and the namespace controller use them.
//!
//! Discovery runs again whenever a CRD or an APIService changes, and periodically. Its result is never known to be complete
//! or current, and an informer may never sync, as when a conversion webhook is down.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use api_client::informer::{Informer, Selection};
use api_client::metadata_api::MetadataApi;
use api_client::workqueue::QueueKey;
use api_client::{Context, ObjectKey};
use kube::core::ApiResource;
use kube::core::discovery::v2::{APIGroupDiscovery, APIResourceDiscovery};
use parking_lot::RwLock;
use small_code::{CollectBTree, SpawnBoxed, StableSort};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

use crate::framework::any_kind::AnyInformer;
use crate::framework::informers::Informers;
use crate::framework::scale::group_of;

/// CRDs arrive in bundles: discovery waits this long after the first change.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// An aggregated API server changes its resources without a change of its APIService.
const REDISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// The initial and maximum backoff of discovery.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The CRD resource, named as by [`DiscoveredKind::name`].
const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";
/// The APIService resource.
const API_SERVICES: &str = "apiservices.apiregistration.k8s.io";
/// The label on the APIServices of CRDs and built-in kinds.
const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";

/// High-volume resources that neither own objects nor have owners.
const NOT_WATCHED: [(&str, &str); 2] = [("", "events"), ("events.k8s.io", "events")];

/// One kind as discovery describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveredKind {
    /// Its names.
    pub api: ApiResource,
    /// Whether its objects live in namespaces.
    pub namespaced: bool,
    /// Its verbs.
    pub verbs: BTreeSet<String>,
    /// Every `apiVersion` in which it is served.
    pub api_versions: BTreeSet<String>,
}

/// The result of API discovery.
#[derive(Debug, Default)]
pub struct Discovery {
    /// Each kind once, in its group's preferred version where it has it; by group and plural.
    pub kinds: Vec<DiscoveredKind>,
    /// Group versions whose discovery failed.
    pub missing: Vec<String>,
}

impl Discovery {
    /// Whether a kind is served in the same version and scope as before.
    pub fn still_serves(&self, known: &DiscoveredKind) -> bool {
        self.kinds.iter().any(|kind| kind.api == known.api && kind.namespaced == known.namespaced)
    }

    /// Whether the discovery of any version of this group failed.
    pub fn is_incomplete_for(&self, group: &str) -> bool {
        self.missing.iter().any(|api_version| group_of(api_version) == group)
    }
}

impl DiscoveredKind {
    /// Whether a reference means this kind, in any version. Upstream's REST mapper also accepts the kind in lower case.
    fn is_named(&self, api_version: &str, kind: &str) -> bool {
        let lower_case = self.api.kind.bytes().map(|byte| byte.to_ascii_lowercase());
        self.api.group == group_of(api_version) && (self.api.kind == kind || lower_case.eq(kind.bytes()))
    }

    /// Whether it supports all of these verbs.
    pub fn supports(&self, verbs: &[&str]) -> bool {
        verbs.iter().all(|verb| self.verbs.contains(*verb))
    }

    /// `pods`, or `deployments.apps`.
    pub fn name(&self) -> String {
        format!("{}.{}", self.api.plural, self.api.group).trim_end_matches('.').to_owned()
    }

    /// Access to the metadata of a namespace's objects; of all objects for cluster-scoped kinds.
    pub fn metadata_api(&self, client: &kube::Client, namespace: &str) -> MetadataApi {
        MetadataApi::new(client.clone(), self.namespaced.then_some(namespace), &self.api)
    }

    /// Whether it gets an informer.
    fn is_watchable(&self) -> bool {
        let name = (self.api.group.as_str(), self.api.plural.as_str());
        self.supports(&["delete", "list", "watch"]) && !NOT_WATCHED.contains(&name)
    }
}

/// Runs API discovery.
pub async fn discover(client: &kube::Client) -> kube::Result<Discovery> {
    let core = client.list_core_api_versions_aggregated().await?;
    let others = client.list_api_groups_aggregated().await?;

    let mut found = Discovery::default();
    for group in core.items.into_iter().chain(others.items) {
        read_group(group, &mut found);
    }
    found.kinds.stable_sort_by_key(|kind| (kind.api.group.clone(), kind.api.plural.clone()));
    Ok(found)
}

/// Takes each resource of a group from the first version that has it: the most preferred.
fn read_group(group: APIGroupDiscovery, found: &mut Discovery) {
    let name = group.metadata.and_then(|metadata| metadata.name).unwrap_or_default();
    let mut kinds: BTreeMap<String, DiscoveredKind> = BTreeMap::new();
    for version in group.versions {
        let number = version.version.unwrap_or_default();
        let api_version = if name.is_empty() { number.clone() } else { format!("{name}/{number}") };
        if version.freshness.as_deref() == Some("Stale") {
            found.missing.push(api_version);
            continue;
        }

        for resource in version.resources {
            let plural = resource.resource.clone().unwrap_or_default();
            let kind = kinds
                .entry(plural.clone())
                .or_insert_with(|| read_resource(&name, &number, &api_version, plural, resource));
            kind.api_versions.insert(api_version.clone());
        }
    }
    found.kinds.extend(kinds.into_values());
}

fn read_resource(
    group: &str,
    version: &str,
    api_version: &str,
    plural: String,
    resource: APIResourceDiscovery,
) -> DiscoveredKind {
    DiscoveredKind {
        api: ApiResource {
            group: group.to_owned(),
            version: version.to_owned(),
            api_version: api_version.to_owned(),
            kind: resource.response_kind.and_then(|kind| kind.kind).unwrap_or_default(),
            plural,
        },
        namespaced: resource.scope.as_deref() == Some("Namespaced"),
        verbs: resource.verbs.into_iter().collect_btree(),
        api_versions: once(api_version.to_owned()).collect_btree(),
    }
}

/// An object of a watched kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Item {
    /// Its kind, as [`DiscoveredKind::name`] has it.
    pub kind: Arc<str>,
    /// Its namespace and name.
    pub key: ObjectKey,
}

impl QueueKey for Item {
    fn namespace(&self) -> &str {
        &self.key.namespace
    }

    fn name(&self) -> &str {
        &self.key.name
    }
}

impl fmt::Display for Item {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.kind, self.key)
    }
}

/// A kind and its metadata informer.
pub struct WatchedKind {
    /// As [`DiscoveredKind::name`] has it.
    pub name: Arc<str>,
    /// Its discovery entry.
    pub kind: DiscoveredKind,
    /// Its objects.
    pub objects: Arc<dyn AnyInformer>,
    /// Stops its informer.
    stop: CancellationToken,
}

type Listener = Arc<dyn Fn(&Arc<WatchedKind>) + Send + Sync>;
type RetirementListener = Arc<dyn Fn(&WatchedKind, Option<&WatchedKind>) + Send + Sync>;

/// The informers of all discovered kinds. Kinds may be added at any time.
#[derive(Clone)]
pub struct Resources {
    context: Context,
    /// The typed informers that are reused.
    shared: Arc<BTreeMap<&'static str, Arc<dyn AnyInformer>>>,
    state: Arc<RwLock<State>>,
    discovered: Arc<watch::Sender<bool>>,
}

#[derive(Default)]
struct State {
    kinds: BTreeMap<Arc<str>, Arc<WatchedKind>>,
    /// The last discovery's kinds, including those that cannot be watched.
    served: Vec<Arc<DiscoveredKind>>,
    listeners: Vec<Listener>,
    retirement_listeners: Vec<RetirementListener>,
}

impl Resources {
    /// Starts discovery, and informers for all present and future kinds.
    pub fn start(context: &Context, informers: &Informers) -> Self {
        let shared = Arc::new(informers.high_volume_kinds());
        let discovered = Arc::new(watch::Sender::new(false));
        let resources = Self { context: context.clone(), shared, state: Arc::default(), discovered };

        let rediscovery = resources.clone().discover_forever();
        context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(rediscovery));
        resources
    }

    async fn discover_forever(self) {
        self.discover_until_done().await;
        self.discovered.send_replace(true);

        let (notifier, mut changes) = watch::channel(());
        for source in [CRDS, API_SERVICES].into_iter().filter_map(|name| self.get(name)) {
            let notifier = notifier.clone();
            source.objects.on_change(Box::new(move |change| {
                let labels = change.latest().metadata().labels.as_ref();
                if !labels.is_some_and(|labels| labels.contains_key(AUTOMANAGED_LABEL)) {
                    notifier.send_replace(());
                }
            }));
        }

        loop {
            if tokio::time::timeout(REDISCOVERY_INTERVAL, changes.changed()).await.is_ok() {
                tokio::time::sleep(DEBOUNCE).await;
            }
            changes.mark_unchanged();
            self.discover_until_done().await;
        }
    }

    async fn discover_until_done(&self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            match discover(&self.context.client).await {
                Ok(found) => return self.update_informers(found),
                Err(error) => {
                    tracing::warn!(%error, "API discovery failed; retrying");
                    backoff.wait().await;
                }
            }
        }
    }

    /// Starts informers for new kinds, and stops those of removed or changed kinds.
    fn update_informers(&self, found: Discovery) {
        // A version whose discovery failed is taken to be unchanged.
        let is_stale = |kind: &DiscoveredKind| found.missing.contains(&kind.api.api_version);
        let mut state = self.state.write();

        let mut retired = Vec::new();
        state.kinds.retain(|_, watched| {
            let stays = found.still_serves(&watched.kind) || is_stale(&watched.kind);
            if !stays {
                watched.stop.cancel();
                retired.push(watched.clone());
            }
            stays
        });

        let mut started = Vec::new();
        for kind in found.kinds.iter().filter(|kind| kind.is_watchable()) {
            let name: Arc<str> = kind.name().into();
            if let Entry::Vacant(entry) = state.kinds.entry(name.clone()) {
                let watched = Arc::new(self.start_informer(name, kind.clone()));
                entry.insert(watched.clone());
                started.push(watched);
            }
        }

        state.served.retain(|kind| is_stale(kind));
        state.served.extend(found.kinds.into_iter().map(Arc::new));

        let listeners = state.listeners.clone();
        // Listeners look things up here: they are called without the lock.
        drop(state);
        for watched in &started {
            for listener in &listeners {
                listener(watched);
            }
        }

        for watched in retired {
            let retirement = self.clone().retire(watched);
            let shutdown = self.context.shutdown.clone();
            self.context.tasks.spawn_boxed(shutdown.run_until_cancelled_owned(retirement));
        }
    }

    fn start_informer(&self, name: Arc<str>, kind: DiscoveredKind) -> WatchedKind {
        let stop = self.context.shutdown.child_token();
        let objects = match self.shared.get(&*name) {
            Some(shared) => shared.clone(),
            None => {
                let api = MetadataApi::new(self.context.client.clone(), None, &kind.api);
                let tasks = &self.context.tasks;
                Arc::new(Informer::start_metadata(tasks, stop.clone(), api, Selection::default()))
            }
        };
        WatchedKind { name, kind, objects, stop }
    }

    /// Tells the listeners about a stopped informer, once its successor in another version has synced.
    async fn retire(self, stopped: Arc<WatchedKind>) {
        let successor = loop {
            let Some(current) = self.get(&stopped.name) else { break None };
            if current.stop.run_until_cancelled(current.objects.synced()).await.is_some() {
                break Some(current);
            }
            if self.context.shutdown.is_cancelled() {
                return;
            }
        };

        let listeners = self.state.read().retirement_listeners.clone();
        for listener in listeners {
            listener(&stopped, successor.as_deref());
        }
    }

    /// Calls `listener` once for every watched kind, present or future.
    pub fn on_kind(&self, listener: impl Fn(&Arc<WatchedKind>) + Send + Sync + 'static) {
        let listener: Listener = Arc::new(listener);
        let known: Vec<Arc<WatchedKind>> = {
            let mut state = self.state.write();
            state.listeners.push(listener.clone());
            state.kinds.values().cloned().collect()
        };

        for watched in &known {
            listener(watched);
        }
    }

    /// Calls `listener` with each informer that was stopped, and with its synced successor if the kind is still served. No
    /// handler has seen the changes between the two.
    pub fn on_kind_retired(
        &self,
        listener: impl Fn(&WatchedKind, Option<&WatchedKind>) + Send + Sync + 'static,
    ) {
        self.state.write().retirement_listeners.push(Arc::new(listener));
    }

    /// Looks up a watched kind by name.
    pub fn get(&self, name: &str) -> Option<Arc<WatchedKind>> {
        self.state.read().kinds.get(name).cloned()
    }

    /// The watched kind that a reference names, in any version.
    pub fn of_kind(&self, api_version: &str, kind: &str) -> Option<Arc<WatchedKind>> {
        self.state.read().kinds.values().find(|watched| watched.kind.is_named(api_version, kind)).cloned()
    }

    /// Like [`Resources::of_kind`], but also finds kinds that are not watched.
    pub fn served_kind(&self, api_version: &str, kind: &str) -> Option<Arc<DiscoveredKind>> {
        self.state.read().served.iter().find(|served| served.is_named(api_version, kind)).cloned()
    }

    /// Waits until discovery has succeeded once.
    pub async fn wait_for_discovery(&self) {
        let mut discovered = self.discovered.subscribe();
        if discovered.wait_for(|discovered| *discovered).await.is_err() {
            unreachable!("this handle keeps the sender");
        }
    }

    /// Waits for discovery, and then at most `timeout` for its informers to sync. Returns the kinds that have not.
    pub async fn wait_for_sync(&self, timeout: Duration) -> Vec<Arc<str>> {
        self.wait_for_discovery().await;

        let deadline = tokio::time::Instant::now() + timeout;
        let kinds: Vec<Arc<WatchedKind>> = self.state.read().kinds.values().cloned().collect();
        let mut unsynced = Vec::new();
        for watched in kinds {
            let synced = watched.stop.run_until_cancelled(watched.objects.synced());
            if tokio::time::timeout_at(deadline, synced).await.is_err() {
                unsynced.push(watched.name.clone());
            }
        }
        unsynced
    }
}
