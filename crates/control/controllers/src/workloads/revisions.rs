//! The history of a workload's pod template, as ControllerRevisions. `kubectl rollout history` and `undo` read them,
//! and each pod names its revision in a label.
//!
//! Choosing and naming are pure; [`RevisionStore`] writes.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::api::{Decode, Object, to_json_value};
use api_client::informer::Informer;
use api_client::{Api, Context, ObjectKey};
use api_machinery::selector::LabelSelector;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use kube::api::{DeleteParams, PostParams};
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};
use small_code::StableSort;

use crate::Informers;
use crate::framework::api_errors;
use crate::framework::controller_ref::{self, AdoptionError};
use crate::framework::expectations::Expectations;
use crate::framework::indices::ByOwner;
use crate::workloads::deployment;

/// The label of pods that names their revision, or its hash.
pub(crate) const REVISION_LABEL: &str = "controller-revision-hash";

/// A template as a revision holds it: a patch of its owner.
fn template_patch(template: &PodTemplateSpec) -> Value {
    let mut template = to_json_value(template).expect("a typed object is always JSON");
    template["$patch"] = "replace".into();
    json!({"spec": {"template": template}})
}

pub(crate) fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision.data.0.pointer("/spec/template")?.clone();
    template.as_object_mut()?.remove("$patch");
    PodTemplateSpec::decode(&template.to_string()).ok()
}

pub(crate) fn name(revision: &ControllerRevision) -> &str {
    revision.metadata.name.as_deref().unwrap_or_default()
}

/// The write that makes the newest revision hold the owner's template.
#[derive(Debug, PartialEq)]
pub(crate) enum RevisionWrite {
    /// The newest revision holds the template already.
    UpToDate(Arc<ControllerRevision>),
    /// An older revision holds it, and gets this number: the template was rolled back.
    Renumber { revision: Arc<ControllerRevision>, number: i64 },
    /// No revision holds it: create this one.
    Create(Box<ControllerRevision>),
}

pub(crate) fn sort(revisions: &mut [Arc<ControllerRevision>]) {
    revisions.stable_sort_by_cached_key(|revision| {
        let created = revision.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (revision.revision, created, name(revision).to_owned())
    });
}

/// The hash of a new revision.
///
/// Stored data: pods of an earlier release can outlive their revision, or be restored without it. It then gets its old name back, since
/// another one would replace them.
fn choose_hash(template: &PodTemplateSpec, pods: &[Arc<PartialPod>], collisions: i32) -> String {
    let collisions = (collisions > 0).then_some(collisions);
    let legacy = deployment::legacy_hash(template, collisions);

    // A DaemonSet labels its pods with the hash, and a StatefulSet with the whole name.
    let mut labels = pods.iter().filter_map(|pod| pod.metadata.labels.as_ref()?.get(REVISION_LABEL));
    if labels.any(|label| label.ends_with(&legacy)) {
        legacy
    } else {
        deployment::template_hash(template, collisions)
    }
}

/// Finds the revision of a template among those of its owner, sorted.
pub(crate) fn plan_newest(
    owner: &ObjectMeta,
    reference: OwnerReference,
    template: &PodTemplateSpec,
    revisions: &[Arc<ControllerRevision>],
    pods: &[Arc<PartialPod>],
    collisions: i32,
    hash_label: &str,
) -> RevisionWrite {
    let next = revisions.last().map_or(1, |last| last.revision.unwrap_or(0).saturating_add(1));
    let matching = revisions.iter().rposition(|revision| {
        self::template(revision).is_some_and(|known| deployment::same_template(&known, template))
    });
    if let Some(index) = matching {
        let revision = revisions[index].clone();
        if index + 1 == revisions.len() {
            return RevisionWrite::UpToDate(revision);
        }
        return RevisionWrite::Renumber { revision, number: next };
    }

    let hash = choose_hash(template, pods, collisions);
    let mut labels =
        template.metadata.as_ref().and_then(|metadata| metadata.labels.clone()).unwrap_or_default();
    labels.insert(hash_label.to_owned(), hash.clone());

    RevisionWrite::Create(Box::new(ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{}-{hash}", owner.name.as_deref().unwrap_or_default())),
            namespace: owner.namespace.clone(),
            labels: Some(labels),
            // `kubectl rollout history` reads `kubernetes.io/change-cause` from here.
            annotations: owner.annotations.clone(),
            owner_references: Some(vec![reference]),
            ..ObjectMeta::default()
        },
        revision: Some(next),
        data: RawExtension(template_patch(template)),
    }))
}

#[derive(Debug)]
pub(crate) struct History {
    /// All of them, oldest first.
    pub all: Vec<Arc<ControllerRevision>>,
    /// The one that holds the owner's template.
    pub newest: Arc<ControllerRevision>,
}

/// The result of syncing the newest revision.
#[derive(Debug)]
pub(crate) enum SyncOutcome {
    History(History),
    /// The new revision's name is taken: the owner increments its collision count and retries.
    Collision,
    NamespaceTerminating,
}

pub(crate) struct RevisionStore {
    client: kube::Client,
    revisions: Informer<ControllerRevision>,
    by_owner: ByOwner<ControllerRevision>,
    writes: Expectations,
    /// The label of a revision that has the hash in its name.
    hash_label: &'static str,
}

impl RevisionStore {
    pub(crate) fn new(context: &Context, informers: &Informers, hash_label: &'static str) -> Self {
        Self {
            client: context.client.clone(),
            revisions: informers.controller_revisions.clone(),
            by_owner: informers.controller_revisions_by_owner.clone(),
            writes: Expectations::default(),
            hash_label,
        }
    }

    pub(crate) fn are_writes_observed(&self, key: &ObjectKey) -> bool {
        self.writes.are_writes_observed(key, self.revisions.revision())
    }

    /// Forgets a deleted owner.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.writes.forget(key);
    }

    /// Syncs the newest revision with the owner's template. Not for a terminating owner, whose revisions the garbage
    /// collector is deleting or orphaning.
    pub(crate) async fn sync<O>(
        &self,
        key: &ObjectKey,
        owner: &O,
        selector: &LabelSelector,
        template: &PodTemplateSpec,
        pods: &[Arc<PartialPod>],
        collisions: i32,
    ) -> Result<SyncOutcome, AdoptionError>
    where
        O: Object + kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
    {
        let api: Api<ControllerRevision> = Api::namespaced(self.client.clone(), &key.namespace);
        let known = self.by_owner.claimable(owner.meta(), selector);
        let groups = controller_ref::group_by_ownership(owner.meta(), selector, &known);
        let wrote = |revision: &ControllerRevision| self.writes.expect_write(key, revision);
        let owners = Api::namespaced(self.client.clone(), &key.namespace);
        let mut all = controller_ref::adopt_and_release(&owners, owner, &api, groups, wrote).await?;
        sort(&mut all);

        let reference = controller_ref::owner_reference(owner);
        let write = plan_newest(owner.meta(), reference, template, &all, pods, collisions, self.hash_label);
        let newest = match write {
            RevisionWrite::UpToDate(newest) => newest,
            RevisionWrite::Renumber { revision, number } => {
                let changed = ControllerRevision { revision: Some(number), ..(*revision).clone() };
                let written = api.replace(name(&revision), &PostParams::default(), &changed).await?;
                self.writes.expect_write(key, &written);

                let written = Arc::new(written);
                all.retain(|one| one.metadata.name != written.metadata.name);
                all.push(written.clone());
                written
            }
            RevisionWrite::Create(revision) => return Ok(self.create(key, &api, &revision, all).await?),
        };
        Ok(SyncOutcome::History(History { all, newest }))
    }

    /// Creates the newest revision, or finds that it exists.
    async fn create(
        &self,
        key: &ObjectKey,
        api: &Api<ControllerRevision>,
        revision: &ControllerRevision,
        mut all: Vec<Arc<ControllerRevision>>,
    ) -> kube::Result<SyncOutcome> {
        let stored = match api.create(&PostParams::default(), revision).await {
            Ok(created) => created,
            Err(error) if api_errors::is_namespace_terminating(&error) => {
                return Ok(SyncOutcome::NamespaceTerminating);
            }
            Err(error) if api_errors::is_already_exists(&error) => {
                let Some(live) = api.get_opt(name(revision)).await? else { return Err(error) };
                // Its owner does not matter: it may still be a deleted one of the same name, whose pods are about to be
                // adopted. A revision of another name would restart them.
                if template(&live) != template(revision) {
                    return Ok(SyncOutcome::Collision);
                }
                live
            }
            Err(error) => return Err(error),
        };

        self.writes.expect_write(key, &stored);
        let newest = Arc::new(stored);
        all.push(newest.clone());
        Ok(SyncOutcome::History(History { all, newest }))
    }

    pub(crate) async fn delete(
        &self,
        key: &ObjectKey,
        revisions: &[Arc<ControllerRevision>],
    ) -> kube::Result<()> {
        let api: Api<ControllerRevision> = Api::namespaced(self.client.clone(), &key.namespace);
        for revision in revisions {
            match api.delete(name(revision), &DeleteParams::default()).await {
                Err(error) if !api_errors::is_not_found(&error) => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }
}

/// The unused revisions beyond `limit`, oldest first.
pub(crate) fn beyond_history_limit(
    revisions: &[Arc<ControllerRevision>],
    used: &BTreeSet<String>,
    limit: i32,
) -> Vec<Arc<ControllerRevision>> {
    let unused: Vec<_> = revisions.iter().filter(|revision| !used.contains(name(revision))).collect();
    let surplus = unused.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
    unused.into_iter().take(surplus).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template_of(image: &str) -> PodTemplateSpec {
        let containers = json!([{"name": "c", "image": image}]);
        serde_json::from_value(
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": containers}}),
        )
        .expect("a template")
    }

    fn find(image: &str, known: &[Arc<ControllerRevision>]) -> RevisionWrite {
        let owner = ObjectMeta { name: Some("db".to_owned()), ..ObjectMeta::default() };
        plan_newest(&owner, OwnerReference::default(), &template_of(image), known, &[], 0, "hash")
    }

    fn created(image: &str, known: &[Arc<ControllerRevision>]) -> Arc<ControllerRevision> {
        let RevisionWrite::Create(made) = find(image, known) else { panic!("{image} is known") };
        Arc::new(*made)
    }

    #[test]
    fn a_template_is_found_again_and_renumbered() {
        let one = created("x:1", &[]);
        let two = created("x:2", std::slice::from_ref(&one));
        assert_eq!((one.revision, two.revision), (Some(1), Some(2)));
        assert_ne!(one.metadata.name, two.metadata.name);
        let known = [one.clone(), two.clone()];
        assert_eq!(find("x:2", &known), RevisionWrite::UpToDate(two));
        assert_eq!(find("x:1", &known), RevisionWrite::Renumber { revision: one.clone(), number: 3 });
        assert_eq!(template(&one), Some(template_of("x:1")));
    }

    #[test]
    fn of_revisions_with_one_number_the_older_comes_first() {
        let mut revisions = [("a", "2026-03-02T00:00:00Z"), ("b", "2026-03-01T00:00:00Z")].map(|(name, created)| {
            let revision = json!({"metadata": {"name": name, "creationTimestamp": created}, "data": {}, "revision": 1});
            Arc::new(serde_json::from_value(revision).expect("a revision"))
        });
        sort(&mut revisions);
        assert_eq!(name(&revisions[0]), "b");
    }

    #[test]
    fn a_revision_has_the_annotations_of_its_owner() {
        let annotations = Some([("kubernetes.io/change-cause".to_owned(), "first".to_owned())].into());
        let owner = ObjectMeta { annotations, ..ObjectMeta::default() };
        let found = plan_newest(&owner, OwnerReference::default(), &template_of("x:1"), &[], &[], 0, "hash");
        let RevisionWrite::Create(revision) = found else { panic!("there is no revision yet") };
        assert_eq!(revision.metadata.annotations, owner.annotations);
    }

    #[test]
    fn history_keeps_what_is_used_and_a_few_more() {
        let mut known = Vec::new();
        for number in 1..=5 {
            let made = created(&format!("x:{number}"), &known);
            known.push(made);
        }
        let name = |index: usize| known[index].metadata.name.clone().expect("named");
        let used = BTreeSet::from([name(0), name(4)]);
        let gone: Vec<_> = beyond_history_limit(&known, &used, 1).iter().map(|one| one.revision).collect();
        assert_eq!(gone, [Some(2), Some(3)]);
        assert!(beyond_history_limit(&known, &used, 3).is_empty());
        assert!(beyond_history_limit(&known, &used, -1).is_empty(), "a negative limit retains all");
    }

    #[test]
    fn a_lost_revision_of_an_earlier_release_gets_the_name_that_its_pods_have() {
        let template = template_of("x:1");
        let legacy = deployment::legacy_hash(&template, None);
        let hash_beside = |label: &str| {
            let pod = json!({"metadata": {"labels": {REVISION_LABEL: label}}});
            choose_hash(&template, &[Arc::new(PartialPod::decode(&pod.to_string()).expect("a pod"))], 0)
        };

        assert_eq!(hash_beside(&legacy), legacy);
        assert_eq!(hash_beside(&format!("db-{legacy}")), legacy);
        assert_eq!(hash_beside("db-x6lclw5594"), deployment::template_hash(&template, None));
    }
}
