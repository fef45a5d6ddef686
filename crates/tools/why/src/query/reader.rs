//! Reads the objects that an explanation needs, with the user's permissions. Unreadable ones are reported and left out.

use std::sync::Arc;

use api_client::api::Object;
use api_client::path::escape;
use api_client::{Api, selector};
use api_machinery::clock::Clock;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::ListParams;
use kube::core::NamespaceResourceScope;
use kube::core::discovery::v2::{APIGroupDiscovery, APIResourceDiscovery, APIVersionDiscovery};
use pod_rules::status;
use serde_json::Value;

use crate::pods::resource_claims::may_need_devices;
use crate::snapshot::edits;
use crate::snapshot::evidence::Evidence;
use crate::snapshot::requests::{Error, read};
use crate::snapshot::unseen::Unseen;
use crate::snapshot::{ClusterSnapshot, DraView, NetworkView};
use crate::text::Text;

/// The URL path of a resource, with `{}` in place of the namespace segment.
#[derive(Clone)]
pub struct ResourcePath {
    path: String,
    /// The kind of its objects.
    pub kind: String,
    /// Whether they are in namespaces.
    pub is_namespaced: bool,
}

impl ResourcePath {
    fn new(
        group: &APIGroupDiscovery,
        version: &APIVersionDiscovery,
        resource: &APIResourceDiscovery,
    ) -> ResourcePath {
        let root = match group_name(group) {
            "" => "/api".to_owned(),
            name => format!("/apis/{name}"),
        };
        let version = version.version.as_deref().unwrap_or_default();
        let plural = resource.resource.as_deref().unwrap_or_default();

        ResourcePath {
            path: format!("{root}/{version}/{{}}{plural}"),
            kind: resource.response_kind.as_ref().and_then(|kind| kind.kind.clone()).unwrap_or_default(),
            is_namespaced: resource.scope.as_deref() == Some("Namespaced"),
        }
    }

    /// PersistentVolumeClaims, which every server has.
    pub fn of_pvcs() -> ResourcePath {
        ResourcePath {
            path: "/api/v1/{}persistentvolumeclaims".to_owned(),
            kind: "PersistentVolumeClaim".to_owned(),
            is_namespaced: true,
        }
    }

    /// The path of a collection. `namespace` is ignored for cluster-scoped kinds.
    pub fn collection(&self, namespace: &str) -> String {
        if self.is_namespaced {
            self.path.replace("{}", &format!("namespaces/{}/", escape(namespace)))
        } else {
            self.path.replace("{}", "")
        }
    }

    /// The path of a collection in one namespace or all.
    pub(crate) fn collection_in(&self, namespace: Option<&str>) -> String {
        namespace.map_or_else(|| self.path.replace("{}", ""), |namespace| self.collection(namespace))
    }

    /// The path of an object.
    pub fn object(&self, namespace: &str, name: &str) -> String {
        format!("{}/{}", self.collection(namespace), escape(name))
    }
}

/// The API server's report of its health checks, which has the status 500 if one fails.
pub async fn read_health(client: &Client) -> Result<String, Error> {
    let request = http::Request::get("/healthz?verbose").body(kube::client::Body::empty());
    let response = client.send(request.map_err(kube::Error::HttpError)?).await?;
    Ok(String::from_utf8_lossy(&response.into_body().collect_bytes().await?).into_owned())
}

/// The items of a list, each with its API version and kind.
pub async fn read_items(client: &Client, path: &str) -> Result<Vec<Value>, Error> {
    let list = read(client, path).await?;
    let kind = list.str_field("kind");
    let kind = kind.strip_suffix("List").unwrap_or(kind).to_owned();
    let api_version = list.str_field("apiVersion").to_owned();
    Ok(into_items(list, &api_version, &kind))
}

/// The items of a list, with this API version and kind and without their managed fields.
pub fn into_items(mut list: Value, api_version: &str, kind: &str) -> Vec<Value> {
    let Some(Value::Array(mut items)) = list.get_mut("items").map(Value::take) else { return Vec::new() };
    for item in items.iter_mut().filter(|item| item.is_object()) {
        item["apiVersion"] = api_version.into();
        item["kind"] = kind.into();
        edits::shorten(item);
    }
    items
}

/// A resource whose path is known without discovery.
#[derive(Clone, Copy)]
pub struct BuiltInResource {
    /// Such as `apis/apps/v1`.
    pub prefix: &'static str,
    pub plural: &'static str,
}

impl BuiltInResource {
    pub fn group(self) -> &'static str {
        self.prefix.strip_prefix("apis/").and_then(|rest| rest.split('/').next()).unwrap_or_default()
    }
}

/// Lists a resource in one namespace or all.
pub async fn read_collection(
    client: &Client,
    resource: BuiltInResource,
    namespace: Option<&str>,
) -> Result<Vec<Value>, Error> {
    let scope = namespace.map(|namespace| format!("namespaces/{}/", escape(namespace))).unwrap_or_default();
    read_items(client, &format!("/{}/{scope}{}", resource.prefix, resource.plural)).await
}

/// Like [`read_collection`], for several resources. Failures are recorded in `unseen`.
pub async fn read_collections(
    client: &Client,
    resources: &[BuiltInResource],
    namespace: Option<&str>,
    unseen: &mut Vec<Unseen>,
) -> Vec<Value> {
    let mut objects = Vec::new();
    for resource in resources {
        match read_collection(client, *resource, namespace).await {
            Ok(items) => objects.extend(items),
            Err(error) => unseen.push(Unseen::failed(resource.plural, &error)),
        }
    }
    objects
}

/// The resources of [`ClusterSnapshot::workloads`].
pub const WORKLOADS: [BuiltInResource; 3] = [
    BuiltInResource { prefix: "apis/apps/v1", plural: "deployments" },
    BuiltInResource { prefix: "apis/apps/v1", plural: "statefulsets" },
    BuiltInResource { prefix: "apis/apps/v1", plural: "daemonsets" },
];

/// All API groups, with the core group first.
pub async fn list_groups(client: &Client) -> Result<Vec<APIGroupDiscovery>, Error> {
    let mut groups = client.list_core_api_versions_aggregated().await?.items;
    groups.append(&mut client.list_api_groups_aggregated().await?.items);
    Ok(groups)
}

fn group_name(group: &APIGroupDiscovery) -> &str {
    group.metadata.as_ref().and_then(|metadata| metadata.name.as_deref()).unwrap_or_default()
}

/// Whether a name in lower case is the resource's plural, singular, short name or kind.
fn has_name(resource: &APIResourceDiscovery, name: &str) -> bool {
    let kind = resource.response_kind.as_ref().and_then(|kind| kind.kind.as_deref());
    resource.resource.as_deref() == Some(name)
        || resource.singular_resource.as_deref() == Some(name)
        || resource.short_names.iter().any(|short| short == name)
        || kind.is_some_and(|kind| kind.to_lowercase() == name)
}

/// Finds a resource by any of its names. As in kubectl, the first matching group wins.
pub async fn discover(client: &Client, wanted: &str) -> Result<ResourcePath, Error> {
    find_resource(&list_groups(client).await?, wanted)
}

pub fn find_resource(groups: &[APIGroupDiscovery], wanted: &str) -> Result<ResourcePath, Error> {
    let wanted = wanted.to_lowercase();
    let (name, wanted_group) = match wanted.split_once('.') {
        Some((name, group)) => (name, Some(group)),
        None => (wanted.as_str(), None),
    };

    for group in groups {
        if wanted_group.is_some_and(|wanted| wanted != group_name(group)) {
            continue;
        }
        for version in &group.versions {
            if let Some(resource) = version.resources.iter().find(|resource| has_name(resource, name)) {
                return Ok(ResourcePath::new(group, version, resource));
            }
        }
    }
    Err(Error::NoSuchKind(wanted))
}

/// A resource whose objects are stored, in its preferred version.
pub struct ListableResource {
    pub path: ResourcePath,
    pub group: String,
    pub api_version: String,
    pub plural: String,
    /// In how many versions it is served.
    pub version_count: usize,
}

/// The resources that can be listed and created. That leaves out computed ones, such as metrics.
pub async fn discover_listable(client: &Client) -> Result<Vec<ListableResource>, Error> {
    let mut found: Vec<ListableResource> = Vec::new();
    for group in &list_groups(client).await? {
        let first_of_group = found.len();
        for version in &group.versions {
            for resource in &version.resources {
                let plural = resource.resource.as_deref().unwrap_or_default();
                let supports = |wanted: &str| resource.verbs.iter().any(|verb| verb == wanted);
                if let Some(known) = found[first_of_group..].iter_mut().find(|known| known.plural == plural) {
                    known.version_count += 1;
                } else if supports("list") && supports("create") {
                    let api_version =
                        format!("{}/{}", group_name(group), version.version.as_deref().unwrap_or_default());
                    found.push(ListableResource {
                        path: ResourcePath::new(group, version, resource),
                        group: group_name(group).to_owned(),
                        api_version: api_version.trim_start_matches('/').to_owned(),
                        plural: plural.to_owned(),
                        version_count: 1,
                    });
                }
            }
        }
    }
    Ok(found)
}

/// The paths of those that are namespaced.
pub async fn discover_namespaced(client: &Client) -> Result<Vec<ResourcePath>, Error> {
    let paths = discover_listable(client).await?.into_iter().map(|resource| resource.path);
    Ok(paths.filter(|path| path.is_namespaced).collect())
}

/// Lists objects. On failure, returns none and records the error in `unseen`.
async fn list<K: Object>(api: Api<K>, what: impl Into<Text>, unseen: &mut Vec<Unseen>) -> Vec<K> {
    list_selected(api, &ListParams::default(), what.into(), unseen).await
}

async fn list_selected<K: Object>(
    api: Api<K>,
    selection: &ListParams,
    what: Text,
    unseen: &mut Vec<Unseen>,
) -> Vec<K> {
    match api.list(selection).await {
        Ok(list) => {
            // The console hands over only a part of a long list.
            if let Some(omitted @ 1..) = list.metadata.remaining_item_count {
                unseen.push(Unseen::because(what, text!("{} of them were left out", omitted)));
            }
            list.items
        }
        Err(error) => {
            unseen.push(Unseen::failed(what, &error.into()));
            Vec::new()
        }
    }
}

fn into_arcs<K>(all: Vec<K>) -> Vec<Arc<K>> {
    all.into_iter().map(Arc::new).collect()
}

/// Everything but the workloads and the network.
pub async fn read_snapshot(
    client: &Client,
    namespace: Option<&str>,
    evidence: Arc<Evidence>,
) -> ClusterSnapshot {
    fn scoped_api<K: Object + kube::Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(
        client: &Client,
        namespace: Option<&str>,
    ) -> Api<K> {
        match namespace {
            Some(namespace) => Api::namespaced(client.clone(), namespace),
            None => Api::all(client.clone()),
        }
    }

    let mut unseen = Vec::new();
    let mut snapshot = ClusterSnapshot {
        pods: into_arcs(list(scoped_api(client, namespace), "pods", &mut unseen).await),
        replica_sets: list(scoped_api(client, namespace), "replicasets", &mut unseen).await,
        jobs: list(scoped_api(client, namespace), "jobs", &mut unseen).await,
        services: list(scoped_api(client, namespace), "services", &mut unseen).await,
        slices: list(scoped_api(client, namespace), "endpointslices", &mut unseen).await,
        claims: into_arcs(list(scoped_api(client, namespace), "persistentvolumeclaims", &mut unseen).await),
        events: list(scoped_api(client, namespace), "events", &mut unseen).await.into(),
        classes: into_arcs(list(Api::all(client.clone()), "storageclasses", &mut unseen).await),
        nodes: into_arcs(list(Api::all(client.clone()), "nodes", &mut unseen).await),
        unseen,
        evidence,
        now: Clock::system().now(),
        ..ClusterSnapshot::default()
    };

    if snapshot.needs_volumes() {
        snapshot.volumes =
            into_arcs(list(Api::all(client.clone()), "persistentvolumes", &mut snapshot.unseen).await);
    }
    read_scheduling_inputs(client, namespace, &mut snapshot).await;
    snapshot
}

/// What explains the objects that have no namespace.
pub async fn read_cluster_scoped(client: &Client, evidence: Arc<Evidence>) -> ClusterSnapshot {
    let mut unseen = Vec::new();
    let about_them = selector::list_params(&selector::equal("involvedObject.namespace", ""));
    ClusterSnapshot {
        events: list_selected(Api::all(client.clone()), &about_them, "events".into(), &mut unseen)
            .await
            .into(),
        classes: into_arcs(list(Api::all(client.clone()), "storageclasses", &mut unseen).await),
        nodes: into_arcs(list(Api::all(client.clone()), "nodes", &mut unseen).await),
        unseen,
        evidence,
        now: Clock::system().now(),
        ..ClusterSnapshot::default()
    }
}

/// Objects of all namespaces or, failing that, of one.
async fn list_widest<K>(client: &Client, namespace: &str, unseen: &mut Vec<Unseen>) -> Vec<K>
where
    K: Object + kube::Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    let plural = text!("{}", K::plural(&()).as_ref());
    let before = unseen.len();
    let all = list(Api::all(client.clone()), text!("{} of other namespaces", plural), unseen).await;
    if unseen.len() == before {
        return all;
    }
    list(Api::namespaced(client.clone(), namespace), plural, unseen).await
}

/// NetworkPolicies and, if there are any, what they refer to.
pub async fn read_network(client: &Client, namespace: &str, unseen: &mut Vec<Unseen>) -> NetworkView {
    let policies = list_widest(client, namespace, unseen).await;
    if policies.is_empty() {
        return NetworkView::default();
    }

    NetworkView {
        policies,
        pods: list_widest(client, namespace, unseen).await,
        services: list_widest(client, namespace, unseen).await,
        slices: list_widest(client, namespace, unseen).await,
        namespaces: list(Api::all(client.clone()), "namespaces", unseen).await,
    }
}

async fn read_dra(client: &Client, namespace: Option<&str>, unseen: &mut Vec<Unseen>) -> DraView {
    let before = unseen.len();
    let claims = match namespace {
        Some(namespace) => list_widest(client, namespace, unseen).await,
        None => list(Api::all(client.clone()), "resourceclaims", unseen).await,
    };

    DraView {
        claims: into_arcs(claims),
        classes: into_arcs(list(Api::all(client.clone()), "deviceclasses", unseen).await),
        slices: into_arcs(list(Api::all(client.clone()), "resourceslices", unseen).await),
        is_partial: unseen.len() > before,
        // Older API servers do not have them.
        taint_rules: into_arcs(list(Api::all(client.clone()), "devicetaintrules", unseen).await),
    }
}

/// Adds the objects that scheduling depends on, if any pod is unscheduled.
async fn read_scheduling_inputs(client: &Client, namespace: Option<&str>, snapshot: &mut ClusterSnapshot) {
    if !snapshot.has_waiting_pods() {
        return;
    }

    let unseen = &mut snapshot.unseen;
    if snapshot.pods.iter().any(|pod| status::node_name(pod).is_empty() && may_need_devices(pod)) {
        snapshot.dra = read_dra(client, namespace, unseen).await;
    }

    snapshot.namespaces = into_arcs(list(Api::all(client.clone()), "namespaces", unseen).await);
    if let Some(namespace) = namespace {
        let everywhere = list::<Pod>(Api::all(client.clone()), "pods of other namespaces", unseen).await;
        let others =
            everywhere.into_iter().filter(|pod| pod.metadata.namespace.as_deref() != Some(namespace));
        snapshot.others = others.map(Arc::new).collect();
    }
}
