//! Explains one object, or all that have a problem.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use serde_json::Value;
use small_code::CollectBTree;

use crate::cluster;
use crate::explanation::Explanation;
use crate::follow::Follower;
use crate::reader::{self, BuiltInResource, Error, WORKLOADS, read_collection, read_collections};
use crate::rules::diagnose;
use crate::snapshot::ClusterSnapshot;

/// With the workloads, the resources without which a list of problems fails.
const REQUIRED: [BuiltInResource; 6] = [
    BuiltInResource { prefix: "apis/apps/v1", plural: "replicasets" },
    BuiltInResource { prefix: "apis/batch/v1", plural: "cronjobs" },
    BuiltInResource { prefix: "apis/batch/v1", plural: "jobs" },
    BuiltInResource { prefix: "api/v1", plural: "pods" },
    BuiltInResource { prefix: "api/v1", plural: "persistentvolumeclaims" },
    BuiltInResource { prefix: "api/v1", plural: "services" },
];
const OPTIONAL: [BuiltInResource; 4] = [
    BuiltInResource { prefix: "api/v1", plural: "replicationcontrollers" },
    BuiltInResource { prefix: "apis/networking.k8s.io/v1", plural: "ingresses" },
    BuiltInResource { prefix: "apis/autoscaling/v2", plural: "horizontalpodautoscalers" },
    BuiltInResource { prefix: "apis/policy/v1", plural: "poddisruptionbudgets" },
];
/// Listed with all namespaces.
const CLUSTER_SCOPED: [BuiltInResource; 4] = [
    BuiltInResource { prefix: "api/v1", plural: "nodes" },
    BuiltInResource { prefix: "api/v1", plural: "namespaces" },
    BuiltInResource { prefix: "api/v1", plural: "persistentvolumes" },
    BuiltInResource { prefix: "apis/apiregistration.k8s.io/v1", plural: "apiservices" },
];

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

/// Explains one object. `namespace` is ignored for cluster-scoped kinds.
///
/// # Errors
/// The kind or object does not exist, or the user may not read it.
pub async fn explain_object(
    client: &Client,
    namespace: &str,
    query: &ObjectQuery,
) -> Result<Explanation, Error> {
    if let Some(problem) = names::is_path_segment(&query.name).into_iter().next() {
        return Err(Error::Name(query.name.clone(), problem));
    }
    let resource_path = reader::discover(client, &query.kind).await?;
    let object = reader::read(client, &resource_path.object(namespace, &query.name)).await?;
    let mut follower = Follower::new(client);
    let mut snapshot = follower.snapshot_for(&object).await.clone();
    if object["apiVersion"] == "v1" && matches!(object["kind"].as_str(), Some("Pod" | "Service")) {
        snapshot.network = reader::read_network(client, namespace, &mut snapshot.unseen).await;
    }
    let mut explanation = follower.complete(diagnose(&snapshot, &object)).await;
    if object["apiVersion"] == "v1" && explanation.kind == "Namespace" && explanation.causes.is_empty() {
        match find_unhealthy(client, Some(&query.name)).await {
            Ok((found, _)) => {
                explanation.add_causes(found.into_iter().map(|one| one.into_cause(&query.name)))
            }
            Err(error) => explanation.unseen.push(format!("its objects ({error})")),
        }
    }
    Ok(explanation)
}

/// Explains the objects that have a problem, each with its namespace. All namespaces take as many requests as one, apart
/// from the references that are followed.
///
/// # Errors
/// A list request failed.
pub async fn explain_unhealthy(
    client: &Client,
    namespace: Option<&str>,
) -> Result<Vec<(String, Explanation)>, Error> {
    let (mut found, mut unseen) = find_unhealthy(client, namespace).await?;
    if namespace.is_none() {
        add_cluster_problems(&mut found, cluster::problems(client, &mut unseen).await);
    }
    Ok(found.into_iter().map(|explanation| (explanation.namespace.clone(), explanation)).collect())
}

/// The problems of the cluster itself and of the objects in one namespace or all, and what could not be read.
///
/// # Errors
/// A list request failed.
pub async fn explain_problems(
    client: &Client,
    namespace: Option<&str>,
) -> Result<(Vec<Explanation>, Vec<String>), Error> {
    let mut unseen = Vec::new();
    let problems = cluster::problems(client, &mut unseen).await;
    let mut found = Vec::new();
    if cluster::is_store_down(&problems) {
        unseen.push("the workloads while the store is down".to_owned());
    } else {
        let (troubled, also_unseen) = find_unhealthy(client, namespace).await?;
        found = troubled;
        unseen.extend(also_unseen);
    }
    add_cluster_problems(&mut found, problems);
    Ok((found, unseen))
}

/// Puts the cluster's own problems first. A Node is explained once.
fn add_cluster_problems(found: &mut Vec<Explanation>, problems: Vec<Explanation>) {
    for problem in problems.into_iter().rev() {
        match found.iter_mut().find(|known| known.kind == problem.kind && known.name == problem.name) {
            Some(known) => known.add_causes(problem.causes),
            None => found.insert(0, problem),
        }
    }
}

/// The explanations of the objects that have a problem, and what could not be read.
pub async fn find_unhealthy(
    client: &Client,
    namespace: Option<&str>,
) -> Result<(Vec<Explanation>, Vec<String>), Error> {
    let mut all = Vec::new();
    let mut unseen = Vec::new();
    for resource in WORKLOADS {
        all.extend(read_collection(client, resource, namespace).await?);
    }
    let workloads = all.clone();
    for resource in REQUIRED {
        all.extend(read_collection(client, resource, namespace).await?);
    }
    all.extend(read_collections(client, &OPTIONAL, namespace, &mut unseen).await);
    if namespace.is_none() {
        all.extend(read_collections(client, &CLUSTER_SCOPED, None, &mut unseen).await);
    }
    if all.is_empty() {
        return Ok((Vec::new(), unseen));
    }
    let mut cluster_snapshot =
        ClusterSnapshot { workloads, ..reader::read_snapshot(client, namespace).await };
    let mut snapshots = cluster_snapshot.split_by_namespace();
    let mut found = Vec::new();
    let mut follower = Follower::new(client);
    for (namespace, objects) in top_level_objects(&all, &cluster_snapshot) {
        let snapshot = snapshots.remove(namespace).unwrap_or_else(|| cluster_snapshot.cluster_scoped());
        for object in objects {
            let explanation = follower.complete(diagnose(&snapshot, object)).await;
            if explanation.causes.is_empty() {
                let new: Vec<String> =
                    explanation.unseen.into_iter().filter(|one| !unseen.contains(one)).collect();
                unseen.extend(new);
            } else {
                found.push(explanation);
            }
        }
    }
    Ok((found, unseen))
}

/// The objects that no listed owner's explanation covers, by namespace.
fn top_level_objects<'a>(
    all: &'a [Value],
    cluster_snapshot: &ClusterSnapshot,
) -> BTreeMap<&'a str, Vec<&'a Value>> {
    let namespaced = all.iter().filter(|object| object["metadata"]["namespace"].is_string());
    let listed: BTreeSet<&str> =
        namespaced.filter_map(|object| object["metadata"]["uid"].as_str()).collect_btree();
    let mut objects = BTreeMap::<&str, Vec<&Value>>::new();
    for object in all {
        let mut owners = object["metadata"]["ownerReferences"].array_or_empty().iter();
        let covered = owners.any(|owner| {
            let explains = matches!(object["kind"].as_str(), Some("Pod" | "ReplicaSet" | "Job"))
                || owner["kind"] == "Pod";
            explains && owner["uid"].as_str().is_some_and(|uid| listed.contains(uid))
        });
        if !covered || crate::deletion::is_blocked(cluster_snapshot, object) {
            objects.entry(object["metadata"]["namespace"].str_or_empty()).or_default().push(object);
        }
    }
    objects
}
