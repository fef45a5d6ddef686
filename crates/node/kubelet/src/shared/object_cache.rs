//! Caches ConfigMaps, Secrets and ClusterTrustBundles. Each is watched only while a pod on this node references it: the
//! Node authorizer allows no more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::api::Object;
use api_client::informer::{Informer, Selection};
use api_client::selector::{self, FieldSelector};
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, ConfigMap, EnvFromSource, EnvVar, Pod, Secret, Volume,
};
use kube::Client;
use kube::core::NamespaceResourceScope;
use offload::Mutex;
use small_code::CollectBTree;
use tokio_util::sync::CancellationToken;

use crate::rules::pod::{all_containers, ephemeral_containers, namespace, spec};
use crate::shared::worker_registry::{Signal, WorkerRegistry};

/// How long a container's start waits for the first read of ConfigMaps, Secrets and Services.
pub(crate) const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ObjectRef {
    ConfigMap(String),
    Secret(String),
}

#[derive(Debug, Clone)]
pub(crate) enum Cached<K> {
    Found(Arc<K>),
    Missing,
    /// The watch has not synced, or the object cannot be decoded.
    Unread,
}

struct SharedWatch<K> {
    informer: Informer<K>,
    stop: CancellationToken,
    pods: Arc<Mutex<BTreeSet<String>>>,
}

/// The namespace, if any, and field selector of a watch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct WatchKey {
    namespace: String,
    fields: FieldSelector,
}

impl WatchKey {
    fn named(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), fields: selector::named(name) }
    }

    /// All bundles that a projection may select. The reader applies its label selector.
    fn bundles(projection: &ClusterTrustBundleProjection) -> Self {
        match (&projection.name, &projection.signer_name) {
            (None, Some(signer)) => {
                Self { namespace: String::new(), fields: selector::equal("spec.signerName", signer) }
            }
            (name, _) => Self::named("", name.as_deref().unwrap_or_default()),
        }
    }
}

type Table<K> = Mutex<BTreeMap<WatchKey, SharedWatch<K>>>;

pub(crate) struct ObjectCache {
    context: Context,
    workers: WorkerRegistry,
    config_maps: Table<ConfigMap>,
    secrets: Table<Secret>,
    bundles: Table<ClusterTrustBundle>,
}

impl ObjectCache {
    pub fn new(context: Context, workers: WorkerRegistry) -> Self {
        Self {
            context,
            workers,
            config_maps: Mutex::default(),
            secrets: Mutex::default(),
            bundles: Mutex::default(),
        }
    }

    /// Watches the objects that the pod references, and stops the watches that no pod needs any more.
    pub fn register_pod(&self, uid: &str, pod: &Pod) {
        let mut config_maps = BTreeSet::new();
        let mut secrets = BTreeSet::new();
        for reference in referenced_objects(pod) {
            match reference {
                ObjectRef::ConfigMap(name) => config_maps.insert(WatchKey::named(namespace(pod), &name)),
                ObjectRef::Secret(name) => secrets.insert(WatchKey::named(namespace(pod), &name)),
            };
        }

        self.sync_watches(&self.config_maps, uid, &config_maps, namespaced_api);
        self.sync_watches(&self.secrets, uid, &secrets, namespaced_api);
        self.sync_watches(&self.bundles, uid, &trust_bundles(pod), |client, _| Api::all(client));
    }

    pub fn unregister_pod(&self, uid: &str) {
        self.register_pod(uid, &Pod::default());
    }

    pub async fn config_map(&self, namespace: &str, name: &str) -> Cached<ConfigMap> {
        read_one(&self.config_maps, namespace, name).await
    }

    pub async fn secret(&self, namespace: &str, name: &str) -> Cached<Secret> {
        read_one(&self.secrets, namespace, name).await
    }

    /// The candidate bundles of a projection; `None` until they were read.
    pub async fn trust_bundles(
        &self,
        projection: &ClusterTrustBundleProjection,
    ) -> Option<Vec<Arc<ClusterTrustBundle>>> {
        Some(synced_informer(&self.bundles, &WatchKey::bundles(projection)).await?.list())
    }

    fn sync_watches<K: Object + kube::Resource<DynamicType = ()>>(
        &self,
        table: &Table<K>,
        uid: &str,
        needed: &BTreeSet<WatchKey>,
        api: fn(Client, &str) -> Api<K>,
    ) {
        let mut table = table.lock();
        table.retain(|key, watch| {
            let mut pods = watch.pods.lock();
            if !needed.contains(key) {
                pods.remove(uid);
            }
            if pods.is_empty() {
                watch.stop.cancel();
            }
            !pods.is_empty()
        });

        for key in needed {
            let start = || self.start_watch(api(self.context.client.clone(), &key.namespace), key);
            let watch = table.entry(key.clone()).or_insert_with(start);
            watch.pods.lock().insert(uid.to_owned());
        }
    }

    fn start_watch<K: Object + kube::Resource<DynamicType = ()>>(
        &self,
        api: Api<K>,
        key: &WatchKey,
    ) -> SharedWatch<K> {
        let stop = self.context.shutdown.child_token();
        let selection = Selection::from(key.fields.clone());
        let informer = Informer::start(&self.context.tasks, stop.clone(), api, selection);

        let pods: Arc<Mutex<BTreeSet<String>>> = Arc::default();
        let referencing_pods = pods.clone();
        let workers = self.workers.clone();
        informer.on_change(move |_| {
            let pods = referencing_pods.lock().clone();
            for uid in &pods {
                workers.raise(uid, Signal::ObjectChanged);
            }
        });
        SharedWatch { informer, stop, pods }
    }
}

fn namespaced_api<K>(client: Client, namespace: &str) -> Api<K>
where
    K: Object + kube::Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    Api::namespaced(client, namespace)
}

/// The informer of a watch, once it has synced.
async fn synced_informer<K: Object>(table: &Table<K>, key: &WatchKey) -> Option<Informer<K>> {
    let informer = {
        let table = table.lock();
        table.get(key)?.informer.clone()
    };
    tokio::time::timeout(CACHE_SYNC_TIMEOUT, informer.synced()).await.ok()?;
    Some(informer)
}

async fn read_one<K: Object>(table: &Table<K>, namespace: &str, name: &str) -> Cached<K> {
    let Some(informer) = synced_informer(table, &WatchKey::named(namespace, name)).await else {
        return Cached::Unread;
    };

    let key = ObjectKey::new(namespace, name);
    if informer.is_unreadable(&key) {
        return Cached::Unread;
    }
    informer.get(&key).map_or(Cached::Missing, Cached::Found)
}

pub(crate) fn has_trust_bundles(pod: &Pod) -> bool {
    !trust_bundles(pod).is_empty()
}

fn trust_bundles(pod: &Pod) -> BTreeSet<WatchKey> {
    let volumes = spec(pod).volumes.iter().flatten();
    let sources = volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    sources.filter_map(|source| source.cluster_trust_bundle.as_ref()).map(WatchKey::bundles).collect_btree()
}

/// The ConfigMaps and Secrets that a pod references.
pub(crate) fn referenced_objects(pod: &Pod) -> BTreeSet<ObjectRef> {
    let mut references = BTreeSet::new();
    for container in all_containers(pod) {
        add_env_references(&container.env_from, &container.env, &mut references);
    }
    for container in ephemeral_containers(pod) {
        add_env_references(&container.env_from, &container.env, &mut references);
    }
    for volume in spec(pod).volumes.iter().flatten() {
        add_volume_references(volume, &mut references);
    }
    for secret in spec(pod).image_pull_secrets.iter().flatten() {
        references.insert(ObjectRef::Secret(secret.name.clone()));
    }
    references
}

fn add_env_references(
    env_from: &Option<Vec<EnvFromSource>>,
    env: &Option<Vec<EnvVar>>,
    references: &mut BTreeSet<ObjectRef>,
) {
    for source in env_from.iter().flatten() {
        if let Some(config_map) = &source.config_map_ref {
            references.insert(ObjectRef::ConfigMap(config_map.name.clone()));
        }
        if let Some(secret) = &source.secret_ref {
            references.insert(ObjectRef::Secret(secret.name.clone()));
        }
    }

    for source in env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()) {
        if let Some(config_map) = &source.config_map_key_ref {
            references.insert(ObjectRef::ConfigMap(config_map.name.clone()));
        }
        if let Some(secret) = &source.secret_key_ref {
            references.insert(ObjectRef::Secret(secret.name.clone()));
        }
    }
}

fn add_volume_references(volume: &Volume, references: &mut BTreeSet<ObjectRef>) {
    if let Some(config_map) = &volume.config_map {
        references.insert(ObjectRef::ConfigMap(config_map.name.clone()));
    }
    if let Some(secret) = &volume.secret
        && let Some(name) = &secret.secret_name
    {
        references.insert(ObjectRef::Secret(name.clone()));
    }

    let Some(projected) = &volume.projected else { return };
    for source in projected.sources.iter().flatten() {
        if let Some(config_map) = &source.config_map {
            references.insert(ObjectRef::ConfigMap(config_map.name.clone()));
        }
        if let Some(secret) = &source.secret {
            references.insert(ObjectRef::Secret(secret.name.clone()));
        }
    }
}
