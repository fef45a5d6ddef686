//! The resource claim controller: generates ResourceClaims from templates, and releases claims whose pods are done.
//!
//! Reads pods, ResourceClaims and ResourceClaimTemplates. Writes claims, `status.resourceClaimStatuses` of pods, and events.
//! One workqueue holds pods and another holds claims.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Index, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{PodResourceClaim, PodResourceClaimStatus};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use pod_rules::partial::PartialPod;
use pod_rules::resource_claims::{self, ClaimReference, FINALIZER};
use pod_rules::status;
use serde_json::json;

use crate::framework::finalizers::{self, Step};
use crate::framework::wiring::{self, Cache, Workers};
use crate::framework::{api_errors, controller_ref};
use crate::{ByOwner, Informers};

const WORKERS: usize = 8;
/// How many names are tried for a generated claim.
const NAME_ATTEMPTS: u8 = 8;
/// When to check again on a consumer that exists but is not in the pod cache.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

struct Controller {
    client: kube::Client,
    pods: Informer<PartialPod>,
    claims: Informer<ResourceClaim>,
    claims_by_owner: ByOwner<ResourceClaim>,
    templates: Informer<ResourceClaimTemplate>,
    events: Recorder,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{}", api_errors::message(.0))]
    Api(#[from] kube::Error),
    #[error("resource claim template {0:?}: resourceclaimtemplate.resource.k8s.io {0:?} not found")]
    NoTemplate(String),
    #[error("create ResourceClaim: {}", api_errors::message(.0))]
    Create(kube::Error),
    #[error("create ResourceClaim: {NAME_ATTEMPTS} generated names are all taken")]
    NamesTaken,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let pod_queue = WorkQueue::new();
    let claim_queue = WorkQueue::new();
    register_handlers(&pod_queue, &claim_queue, informers);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        pods: informers.pods.clone(),
        claims: informers.resource_claims.clone(),
        claims_by_owner: ByOwner::add_to(&informers.resource_claims),
        templates: informers.resource_claim_templates.clone(),
        events: Recorder::new(context, "resource_claim", None),
    });

    let caches: [&dyn Cache; 3] =
        [&informers.pods, &informers.resource_claims, &informers.resource_claim_templates];
    let workers = Workers { name: "resourceclaim-pods", queue: pod_queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller.clone(), wiring::call!(sync_pod));

    let workers = Workers { name: "resourceclaim", queue: claim_queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, |controller, key| async move {
        controller.sync_claim(&key).await.or_else(|error| finalizers::next_after_write::<()>(Err(error)))
    });
}

fn register_handlers(
    pod_queue: &WorkQueue<ObjectKey>,
    claim_queue: &WorkQueue<ObjectKey>,
    informers: &Informers,
) {
    let pods = pod_queue.clone();
    let claims = claim_queue.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        if change.new.is_some_and(|pod| !resource_claims::entries(pod).is_empty()) {
            pods.add(ObjectKey::of(&**change.latest()));
        }

        if let Some(old) = change.old
            && change.new.is_none_or(|new| new.metadata.uid != old.metadata.uid)
        {
            enqueue_claims_of(&claims, old);
        }
        if let Some(new) = change.new
            && plan::is_done(new)
        {
            enqueue_claims_of(&claims, new);
        }
    });
    wiring::enqueue_on_change(claim_queue, &informers.resource_claims);

    // A ResourceClaim and a template may share a name; that only causes a needless reconcile.
    let users = informers.pods.index(|pod| {
        let templates = resource_claims::entries(pod)
            .iter()
            .filter_map(|entry| entry.resource_claim_template_name.as_deref());
        resource_claims::names(pod)
            .chain(templates)
            .map(|name| key_in_namespace_of(pod, name).to_string())
            .collect()
    });
    enqueue_users_on_change(pod_queue, &users, &informers.resource_claims);
    enqueue_users_on_change(pod_queue, &users, &informers.resource_claim_templates);
}

fn enqueue_claims_of(queue: &WorkQueue<ObjectKey>, pod: &PartialPod) {
    for name in resource_claims::names(pod) {
        queue.add(key_in_namespace_of(pod, name));
    }
}

/// Queues the pods that refer to an object which changed.
fn enqueue_users_on_change<K: api_client::api::Object>(
    queue: &WorkQueue<ObjectKey>,
    users: &Index<PartialPod>,
    objects: &Informer<K>,
) {
    let queue = queue.clone();
    let users = users.clone();
    objects.on_change(move |change: Change<'_, K>| {
        for pod in users.get(&ObjectKey::of(&**change.latest()).to_string()) {
            queue.add(ObjectKey::of(&*pod));
        }
    });
}

/// The key of an object in the pod's namespace.
fn key_in_namespace_of(pod: &PartialPod, name: &str) -> ObjectKey {
    ObjectKey::new(pod.metadata.namespace.as_deref().unwrap_or_default(), name)
}

fn record_claim_name(statuses: &mut Vec<PodResourceClaimStatus>, entry: &str, claim: String) {
    let resource_claim_name = Some(claim);
    match statuses.iter_mut().find(|status| status.name == entry) {
        Some(status) => status.resource_claim_name = resource_claim_name,
        None => statuses.push(PodResourceClaimStatus { name: entry.to_owned(), resource_claim_name }),
    }
}

impl Controller {
    fn api(&self, namespace: &str) -> Api<ResourceClaim> {
        Api::namespaced(self.client.clone(), namespace)
    }

    async fn sync_pod(&self, key: &ObjectKey) -> Result<Next, Error> {
        let Some(pod) = self.pods.get(key).filter(status::is_active) else {
            return Ok(Next::Done);
        };

        let known = pod
            .status
            .as_ref()
            .and_then(|status| status.resource_claim_statuses.as_deref())
            .unwrap_or_default();
        let mut statuses = known.to_vec();
        for entry in resource_claims::entries(&pod) {
            match self.ensure_claim(&pod, entry).await {
                Ok(None) => {}
                Ok(Some(name)) => record_claim_name(&mut statuses, &entry.name, name),
                Err(Error::Create(error)) if api_errors::is_namespace_terminating(&error) => {
                    return Ok(Next::Done);
                }
                Err(error) => {
                    let note = format!("PodResourceClaim {}: {error}", entry.name);
                    self.events.event(
                        &reference(&*pod),
                        EventType::Warning,
                        "FailedResourceClaimCreation",
                        note,
                    );
                    // The creation of the template queues the pod again.
                    return if matches!(error, Error::NoTemplate(_)) { Ok(Next::Done) } else { Err(error) };
                }
            }
        }

        if statuses != known {
            let patch = Patch::Merge(json!({
                "metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version},
                "status": {"resourceClaimStatuses": statuses},
            }));
            let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
            let written = api.patch_status(&key.name, &PatchParams::default(), &patch).await;
            return Ok(finalizers::next_after_write(written)?);
        }

        if !status::node_name(&pod).is_empty() {
            self.reserve(&pod).await?;
        }
        Ok(Next::Done)
    }

    /// Makes sure that an entry with a template has a claim. Returns the claim's name unless the pod's status is known to be right.
    async fn ensure_claim(
        &self,
        pod: &PartialPod,
        entry: &PodResourceClaim,
    ) -> Result<Option<String>, Error> {
        let Some(template) = &entry.resource_claim_template_name else { return Ok(None) };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let api = self.api(namespace);

        let reference = ClaimReference::of(pod, entry);
        if let Some(name) = reference.name() {
            let current = match self.claims.get(&key_in_namespace_of(pod, name)) {
                Some(cached) => Some(cached),
                None => api.get_opt(name).await?.map(Arc::new),
            };
            if current.is_some_and(|claim| reference.check_owner(pod, &claim).is_ok()) {
                return Ok(None);
            }
        } else if reference == ClaimReference::NotNeeded {
            return Ok(None);
        }

        // An earlier reconcile may have created one without recording it in the pod's status.
        let owned =
            self.claims_by_owner.controlled_by(namespace, pod.metadata.uid.as_deref().unwrap_or_default());
        let is_ours = |claim: &ResourceClaim| plan::is_generated_for(claim, pod, &entry.name);
        if let Some(claim) = owned.iter().find(|claim| is_ours(claim)) {
            return Ok(claim.metadata.name.clone());
        }

        let Some(template) = self.templates.get(&key_in_namespace_of(pod, template)) else {
            return Err(Error::NoTemplate(template.clone()));
        };
        for collisions in 0..NAME_ATTEMPTS {
            let wanted = plan::generate_claim(pod, &entry.name, &template, collisions);
            let name = ObjectKey::of(&wanted).name;
            match api.create(&PostParams::default(), &wanted).await {
                Ok(_) => return Ok(Some(name)),
                Err(error) if api_errors::is_already_exists(&error) => {
                    if is_ours(&api.get(&name).await?) {
                        return Ok(Some(name));
                    }
                }
                Err(error) => return Err(Error::Create(error)),
            }
        }
        Err(Error::NamesTaken)
    }

    /// Reserves allocated claims for a pod that was bound without the scheduler.
    async fn reserve(&self, pod: &PartialPod) -> kube::Result<()> {
        for reference in resource_claims::references(pod) {
            let Some(key) = reference.name().map(|name| key_in_namespace_of(pod, name)) else { continue };
            let Some(claim) = self.claims.get(&key) else { continue };
            if resource_claims::allocation(&claim).is_some()
                && claim.metadata.deletion_timestamp.is_none()
                && !resource_claims::is_reserved_for(&claim, pod)
                && reference.check_owner(pod, &claim).is_ok()
            {
                let mut claim = ResourceClaim::clone(&claim);
                resource_claims::reserve(&mut claim, pod);
                let api = self.api(&key.namespace);
                let written = api.replace_status(&key.name, &PostParams::default(), &claim).await;
                finalizers::next_after_write(written)?;
            }
        }
        Ok(())
    }

    async fn sync_claim(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(cached) = self.claims.get(key) else { return Ok(Next::Done) };

        let mut remaining = Vec::new();
        let mut next = Next::Done;
        for consumer in resource_claims::consumers(&cached) {
            if !plan::is_pod(consumer) {
                remaining.push(consumer.clone());
                continue;
            }

            let is_consumer = |pod: &PartialPod| pod.metadata.uid.as_ref() == Some(&consumer.uid);
            let pod = self.pods.get(&ObjectKey::new(key.namespace.as_str(), consumer.name.as_str()));
            let is_needed = match pod.filter(|pod| is_consumer(pod)) {
                Some(pod) => !plan::is_done(&pod),
                // The cache may be behind the scheduler's.
                None => {
                    next = Next::After(RECHECK_INTERVAL);
                    let pods: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
                    let live = pods.get_opt(&consumer.name).await?;
                    live.is_some_and(|pod| is_consumer(&pod) && !plan::is_done(&pod))
                }
            };
            if is_needed {
                remaining.push(consumer.clone());
            }
        }

        let api = self.api(&key.namespace);
        let parameters = PostParams::default();
        let release = plan::release(&cached, &remaining);
        let mut claim = ResourceClaim::clone(&cached);
        if let Some(status) = release.status {
            claim.status = Some(status);
            claim = api.replace_status(&key.name, &parameters, &claim).await?;
        }
        if release.remove_finalizer {
            claim.metadata = finalizers::apply_step(&claim.metadata, FINALIZER, Step::Remove);
            api.replace(&key.name, &parameters, &claim).await?;
        }

        if remaining.is_empty() && claim.metadata.deletion_timestamp.is_none() && self.owner_is_done(&claim) {
            let preconditions = Preconditions { uid: claim.metadata.uid.clone(), resource_version: None };
            api.delete(&key.name, &DeleteParams::default().preconditions(preconditions)).await?;
        }
        Ok(next)
    }

    /// Whether the claim belongs to a pod that is done. The garbage collector deletes the claims of pods that are gone.
    fn owner_is_done(&self, claim: &ResourceClaim) -> bool {
        let Some(owner) = controller_ref::controller_of(&claim.metadata) else { return false };
        let key = ObjectKey::new(ObjectKey::of(claim).namespace, owner.name.as_str());
        let Some(pod) = self.pods.get(&key) else { return false };
        pod.metadata.uid.as_ref() == Some(&owner.uid) && plan::is_done(&pod)
    }
}
