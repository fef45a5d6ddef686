//! Follows chains of causes beyond one snapshot: into other namespaces, and to kinds that it does not hold.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::core::discovery::v2::APIGroupDiscovery;
use serde_json::Value;
use tokio::time::Instant;

use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::ObjectName;
use crate::explanation::remedy::{self, Effect, Verb};
use crate::explanation::{Cause, Explanation, Reference, merge_causes, object_label, replace_placeholders};
use crate::query::reader::{self, BuiltInResource, ResourcePath};
use crate::rules::pruning::{self, MAX_EXPLANATION_BYTES};
use crate::rules::{self, generic};
use crate::snapshot::ClusterSnapshot;
use crate::snapshot::evidence::Evidence;
use crate::snapshot::requests::{self, Error};
use crate::snapshot::unseen::Unseen;
use crate::text::Quoted;

/// The most references in one chain.
const MAX_DEPTH: usize = 6;
/// The most references that one command follows.
const MAX_LOOKUPS: usize = 100;
/// The most objects that are explained of a resource that keeps a namespace from being deleted.
const MAX_LISTED: usize = 10;
/// The most that are examined to find those.
const MAX_CANDIDATES: usize = 200;
/// What the objects of one namespace may cost a command, so that those of the others are still explained.
const MAX_NAMESPACE_SECONDS: u64 = 15;
const MAX_NAMESPACE_BYTES: usize = 8 << 20;
const MAX_NAMESPACE_PANICS: usize = 10;
const WEBHOOK_CONFIGURATIONS: [BuiltInResource; 2] = [
    BuiltInResource {
        prefix: "apis/admissionregistration.k8s.io/v1",
        plural: "mutatingwebhookconfigurations",
    },
    BuiltInResource {
        prefix: "apis/admissionregistration.k8s.io/v1",
        plural: "validatingwebhookconfigurations",
    },
];

/// What the objects of one namespace have cost so far.
#[derive(Default)]
struct Cost {
    time: Duration,
    bytes: usize,
    /// Each is a line in the log.
    panics: usize,
    /// Whether an explanation has said that objects are skipped.
    is_reported: bool,
}

impl Cost {
    fn is_over_limit(&self) -> bool {
        self.time.as_secs() >= MAX_NAMESPACE_SECONDS
            || self.bytes >= MAX_NAMESPACE_BYTES
            || self.panics >= MAX_NAMESPACE_PANICS
    }

    /// Evaluates the rules for an object, unless the limit is reached. Their panic fails only that object.
    fn explain(&mut self, object: &Value, rules: &dyn Fn() -> Explanation) -> Explanation {
        if self.is_over_limit() {
            let is_first = !std::mem::replace(&mut self.is_reported, true);
            return if is_first { skipped(object) } else { Explanation::about(object) };
        }

        let started = Instant::now();
        let explanation = catch_unwind(AssertUnwindSafe(rules)).unwrap_or_else(|_| {
            self.panics += 1;
            let cause =
                Cause::new("a rule has panicked").fix("Report that as a bug, with the message of the panic.");
            Explanation {
                state: "could not be examined".into(),
                causes: vec![cause],
                ..Explanation::about(object)
            }
        });
        self.time += started.elapsed();
        self.bytes += pruning::size(&explanation.causes);
        explanation
    }
}

/// The explanation of the first object that its namespace's limit leaves out.
fn skipped(object: &Value) -> Explanation {
    let cause = Cause::new(text!(
        "it and further objects were skipped: the limit for a namespace is {} s, {} MiB of explanations or {} panics",
        MAX_NAMESPACE_SECONDS,
        MAX_NAMESPACE_BYTES >> 20,
        MAX_NAMESPACE_PANICS
    ));
    let cause = cause
        .of_kind(CauseKind::NotExamined)
        .fix("Name an object to have it explained.")
        .command(Effect::Inspects, remedy::suggest(Verb::Explain, object));
    Explanation { state: "was not examined".into(), causes: vec![cause], ..Explanation::about(object) }
}

/// Replaces placeholders. Reads everything at most once.
pub struct Follower<'a> {
    client: &'a Client,
    /// Read when the first reference needs it.
    groups: Option<Vec<APIGroupDiscovery>>,
    snapshots: BTreeMap<String, Arc<ClusterSnapshot>>,
    pub evidence: Arc<Evidence>,
    /// The causes behind each reference, or why they are unknown.
    followed: BTreeMap<Reference, Result<Vec<Cause>, Unseen>>,
    costs: BTreeMap<String, Cost>,
    /// Set if the cluster is a copy, which has a clock of its own.
    time_of_copy: Option<Timestamp>,
}

impl<'a> Follower<'a> {
    pub fn new(client: &'a Client) -> Self {
        Self {
            client,
            groups: None,
            snapshots: BTreeMap::new(),
            evidence: Arc::default(),
            followed: BTreeMap::new(),
            costs: BTreeMap::new(),
            time_of_copy: None,
        }
    }

    pub fn of_copy(client: &'a Client, now: Timestamp) -> Self {
        Self { evidence: Arc::new(Evidence::of_copy()), time_of_copy: Some(now), ..Self::new(client) }
    }

    /// The snapshot that explains an object.
    pub async fn snapshot_for(&mut self, object: &Value) -> Arc<ClusterSnapshot> {
        let namespace = match object["kind"].as_str() {
            // A Namespace is explained by the objects and events in it.
            Some("Namespace") if object["apiVersion"] == "v1" => object["metadata"]["name"].as_str(),
            _ => object["metadata"]["namespace"].as_str(),
        };
        // Events of cluster-scoped objects are in the default namespace.
        let namespace =
            namespace.filter(|name| names::is_dns1123_label(name).is_empty()).unwrap_or("default");

        if !self.snapshots.contains_key(namespace) {
            let mut snapshot =
                reader::read_snapshot(self.client, Some(namespace), self.evidence.clone()).await;
            snapshot.workloads = reader::read_collections(
                self.client,
                &reader::WORKLOADS,
                Some(namespace),
                &mut snapshot.unseen,
            )
            .await;
            if let Some(now) = self.time_of_copy {
                snapshot.now = now;
                snapshot.is_copy = true;
            }
            self.snapshots.insert(namespace.to_owned(), Arc::new(snapshot));
        }
        self.snapshots[namespace].clone()
    }

    /// Runs a rule until it has all the evidence that it needs. Returns what could not be read.
    pub async fn evaluate(&self, rule: &mut (dyn FnMut() + Send)) -> Vec<Unseen> {
        loop {
            rule();
            let gaps = self.evidence.take_gaps();
            if gaps.wanted.is_empty() {
                return gaps.unseen.into_iter().collect();
            }
            self.evidence.gather(self.client, gaps.wanted.into_iter().collect()).await;
        }
    }

    /// [`Self::evaluate`] for the rules of many objects, whose evidence is read together. The limit on requests ends the loop.
    pub async fn diagnose(&mut self, objects: &[(&ClusterSnapshot, &Value)]) -> Vec<Explanation> {
        let mut explanations = vec![Explanation::default(); objects.len()];
        let mut stale: Vec<usize> = (0..objects.len()).collect();
        let mut waiting = Vec::new();

        while !stale.is_empty() {
            for index in stale.drain(..) {
                let (snapshot, object) = objects[index];
                let cost = self.costs.entry(object.str_at("/metadata/namespace").to_owned()).or_default();
                // This evaluation replaces the one that lacked evidence.
                cost.bytes -= pruning::size(&explanations[index].causes).min(cost.bytes);
                explanations[index] = cost.explain(object, &|| rules::diagnose(snapshot, object));

                let gaps = self.evidence.take_gaps();
                explanations[index].unseen.extend(gaps.unseen);
                if !gaps.wanted.is_empty() {
                    waiting.push((index, gaps.wanted));
                }

                // The API server can serve other requests meanwhile, and end this one.
                tokio::task::yield_now().await;
            }

            // Known problems come first, so that healthy objects do not use up the limit.
            let has_urgent = waiting.iter().any(|(index, _)| explanations[*index].has_problem());
            let mut wanted = Vec::new();
            for (index, requests) in
                waiting.extract_if(.., |(index, _)| !has_urgent || explanations[*index].has_problem())
            {
                stale.push(index);
                wanted.extend(requests);
            }
            self.evidence.gather(self.client, wanted).await;
        }
        explanations
    }

    /// Replaces all placeholders of an explanation, one level at a time. A reference that an earlier level has followed
    /// is dropped, which ends cycles.
    pub async fn complete(&mut self, mut explanation: Explanation) -> Explanation {
        let mut causes = std::mem::take(&mut explanation.causes);
        let own_size = pruning::size(&causes);
        let is_over_limit = self.costs.get(&explanation.namespace).is_some_and(Cost::is_over_limit);

        let mut earlier = BTreeSet::new();
        for _ in 0..MAX_DEPTH {
            let mut level = BTreeSet::new();
            replace_placeholders(&mut causes, &mut |reference| {
                level.insert(reference.clone());
                if earlier.contains(&reference) { Vec::new() } else { vec![reference.into()] }
            });

            let mut found = BTreeMap::new();
            for reference in level.difference(&earlier) {
                let outcome = if is_over_limit {
                    Err(Unseen::because("related objects", "its namespace has too much to explain"))
                } else {
                    self.follow(reference).await
                };
                match outcome {
                    Ok(causes) => {
                        found.insert(reference, causes);
                    }
                    Err(unseen) if !explanation.unseen.contains(&unseen) => explanation.unseen.push(unseen),
                    Err(_) => {}
                }
            }

            insert_found(&mut causes, &found);
            earlier.extend(level);
        }

        // The placeholders beyond the maximum depth are dropped.
        replace_placeholders(&mut causes, &mut |_| Vec::new());
        causes.dedup();

        let added = pruning::size(&causes).saturating_sub(own_size);
        self.costs.entry(explanation.namespace.clone()).or_default().bytes += added;
        explanation.add_causes(causes);
        explanation
    }

    async fn follow(&mut self, reference: &Reference) -> Result<Vec<Cause>, Unseen> {
        if !self.followed.contains_key(reference) {
            if self.followed.len() >= MAX_LOOKUPS {
                return Err(Unseen::new(text!("more than {} related objects", MAX_LOOKUPS)));
            }
            let outcome =
                self.look_up(reference).await.map_err(|error| Unseen::failed("a related object", &error));
            self.followed.insert(reference.clone(), outcome);
        }
        self.followed[reference].clone()
    }

    async fn look_up(&mut self, reference: &Reference) -> Result<Vec<Cause>, Error> {
        match reference {
            Reference::Object { resource, namespace, name }
            | Reference::Existing { resource, namespace, name }
            | Reference::Mentioned { resource, namespace, name } => {
                if name.is_empty() {
                    return Ok(Vec::new());
                }
                // With a slash, a reference could have its reader request a subresource, such as a Service's proxy.
                if let Err(invalid) = api_client::path::segment(name) {
                    return Ok(vec![
                        Cause::new(Quoted::new(&invalid.to_string())).fix("Correct the reference."),
                    ]);
                }

                let resource_path = match self.locate(resource, namespace).await {
                    Err(Error::NoSuchKind(_) | Error::Name(..))
                        if matches!(reference, Reference::Mentioned { .. }) =>
                    {
                        return Ok(Vec::new());
                    }
                    located => located?,
                };
                let path = resource_path.object(namespace, name);
                let read = match reference {
                    Reference::Existing { .. } | Reference::Mentioned { .. } => {
                        requests::read_metadata(self.client, &path).await.map(|_| None)
                    }
                    _ => requests::read(self.client, &path).await.map(Some),
                };
                match read {
                    Err(error) if error.is_not_found() => {
                        let missing = Cause::new(text!(
                            "{} does not exist",
                            object_label(&resource_path.kind, namespace, name)
                        ));
                        Ok(vec![
                            missing
                                .of_kind(CauseKind::MissingObject)
                                .blame(ObjectName::new(&resource_path.kind, namespace, name))
                                .fix("Create it, or correct the reference to it."),
                        ])
                    }
                    read => Ok(self.problems(read?.as_slice()).await),
                }
            }
            Reference::All { resource, namespace } => {
                let path = self.locate(resource, namespace).await?.collection(namespace);
                let mut causes = self.problems(&reader::read_items(self.client, &path).await?).await;
                causes.truncate(MAX_LISTED);
                Ok(causes)
            }
            Reference::Webhook(name) => self.look_up_webhook(name).await,
        }
    }

    async fn look_up_webhook(&self, name: &str) -> Result<Vec<Cause>, Error> {
        let mut causes = Vec::new();
        for resource in WEBHOOK_CONFIGURATIONS {
            for configuration in reader::read_collection(self.client, resource, None).await? {
                let mut webhooks = configuration["webhooks"].array_or_empty().iter();
                let Some(webhook) = webhooks.find(|webhook| webhook["name"] == name) else { continue };
                let service = generic::service_reference(&webhook["clientConfig"]["service"]);
                let label =
                    object_label(configuration.str_at("/kind"), "", configuration.str_at("/metadata/name"));
                let cause = Cause::new(text!("has the webhook {}", name)).because(Vec::from_iter(service));
                causes.push(cause.about(label));
            }
        }
        Ok(causes)
    }

    async fn problems(&mut self, objects: &[Value]) -> Vec<Cause> {
        let mut causes = Vec::new();
        for object in objects.iter().take(MAX_CANDIDATES) {
            let snapshot = self.snapshot_for(object).await;
            for explanation in self.diagnose(&[(&snapshot, object)]).await {
                if explanation.causes.iter().any(|cause| cause.reference.is_none()) {
                    causes.push(explanation.into_cause("").required());
                }
            }
        }

        let mut causes = merge_causes(causes);
        pruning::prune(&mut causes);
        causes
    }

    /// Also validates `namespace`, which comes from an object and goes into a URL.
    async fn locate(&mut self, resource: &str, namespace: &str) -> Result<ResourcePath, Error> {
        if self.groups.is_none() {
            self.groups = Some(reader::list_groups(self.client).await?);
        }

        let resource_path = reader::find_resource(self.groups.as_deref().unwrap_or_default(), resource)?;
        match names::is_dns1123_label(namespace).into_iter().next() {
            Some(problem) if resource_path.is_namespaced => Err(Error::Name(namespace.to_owned(), problem)),
            _ => Ok(resource_path),
        }
    }
}

/// Replaces placeholders with what was found for them. One reference may stand in any number of places.
fn insert_found(causes: &mut Vec<Cause>, found: &BTreeMap<&Reference, Vec<Cause>>) {
    let mut inserted = 0;
    replace_placeholders(causes, &mut |reference| {
        let found = found.get(&reference).map_or(&[][..], Vec::as_slice);
        if inserted > MAX_EXPLANATION_BYTES && !found.is_empty() {
            return vec![pruning::omission(found)];
        }
        inserted += pruning::size(found);
        found.to_vec()
    });
    pruning::prune(causes);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_panic_fails_only_its_object_and_is_not_repeated_without_end() {
        let pod = json!({"kind": "Pod", "metadata": {"name": "p"}});
        let mut cost = Cost::default();
        let mut state = |rules: &dyn Fn() -> Explanation| cost.explain(&pod, rules).state.line();

        assert_eq!(state(&|| panic!("on purpose")), "could not be examined");
        assert_eq!(state(&|| Explanation { state: "is ready".into(), ..Explanation::default() }), "is ready");

        let states = Vec::from_iter((0..11).map(|_| state(&|| panic!("on purpose"))));
        assert_eq!(states[8..], ["could not be examined", "was not examined", ""]);
    }
}
