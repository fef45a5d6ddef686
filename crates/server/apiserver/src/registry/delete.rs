//! DELETE of an object: grace periods, preconditions, finalizers and propagation.
//!
//! The catalog entry decides whether a kind is deleted gracefully. The garbage collector deletes dependents.

use std::sync::Arc;

use api_machinery::clock::rfc3339;
use api_machinery::outline::Outline;
use api_machinery::resource::Propagation;
use api_machinery::status::{ApiError, Reason};
use api_machinery::{meta, partial, timestamp};
use bytes::Bytes;
use http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::context::{MAX_ATTEMPTS, Registry};
use super::delete_options::{DeleteOptions, PropagationPolicy};
use super::reply::Reply;
use super::states::StateReader;
use super::{changes, sections, unreadable};
use crate::call::decode::Body;
use crate::call::{AdmissionAttributes, ResourceCall};
use crate::registry::allocation;
use crate::storage::watch::CachedObject;
use crate::storage::{self, Committed};
use crate::types::Operation;

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

pub async fn delete(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let options = DeleteOptions::parse(call, body, warnings)?;
    warnings.extend(propagation_warning(call, &options));

    let Deletion { is_removed, object } = match delete_object(registry, call, &options, warnings).await {
        Err(error) if error.reason() == Reason::StorageReadError => {
            return Box::pin(unreadable::delete(registry, call, &options, error)).await;
        }
        deleted => deleted?,
    };

    warnings.extend(
        registry.access.rejoin_warning(&*registry.cache, &call.stored, &call.info.name, &object).await?,
    );

    if is_removed && !call.stored.rules.return_deleted_object {
        let value = partial::read(&object.bytes(), &["/metadata/name", "/metadata/uid"])
            .map_err(ApiError::internal)?;
        return Ok(Reply::value(success_status(call, &value)));
    }

    // Upstream's `DeleteResource` responds with 202 only to `orphanDependents: false`, for the sake of old
    // clients.
    let accepted = !is_removed && options.cascades;
    let code = if accepted { StatusCode::ACCEPTED } else { StatusCode::OK };
    Ok(Reply::object(object.into()).with_code(code))
}

pub fn propagation_warning(call: &ResourceCall, options: &DeleteOptions) -> Option<String> {
    if options.policy.is_some() {
        return None;
    }
    call.stored.rules.warnings.default_propagation.map(str::to_owned)
}

fn success_status(call: &ResourceCall, object: &Value) -> Value {
    let (group, plural) = call.group_and_plural();
    let mut details = json!({"name": meta::name(object), "kind": plural, "uid": meta::uid(object)});
    if !group.is_empty() {
        details["group"] = group.into();
    }
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details})
}

/// The outcome of a deletion.
pub struct Deletion {
    /// False if the object is terminating: it waits for finalizers or for its grace period.
    pub is_removed: bool,
    /// Its last state.
    pub object: CachedObject,
}

/// Deletes an object or starts its deletion.
pub async fn delete_object(
    registry: &Registry,
    call: &ResourceCall,
    options: &DeleteOptions,
    warnings: &mut Vec<String>,
) -> Result<Deletion, ApiError> {
    let built_in_only = options.admitted || !registry.admission.dynamic.may_match(call, Operation::Delete);
    let mut states = StateReader::new(registry, call, built_in_only && !options.dry_run);
    let earlier_warnings = warnings.len();

    for _ in 0..MAX_ATTEMPTS {
        warnings.truncate(earlier_warnings);
        let stored = states.read().await?;
        let attempted = try_delete(registry, call, options, &stored, built_in_only, warnings).await;
        let Some(outcome) = attempted.transpose() else { continue };
        let revision = outcome.as_ref().map(|deletion| deletion.object.revision);
        if states.is_final(&stored, revision).await? {
            return outcome;
        }
    }

    let (group, plural) = call.group_and_plural();
    Err(ApiError::stale(group, plural, &call.info.name))
}

/// Deletes one state of an object; `None` if it has changed meanwhile. Only webhooks and policies need all of it decoded.
async fn try_delete(
    registry: &Registry,
    call: &ResourceCall,
    options: &DeleteOptions,
    stored: &CachedObject,
    built_in_only: bool,
    warnings: &mut Vec<String>,
) -> Result<Option<Deletion>, ApiError> {
    let key = call.key();
    let store_key = call.store_key();
    let outline = Outline::of(&stored.bytes(), call.stored.rules.section);
    let reduced = outline.as_ref().and_then(|outline| sections::decode(outline, stored.revision));
    let (old, outline) = match reduced {
        Some(reduced) => (Arc::new(reduced), outline),
        None => (stored.value().ok_or_else(|| stored.read_error(&call.stored))?, None),
    };
    options.check_preconditions(call, &old)?;

    // Deletion works on the stored version; admission sees the requested one.
    let converted = if built_in_only {
        registry.converter.convert_decoded(call, stored, old.clone()).await?
    } else {
        registry.converter.decode_as_requested(call, stored).await?
    };
    let step = plan_deletion(call, &old, options, registry.clock.now());
    let admission = AdmissionAttributes {
        call,
        operation: Operation::Delete,
        old: Some(&converted),
        dry_run: options.dry_run,
        options: &effective_options(call, &old, options),
        // The response has the object, so the plugins still keep a node from the pods of others.
        built_in_only: built_in_only || is_repeated(&step, &old),
    };
    if !options.admitted {
        registry.admission.mutate(&admission, None, warnings).await?;
        registry.admission.validate(&admission, None, warnings).await?;
    }

    let (new, is_removed) = match step {
        DeletionStep::Nothing => {
            return Ok(Some(Deletion { is_removed: false, object: stored.at_revision(stored.revision) }));
        }
        DeletionStep::Mark(new) => (new, false),
        DeletionStep::Remove(last) => (last, true),
    };
    let bytes = match &outline {
        _ if is_removed && new == *old => stored.bytes(),
        Some(outline) => {
            sections::encode(&call.stored, &new, outline.managed_fields().unwrap_or_default(), Some(outline))?
        }
        None => storage::encode(&new)?,
    };

    if options.dry_run {
        return Ok(Some(Deletion { is_removed, object: CachedObject::new(&key, bytes, stored.revision) }));
    }
    if is_removed && meta::is_deleting(&new) && !meta::is_deleting(&old) {
        return mark_and_remove(registry, call, stored, bytes).await;
    }

    let (allocations, txn) = if is_removed {
        let released = allocation::plan_removal(&registry.allocator, call, &old).await?;
        let txn = storage::delete_txn(&store_key, stored.revision);
        (released, registry.access.with_revocation(txn, &call.stored, meta::name(&old))?)
    } else {
        (Default::default(), storage::replace_txn(&store_key, stored.revision, bytes.clone()))
    };

    // Free the decoded values before waiting for the disk.
    drop((converted, old, new));
    let commit = |txn| registry.backend.commit(txn);
    let Committed::Done(revision) = allocations.commit(&registry.allocator, txn, commit).await? else {
        return Ok(None);
    };

    changes::record(registry, call, &store_key, revision, Some(stored), (!is_removed).then_some(&bytes));
    Ok(Some(Deletion { is_removed, object: CachedObject::new(&key, bytes, revision) }))
}

/// Deletes a pod that has no grace period in two writes, as upstream does. Operators act on the deletionTimestamp that
/// their watch shows in between.
async fn mark_and_remove(
    registry: &Registry,
    call: &ResourceCall,
    stored: &CachedObject,
    marked: Bytes,
) -> Result<Option<Deletion>, ApiError> {
    let store_key = call.store_key();
    let mark = storage::replace_txn(&store_key, stored.revision, marked.clone());
    let Committed::Done(mut revision) = registry.backend.commit(mark).await? else { return Ok(None) };

    // A conflict means that it is gone: any other write to a pod in this state removes it too.
    let mut after = Some(&marked);
    if let Committed::Done(removed) =
        registry.backend.commit(storage::delete_txn(&store_key, revision)).await?
    {
        revision = removed;
        after = None;
    }

    changes::record(registry, call, &store_key, revision, Some(stored), after);
    Ok(Some(Deletion { is_removed: true, object: CachedObject::new(&call.key(), marked, revision) }))
}

/// Whether a request leaves a running grace period as it is. Upstream does not treat that as a write.
fn is_repeated(step: &DeletionStep, old: &Value) -> bool {
    *step == DeletionStep::Nothing && meta::deletion_grace_period_seconds(old).unwrap_or(0) > 0
}

/// The options that admission sees, which have the grace period that applies.
fn effective_options(call: &ResourceCall, old: &Value, options: &DeleteOptions) -> Value {
    let mut effective = options.value.clone();
    if let Some(grace_period) = call.stored.rules.graceful_delete
        && let Some(fields) = effective.as_object_mut()
        && !meta::is_deleting(old)
    {
        fields.insert("gracePeriodSeconds".to_owned(), grace_period(old, options.grace).into());
    }
    effective
}

/// What a deletion does to an object.
#[derive(Clone, Debug, PartialEq)]
enum DeletionStep {
    /// It is already terminating.
    Nothing,
    Mark(Value),
    /// It is removed, with this as its last state.
    Remove(Value),
}

/// Upstream spreads these rules over `BeforeDelete` and `updateForGracefulDeletionAndFinalizers`.
fn plan_deletion(call: &ResourceCall, old: &Value, options: &DeleteOptions, now: Timestamp) -> DeletionStep {
    let rules = &call.stored.rules;
    let mut new = old.clone();
    set_propagation(&mut new, options.policy, rules.propagation);
    let has_finalizers = !meta::finalizers(&new).is_empty();
    let grace = rules.graceful_delete.map_or(0, |grace| grace(old, options.grace)).max(0);

    match meta::deletion_timestamp(old) {
        Some(deadline) => {
            let old_grace = meta::deletion_grace_period_seconds(old).unwrap_or(0);
            // A grace period can only be shortened, and only explicitly.
            let is_shortened = options.grace.is_some() && grace < old_grace;
            if (old_grace > 0 && !is_shortened) || has_spec_finalizers(old) {
                return DeletionStep::Nothing;
            }

            if is_shortened {
                mark_terminating(
                    &mut new,
                    earlier_deadline(deadline, old_grace - grace).unwrap_or(now),
                    grace,
                );
            }

            let remaining_grace = if is_shortened { grace } else { old_grace };
            if remaining_grace == 0 && !has_finalizers {
                DeletionStep::Remove(if is_shortened { new } else { old.clone() })
            } else if new == *old {
                DeletionStep::Nothing
            } else {
                DeletionStep::Mark(new)
            }
        }
        // The first deletion of a CRD or a namespace sets neither a grace period nor a new generation.
        None if rules.cleanup.is_some() || has_spec_finalizers(old) => {
            if let Some(cleanup) = rules.cleanup {
                new.clone_from(old);
                add_cleanup_finalizer(&mut new, cleanup);
            } else {
                new["status"]["phase"] = "Terminating".into();
                // For a namespace, `orphanDependents: false` means foreground deletion.
                if options.cascades {
                    set_propagation(&mut new, Some(PropagationPolicy::Foreground), rules.propagation);
                }
            }
            meta::set_text(&mut new, "deletionTimestamp", &rfc3339(now));
            DeletionStep::Mark(new)
        }
        None if grace == 0 && !has_finalizers && rules.graceful_delete.is_none() => {
            DeletionStep::Remove(old.clone())
        }
        None => {
            let deadline = now.checked_add(SignedDuration::from_secs(grace)).unwrap_or(Timestamp::MAX);
            mark_terminating(&mut new, deadline, grace);
            if meta::generation(old) > 0 {
                meta::set_generation(&mut new, meta::generation(old) + 1);
            }
            // The last state of a pod records its deletion time, even with no grace period.
            if grace == 0 && !has_finalizers { DeletionStep::Remove(new) } else { DeletionStep::Mark(new) }
        }
    }
}

/// `None` if the subtraction overshoots, as it can when the deadline of a huge grace period was capped.
fn earlier_deadline(deadline: Timestamp, seconds: i64) -> Option<Timestamp> {
    deadline.checked_sub(SignedDuration::from_secs(seconds)).ok().filter(timestamp::is_in_range)
}

fn mark_terminating(object: &mut Value, deadline: Timestamp, grace: i64) {
    let metadata = meta::metadata_mut(object);
    metadata.insert("deletionTimestamp".to_owned(), rfc3339(deadline).into());
    metadata.insert("deletionGracePeriodSeconds".to_owned(), grace.into());
}

/// Adds the finalizer under which the object's contents are deleted first.
fn add_cleanup_finalizer(object: &mut Value, cleanup: &str) {
    let mut finalizers: Vec<String> = meta::finalizers(object).into_iter().map(str::to_owned).collect();
    if !finalizers.iter().any(|known| known == cleanup) {
        finalizers.push(cleanup.to_owned());
        meta::set_finalizers(object, finalizers);
    }
}

/// Sets the garbage collector's finalizer for the propagation policy.
fn set_propagation(object: &mut Value, requested: Option<PropagationPolicy>, default: Propagation) {
    if default == Propagation::Unsupported {
        return;
    }

    let mut finalizers: Vec<String> = meta::finalizers(object).into_iter().map(str::to_owned).collect();
    let has = |finalizers: &[String], name: &str| finalizers.iter().any(|finalizer| finalizer == name);
    // The request outranks an existing finalizer, which outranks the kind's default, as in upstream's
    // `shouldOrphanDependents`.
    let policy = requested.unwrap_or_else(|| match default {
        _ if has(&finalizers, ORPHAN) => PropagationPolicy::Orphan,
        _ if has(&finalizers, FOREGROUND) => PropagationPolicy::Foreground,
        Propagation::Orphan => PropagationPolicy::Orphan,
        Propagation::Background | Propagation::Unsupported => PropagationPolicy::Background,
    });
    let required = match policy {
        PropagationPolicy::Orphan => Some(ORPHAN),
        PropagationPolicy::Foreground => Some(FOREGROUND),
        PropagationPolicy::Background => None,
    };

    let original = finalizers.clone();
    finalizers.retain(|finalizer| {
        (finalizer != ORPHAN && finalizer != FOREGROUND) || required == Some(finalizer.as_str())
    });
    if let Some(required) = required
        && !has(&finalizers, required)
    {
        finalizers.push(required.to_owned());
    }

    if finalizers != original {
        meta::set_finalizers(object, finalizers);
    }
}

/// Namespaces have finalizers of their own in their spec.
fn has_spec_finalizers(object: &Value) -> bool {
    // In a custom resource the field is the user's data, and no controller would remove it.
    meta::api_version(object) == "v1"
        && object.pointer("/spec/finalizers").and_then(Value::as_array).is_some_and(|list| !list.is_empty())
}

/// Whether a terminating object can now be removed.
pub fn is_ready_for_removal(object: &Value) -> bool {
    meta::is_deleting(object)
        && meta::deletion_grace_period_seconds(object).unwrap_or(0) == 0
        && meta::finalizers(object).is_empty()
        && !has_spec_finalizers(object)
}
