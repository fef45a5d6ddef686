//! Follows the `resource.k8s.io` API, and writes allocations and reservations to ResourceClaims.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api_client::informer::{Informer, Selection};
use api_client::{Api, Context, ObjectKey, discovery};
use api_machinery::clock::Clock;
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimStatus, ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, PostParams, Preconditions};
use pod_rules::partial::PartialPod;
use pod_rules::resource_claims::{self, FINALIZER};
use pod_rules::status;
use small_code::SpawnBoxed;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::claims::resource_version;
use super::{DynamicResources, Reservation, WriteOutcome, binding_conditions, extended};

/// The time for all requests about one ResourceClaim.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a write is repeated after a conflict.
const CONFLICT_RETRIES: usize = 5;
/// The number of locks that ResourceClaims are spread over.
const LOCKS: usize = 64;
/// How often the cache is checked for binding conditions.
const BINDING_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Why a ResourceClaim was not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("update claim {claim}: {message}")]
    Api { claim: ObjectKey, message: String },
    #[error("create claim for extended resources {claim}: {message}")]
    Create { claim: ObjectKey, message: String },
    #[error("update claim {0}: no response within {WRITE_TIMEOUT:?}")]
    Timeout(ObjectKey),
    #[error(transparent)]
    Binding(binding_conditions::BindingError),
    /// Not worth reporting: the next attempt sees the change.
    #[error("claim {0} changed in the meantime")]
    Changed(ObjectKey),
}

impl Error {
    fn of(key: &ObjectKey, error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if matches!(status.code, 404 | 409) => Self::Changed(key.clone()),
            kube::Error::Api(status) => Self::Api { claim: key.clone(), message: status.message.clone() },
            other => Self::Api { claim: key.clone(), message: other.to_string() },
        }
    }
}

/// An object that changed.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChangedObject {
    Claim(ObjectKey),
    Class(ObjectKey),
    Slice(ObjectKey),
    TaintRule(ObjectKey),
    /// All kinds have been listed.
    Synced,
}

/// The informers. Pods without ResourceClaims do not wait for them, since an API server may not serve these kinds.
pub(crate) struct Watches {
    claims: Informer<ResourceClaim>,
    classes: Informer<DeviceClass>,
    slices: Informer<ResourceSlice>,
    /// Only set if the API server serves them.
    taint_rules: Arc<OnceLock<Informer<DeviceTaintRule>>>,
    synced: bool,
}

impl Watches {
    /// Starts the informers; `mark` is called for every change.
    pub fn start(context: &Context, mark: impl Fn(ChangedObject) + Clone + Send + Sync + 'static) -> Self {
        let tasks = &context.tasks;
        let shutdown = &context.shutdown;
        let client = &context.client;
        let claims: Informer<ResourceClaim> =
            Informer::start(tasks, shutdown.clone(), Api::all(client.clone()), Selection::default());
        let classes: Informer<DeviceClass> =
            Informer::start(tasks, shutdown.clone(), Api::all(client.clone()), Selection::default());
        let slices: Informer<ResourceSlice> =
            Informer::start(tasks, shutdown.clone(), Api::all(client.clone()), Selection::default());

        let on_claim = mark.clone();
        let on_class = mark.clone();
        let on_slice = mark.clone();
        claims.on_change(move |change| on_claim(ChangedObject::Claim(ObjectKey::of(&**change.latest()))));
        classes.on_change(move |change| on_class(ChangedObject::Class(ObjectKey::of(&**change.latest()))));
        slices.on_change(move |change| on_slice(ChangedObject::Slice(ObjectKey::of(&**change.latest()))));

        let listed = {
            let claims = claims.clone();
            let classes = classes.clone();
            let slices = slices.clone();
            async move {
                claims.synced().await;
                classes.synced().await;
                slices.synced().await;
            }
        };

        let taint_rules = Arc::new(OnceLock::new());
        let own = context.clone();
        let cell = taint_rules.clone();
        tasks.spawn_boxed(shutdown.clone().run_until_cancelled_owned(async move {
            if discovery::is_served(&own.client, "resource.k8s.io/v1", "devicetaintrules").await {
                let rules: &Informer<DeviceTaintRule> = cell.get_or_init(|| {
                    Informer::start(&own.tasks, own.shutdown, Api::all(own.client), Selection::default())
                });
                let on_rule = mark.clone();
                rules.on_change(move |change| {
                    on_rule(ChangedObject::TaintRule(ObjectKey::of(&**change.latest())))
                });
                rules.synced().await;
            }
            listed.await;
            mark(ChangedObject::Synced);
        }));

        Self { claims, classes, slices, taint_rules, synced: false }
    }

    /// A writer that sees the same claims.
    pub fn writer(&self, context: &Context) -> ClaimWriter {
        ClaimWriter {
            client: context.client.clone(),
            clock: context.clock.clone(),
            claims: self.claims.clone(),
            locks: Arc::new(std::array::from_fn(|_| Mutex::new(()))),
        }
    }

    /// Records how a write ended. The scheduler's state may not have a newly created claim yet, so that is copied first.
    pub fn finish_write(&self, key: &ObjectKey, outcome: WriteOutcome, state: &mut DynamicResources) {
        state.set_claim(key, self.claims.get(key));
        state.finish_write(key, outcome, Instant::now());
    }

    /// Copies the objects that changed into the scheduler's state.
    pub fn apply_changes(&mut self, changed: &BTreeSet<ChangedObject>, state: &mut DynamicResources) {
        for changed in changed {
            match changed {
                ChangedObject::Claim(key) => state.set_claim(key, self.claims.get(key)),
                ChangedObject::Class(key) => state.set_class(&key.name, self.classes.get(key)),
                ChangedObject::Slice(key) => state.set_slice(&key.name, self.slices.get(key)),
                ChangedObject::TaintRule(key) => {
                    state.set_taint_rule(&key.name, self.taint_rules.get().and_then(|rules| rules.get(key)))
                }
                ChangedObject::Synced => self.synced = true,
            }
        }

        state.set_incomplete(self.incomplete_reason());
    }

    /// Why the devices that are in use are not all known, if so.
    fn incomplete_reason(&self) -> Option<String> {
        if !self.synced {
            return Some("waiting for the resource.k8s.io/v1 API".to_owned());
        }

        let key = self.claims.unreadable().pop_first()?;
        Some(format!("ResourceClaim {key} cannot be decoded, so its devices are unknown"))
    }
}

/// Writes ResourceClaims. Cheaply cloned.
#[derive(Clone)]
pub(crate) struct ClaimWriter {
    client: kube::Client,
    clock: Clock,
    claims: Informer<ResourceClaim>,
    /// Pods that share a claim take turns, or nearly all of their writes would conflict.
    locks: Arc<[Mutex<()>; LOCKS]>,
}

/// The result of [`ClaimWriter::reserve`].
pub(crate) struct ReserveOutcome {
    /// For each new allocation, how its write ended.
    pub writes: Vec<(ObjectKey, WriteOutcome)>,
    /// The claims, as written, whose binding conditions are not met.
    pub unready: Vec<ResourceClaim>,
    pub result: Result<(), Error>,
}

impl ClaimWriter {
    /// Allocates claims and reserves them for a pod, stopping at the first failure.
    pub async fn reserve(&self, pod: &PartialPod, reservations: &[Reservation]) -> ReserveOutcome {
        let mut reserved = ReserveOutcome { writes: Vec::new(), unready: Vec::new(), result: Ok(()) };
        for reservation in reservations {
            let key = ObjectKey::of(&*reservation.claim);
            let mut outcome = WriteOutcome::NotWritten;
            if reserved.result.is_ok() {
                let write =
                    timeout(WRITE_TIMEOUT, self.reserve_one(&key, pod, reservation, &mut outcome)).await;
                match write.unwrap_or_else(|_| Err(Error::Timeout(key.clone()))) {
                    Ok(claim) if binding_conditions::are_met(&claim, self.clock.now()) == Ok(true) => {}
                    Ok(claim) => reserved.unready.push(claim),
                    Err(error) => reserved.result = Err(error),
                }
            }

            if reservation.allocation.is_some() {
                reserved.writes.push((key, outcome));
            }
        }
        reserved
    }

    fn lock_for(&self, claim: &ObjectKey) -> &Mutex<()> {
        let bytes = claim.name.bytes().chain(claim.namespace.bytes());
        let index = bytes.fold(0, |hash, byte| (hash * 31 + usize::from(byte)) % LOCKS);
        &self.locks[index]
    }

    /// `outcome` is correct at every await, since a timeout drops this future.
    async fn reserve_one(
        &self,
        key: &ObjectKey,
        pod: &PartialPod,
        reservation: &Reservation,
        outcome: &mut WriteOutcome,
    ) -> Result<ResourceClaim, Error> {
        let _turn = self.lock_for(key).lock().await;

        let api: Api<ResourceClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        let mut reservation = reservation.clone();
        if reservation.extended.is_some() {
            reservation.claim = Arc::new(self.create(&api, &reservation.claim).await?);
        }
        let mut claim = ResourceClaim::clone(&reservation.claim);
        if let Some(allocation) = &mut reservation.allocation {
            allocation.allocation_timestamp = Some(Time(self.clock.now()));
        }

        for _ in 0..CONFLICT_RETRIES {
            match write_reservation(&api, claim, pod, &reservation, outcome).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                result => return result.map_err(|error| Error::of(key, error)),
            }

            claim = api.get(&key.name).await.map_err(|error| Error::of(key, error))?;
            let is_as_decided = claim.metadata.uid == reservation.claim.metadata.uid
                && claim.metadata.deletion_timestamp.is_none()
                && resource_claims::allocation(&claim) == resource_claims::allocation(&reservation.claim);
            if !is_as_decided {
                break;
            }
        }
        Err(Error::Changed(key.clone()))
    }

    /// Returns only when the informer has the new claim. From then on its absence means that its devices are free.
    async fn create(&self, api: &Api<ResourceClaim>, claim: &ResourceClaim) -> Result<ResourceClaim, Error> {
        let key = ObjectKey::of(claim);
        let created = api.create(&PostParams::default(), claim).await.map_err(|error| {
            match Error::of(&key, error) {
                Error::Api { claim, message } => Error::Create { claim, message },
                other => other,
            }
        })?;

        self.claims.reached(resource_version(&created)).await;
        Ok(created)
    }

    /// Waits until the binding conditions of the claims are met. The pod gives up a claim whose conditions fail or time out.
    pub async fn await_binding_conditions(
        &self,
        pod: &PartialPod,
        mut unready: Vec<ResourceClaim>,
    ) -> Result<(), Error> {
        while !unready.is_empty() {
            tokio::time::sleep(BINDING_POLL_INTERVAL).await;
            for written in std::mem::take(&mut unready) {
                let key = ObjectKey::of(&written);
                let Some(claim) = self.claims.get(&key) else { return Err(Error::Changed(key)) };
                if resource_version(&claim) < resource_version(&written) {
                    unready.push(written);
                    continue;
                }
                if !resource_claims::is_reserved_for(&claim, pod) {
                    return Err(Error::Changed(key));
                }

                match binding_conditions::are_met(&claim, self.clock.now()) {
                    Ok(true) => {}
                    Ok(false) => unready.push(written),
                    Err(error) => {
                        self.release(pod, &claim).await?;
                        return Err(Error::Binding(error));
                    }
                }
            }
        }
        Ok(())
    }

    /// Removes an unschedulable pod's reservation, and deallocates the claim if no other consumer is left. A claim for
    /// its extended resources is also deleted.
    pub async fn release(&self, pod: &PartialPod, claim: &ResourceClaim) -> Result<(), Error> {
        let key = ObjectKey::of(claim);
        let write = async {
            // A binding whose response was lost may have succeeded.
            let pods: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
            if !status::node_name(&pods.get(&ObjectKey::of(pod).name).await?).is_empty() {
                return Ok(());
            }

            let mut others = resource_claims::consumers(claim).to_vec();
            others.retain(|consumer| Some(&consumer.uid) != pod.metadata.uid.as_ref());
            let mut claim = claim.clone();
            let status = claim.status.get_or_insert_default();
            if others.is_empty() {
                *status = ResourceClaimStatus::default();
            } else {
                status.reserved_for = Some(others);
            }

            let api: Api<ResourceClaim> = Api::namespaced(self.client.clone(), &key.namespace);
            api.replace_status(&key.name, &PostParams::default(), &claim).await?;

            if extended::is_created_for(&claim, pod) {
                let preconditions = Preconditions { uid: claim.metadata.uid.clone(), resource_version: None };
                api.delete(&key.name, &DeleteParams::default().preconditions(preconditions)).await?;
            }
            Ok(())
        };

        let result = timeout(WRITE_TIMEOUT, write).await.map_err(|_| Error::Timeout(key.clone()))?;
        result.map_err(|error| Error::of(&key, error))
    }
}

/// Writes on top of `claim`'s resourceVersion. An existing reservation is written again, which proves that it is current.
async fn write_reservation(
    api: &Api<ResourceClaim>,
    mut claim: ResourceClaim,
    pod: &PartialPod,
    reservation: &Reservation,
    outcome: &mut WriteOutcome,
) -> kube::Result<ResourceClaim> {
    let name = ObjectKey::of(&claim).name;
    let parameters = PostParams::default();
    if let Some(allocation) = &reservation.allocation {
        if !resource_claims::has_finalizer(&claim) {
            claim.metadata.finalizers.get_or_insert_default().push(FINALIZER.to_owned());
            claim = api.replace(&name, &parameters, &claim).await?;
        }
        claim.status.get_or_insert_default().allocation = Some(allocation.clone());
    }
    resource_claims::reserve(&mut claim, pod);

    *outcome = WriteOutcome::Uncertain(resource_version(&claim));
    let written = api.replace_status(&name, &parameters, &claim).await;
    match &written {
        Ok(claim) => *outcome = WriteOutcome::Written(resource_version(claim)),
        Err(kube::Error::Api(status)) if status.code < 500 => *outcome = WriteOutcome::NotWritten,
        Err(_) => {}
    }
    written
}
