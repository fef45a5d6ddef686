//! `pods/NAME/eviction`: a deletion that a PodDisruptionBudget may refuse.

use std::borrow::Cow;
use std::sync::Arc;

use api_machinery::clock::rfc3339;
use api_machinery::empty_fields::EmptyFields;
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use api_machinery::status::{ApiError, Cause, Reason};
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::context::{MAX_ATTEMPTS, Registry, SERVER_FIELD_MANAGER, read_from_store, status_call};
use super::create::{DesiredObject, complete_subresource_body};
use super::delete::delete_object;
use super::delete_options::DeleteOptions;
use super::field_manager::FieldManager;
use super::reply::Reply;
use super::update::Update;
use crate::call::decode::{self, Body};
use crate::call::query::WriteOptions;
use crate::call::{AdmissionAttributes, Lens, ResourceCall};
use crate::types::Lookup;

/// The limit on `status.disruptedPods`: evictions that the disruption controller has not yet seen.
const MAX_DISRUPTED_PODS: usize = 2000;

pub async fn evict(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let options = WriteOptions::parse(&call.query, "CreateOptions")?;
    let mut eviction = decode::untyped(body, warnings)?;
    if !matches!(meta::kind(&eviction), "" | "Eviction") {
        return Err(ApiError::bad_request(format!("expected Eviction, found {}", meta::kind(&eviction))));
    }
    let api_version = meta::api_version(&eviction);
    if !matches!(api_version, "" | "policy/v1" | "policy/v1beta1") {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({api_version}) does not match the expected API version (policy/v1)"
        )));
    }
    if meta::name(&eviction) != call.info.name {
        return Err(ApiError::bad_request("name in URL does not match name in Eviction object"));
    }
    complete_subresource_body(call, "policy/v1", "Eviction", &mut eviction)?;

    let create_options = options.to_value("CreateOptions");
    let admission = AdmissionAttributes::creating(call, options.dry_run, &create_options);
    registry.admission.mutate(&admission, Some(&mut eviction), warnings).await?;
    registry.admission.validate(&admission, Some(&mut eviction), warnings).await?;

    let mut delete_options = DeleteOptions::from_value(eviction.get("deleteOptions").unwrap_or(&json!({})))?;
    delete_options.dry_run |= options.dry_run;
    // Admission has seen the Eviction, and does not see the deletion that follows from it.
    delete_options.admitted = true;

    for _ in 0..MAX_ATTEMPTS {
        match try_evict(registry, call, &delete_options, warnings).await? {
            EvictionAttempt::Evicted => return Ok(Reply::created()),
            EvictionAttempt::PodChanged => {}
        }
    }
    Err(ApiError::stale("", "pods", &call.info.name))
}

enum EvictionAttempt {
    Evicted,
    /// The pod changed after its budget was checked.
    PodChanged,
}

/// Checks the pod's budget and deletes the pod.
async fn try_evict(
    registry: &Registry,
    call: &ResourceCall,
    options: &DeleteOptions,
    warnings: &mut Vec<String>,
) -> Result<EvictionAttempt, ApiError> {
    let mut delete_options = options.clone();
    let pod = read_from_store(&registry.backend, call)
        .await?
        .and_then(|pod| pod.value())
        .ok_or_else(|| call.not_found())?;
    let budgets = budgets_of(registry, call, &pod).await?;
    if budgets.len() > 1 && !ignores_budgets(&pod) {
        return Err(ApiError::new(
            Reason::Unknown,
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
        ));
    }

    let mut added_precondition = false;
    match budgets.first() {
        Some(budget) if consumes_budget(&pod, budget) => {
            consume_disruption(registry, call, budget, &delete_options).await?
        }
        // The budget is skipped because of the pod's state, so that state must not change.
        Some(_) if !meta::is_deleting(&pod) && delete_options.resource_version.is_none() => {
            added_precondition = true;
            delete_options.resource_version = Some(meta::resource_version(&pod).to_owned());
        }
        Some(_) | None => {}
    }

    // Delete the pod that was checked, not a new one of the same name.
    delete_options.uid = delete_options.uid.or_else(|| Some(meta::uid(&pod).to_owned()));
    let mut target = call.for_object(&call.namespace, &call.info.name);
    target.info_mut().subresource.clear();

    let deleted = async {
        if !delete_options.dry_run {
            let revision = mark_disrupted(registry, call, &delete_options).await?;
            // That write has checked the precondition, and has changed the revision.
            if delete_options.resource_version.is_some() {
                delete_options.resource_version = Some(revision.to_string());
            }
        }
        delete_object(registry, &target, &delete_options, warnings).await
    };
    match deleted.await {
        Err(error) if added_precondition && error.code() == 409 => Ok(EvictionAttempt::PodChanged),
        Err(error) => Err(error),
        Ok(_) => Ok(EvictionAttempt::Evicted),
    }
}

/// Gives the pod the `DisruptionTarget` condition, if it meets the deletion's preconditions. Returns its new revision.
async fn mark_disrupted(
    registry: &Registry,
    call: &ResourceCall,
    options: &DeleteOptions,
) -> Result<u64, ApiError> {
    let target = status_call(&registry.cache, call, "", "v1", "pods", &call.info.name)?;
    let field_manager = FieldManager::new(registry, &target, &Lens::Status, SERVER_FIELD_MANAGER);
    let change = Update {
        call: &target,
        lens: &Lens::Status,
        dry_run: false,
        options: Cow::Owned(json!({})),
        admit: false,
        field_manager: &field_manager,
    };

    let now = registry.clock.now();
    let marked = |pod: &Value| {
        options.check_preconditions(&target, pod)?;
        // No field manager owns the condition.
        Ok(DesiredObject {
            object: with_disruption_target(pod.clone(), now),
            empty: EmptyFields::default(),
            managed_fields: Some(field_manager.track(Some(pod), pod)),
        })
    };
    Ok(change.edit_whole(registry, &mut Vec::new(), &marked).await?.into_object().revision)
}

fn with_disruption_target(mut pod: Value, now: Timestamp) -> Value {
    let mut conditions = pod.array_at("/status/conditions").to_vec();
    let mut condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting", "lastProbeTime": null, "lastTransitionTime": rfc3339(now),
    });

    match conditions.iter_mut().find(|existing| existing["type"] == "DisruptionTarget") {
        Some(existing) => {
            if existing["status"] == "True" {
                condition["lastTransitionTime"] = existing["lastTransitionTime"].take();
            }
            *existing = condition;
        }
        None => conditions.push(condition),
    }

    if let Some(status) = api_catalog::fill::object_at(&mut pod, &["status"]) {
        status["conditions"] = conditions.into();
    }
    pod
}

/// The budgets of the namespace that guard a pod, as they are now.
async fn budgets_of(
    registry: &Registry,
    call: &ResourceCall,
    pod: &Value,
) -> Result<Vec<Arc<Value>>, ApiError> {
    registry.cache.wait_until_fresh().await?;

    let mut budgets = Vec::new();
    for budget in registry.cache.scan("policy", "poddisruptionbudgets", Some(&call.namespace), "").await? {
        let budget = budget?;
        let selector = LabelSelector::from_object(budget.pointer("/spec/selector"));
        if selector.is_ok_and(|selector| selector.matches(meta::labels(pod))) {
            budgets.push(budget);
        }
    }
    Ok(budgets)
}

fn integer_at(budget: &Value, pointer: &str) -> i64 {
    budget.pointer(pointer).and_then(Value::as_i64).unwrap_or(0)
}

/// Evicting a pod that has terminated, or never started, disrupts nothing (upstream's `canIgnorePDB`).
fn ignores_budgets(pod: &Value) -> bool {
    meta::is_deleting(pod)
        || matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed" | "Pending"))
}

/// Whether the eviction consumes the budget. An unhealthy pod does not while enough others are healthy, or under
/// `AlwaysAllow`.
fn consumes_budget(pod: &Value, budget: &Value) -> bool {
    if ignores_budgets(pod) {
        return false;
    }

    let conditions = pod.array_at("/status/conditions");
    let healthy =
        conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
    let desired_healthy = integer_at(budget, "/status/desiredHealthy");
    let has_enough_healthy =
        desired_healthy > 0 && integer_at(budget, "/status/currentHealthy") >= desired_healthy;
    let always_allows =
        budget.pointer("/spec/unhealthyPodEvictionPolicy").is_some_and(|policy| policy == "AlwaysAllow");
    healthy || !(always_allows || has_enough_healthy)
}

/// Consumes one disruption with a compare-and-swap on the budget's status, so that two evictions never share one.
async fn consume_disruption(
    registry: &Registry,
    call: &ResourceCall,
    budget: &Value,
    options: &DeleteOptions,
) -> Result<(), ApiError> {
    let target =
        status_call(&registry.cache, call, "policy", "v1", "poddisruptionbudgets", meta::name(budget))?;
    let field_manager = FieldManager::new(registry, &target, &Lens::Status, SERVER_FIELD_MANAGER);
    let change = Update {
        call: &target,
        lens: &Lens::Status,
        dry_run: options.dry_run,
        options: Cow::Owned(json!({})),
        admit: false,
        field_manager: &field_manager,
    };

    let pod = call.info.name.as_str();
    let now = registry.clock.now();
    let decrement = |budget: &Value| check_and_decrement(budget.clone(), pod, now).map(DesiredObject::from);
    match change.edit_whole(registry, &mut Vec::new(), &decrement).await {
        Ok(_) => Ok(()),
        // The budget was deleted meanwhile.
        Err(error) if error.code() == 404 => Ok(()),
        Err(error) => Err(error),
    }
}

/// A budget with one disruption less, for this pod; or why it cannot be. It follows upstream's `checkAndDecrement`.
fn check_and_decrement(mut budget: Value, pod: &str, now: Timestamp) -> Result<Value, ApiError> {
    let name = meta::name(&budget).to_owned();
    if integer_at(&budget, "/status/observedGeneration") < meta::generation(&budget) {
        return Err(budget_violation(
            format!("The disruption budget {name} is still being processed by the server."),
            10,
        ));
    }

    let allowed = integer_at(&budget, "/status/disruptionsAllowed");
    let forbidden = |why| Err(ApiError::forbidden("policy", "poddisruptionbudget", &name, why));
    if allowed < 0 {
        return forbidden("pdb disruptions allowed is negative");
    }
    let disrupted_pods = budget.pointer("/status/disruptedPods").and_then(Value::as_object);
    if disrupted_pods.is_some_and(|pods| pods.len() > MAX_DISRUPTED_PODS) {
        return forbidden("DisruptedPods map too big - too many evictions not confirmed by PDB controller");
    }
    if allowed == 0 {
        return Err(budget_violation(exhaustion_cause(&budget), 0));
    }

    budget["status"]["disruptionsAllowed"] = (allowed - 1).into();
    // The entry keeps the disruption controller from counting the pod as healthy before it sees the deletion.
    if !budget["status"]["disruptedPods"].is_object() {
        budget["status"]["disruptedPods"] = json!({});
    }
    budget["status"]["disruptedPods"][pod] = rfc3339(now).into();
    if allowed == 1 {
        set_disruption_disallowed(&mut budget, now);
    }
    Ok(budget)
}

/// Why a budget allows no disruption. After a failed sync its counts are stale, and would mislead.
fn exhaustion_cause(budget: &Value) -> String {
    let name = meta::name(budget);
    let denial = budget
        .array_at("/status/conditions")
        .iter()
        .find(|condition| condition["type"] == "DisruptionAllowed" && condition["status"] == "False")
        .unwrap_or(&Value::Null);
    let reason = denial.str_field("reason");
    let message = denial.str_field("message");

    let desired = integer_at(budget, "/status/desiredHealthy");
    let healthy = integer_at(budget, "/status/currentHealthy");
    let refuses = format!("The disruption budget {name} does not allow evicting pods currently");
    if reason == "SyncFailed" && !message.is_empty() {
        format!("{refuses} because it failed sync: {message}")
    } else if healthy <= desired {
        format!("The disruption budget {name} needs {desired} healthy pods and has {healthy} currently")
    } else if message.is_empty() {
        refuses
    } else {
        format!("{refuses} ({reason}): {message}")
    }
}

fn set_disruption_disallowed(budget: &mut Value, now: Timestamp) {
    let generation = budget["status"]["observedGeneration"].clone();
    let conditions = &mut budget["status"]["conditions"];
    if !conditions.is_array() {
        *conditions = json!([]);
    }
    let Some(conditions) = conditions.as_array_mut() else { return };

    conditions.retain(|condition| condition["type"] != "DisruptionAllowed");
    conditions.push(json!({
        "type": "DisruptionAllowed", "status": "False", "reason": "InsufficientPods", "message": "",
        "observedGeneration": generation, "lastTransitionTime": rfc3339(now),
    }));
}

fn budget_violation(why: String, retry_after: u32) -> ApiError {
    let text = "Cannot evict pod as it would violate the pod's disruption budget.";
    ApiError::too_many_requests(text, retry_after).with_cause(Cause {
        reason: "DisruptionBudget".to_owned(),
        message: why,
        field: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(allowed: i64) -> Value {
        json!({"metadata": {"name": "b", "generation": 2}, "status": {
            "observedGeneration": 2, "disruptionsAllowed": allowed, "desiredHealthy": 2, "currentHealthy": 2,
        }})
    }

    #[test]
    fn a_disruption_is_spent_once() {
        let now = Timestamp::UNIX_EPOCH;
        let spent = check_and_decrement(budget(1), "p", now).expect("one is left");
        assert_eq!(spent["status"]["disruptionsAllowed"], 0);
        assert_eq!(spent["status"]["disruptedPods"], json!({"p": "1970-01-01T00:00:00Z"}));
        assert_eq!(spent["status"]["conditions"][0]["reason"], "InsufficientPods");
        let error = check_and_decrement(spent, "q", now).expect_err("none is left");
        assert_eq!(error.code(), 429);
        assert_eq!(error.message(), "Cannot evict pod as it would violate the pod's disruption budget.");
        let mut stale = budget(5);
        stale["metadata"]["generation"] = 3.into();
        assert_eq!(check_and_decrement(stale, "p", now).expect_err("not yet looked at").code(), 429);
        assert_eq!(check_and_decrement(budget(-1), "p", now).expect_err("nonsense").code(), 403);
    }

    #[test]
    fn a_refusal_names_its_cause() {
        let mut budget = budget(0);
        assert_eq!(
            exhaustion_cause(&budget),
            "The disruption budget b needs 2 healthy pods and has 2 currently"
        );
        let refuses = "The disruption budget b does not allow evicting pods currently";
        budget["status"]["currentHealthy"] = 3.into();
        assert_eq!(exhaustion_cause(&budget), refuses);
        budget["status"]["conditions"] = json!([{"type": "DisruptionAllowed", "status": "False", "reason": "SyncFailed", "message": "no scale"}]);
        assert_eq!(exhaustion_cause(&budget), format!("{refuses} because it failed sync: no scale"));
    }

    #[test]
    fn some_evictions_do_not_consume_the_budget() {
        let pod = |phase: &str, ready: &str| json!({"metadata": {}, "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}});
        let short = json!({"status": {"desiredHealthy": 3, "currentHealthy": 2}});
        let always =
            json!({"spec": {"unhealthyPodEvictionPolicy": "AlwaysAllow"}, "status": short["status"]});
        let table = [
            ("Running", "True", budget(0), true),
            ("Running", "False", budget(0), false),
            ("Running", "False", short.clone(), true),
            ("Running", "False", always.clone(), false),
            ("Running", "True", always, true),
            ("Pending", "False", short.clone(), false),
            ("Succeeded", "False", short, false),
        ];
        for (phase, ready, budget, asks) in table {
            assert_eq!(consumes_budget(&pod(phase, ready), &budget), asks, "{phase} {ready} {budget}");
        }
    }
}
