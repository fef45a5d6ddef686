//! A typed client of a test's cluster. It waits with watches, so it misses no change and costs no CPU time meanwhile.
//!
//! Each call has a connection of its own, and each wait outlasts restarts of the server. One timeout serves all, since it only
//! detects a hang.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::api::Decode;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, ServiceAccount};
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams, WatchEvent,
    WatchParams,
};
use kube::core::Selector;
use serde_json::{Value, json};

use crate::harness::machine::Cluster;
use crate::harness::readiness::is_ready;

const TIMEOUT: Duration = Duration::from_secs(180);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// A built-in kind.
pub trait Kind: kube::Resource<DynamicType = (), Scope: Scope> + Decode + Debug {}
impl<K: kube::Resource<DynamicType = (), Scope: Scope> + Decode + Debug> Kind for K {}

pub trait Scope {
    const IS_NAMESPACED: bool;
}

impl Scope for k8s_openapi::NamespaceResourceScope {
    const IS_NAMESPACED: bool = true;
}

impl Scope for k8s_openapi::ClusterResourceScope {
    const IS_NAMESPACED: bool = false;
}

/// Objects by name.
type Objects = BTreeMap<String, Value>;

/// Where the objects of one kind are. The code below is compiled once, on untyped objects.
struct Collection {
    resource: ApiResource,
    namespace: Option<String>,
}

impl Collection {
    fn api(&self, client: kube::Client) -> kube::Api<DynamicObject> {
        match &self.namespace {
            Some(namespace) => kube::Api::namespaced_with(client, namespace, &self.resource),
            None => kube::Api::all_with(client, &self.resource),
        }
    }
}

/// The administrator's client, for one namespace.
pub struct Api<'a> {
    cluster: &'a Cluster,
    namespace: &'a str,
}

fn decode<K: Kind>(object: &Value) -> K {
    K::decode(&object.to_string()).expect("an object of its kind")
}

impl<'a> Api<'a> {
    pub fn new(cluster: &'a Cluster, namespace: &'a str) -> Api<'a> {
        Api { cluster, namespace }
    }

    /// Applies YAML documents in their order, and returns when each object [is ready](is_ready).
    pub fn create(&self, manifests: &str) {
        for (collection, name) in self.apply_documents(manifests) {
            self.wait_for_ready(&collection, &name);
        }
    }

    /// The same without waiting, for objects that are not meant to become ready.
    pub fn apply(&self, manifests: &str) {
        self.apply_documents(manifests);
    }

    pub fn get<K: Kind>(&self, name: &str) -> K {
        self.find(name).unwrap_or_else(|| panic!("there is no {} {name}", K::kind(&())))
    }

    pub fn find<K: Kind>(&self, name: &str) -> Option<K> {
        let collection = self.collection::<K>();
        let found = self.send(name, async |client| Ok(collection.api(client).get_opt(name).await?));
        found.map(|object| decode(&json!(object)))
    }

    /// Sends a merge patch.
    pub fn patch<K: Kind>(&self, name: &str, patch: &Value) {
        let collection = self.collection::<K>();
        let patch = Patch::Merge(patch);
        self.send(name, async |client| {
            Ok(collection.api(client).patch(name, &PatchParams::default(), &patch).await?)
        });
    }

    /// Deletes an object and its dependents, and returns when the object is gone.
    pub fn delete<K: Kind>(&self, name: &str) {
        self.start_deleting::<K>(name);
        self.wait_until_deleted::<K>(name);
    }

    pub fn start_deleting<K: Kind>(&self, name: &str) {
        let collection = self.collection::<K>();
        self.send(name, async |client| {
            Ok(collection.api(client).delete(name, &DeleteParams::background()).await?)
        });
    }

    /// A pod's log, without its last line break. `query` has the parameters of the request, such as `previous=true`.
    pub fn logs(&self, pod: &str, query: &str) -> String {
        let path = format!("/api/v1/namespaces/{}/pods/{pod}/log?{query}", self.namespace);
        let log = self.send(&path, async |client| {
            Ok(client.request_text(http::Request::get(&path).body(Vec::new())?).await?)
        });
        log.trim_end().to_owned()
    }

    /// Waits until the object exists and satisfies `wanted`.
    pub fn wait<K: Kind>(&self, name: &str, what: &str, wanted: impl Fn(&K) -> bool + Sync) -> K {
        let is_done = |objects: &Objects| objects.get(name).is_some_and(|object| wanted(&decode(object)));
        decode(&self.watch(&self.collection::<K>(), Filter::Name(name), what, &is_done)[name])
    }

    /// Waits until the objects with these labels, or all without any, satisfy `wanted`.
    pub fn wait_for_all<K: Kind>(
        &self,
        labels: &[(&str, &str)],
        what: &str,
        wanted: impl Fn(&[K]) -> bool + Sync,
    ) -> Vec<K> {
        let decode_all = |objects: &Objects| Vec::from_iter(objects.values().map(decode::<K>));
        let is_done = |objects: &Objects| wanted(&decode_all(objects));
        decode_all(&self.watch(&self.collection::<K>(), Filter::Labels(labels), what, &is_done))
    }

    pub fn wait_until_created<K: Kind>(&self, name: &str) {
        self.watch(&self.collection::<K>(), Filter::Name(name), "created", &|objects| !objects.is_empty());
    }

    pub fn wait_until_deleted<K: Kind>(&self, name: &str) {
        self.watch(&self.collection::<K>(), Filter::Name(name), "deleted", &Objects::is_empty);
    }

    /// Waits until the object exists and [is ready](is_ready).
    pub fn wait_until_ready<K: Kind>(&self, name: &str) {
        self.wait_for_ready(&self.collection::<K>(), name);
    }

    /// Waits until there are objects of this kind, and all are ready.
    pub fn wait_until_all_ready<K: Kind>(&self) {
        let is_done = |objects: &Objects| !objects.is_empty() && objects.values().all(is_ready);
        self.watch(&self.collection::<K>(), Filter::Labels(&[]), "ready", &is_done);
    }

    /// Waits until the first container of a pod has a status that satisfies `wanted`.
    pub fn wait_for_container(
        &self,
        pod: &str,
        what: &str,
        wanted: impl Fn(&ContainerStatus) -> bool + Sync,
    ) -> ContainerStatus {
        let first_status = |pod: &Pod| pod.status.as_ref()?.container_statuses.as_ref()?.first().cloned();
        let pod = self.wait::<Pod>(pod, what, |pod| first_status(pod).is_some_and(|status| wanted(&status)));
        first_status(&pod).expect("it was just there")
    }

    /// Whether `/readyz` succeeds now.
    pub fn is_server_ready(&self) -> bool {
        let request = async || {
            Ok(self.connect()?.request_text(http::Request::get("/readyz").body(Vec::new())?).await?)
        };
        self.run(request).is_ok()
    }

    fn collection<K: Kind>(&self) -> Collection {
        let namespace = K::Scope::IS_NAMESPACED.then(|| self.namespace.to_owned());
        Collection { resource: ApiResource::erase::<K>(&()), namespace }
    }

    fn wait_for_ready(&self, collection: &Collection, name: &str) {
        self.watch(collection, Filter::Name(name), "ready", &|objects| objects.values().any(is_ready));

        // Until then, the namespace's pods are refused.
        if collection.resource.kind == "Namespace" {
            Api::new(self.cluster, name).wait_until_created::<ServiceAccount>("default");
        }
    }

    fn apply_documents(&self, manifests: &str) -> Vec<(Collection, String)> {
        let mut applied = Vec::new();
        for document in manifests.split("\n---\n") {
            let object: Value = api_machinery::decode::yaml::from_str(document).expect(document);
            let name = object["metadata"]["name"].as_str().expect("a name");
            let collection = self.send(name, async |client| self.apply_object(client, name, &object).await);

            // The documents after these may need them.
            if matches!(
                collection.resource.kind.as_str(),
                "Namespace" | "CustomResourceDefinition" | "ResourceQuota"
            ) {
                self.wait_for_ready(&collection, name);
            }
            applied.push((collection, name.to_owned()));
        }
        applied
    }

    async fn apply_object(&self, client: kube::Client, name: &str, object: &Value) -> Result<Collection> {
        let types: kube::api::TypeMeta = serde_json::from_value(object.clone())?;
        let (resource, capabilities) =
            kube::discovery::pinned_kind(&client, &GroupVersionKind::try_from(types)?).await?;

        let namespace = object["metadata"]["namespace"].as_str().unwrap_or(self.namespace);
        let is_namespaced = capabilities.scope == kube::discovery::Scope::Namespaced;
        let collection = Collection { resource, namespace: is_namespaced.then(|| namespace.to_owned()) };

        let parameters = PatchParams::apply("e2e").force().validation_strict();
        collection.api(client).patch(name, &parameters, &Patch::Apply(object)).await?;
        Ok(collection)
    }

    fn watch(
        &self,
        collection: &Collection,
        filter: Filter<'_>,
        what: &str,
        is_done: &(dyn Fn(&Objects) -> bool + Sync),
    ) -> Objects {
        let mut objects = Objects::new();
        let mut last_error = None;
        let outcome = self.run(async || {
            loop {
                match self.follow(collection, filter, &mut objects, is_done).await {
                    Ok(()) => return Ok(()),
                    Err(error) => last_error = Some(error),
                }
                tokio::time::sleep(RECONNECT_INTERVAL).await;
            }
        });

        if let Err(error) = outcome {
            let statuses: BTreeMap<_, _> =
                objects.iter().map(|(name, object)| (name, &object["status"])).collect();
            let kind = &collection.resource.kind;
            panic!(
                "{kind} {filter:?} is not {what}: {error}\n{}\n{last_error:?}\n{}",
                json!(statuses),
                self.cluster.diagnosis()
            );
        }
        objects
    }

    /// Keeps `objects` current until they are as wanted, or the connection ends.
    async fn follow(
        &self,
        collection: &Collection,
        filter: Filter<'_>,
        objects: &mut Objects,
        is_done: &(dyn Fn(&Objects) -> bool + Sync),
    ) -> Result<()> {
        let api = collection.api(self.connect()?);
        let ListParams { field_selector, label_selector, .. } = filter.parameters();
        let entry = |mut object: DynamicObject| {
            // The items of a list do not say their kind.
            let (api_version, kind) =
                (collection.resource.api_version.clone(), collection.resource.kind.clone());
            object.types = Some(kube::api::TypeMeta { api_version, kind });
            (object.metadata.name.clone().unwrap_or_default(), json!(object))
        };

        let list = api.list(&filter.parameters()).await?;
        *objects = list.items.into_iter().map(entry).collect();
        if is_done(objects) {
            return Ok(());
        }

        let parameters = WatchParams { field_selector, label_selector, ..WatchParams::default() };
        let mut events =
            api.watch(&parameters, &list.metadata.resource_version.unwrap_or_default()).await?.boxed();
        while !is_done(objects) {
            match events.next().await.context("the watch has ended")?? {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => objects.extend([entry(object)]),
                WatchEvent::Deleted(object) => drop(objects.remove(&entry(object).0)),
                WatchEvent::Bookmark(_) => {}
                WatchEvent::Error(status) => bail!("the watch has failed: {status:?}"),
            }
        }
        Ok(())
    }

    /// Sends requests that must succeed. None is repeated.
    fn send<T: Send>(&self, what: &str, request: impl AsyncFnOnce(kube::Client) -> Result<T> + Send) -> T {
        let outcome = self.run(async move || request(self.connect()?).await);
        outcome.unwrap_or_else(|error| panic!("{what}: {error:#}\n{}", self.cluster.diagnosis()))
    }

    fn connect(&self) -> Result<kube::Client> {
        // The data directory may be a mount that only the machine has.
        let kubeconfig =
            format!("/proc/{}/root{}", self.cluster.holder(), self.cluster.kubeconfig().display());
        Ok(api_client::connect::from_kubeconfig(kubeconfig.as_ref())?)
    }

    /// Runs `work` in the machine's network namespace.
    fn run<T: Send>(&self, work: impl AsyncFnOnce() -> Result<T> + Send) -> Result<T> {
        let network = offload::fs::File::open(format!("/proc/{}/ns/net", self.cluster.holder()))?;
        host::network::links::in_namespace(&network, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                tokio::time::timeout(TIMEOUT, work())
                    .await
                    .with_context(|| format!("{TIMEOUT:?} have passed"))?
            })
        })?
    }
}

#[derive(Clone, Copy, Debug)]
enum Filter<'a> {
    Name(&'a str),
    Labels(&'a [(&'a str, &'a str)]),
}

impl Filter<'_> {
    fn parameters(self) -> ListParams {
        match self {
            Filter::Name(name) => {
                ListParams { field_selector: Some(format!("metadata.name={name}")), ..ListParams::default() }
            }
            Filter::Labels(labels) => ListParams::default().labels_from(&Selector::from_iter(
                labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
            )),
        }
    }
}
