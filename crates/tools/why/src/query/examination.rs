//! Examines a cluster one part at a time, for a server that keeps watching it. It also tells what it could not examine, since a
//! problem is not over just because it was not seen.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::meta;
use futures::future::BoxFuture;
use kube::Client;
use serde_json::Value;

use crate::explanation::Explanation;
use crate::explanation::culprit::ObjectName;
use crate::query::follow::Follower;
use crate::query::other_kinds::{self, Extent};
use crate::query::{self, CLUSTER_SCOPED, MAX_OTHER_BYTES_IN_SERVER};
use crate::query::{cluster, reader};
use crate::snapshot::metering::metered;
use crate::snapshot::requests::Error;

/// The kinds without which an examination fails.
const ALWAYS_LISTED: &str = "CronJob DaemonSet Deployment Job Namespace Node PersistentVolume PersistentVolumeClaim Pod \
    ReplicaSet Service StatefulSet";

/// The result for a namespace, or for all that has none.
#[derive(Debug, Default)]
pub struct Examination {
    /// The explanations that have a problem.
    pub problems: Vec<Explanation>,
    /// The values of the annotation that silences an object.
    pub silences: BTreeMap<ObjectName, String>,
    /// The objects whose explanation is incomplete.
    unexamined: BTreeSet<ObjectName>,
    /// The kinds whose list is incomplete.
    unlisted: BTreeSet<String>,
    /// Whether something could not be read that any kind may need.
    lacks_kinds: bool,
}

impl Examination {
    /// Whether it would have found the problems of this object.
    pub fn covers(&self, object: &ObjectName) -> bool {
        let is_listed = !self.lacks_kinds || ALWAYS_LISTED.split(' ').any(|kind| kind == object.kind);
        is_listed && !self.unlisted.contains(&object.kind) && !self.unexamined.contains(object)
    }
}

/// Examines the objects of a namespace. With an empty one, it examines those without a namespace, and the cluster itself.
///
/// # Errors
/// A list request failed, or the responses take more than `max_bytes` of memory.
pub fn examine<'a>(
    client: &Client,
    namespace: &'a str,
    max_bytes: u64,
) -> BoxFuture<'a, Result<Examination, Error>> {
    let client = metered(client, max_bytes);
    Box::pin(async move {
        let mut examination = if namespace.is_empty() {
            examine_cluster(&client).await?
        } else {
            let found = query::find_unhealthy(&client, Some(namespace), MAX_OTHER_BYTES_IN_SERVER).await?;
            Examination {
                problems: found.explanations,
                silences: found.silences,
                unexamined: found.unexamined,
                unlisted: found.unlisted,
                lacks_kinds: found.lacks_kinds,
            }
        };

        examination.problems.retain(|problem| problem.has_problem() && problem.namespace == namespace);
        Ok(examination)
    })
}

async fn examine_cluster(client: &Client) -> Result<Examination, Error> {
    let mut objects = Vec::new();
    for resource in CLUSTER_SCOPED {
        objects.extend(reader::read_collection(client, resource, None).await?);
    }

    let mut follower = Follower::new(client);
    let snapshot = reader::read_cluster_scoped(client, follower.evidence.clone()).await;
    let events = snapshot.events.all();
    let others =
        other_kinds::list(client, Extent::ClusterScoped, &CLUSTER_SCOPED, events, MAX_OTHER_BYTES_IN_SERVER)
            .await;
    objects.extend(others.objects);

    let mut examination = Examination {
        silences: query::silences(&objects),
        lacks_kinds: others.unlisted.is_none(),
        unlisted: others.unlisted.unwrap_or_default(),
        ..Examination::default()
    };
    let subjects = Vec::from_iter(objects.iter().map(|object| (&snapshot, object)));
    for explanation in follower.diagnose(&subjects).await {
        let explanation = follower.complete(explanation).await;
        examination.unexamined.extend(query::is_incomplete(&explanation).then(|| explanation.object_name()));
        examination.problems.push(explanation);
    }

    let mut unseen = Vec::new();
    let own_problems = cluster::problems(client, None, &mut unseen).await;
    let refuses_writes = own_problems.iter().flat_map(|problem| &problem.causes).any(cluster::refuses_writes);
    if !unseen.is_empty() || refuses_writes {
        let nodes = objects.iter().filter(|object: &&Value| meta::kind(object) == "Node");
        examination.unexamined.extend(nodes.map(ObjectName::of));
        examination.lacks_kinds = true;
    }
    // Each server tells of its own store, since none can lead without it.
    if !refuses_writes {
        query::add_cluster_problems(&mut examination.problems, own_problems);
    }
    Ok(examination)
}
