//! Reads what an explanation needs, with the rights of whoever asks. What they may not read is said, and left out.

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

use crate::{DraView, Explanation, NetworkView, World, explain};

/// Why there is no explanation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API said no.
    #[error("{}", said(.0))]
    Api(#[from] kube::Error),
    /// Nothing goes by this name.
    #[error("the server doesn't have a resource type {0:?}")]
    NoSuchKind(String),
    /// No object is called that.
    #[error("{0:?} is no name: it {1}")]
    Name(String, String),
    /// No kind was named.
    #[error("{0:?} is not of the form KIND/NAME")]
    Malformed(String),
}

fn said(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

/// What somebody wants to know about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// Kind, plural, singular or short name; with the group if it takes that: `deployments.apps`.
    pub kind: String,
    /// The object's name.
    pub name: String,
}

impl Question {
    /// Reads `KIND/NAME`.
    ///
    /// # Errors
    /// It is something else.
    pub fn parse(text: &str) -> Result<Question, Error> {
        match text.split_once('/') {
            Some((kind, name)) if !kind.is_empty() && !name.is_empty() && !name.contains('/') => {
                Ok(Question { kind: kind.to_owned(), name: name.to_owned() })
            }
            _ => Err(Error::Malformed(text.to_owned())),
        }
    }
}

/// Where objects of a kind are.
struct Place {
    path: String,
    is_namespaced: bool,
}

/// Explains one object; `namespace` only matters to kinds that have one.
///
/// # Errors
/// There is no such kind or object, or the asker may not read it.
pub async fn ask(client: &Client, namespace: &str, question: &Question) -> Result<Explanation, Error> {
    if let Some(wrong) = names::is_path_segment(&question.name).into_iter().next() {
        return Err(Error::Name(question.name.clone(), wrong));
    }
    let place = place(client, &question.kind).await?;
    let path = match place.is_namespaced {
        true => place.path.replace("{}", &format!("namespaces/{namespace}/")),
        false => place.path.replace("{}", ""),
    };
    let name = utf8_percent_encode(&question.name, NON_ALPHANUMERIC);
    let object = read(client, &format!("{path}/{name}")).await?;
    let about = match object["kind"].as_str() {
        // What happens in a namespace matters to it, and its events are there.
        Some("Namespace") => question.name.as_str(),
        // Events about what has no namespace are in this one.
        _ if !place.is_namespaced => "default",
        _ => namespace,
    };
    let mut world = look(client, Some(about)).await;
    look_at_nodes(client, Some(about), &mut world).await;
    if object["apiVersion"] == "v1" && matches!(object["kind"].as_str(), Some("Pod" | "Service")) {
        world.network = read_network(client, about, &mut world.unseen).await;
    }
    Ok(explain(&world, &object))
}

/// Explains those objects that do not do what they should: what makes pods, pods that nobody made, claims and Services; of one
/// namespace or, with as many requests, of all. Each comes with its namespace.
///
/// # Errors
/// The API said no, or nothing at all.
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
            // Its owner's explanation speaks of it.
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
    let mut whole = look(client, namespace).await;
    look_at_nodes(client, namespace, &mut whole).await;
    let mut worlds = whole.apart();
    let mut found = Vec::new();
    for (namespace, objects) in objects {
        let world = worlds.remove(&namespace).unwrap_or_else(|| whole.around());
        let explained = objects.iter().map(|object| explain(&world, object));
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

/// Finds a kind by any of its names; the first group that has it counts, as for kubectl.
async fn place(client: &Client, wanted: &str) -> Result<Place, Error> {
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
            return Ok(Place {
                path: format!("{root}/{version_name}/{{}}{plural}"),
                is_namespaced: found.scope.as_deref() == Some("Namespaced"),
            });
        }
    }
    Err(Error::NoSuchKind(wanted))
}

/// Objects of a kind; none if the asker may not see them, which is noted.
pub(crate) async fn list<K: Object>(api: Api<K>, what: &str, unseen: &mut Vec<String>) -> Vec<K> {
    match api.list(&ListParams::default()).await {
        Ok(list) => list.items,
        Err(error) => {
            unseen.push(format!("{what} ({})", said(&error)));
            Vec::new()
        }
    }
}

pub(crate) fn shared<K>(all: Vec<K>) -> Vec<Arc<K>> {
    all.into_iter().map(Arc::new).collect()
}

/// What there is in a namespace, or in all.
async fn look(client: &Client, namespace: Option<&str>) -> World {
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
    World {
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
        ..World::default()
    }
}

/// Objects of all namespaces or, failing that, of one.
pub(crate) async fn list_widest<K>(client: &Client, namespace: &str, unseen: &mut Vec<String>) -> Vec<K>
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

/// What else matters to pods that wait for a node: who takes the room of nodes.
async fn look_at_nodes(client: &Client, namespace: Option<&str>, world: &mut World) {
    if !world.has_waiting_pods() {
        return;
    }
    let unseen = &mut world.unseen;
    if world
        .pods
        .iter()
        .any(|pod| status::node_name(pod).is_empty() && !resource_claims::entries(pod).is_empty())
    {
        world.dra = DraView::read(client, namespace, unseen).await;
    }
    world.namespaces = shared(list(Api::all(client.clone()), "namespaces", unseen).await);
    world.volumes = shared(list(Api::all(client.clone()), "persistentvolumes", unseen).await);
    if let Some(namespace) = namespace {
        let everywhere = list::<Pod>(Api::all(client.clone()), "pods of other namespaces", unseen).await;
        let others =
            everywhere.into_iter().filter(|pod| pod.metadata.namespace.as_deref() != Some(namespace));
        world.others = others.map(Arc::new).collect();
    }
}
