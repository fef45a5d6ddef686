//! Runs the rules of `skiff why` on the watched objects.
//!
//! The rules list whole collections. Their client serves the large ones from the watches, and only the least healthy
//! part of each, which spares the API server and bounds the memory. Other responses are cached for some seconds.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use serde_json::json;
use small_code::StableSort;
use why::{Explanation, ObjectQuery};

use super::Cluster;
use super::discovery::{ObjectRef, Resource};
use super::health::{SERVING, Verdicts};
use super::lookups::{Freshness, Loaded};
use super::watches::Listing;
use crate::api::{REQUEST_TIMEOUT, Unavailable};

const SERVED_FROM_WATCHES: [&str; 5] =
    ["pods", "events", "replicasets.apps", "deployments.apps", "jobs.batch"];
const WORKLOAD_KINDS: [&str; 6] = ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Job", "Pod"];
/// The most that the rules get of one collection.
const MAX_OBJECTS: usize = 1000;
const MAX_BYTES: usize = 8 << 20;
/// Shorter than a lookup's timeout, after which pages would go on showing the previous verdicts as current.
const RULES_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_sub(Duration::from_secs(1));
const RESPONSE_MAX_AGE: Duration = Duration::from_secs(5);
/// For a pod's logs and sockets, which cost a request to its node. They are read earlier if the pod changes.
const POD_EVIDENCE_MAX_AGE: Duration = Duration::from_secs(30);

pub struct Problems {
    /// Each cause is in one of these.
    pub found: Vec<Explanation>,
    /// The objects whose causes are all in `found`.
    pub affected: Vec<Explanation>,
    /// What could not be read.
    pub unseen: Vec<why::Unseen>,
    pub verdicts: Verdicts,
}

impl Problems {
    /// Workloads keep their causes, since those of other objects usually lead to one.
    fn new(all: Vec<Explanation>, unseen: Vec<why::Unseen>, verdicts: Verdicts) -> Problems {
        let is_workload = |one: &Explanation| WORKLOAD_KINDS.contains(&one.kind.as_str());
        let mut stated = Vec::from_iter(all.iter().filter(|one| is_workload(one)).cloned());

        let mut problems = Problems { found: Vec::new(), affected: Vec::new(), unseen, verdicts };
        for explanation in all {
            let mut rest = explanation.clone();
            if is_workload(&explanation) {
                problems.found.push(explanation);
            } else if rest.drop_causes_of(&stated) {
                stated.push(explanation);
                problems.found.push(rest);
            } else {
                problems.affected.push(explanation);
            }
        }
        problems
    }
}

/// The problems in one namespace, or in all if it is empty.
pub fn problems(cluster: &Arc<Cluster>, namespace: &str) -> Loaded<Problems> {
    let source = cluster.clone();
    let scope = if namespace.is_empty() { None } else { Some(namespace.to_owned()) };
    cluster.lookups.get(&format!("problems {namespace}"), freshness(cluster, namespace), async move {
        let (mut found, unseen) =
            in_time(why::explain_problems(&caching_client(source.clone()), scope.as_deref())).await?;
        for explanation in &mut found {
            explanation.select_cluster(&source.session.cluster_flags);
        }

        let verdicts =
            Verdicts::new(&found, &|id| source.list(id, scope.as_deref().unwrap_or_default()).entries);
        Ok(Problems::new(found, unseen, verdicts))
    })
}

pub fn explain(cluster: &Arc<Cluster>, target: &ObjectRef) -> Loaded<Explanation> {
    let source = cluster.clone();
    let namespace = target.namespace.clone();
    let query = ObjectQuery { kind: target.resource.id.clone(), name: target.name.clone() };
    cluster.lookups.get(&format!("why {}", target.path()), freshness(cluster, &namespace), async move {
        let mut explanation =
            in_time(why::explain_object(&caching_client(source.clone()), &namespace, &query)).await?;
        explanation.select_cluster(&source.session.cluster_flags);
        Ok(explanation)
    })
}

async fn in_time<T>(rules: BoxFuture<'_, Result<T, why::Error>>) -> Result<T, Unavailable> {
    match tokio::time::timeout(RULES_TIMEOUT, rules).await {
        Ok(outcome) => Ok(outcome?),
        Err(_) => Err(Unavailable::RulesTimedOut),
    }
}

fn freshness(cluster: &Cluster, namespace: &str) -> Freshness {
    let watched = SERVED_FROM_WATCHES.iter().chain(&SERVING).chain(&["nodes", "services"]);
    Freshness::seconds(10).or_change_of(watched.map(|id| cluster.list(id, namespace).version).sum())
}

fn caching_client(cluster: Arc<Cluster>) -> Client {
    Client::new(tower::service_fn(move |request| respond(cluster.clone(), request).boxed()), "default")
}

async fn respond(cluster: Arc<Cluster>, request: Request<Body>) -> Result<Response<Body>, kube::Error> {
    let uri = request.uri().clone();
    let namespace = uri.path().split('/').skip_while(|segment| *segment != "namespaces").nth(1).unwrap_or("");
    let resource = SERVED_FROM_WATCHES
        .iter()
        .filter_map(|id| cluster.resource(id).ok())
        .find(|resource| resource.collection_path(namespace) == uri.path());

    if let Some(resource) = resource
        && uri.query().is_none_or(str::is_empty)
    {
        // The lookup's timeout bounds this loop.
        loop {
            let listing = cluster.list(&resource.id, namespace);
            match listing.problem {
                None => return Ok(Response::new(write_list(&resource, listing).into())),
                Some(Unavailable::Loading) => tokio::time::sleep(Duration::from_millis(50)).await,
                Some(Unavailable::Refused { code: 403, .. }) => break,
                Some(problem) => return Err(kube::Error::Service(problem.into())),
            }
        }
    }

    let client = &cluster.session.client;
    if request.method() != http::Method::GET {
        return client.send(request).await;
    }

    let segments: Vec<&str> = uri.path().split('/').collect();
    let pod_version = match segments[..] {
        [.., "namespaces", _, "pods", name, _] => {
            cluster.list("pods", namespace).find(name).map(|pod| pod.version)
        }
        _ => None,
    };
    let max_age = if pod_version.is_some() { POD_EVIDENCE_MAX_AGE } else { RESPONSE_MAX_AGE };
    cluster.responses.get(client, request, max_age, pod_version.unwrap_or(0)).await
}

fn write_list(resource: &Resource, mut listing: Listing) -> Vec<u8> {
    if listing.entries.len() > MAX_OBJECTS {
        listing.entries.stable_sort_by_key(|entry| (entry.state.health, Reverse(entry.changed)));
    }

    let mut list = br#"{"items":["#.to_vec();
    let mut count = 0;
    for entry in listing.entries.iter().filter(|entry| entry.has_json()).take(MAX_OBJECTS) {
        if list.len() > MAX_BYTES {
            break;
        }
        if count > 0 {
            list.push(b',');
        }
        list.extend(entry.json());
        count += 1;
    }

    let kind = json!(format!("{}List", resource.kind));
    let version = json!(resource.api_version);
    let metadata = json!({"remainingItemCount": listing.entries.len() - count});
    list.extend(format!(r#"],"kind":{kind},"apiVersion":{version},"metadata":{metadata}}}"#).bytes());
    list
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::cluster::background::Background;
    use crate::cluster::lookups::Lookups;

    #[tokio::test(start_paused = true)]
    async fn a_verdict_does_not_outlast_rules_that_time_out() {
        let lookups = Lookups::new(Background::new(CancellationToken::new()));
        let read = async |rules: BoxFuture<'static, Result<&'static str, why::Error>>| {
            tokio::time::sleep(REQUEST_TIMEOUT * 2).await;
            lookups.get("problems", Freshness::seconds(10), in_time(rules))
        };

        assert_eq!(read(Box::pin(async { Ok("none") })).await, Err(Unavailable::Loading));
        assert_eq!(read(Box::pin(std::future::pending())).await, Ok(Arc::new("none")));
        assert_eq!(read(Box::pin(std::future::pending())).await, Err(Unavailable::RulesTimedOut));
    }
}
