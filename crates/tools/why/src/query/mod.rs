//! Explains one object, or all that have a problem.
//!
//! This part reads snapshots, applies the rules, and follows causes from one snapshot to the next. It prints nothing.

pub(crate) mod cluster;
pub(crate) mod examination;
pub(crate) mod follow;
pub(crate) mod last_known;
pub(crate) mod other_kinds;
pub(crate) mod reach;
pub(crate) mod reader;
pub(crate) mod survey;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api_client::api::to_json_value;
use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, names};
use futures::future::BoxFuture;
use kube::Client;
use pod_rules::status;
use serde_json::Value;
use small_code::{CollectBTree, StableSort};

use self::follow::Follower;
use self::last_known::LastKnownReader;
use self::other_kinds::{Extent, SILENCE_ANNOTATION};
use self::reader::{BuiltInResource, WORKLOADS, read_collection, read_collections};
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::ObjectName;
use crate::explanation::hazards;
use crate::explanation::{Cause, Explanation, PROBLEM, has_kind};
use crate::general::attempts;
use crate::rules::pruning;
use crate::snapshot::ClusterSnapshot;
use crate::snapshot::metering::{MAX_COMMAND_BYTES, metered};
use crate::snapshot::node_state;
use crate::snapshot::requests::{self, Error};
use crate::snapshot::unseen::Unseen;
use crate::workloads::helm_releases;

/// With the workloads, the resources without which a list of problems fails.
const REQUIRED: [BuiltInResource; 6] = [
    BuiltInResource { prefix: "apis/apps/v1", plural: "replicasets" },
    BuiltInResource { prefix: "apis/batch/v1", plural: "cronjobs" },
    BuiltInResource { prefix: "apis/batch/v1", plural: "jobs" },
    BuiltInResource { prefix: "api/v1", plural: "pods" },
    BuiltInResource { prefix: "api/v1", plural: "persistentvolumeclaims" },
    BuiltInResource { prefix: "api/v1", plural: "services" },
];
const OPTIONAL: [BuiltInResource; 5] = [
    BuiltInResource { prefix: "apis/networking.k8s.io/v1", plural: "networkpolicies" },
    BuiltInResource { prefix: "api/v1", plural: "replicationcontrollers" },
    BuiltInResource { prefix: "apis/networking.k8s.io/v1", plural: "ingresses" },
    BuiltInResource { prefix: "apis/autoscaling/v2", plural: "horizontalpodautoscalers" },
    BuiltInResource { prefix: "apis/policy/v1", plural: "poddisruptionbudgets" },
];
/// Listed with all namespaces.
pub(crate) const CLUSTER_SCOPED: [BuiltInResource; 4] = [
    BuiltInResource { prefix: "api/v1", plural: "nodes" },
    BuiltInResource { prefix: "api/v1", plural: "namespaces" },
    BuiltInResource { prefix: "api/v1", plural: "persistentvolumes" },
    BuiltInResource { prefix: "apis/apiregistration.k8s.io/v1", plural: "apiservices" },
];

/// What the objects of all other kinds may take once they are decoded: in the API server, in the console, and in the command.
pub(crate) const MAX_OTHER_BYTES_IN_SERVER: u64 = 32 << 20;
const MAX_OTHER_BYTES_IN_CONSOLE: u64 = 128 << 20;
pub(crate) const MAX_OTHER_BYTES_IN_COMMAND: u64 = 1 << 30;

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

pub(crate) async fn read_object(
    client: &Client,
    namespace: &str,
    query: &ObjectQuery,
) -> Result<Value, Error> {
    if let Some(problem) = names::is_path_segment(&query.name).into_iter().next() {
        return Err(Error::Name(query.name.clone(), problem));
    }
    let resource_path = reader::discover(client, &query.kind).await?;
    requests::read(client, &resource_path.object(namespace, &query.name)).await
}

/// Explains one object. `namespace` is ignored for cluster-scoped kinds.
///
/// # Errors
/// The kind or object does not exist, or the user may not read it.
pub fn explain_object<'a>(
    client: &'a Client,
    namespace: &'a str,
    query: &'a ObjectQuery,
) -> BoxFuture<'a, Result<Explanation, Error>> {
    // Boxed here and below, or each crate that awaits it would compile all of the reading again.
    Box::pin(read_and_explain(client, namespace, query))
}

async fn read_and_explain(
    client: &Client,
    namespace: &str,
    query: &ObjectQuery,
) -> Result<Explanation, Error> {
    let source = LastKnownReader::new(client);
    let client = &metered(&source.client, MAX_COMMAND_BYTES);
    let object = read_object(client, namespace, query).await?;

    let mut follower = Follower::new(client);
    let mut snapshot = (*follower.snapshot_for(&object).await).clone();
    if object["apiVersion"] == "v1" && matches!(object["kind"].as_str(), Some("Pod" | "Service")) {
        snapshot.network = reader::read_network(client, namespace, &mut snapshot.unseen).await;
    }

    let explanation = follower.diagnose(&[(&snapshot, &object)]).await.remove(0);
    let mut explanation = follower.complete(explanation).await;

    // A lock or a failure is the release's problem, but tells why an upgrade does not reach this object.
    if let Some(release) = meta::annotation(&object, hazards::RELEASE_NAME) {
        let home = meta::annotation(&object, "meta.helm.sh/release-namespace").unwrap_or(namespace);
        let mut records = helm_releases::read_unsettled(client, home, &mut explanation.unseen).await;
        records.retain(|record| helm_releases::release_name(record) == release);
        let pending = Vec::from_iter(records.iter().map(|record| (&snapshot, record)));
        for lock in follower.diagnose(&pending).await {
            explanation.add_causes(lock.causes.into_iter().map(Cause::note));
        }
    }

    if object["apiVersion"] == "v1" && explanation.kind == "Namespace" && !meta::is_deleting(&object) {
        match find_unhealthy(client, Some(&query.name), MAX_OTHER_BYTES_IN_SERVER).await {
            Ok(found) => {
                explanation.add_causes(found.explanations.into_iter().map(|one| one.into_cause(&query.name)));
                pruning::prune(&mut explanation.causes);
                add_new(&mut explanation.unseen, found.unseen);
            }
            Err(error) => explanation.unseen.push(Unseen::failed("its objects", &error)),
        }
    }

    // The problems of its machine are not in the Node.
    if object["apiVersion"] == "v1" && explanation.kind == "Node" {
        let had_problem = explanation.has_problem();
        let problems = cluster::problems(client, None, &mut explanation.unseen).await;
        let own = problems.into_iter().filter(|problem| problem.kind == "Node" && problem.name == query.name);
        explanation.add_causes(own.flat_map(|problem| problem.causes));
        if explanation.has_problem() && !had_problem {
            explanation.state = PROBLEM.into();
        }
    }

    explanation.add_causes(source.staleness());
    Ok(explanation)
}

/// Like [`explain_problems`], within the limits of the API server, and from the last known state while the store is down.
/// All namespaces take as many requests as one, apart from the references that are followed.
///
/// # Errors
/// A list request failed.
pub fn explain_unhealthy<'a>(
    client: &'a Client,
    namespace: Option<&'a str>,
) -> BoxFuture<'a, Result<Problems, Error>> {
    Box::pin(list_unhealthy(client, namespace))
}

async fn list_unhealthy(client: &Client, namespace: Option<&str>) -> Result<Problems, Error> {
    let source = LastKnownReader::new(client);
    let client = &metered(&source.client, MAX_COMMAND_BYTES);
    let Found { explanations: mut found, mut unseen, .. } =
        find_unhealthy(client, namespace, MAX_OTHER_BYTES_IN_SERVER).await?;

    let mut problems = cluster::problems(client, namespace, &mut unseen).await;
    problems.extend(source.staleness().and_then(cluster::of_api_server));
    add_cluster_problems(&mut found, problems);

    found.retain(Explanation::has_problem);
    Ok((found, unseen))
}

/// What was found, and what could not be read.
type Problems = (Vec<Explanation>, Vec<Unseen>);

/// The problems of the cluster itself and of the objects in one namespace or all, worst first, and what could not be read.
///
/// # Errors
/// A list request failed.
pub fn explain_problems<'a>(
    client: &'a Client,
    namespace: Option<&'a str>,
) -> BoxFuture<'a, Result<Problems, Error>> {
    Box::pin(async move {
        let (mut found, unseen) =
            explain_problems_and_notes(client, namespace, MAX_OTHER_BYTES_IN_CONSOLE).await?;
        found.retain(Explanation::has_problem);
        Ok((found, unseen))
    })
}

/// Like [`explain_problems`], followed by the objects that only have notes.
pub(crate) async fn explain_problems_and_notes(
    client: &Client,
    namespace: Option<&str>,
    max_other_bytes: u64,
) -> Result<Problems, Error> {
    let source = LastKnownReader::new(client);
    let client = &metered(&source.client, MAX_COMMAND_BYTES);
    let mut unseen = Vec::new();
    let mut problems = cluster::problems(client, namespace, &mut unseen).await;

    let mut found = Vec::new();
    if cluster::is_store_down(&problems) {
        unseen.push(Unseen::new("the workloads while the store is down"));
    } else {
        let troubled = find_unhealthy(client, namespace, max_other_bytes).await?;
        found = troubled.explanations;
        unseen.extend(troubled.unseen);
    }

    // The quorum may have been lost after the health checks were read.
    problems.extend(source.staleness().and_then(cluster::of_api_server));
    add_cluster_problems(&mut found, problems);
    Ok((found, unseen))
}

/// Puts the cluster's own problems first. A Node is explained once.
pub(crate) fn add_cluster_problems(found: &mut Vec<Explanation>, problems: Vec<Explanation>) {
    for problem in problems.into_iter().rev() {
        match found.iter_mut().find(|known| known.kind == problem.kind && known.name == problem.name) {
            Some(known) => {
                if !known.has_problem() && problem.has_problem() {
                    known.state = problem.state;
                }
                known.add_causes(problem.causes);
            }
            None => found.insert(0, problem),
        }
    }
}

/// The result of examining all objects.
pub(crate) struct Found {
    /// Of those that have a problem or a note, worst first.
    pub explanations: Vec<Explanation>,
    /// What could not be read.
    pub unseen: Vec<Unseen>,
    /// Whether that includes something that any kind may need.
    pub lacks_kinds: bool,
    /// The further kinds whose list is incomplete.
    pub unlisted: BTreeSet<String>,
    /// The objects whose explanation is incomplete.
    pub unexamined: BTreeSet<ObjectName>,
    pub silences: BTreeMap<ObjectName, String>,
}

pub(crate) fn silences(objects: &[Value]) -> BTreeMap<ObjectName, String> {
    let mut silences = BTreeMap::new();
    for object in objects {
        if let Some(value) = meta::annotation(object, SILENCE_ANNOTATION) {
            silences.insert(ObjectName::of(object), value.to_owned());
        }
    }
    silences
}

/// An object that its namespace's limit leaves out has no state.
pub(crate) fn is_incomplete(explanation: &Explanation) -> bool {
    !explanation.unseen.is_empty()
        || explanation.state.size() == 0
        || has_kind(&explanation.causes, CauseKind::NotExamined)
}

fn add_new(known: &mut Vec<Unseen>, further: impl IntoIterator<Item = Unseen>) {
    for unseen in further {
        if !known.contains(&unseen) {
            known.push(unseen);
        }
    }
}

/// The Nodes that run pods of the snapshot and report a problem, which those pods need not show.
fn troubled_nodes(snapshot: &ClusterSnapshot) -> Vec<Value> {
    let active = snapshot.pods.iter().filter(|pod| status::is_active(*pod));
    let used: BTreeSet<&str> = active.map(status::node_name).collect_btree();
    let nodes = snapshot.nodes.iter().filter(|node| {
        !node_state::is_healthy(node) && node.metadata.name.as_deref().is_some_and(|name| used.contains(name))
    });
    nodes.filter_map(|node| to_json_value(&**node).ok()).collect()
}

pub(crate) async fn find_unhealthy(
    client: &Client,
    namespace: Option<&str>,
    max_other_bytes: u64,
) -> Result<Found, Error> {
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

    let mut follower = Follower::new(client);
    let mut cluster_snapshot = ClusterSnapshot {
        workloads,
        ..reader::read_snapshot(client, namespace, follower.evidence.clone()).await
    };
    add_new(&mut unseen, cluster_snapshot.unseen.iter().cloned());
    match namespace {
        Some(_) => all.extend(troubled_nodes(&cluster_snapshot)),
        None => all.extend(read_collections(client, &CLUSTER_SCOPED, None, &mut unseen).await),
    }

    let known = [&WORKLOADS[..], &REQUIRED, &OPTIONAL, &CLUSTER_SCOPED].concat();
    let extent = namespace.map_or(Extent::All, Extent::Namespace);
    let others =
        other_kinds::list(client, extent, &known, cluster_snapshot.events.all(), max_other_bytes).await;
    let lacks_kinds = !unseen.is_empty() || others.unlisted.is_none();
    let mut unlisted = others.unlisted.unwrap_or_default();
    unseen.extend(others.unseen);
    all.extend(others.objects.into_iter().filter(|object| !helm_releases::is_unsettled(object)));

    // Helm keeps its releases in these kinds.
    let unseen_before = unseen.len();
    all.extend(helm_releases::read_unsettled(client, namespace.unwrap_or_default(), &mut unseen).await);
    if unseen.len() > unseen_before {
        unlisted.extend(["ConfigMap", "Secret"].map(str::to_owned));
    }

    // The events about objects without a namespace are in some namespace all the same.
    let mut shared = cluster_snapshot.cluster_scoped();
    for event in cluster_snapshot.events.all() {
        if event.involved_object.namespace.as_ref().is_none_or(String::is_empty) {
            shared.events.push(event.clone());
        }
    }
    let snapshots = cluster_snapshot.split_by_namespace();

    let mut objects = Vec::new();
    for (namespace, mut listed) in top_level_objects(&all, &cluster_snapshot) {
        attempts::drop_superseded(&mut listed);
        let snapshot = snapshots.get(namespace).unwrap_or(&shared);
        objects.extend(listed.into_iter().map(|object| (snapshot, object)));
    }

    let mut found = Vec::new();
    let mut unexamined = BTreeSet::new();
    for explanation in follower.diagnose(&objects).await {
        let explanation = follower.complete(explanation).await;
        unexamined.extend(is_incomplete(&explanation).then(|| explanation.object_name()));
        if !explanation.has_problem() {
            add_new(&mut unseen, explanation.unseen.iter().cloned());
        }
        if !explanation.causes.is_empty() {
            found.push(explanation);
        }
    }

    // A Service, an Ingress or a webhook usually fails because of a workload, so that comes first.
    found.stable_sort_by_key(|explanation| {
        let is_dependent = matches!(explanation.kind.as_str(), "Service" | "Ingress" | "HTTPRoute")
            || explanation.kind.ends_with("WebhookConfiguration");
        (Reverse(explanation.severity()), is_dependent)
    });
    Ok(Found { explanations: found, unseen, lacks_kinds, unlisted, unexamined, silences: silences(&all) })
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
        if !covered || crate::workloads::deletion::is_blocked(cluster_snapshot, object) {
            objects.entry(object["metadata"]["namespace"].str_or_empty()).or_default().push(object);
        }
    }
    objects
}
