//! Discovers every deletable resource, and runs a metadata-only informer for each that can be watched. The garbage
//! collector and the namespace controller use them.
//!
//! Discovery runs again whenever a CRD or an APIService changes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use component::informer::{Informer, Selection};
use component::metadata_api::MetadataApi;
use component::{Context, ObjectKey};
use kube::Api;
use kube::core::discovery::v2::{APIGroupDiscovery, APIResourceDiscovery};
use kube::core::{ApiResource, DynamicObject, PartialObjectMeta};
use retry::Backoff;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::any_kind::AnyInformer;
use crate::informers::Informers;

/// CRDs arrive in bundles: discovery waits this long after the first change.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// The initial and maximum backoff of discovery.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// An object, by its metadata.
pub type Metadata = PartialObjectMeta<DynamicObject>;

/// The CRD resource, named as by [`Discovered::name`].
const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";
/// The APIService resource. Those of CRDs and built-in kinds have a label.
const API_SERVICES: &str = "apiservices.apiregistration.k8s.io";
const OWN_SERVER: &str = "kube-aggregator.kubernetes.io/automanaged";

/// High-volume resources that neither own objects nor have owners.
const NOT_WATCHED: [(&str, &str); 2] = [("", "events"), ("events.k8s.io", "events")];

/// One kind as discovery describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discovered {
    /// Its names.
    pub api: ApiResource,
    /// Whether its objects live in namespaces.
    pub namespaced: bool,
    /// Its verbs.
    pub verbs: BTreeSet<String>,
}

/// The result of API discovery.
#[derive(Debug, Default)]
pub struct Discovery {
    /// Each kind once, in its group's preferred version where it has it; by group and plural.
    pub kinds: Vec<Discovered>,
    /// Group versions whose discovery failed.
    pub missing: Vec<String>,
}

impl Discovered {
    /// Whether it supports all of these verbs.
    pub fn supports(&self, verbs: &[&str]) -> bool {
        verbs.iter().all(|verb| self.verbs.contains(*verb))
    }

    /// `pods`, or `deployments.apps`.
    pub fn name(&self) -> String {
        format!("{}.{}", self.api.plural, self.api.group).trim_end_matches('.').to_owned()
    }

    /// Access to the objects of a namespace; to all of them for cluster-scoped kinds.
    pub fn access(&self, client: &kube::Client, namespace: &str) -> Api<DynamicObject> {
        match self.namespaced {
            true => Api::namespaced_with(client.clone(), namespace, &self.api),
            false => Api::all_with(client.clone(), &self.api),
        }
    }

    /// Like [`Discovered::access`], but decodes only metadata, which works for every stored object.
    pub fn metadata_api(&self, client: &kube::Client, namespace: &str) -> MetadataApi {
        self.access(client, namespace).into()
    }

    /// Whether it gets an informer.
    fn is_followed(&self) -> bool {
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
    let name = |kind: &Discovered| (kind.api.group.clone(), kind.api.plural.clone());
    found.kinds.sort_by_key(name);
    Ok(found)
}

/// Takes each resource of a group from the first version that has it: the most preferred.
fn read_group(group: APIGroupDiscovery, found: &mut Discovery) {
    let name = group.metadata.and_then(|metadata| metadata.name).unwrap_or_default();
    let mut seen = BTreeSet::new();
    for version in group.versions {
        let number = version.version.unwrap_or_default();
        let api_version = if name.is_empty() { number.clone() } else { format!("{name}/{number}") };
        if version.freshness.as_deref() == Some("Stale") {
            found.missing.push(api_version.clone());
        }
        for resource in version.resources {
            let plural = resource.resource.clone().unwrap_or_default();
            if seen.insert(plural.clone()) {
                found.kinds.push(discovered(&name, &number, &api_version, plural, resource));
            }
        }
    }
}

fn discovered(
    group: &str,
    version: &str,
    api_version: &str,
    plural: String,
    resource: APIResourceDiscovery,
) -> Discovered {
    Discovered {
        api: ApiResource {
            group: group.to_owned(),
            version: version.to_owned(),
            api_version: api_version.to_owned(),
            kind: resource.response_kind.and_then(|kind| kind.kind).unwrap_or_default(),
            plural,
        },
        namespaced: resource.scope.as_deref() == Some("Namespaced"),
        verbs: resource.verbs.into_iter().collect(),
    }
}

/// An object of a watched kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Item {
    /// Its kind, as [`Discovered::name`] has it.
    pub kind: Arc<str>,
    /// Its namespace and name.
    pub key: ObjectKey,
}

impl fmt::Display for Item {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.kind, self.key)
    }
}

/// A kind and its metadata informer.
pub struct WatchedKind {
    /// As [`Discovered::name`] has it.
    pub name: Arc<str>,
    /// Its discovery entry.
    pub kind: Discovered,
    /// Its objects.
    pub objects: Arc<dyn AnyInformer>,
    /// Stops its informer.
    stop: CancellationToken,
}

type Listener = Arc<dyn Fn(&Arc<WatchedKind>) + Send + Sync>;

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
    listeners: Vec<Listener>,
}

impl Resources {
    /// Starts discovery, and informers for all present and future kinds.
    pub fn start(context: &Context, informers: &Informers) -> Self {
        let shared = Arc::new(informers.numerous());
        let discovered = Arc::new(watch::Sender::new(false));
        let resources = Self { context: context.clone(), shared, state: Arc::default(), discovered };
        let (found, shutdown) = (resources.clone(), context.shutdown.clone());
        context.tasks.spawn(async move {
            shutdown.run_until_cancelled(found.keep()).await;
        });
        resources
    }

    async fn keep(&self) {
        self.discover_until_done().await;
        self.discovered.send_replace(true);
        let (bell, mut changes) = watch::channel(());
        for source in [CRDS, API_SERVICES].into_iter().filter_map(|name| self.get(name)) {
            let bell = bell.clone();
            source.objects.on_change(Box::new(move |change| {
                let labels = change.latest().metadata().labels.as_ref();
                if !labels.is_some_and(|labels| labels.contains_key(OWN_SERVER)) {
                    bell.send_replace(());
                }
            }));
        }
        drop(bell);
        while changes.changed().await.is_ok() {
            tokio::time::sleep(DEBOUNCE).await;
            changes.mark_unchanged();
            self.discover_until_done().await;
        }
    }

    async fn discover_until_done(&self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            match discover(&self.context.client).await {
                Ok(found) => return self.follow(found),
                Err(error) => {
                    tracing::warn!(%error, "API discovery failed; retrying");
                    backoff.wait().await;
                }
            }
        }
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts informers for new kinds, and stops those of removed or changed kinds.
    fn follow(&self, found: Discovery) {
        let Discovery { kinds, missing } = found;
        let is_missing = |kind: &Discovered| {
            let group =
                |version: &String| version.split_once('/').map_or("", |(group, _)| group) == kind.api.group;
            missing.iter().any(group)
        };
        let (new, listeners) = {
            let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
            state.kinds.retain(|_, known| {
                let stays = kinds.contains(&known.kind) || is_missing(&known.kind);
                if !stays {
                    known.stop.cancel();
                }
                stays
            });
            let mut new = Vec::new();
            for kind in kinds.into_iter().filter(Discovered::is_followed) {
                let name: Arc<str> = kind.name().into();
                if let Entry::Vacant(place) = state.kinds.entry(name.clone()) {
                    new.push(place.insert(Arc::new(self.start_kind(name, kind))).clone());
                }
            }
            (new, state.listeners.clone())
        };
        // Listeners look things up here: they are called without the lock.
        for followed in &new {
            for listener in &listeners {
                listener(followed);
            }
        }
    }

    fn start_kind(&self, name: Arc<str>, kind: Discovered) -> WatchedKind {
        let all = Api::all_with(self.context.client.clone(), &kind.api);
        let (tasks, stop) = (&self.context.tasks, self.context.shutdown.child_token());
        let objects = match self.shared.get(&*name) {
            Some(shared) => shared.clone(),
            None => Arc::new(Informer::start_metadata(tasks, stop.clone(), all, Selection::default())),
        };
        WatchedKind { name, kind, objects, stop }
    }

    /// Calls `listener` once for every watched kind, present or future.
    pub fn on_kind(&self, listener: impl Fn(&Arc<WatchedKind>) + Send + Sync + 'static) {
        let listener: Listener = Arc::new(listener);
        let known: Vec<Arc<WatchedKind>> = {
            let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
            state.listeners.push(listener.clone());
            state.kinds.values().cloned().collect()
        };
        for followed in &known {
            listener(followed);
        }
    }

    /// Looks up a watched kind by name.
    pub fn get(&self, name: &str) -> Option<Arc<WatchedKind>> {
        self.state().kinds.get(name).cloned()
    }

    /// The watched kind that an owner reference names, in any version.
    pub fn of_kind(&self, api_version: &str, kind: &str) -> Option<Arc<WatchedKind>> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let state = self.state();
        let mut kinds = state.kinds.values();
        kinds.find(|known| known.kind.api.group == group && known.kind.api.kind == kind).cloned()
    }

    /// Waits until discovery has succeeded and all its informers have synced.
    pub async fn synced(&self) {
        let mut discovered = self.discovered.subscribe();
        if discovered.wait_for(|discovered| *discovered).await.is_err() {
            unreachable!("this handle keeps the sender");
        }
        let kinds: Vec<Arc<WatchedKind>> = self.state().kinds.values().cloned().collect();
        for followed in kinds {
            followed.objects.synced().await;
        }
    }
}
