//! Reads the objects that an explanation needs, with the user's permissions. Unreadable ones are reported and left out.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::names;
use component::Api;
use component::api::Object;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::ListParams;
use kube::core::NamespaceResourceScope;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use pod_rules::{resource_claims, status};
use serde_json::Value;

use crate::explanation::Explanation;
use crate::rules::explain;
use crate::snapshot::{ClusterSnapshot, DraView, NetworkView};

/// A failure to explain an object.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An API request failed.
    #[error("{}", api_message(.0))]
    Api(#[from] kube::Error),
    /// The resource type is unknown.
    #[error("the server doesn't have a resource type {0:?}")]
    NoSuchKind(String),
    /// The object name is invalid.
    #[error("invalid object name {0:?}: {1}")]
    Name(String, String),
    /// The argument is not of the form `KIND/NAME`.
    #[error("{0:?} is not of the form KIND/NAME")]
    Malformed(String),
}

fn api_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

/// The object to explain, as the user named it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectQuery {
    /// Kind, plural, singular or short name, optionally with a group: `deployments.apps`.
    pub kind: String,
    /// The object's name.
    pub name: String,
}

impl ObjectQuery {
    /// Parses `KIND/NAME`.
    ///
    /// # Errors
    /// The text has another form.
    pub fn parse(text: &str) -> Result<ObjectQuery, Error> {
        match text.split_once('/') {
            Some((kind, name)) if !kind.is_empty() && !name.is_empty() && !name.contains('/') => {
                Ok(ObjectQuery { kind: kind.to_owned(), name: name.to_owned() })
            }
            _ => Err(Error::Malformed(text.to_owned())),
        }
    }
}

/// The URL path of a resource, with `{}` in place of the namespace segment.
struct ResourcePath {
    path: String,
    is_namespaced: bool,
}

/// Explains one object. `namespace` is ignored for cluster-scoped kinds.
///
/// # Errors
/// The kind or object does not exist, or the user may not read it.
pub async fn ask(client: &Client, namespace: &str, query: &ObjectQuery) -> Result<Explanation, Error> {
    if let Some(wrong) = names::is_path_segment(&query.name).into_iter().next() {
        return Err(Error::Name(query.name.clone(), wrong));
    }
    let place = discover(client, &query.kind).await?;
    let path = match place.is_namespaced {
        true => place.path.replace("{}", &format!("namespaces/{namespace}/")),
        false => place.path.replace("{}", ""),
    };
    let name = utf8_percent_encode(&query.name, NON_ALPHANUMERIC);
    let object = read(client, &format!("{path}/{name}")).await?;
    let about = match object["kind"].as_str() {
        // A Namespace is explained by the objects and events in it.
        Some("Namespace") => query.name.as_str(),
        // Events of cluster-scoped objects are in the default namespace.
        _ if !place.is_namespaced => "default",
        _ => namespace,
    };
    let mut snapshot = read_snapshot(client, Some(about)).await;
    read_scheduling_inputs(client, Some(about), &mut snapshot).await;
    if object["apiVersion"] == "v1" && matches!(object["kind"].as_str(), Some("Pod" | "Service")) {
        snapshot.network = read_network(client, about, &mut snapshot.unseen).await;
    }
    Ok(explain(&snapshot, &object))
}

/// Explains the workloads, unowned pods, PVCs and Services that have a problem, each with its namespace. All namespaces
/// take as many requests as one.
///
/// # Errors
/// A list request failed.
pub async fn troubled(client: &Client, namespace: Option<&str>) -> Result<Vec<(String, Explanation)>, Error> {
    let place = namespace.map(|namespace| format!("namespaces/{namespace}/")).unwrap_or_default();
    let mut objects = BTreeMap::<String, Vec<Value>>::new();
    for (group, plural) in [
        ("apis/apps/v1", "deployments"),
        ("apis/apps/v1", "statefulsets"),
        ("apis/apps/v1", "daemonsets"),
        ("apis/apps/v1", "replicasets"),
        ("apis/batch/v1", "cronjobs"),
        ("apis/batch/v1", "jobs"),
        ("api/v1", "pods"),
        ("api/v1", "persistentvolumeclaims"),
        ("api/v1", "services"),
    ] {
        let mut list = read(client, &format!("/{group}/{place}{plural}")).await?;
        let (version, kind) = (list["apiVersion"].take(), list["kind"].as_str().unwrap_or_default());
        let kind = kind.strip_suffix("List").unwrap_or(kind).to_owned();
        let Value::Array(items) = list["items"].take() else { continue };
        for mut object in items {
            // Its owner's explanation covers it.
            if object.pointer("/metadata/ownerReferences/0").is_some() {
                continue;
            }
            object["apiVersion"] = version.clone();
            object["kind"] = kind.clone().into();
            let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default().to_owned();
            objects.entry(namespace).or_default().push(object);
        }
    }
    if objects.is_empty() {
        return Ok(Vec::new());
    }
    let mut whole = read_snapshot(client, namespace).await;
    read_scheduling_inputs(client, namespace, &mut whole).await;
    let mut snapshots = whole.split_by_namespace();
    let mut found = Vec::new();
    for (namespace, objects) in objects {
        let snapshot = snapshots.remove(&namespace).unwrap_or_else(|| whole.cluster_scoped());
        let explained = objects.iter().map(|object| explain(&snapshot, object));
        let troubled = explained.filter(|explanation| !explanation.causes.is_empty());
        found.extend(troubled.map(|explanation| (namespace.clone(), explanation)));
    }
    Ok(found)
}

async fn read(client: &Client, path: &str) -> Result<Value, Error> {
    let request = http::Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
    let text = client.request_text(request).await?;
    Ok(api_machinery::encode::parse_nested(text.as_bytes()).map_err(kube::Error::SerdeError)?)
}

/// Finds a resource by any of its names. As in kubectl, the first matching group wins.
async fn discover(client: &Client, wanted: &str) -> Result<ResourcePath, Error> {
    let wanted = wanted.to_lowercase();
    let (name, group) =
        wanted.split_once('.').map_or((wanted.as_str(), None), |(name, group)| (name, Some(group)));
    let (core, others) =
        (client.list_core_api_versions_aggregated().await?, client.list_api_groups_aggregated().await?);
    for known in core.items.iter().chain(&others.items) {
        let known_group =
            known.metadata.as_ref().and_then(|metadata| metadata.name.as_deref()).unwrap_or_default();
        if group.is_some_and(|group| group != known_group) {
            continue;
        }
        for version in &known.versions {
            let version_name = version.version.as_deref().unwrap_or_default();
            let found = version.resources.iter().find(|resource| {
                let kind = resource.response_kind.as_ref().and_then(|kind| kind.kind.as_deref());
                let names = [resource.resource.as_deref(), resource.singular_resource.as_deref()];
                names
                    .into_iter()
                    .flatten()
                    .chain(resource.short_names.iter().map(String::as_str))
                    .any(|known| known == name)
                    || kind.is_some_and(|kind| kind.to_lowercase() == name)
            });
            let Some(found) = found else { continue };
            let plural = found.resource.as_deref().unwrap_or_default();
            let root =
                if known_group.is_empty() { "/api".to_owned() } else { format!("/apis/{known_group}") };
            return Ok(ResourcePath {
                path: format!("{root}/{version_name}/{{}}{plural}"),
                is_namespaced: found.scope.as_deref() == Some("Namespaced"),
            });
        }
    }
    Err(Error::NoSuchKind(wanted))
}

/// Lists objects. On failure, returns none and records the error in `unseen`.
async fn list<K: Object>(api: Api<K>, what: &str, unseen: &mut Vec<String>) -> Vec<K> {
    match api.list(&ListParams::default()).await {
        Ok(list) => list.items,
        Err(error) => {
            unseen.push(format!("{what} ({})", api_message(&error)));
            Vec::new()
        }
    }
}

fn shared<K>(all: Vec<K>) -> Vec<Arc<K>> {
    all.into_iter().map(Arc::new).collect()
}

async fn read_snapshot(client: &Client, namespace: Option<&str>) -> ClusterSnapshot {
    fn inside<K: Object + kube::Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(
        client: &Client,
        namespace: Option<&str>,
    ) -> Api<K> {
        match namespace {
            Some(namespace) => Api::namespaced(client.clone(), namespace),
            None => Api::all(client.clone()),
        }
    }
    let mut unseen = Vec::new();
    ClusterSnapshot {
        pods: shared(list(inside(client, namespace), "pods", &mut unseen).await),
        replica_sets: list(inside(client, namespace), "replicasets", &mut unseen).await,
        jobs: list(inside(client, namespace), "jobs", &mut unseen).await,
        services: list(inside(client, namespace), "services", &mut unseen).await,
        slices: list(inside(client, namespace), "endpointslices", &mut unseen).await,
        claims: shared(list(inside(client, namespace), "persistentvolumeclaims", &mut unseen).await),
        events: list(inside(client, namespace), "events", &mut unseen).await,
        classes: shared(list(Api::all(client.clone()), "storageclasses", &mut unseen).await),
        nodes: shared(list(Api::all(client.clone()), "nodes", &mut unseen).await),
        unseen,
        ..ClusterSnapshot::default()
    }
}

/// Objects of all namespaces or, failing that, of one.
async fn list_widest<K>(client: &Client, namespace: &str, unseen: &mut Vec<String>) -> Vec<K>
where
    K: Object + kube::Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    let (plural, before) = (K::plural(&()), unseen.len());
    let all = list(Api::all(client.clone()), &format!("{plural} of other namespaces"), unseen).await;
    if unseen.len() == before {
        return all;
    }
    list(Api::namespaced(client.clone(), namespace), &plural, unseen).await
}

/// NetworkPolicies and, if there are any, what they refer to.
async fn read_network(client: &Client, namespace: &str, unseen: &mut Vec<String>) -> NetworkView {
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

async fn read_dra(client: &Client, namespace: Option<&str>, unseen: &mut Vec<String>) -> DraView {
    let before = unseen.len();
    let claims = match namespace {
        Some(namespace) => list_widest(client, namespace, unseen).await,
        None => list(Api::all(client.clone()), "resourceclaims", unseen).await,
    };
    DraView {
        claims: shared(claims),
        classes: shared(list(Api::all(client.clone()), "deviceclasses", unseen).await),
        slices: shared(list(Api::all(client.clone()), "resourceslices", unseen).await),
        is_partial: unseen.len() > before,
        // Older API servers do not have them.
        taint_rules: shared(list(Api::all(client.clone()), "devicetaintrules", unseen).await),
    }
}

/// Adds the objects that scheduling depends on, if any pod is unscheduled.
async fn read_scheduling_inputs(client: &Client, namespace: Option<&str>, snapshot: &mut ClusterSnapshot) {
    if !snapshot.has_waiting_pods() {
        return;
    }
    let unseen = &mut snapshot.unseen;
    if snapshot
        .pods
        .iter()
        .any(|pod| status::node_name(pod).is_empty() && !resource_claims::entries(pod).is_empty())
    {
        snapshot.dra = read_dra(client, namespace, unseen).await;
    }
    snapshot.namespaces = shared(list(Api::all(client.clone()), "namespaces", unseen).await);
    snapshot.volumes = shared(list(Api::all(client.clone()), "persistentvolumes", unseen).await);
    if let Some(namespace) = namespace {
        let everywhere = list::<Pod>(Api::all(client.clone()), "pods of other namespaces", unseen).await;
        let others =
            everywhere.into_iter().filter(|pod| pod.metadata.namespace.as_deref() != Some(namespace));
        snapshot.others = others.map(Arc::new).collect();
    }
}
