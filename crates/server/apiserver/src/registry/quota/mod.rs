//! ResourceQuota admission, which runs last. Usage is charged in the transaction that stores the object, so concurrent
//! servers cannot exceed a quota and failed writes cost nothing. The quota controller releases the usage of deleted
//! objects.
//!
//! As upstream, a quota is enforced once its controller has first computed its usage.

mod evaluate;

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::status::{ApiError, Reason};
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use pod_rules::amounts::{self, Amounts};
use pod_rules::quota::{Evaluator, ExtendedResources, Quota, pod_of_claim};
use serde_json::{Value, json};
use store::{Compare, Outcome, Txn};
use tokio::sync::MutexGuard;

use self::evaluate::{Cost, QuotaError, Uncovered};
use super::context::{Registry, SERVER_FIELD_MANAGER, status_call};
use super::field_manager::FieldManager;
use crate::call::{AdmissionAttributes, Lens, ResourceCall};
use crate::storage::watch::{CachedObject, Selection};
use crate::storage::{self, Committed, StorageBackend, store_error};
use crate::types::{Lookup, Operation};

/// Attempts while other servers or the controller update the same quotas.
const MAX_ATTEMPTS: usize = 64;

/// The quota updates that are committed together with an object.
pub struct Charge<'a>(Option<PendingCharge<'a>>);

struct PendingCharge<'a> {
    registry: &'a Registry,
    call: &'a ResourceCall,
    cost: Cost,
    quotas: Vec<Box<str>>,
    charged: Vec<ChargedQuota>,
    _namespace_lock: MutexGuard<'a, ()>,
}

/// A quota with its new usage.
#[derive(Clone)]
struct ChargedQuota {
    key: Arc<str>,
    revision: u64,
    bytes: Bytes,
}

/// Whether a write is of a kind that quotas look at.
fn counted_kind(admission: &AdmissionAttributes<'_>, object: &Value) -> Option<Evaluator> {
    let call = admission.call;
    let operation = admission.operation;
    if call.namespace.is_empty() {
        return None;
    }

    let kind = Evaluator::of(&call.stored.group, &call.stored.plural)?;
    let is_counted = match (&kind, call.info.subresource.as_str()) {
        (Evaluator::Service | Evaluator::Claim, "") => {
            matches!(operation, Operation::Create | Operation::Update)
        }
        // A deadline moves a pod from the `NotTerminating` scope into `Terminating`.
        (Evaluator::Pod, "") if operation == Operation::Update => {
            let has_deadline = |pod: &Value| !pod["spec"]["activeDeadlineSeconds"].is_null();
            admission.old.is_some_and(|old| has_deadline(old) != has_deadline(object))
        }
        (Evaluator::Pod | Evaluator::ResourceClaim | Evaluator::Other(..), "") => {
            operation == Operation::Create
        }
        (Evaluator::Pod, "resize") => operation == Operation::Update,
        _ => false,
    };
    is_counted.then_some(kind)
}

/// Charges an otherwise admitted write, or rejects it. Without a quota this costs one cache lookup.
pub async fn charge<'a>(
    registry: &'a Registry,
    call: &'a ResourceCall,
    admission: &AdmissionAttributes<'_>,
    object: &Value,
) -> Result<Charge<'a>, ApiError> {
    let Some(kind) = counted_kind(admission, object) else { return Ok(Charge::nothing()) };
    let found = match registry.cache.by_name("", "resourcequotas") {
        Some(cache) if cache.object_count() > 0 => cache.list(&Selection::all(&call.namespace)),
        _ => Vec::new(),
    };
    let has_rules = !found.is_empty() || !registry.gate.limited_resources().is_empty();
    if !has_rules || !registry.gate.runs_plugin("ResourceQuota") {
        return Ok(Charge::nothing());
    }

    let is_resource_claim = kind == Evaluator::ResourceClaim;
    let mut cost = Cost::of(kind, object, admission.old, registry.clock.now());
    if is_resource_claim {
        cost.add(&extended_resource_usage(registry, &call.namespace, object).await?);
    }
    if found.is_empty() {
        check_coverage(registry, call, &cost, &[])?;
        return Ok(Charge::nothing());
    }

    let mut pending = PendingCharge {
        registry,
        call,
        cost,
        quotas: found.iter().map(|quota| quota.name().into()).collect(),
        charged: Vec::new(),
        _namespace_lock: registry.quota_locks.lock(&call.namespace).await,
    };
    pending.evaluate().await?;
    Ok(Charge(Some(pending)))
}

async fn extended_resource_usage(
    registry: &Registry,
    namespace: &str,
    claim: &Value,
) -> Result<Amounts, ApiError> {
    let lookup: &dyn Lookup = &*registry.cache;
    let classes = lookup.list("resource.k8s.io", "deviceclasses", None).await?;

    let mut pod = None;
    let mut siblings = Vec::new();
    if let Some(owner) = pod_of_claim(claim) {
        pod = lookup.get("", "pods", namespace, owner.str_field("name")).await?;
    }
    if let Some(pod) = &pod {
        let claims =
            lookup.scan("resource.k8s.io", "resourceclaims", Some(namespace), meta::uid(pod)).await?;
        siblings = claims.collect::<Result<_, _>>()?;
    }

    let extended = ExtendedResources::new(
        classes.iter().map(Arc::as_ref),
        pod.as_deref(),
        siblings.iter().map(Arc::as_ref),
    );
    Ok(extended.usage(claim, registry.clock.now()))
}

/// Rejects a write that `limitedResources` allows only under a quota that is not among these.
fn check_coverage(
    registry: &Registry,
    call: &ResourceCall,
    cost: &Cost,
    quotas: &[Quota],
) -> Result<(), ApiError> {
    let (group, plural) = call.group_and_plural();
    cost.check_coverage(registry.gate.limited_resources(), quotas).map_err(|uncovered| match uncovered {
        Uncovered::Resources(_) => ApiError::forbidden(group, plural, meta::name(&cost.object), uncovered),
        // Upstream returns this one as a plain error.
        Uncovered::Scopes(_) => ApiError::new(Reason::Unknown, uncovered.to_string()).with_code(500),
    })
}

impl Charge<'_> {
    /// No charge, for the server's own writes.
    pub fn nothing() -> Self {
        Charge(None)
    }

    pub async fn commit(self, backend: &StorageBackend, txn: Txn) -> Result<Committed, ApiError> {
        let Some(mut pending) = self.0 else { return backend.commit(txn).await };

        for _ in 0..MAX_ATTEMPTS {
            let mut with_quotas = txn.clone();
            for quota in &pending.charged {
                with_quotas = with_quotas
                    .when(quota.key.clone(), Compare::ModRevision(quota.revision))
                    .put(quota.key.clone(), quota.bytes.clone());
            }

            match backend.commit_with_outcome(with_quotas).await? {
                Outcome::Committed { revision } => return Ok(Committed::Done(revision)),
                // A quota has changed, which calls for a new evaluation but not for another round of admission.
                Outcome::Conflict { key, .. } if pending.charged.iter().any(|quota| quota.key == key) => {
                    pending.evaluate().await?;
                }
                Outcome::Conflict { .. } => return Ok(Committed::Conflict),
            }
        }
        Ok(Committed::Conflict)
    }
}

impl PendingCharge<'_> {
    fn forbidden(&self, error: QuotaError) -> ApiError {
        let (group, plural) = self.call.group_and_plural();
        ApiError::forbidden(group, plural, meta::name(&self.cost.object), error)
    }

    /// Evaluates the write against the quotas currently in the store.
    async fn evaluate(&mut self) -> Result<(), ApiError> {
        self.charged.clear();
        let mut charged = Vec::new();
        let mut quotas = Vec::new();
        for name in &self.quotas {
            let target = status_call(&self.registry.cache, self.call, "", "v1", "resourcequotas", name)?;
            let key: Arc<str> = target.store_key().into();
            let found = self.registry.backend.store.get(&key).await.map_err(store_error)?;
            // Deleted meanwhile.
            let Some(item) = found else { continue };
            let stored = CachedObject::new(&target.key(), item.value, item.mod_revision);
            let old = stored.value().ok_or_else(|| stored.read_error(&target.stored))?;

            let quota = Quota::of(&old);
            if let Some(used) = self.cost.usage_after(&quota).map_err(|error| self.forbidden(error))? {
                let bytes = self.charged_bytes(&target, &old, &used)?;
                charged.push(ChargedQuota { key, revision: item.mod_revision, bytes });
            }
            quotas.push(quota);
        }

        check_coverage(self.registry, self.call, &self.cost, &quotas)?;
        self.charged = charged;
        Ok(())
    }

    fn charged_bytes(&self, target: &ResourceCall, old: &Value, used: &Amounts) -> Result<Bytes, ApiError> {
        let mut new = old.clone();
        if !new["status"].is_object() {
            new["status"] = json!({});
        }
        new["status"]["used"] = amounts::write(used);

        let field_manager = FieldManager::new(self.registry, target, &Lens::Status, SERVER_FIELD_MANAGER);
        let managed_fields = field_manager.track(Some(old), &new);
        meta::metadata_mut(&mut new).remove("managedFields");
        storage::encode_with(&new, &managed_fields)
    }
}
