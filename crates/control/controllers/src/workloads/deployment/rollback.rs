//! Rollbacks that are requested with the annotation `deprecated.deployment.rollback.to`, which is what remains of the
//! beta APIs' `spec.rollbackTo`. Pure.

use std::sync::Arc;

use api_client::events::EventType;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::revision::{self, NOT_COPIED, ROLLBACK_TO};
use super::template;

/// The outcome of a rollback request.
pub(crate) struct Rollback {
    /// The Deployment to write: without the request, and with the old template if there is one.
    pub deployment: Deployment,
    pub event_type: EventType,
    pub reason: &'static str,
    pub message: String,
}

/// `None` without a request, and while the Deployment is paused or terminating.
pub(crate) fn requested(deployment: &Deployment, sets: &[Arc<ReplicaSet>]) -> Option<Rollback> {
    let wanted: i64 = deployment.metadata.annotations.as_ref()?.get(ROLLBACK_TO)?.parse().ok()?;
    if deployment.spec.paused == Some(true) || deployment.metadata.deletion_timestamp.is_some() {
        return None;
    }

    // A refused request is removed too, or it would block the rollout (upstream's
    // `updateDeploymentAndClearRollbackTo`).
    let mut changed = deployment.clone();
    changed.metadata.annotations.get_or_insert_default().remove(ROLLBACK_TO);
    let refuse = |reason, message: String| {
        Some(Rollback { deployment: changed.clone(), event_type: EventType::Warning, reason, message })
    };

    let Some(set) = find_revision(deployment, sets, wanted) else {
        let message = if wanted == 0 {
            "Unable to find last revision."
        } else {
            "Unable to find the revision to rollback to."
        };
        return refuse("DeploymentRollbackRevisionNotFound", message.to_owned());
    };

    let name = deployment.metadata.name.as_deref().unwrap_or_default();
    let mut old_template = set.spec.template.clone().unwrap_or_default();
    if template::are_equivalent(&old_template, &deployment.spec.template) {
        let message =
            format!("The rollback revision contains the same template as current deployment {name:?}");
        return refuse("DeploymentRollbackTemplateUnchanged", message);
    }

    if let Some(labels) = old_template.metadata.as_mut().and_then(|metadata| metadata.labels.as_mut()) {
        labels.remove(template::HASH_LABEL);
    }
    changed.spec.template = old_template;

    // Annotations such as the change cause go back too, or they would overwrite those of the old ReplicaSet.
    let annotations = changed.metadata.annotations.get_or_insert_default();
    annotations.retain(|key, _| NOT_COPIED.contains(&key.as_str()));
    let old_annotations = set.metadata.annotations.clone().unwrap_or_default();
    annotations.extend(old_annotations.into_iter().filter(|(key, _)| !NOT_COPIED.contains(&key.as_str())));

    let message = format!("Rolled back deployment {name:?} to revision {}", revision::of(&set.metadata));
    Some(Rollback {
        deployment: changed,
        event_type: EventType::Normal,
        reason: "DeploymentRollback",
        message,
    })
}

/// The ReplicaSet of a revision. Zero means the last one before the current template.
fn find_revision<'a>(
    deployment: &Deployment,
    sets: &'a [Arc<ReplicaSet>],
    wanted: i64,
) -> Option<&'a ReplicaSet> {
    let sets_with_index = sets.iter().map(Arc::as_ref).enumerate();
    let current = template::find_new(deployment, sets);
    let candidates = sets_with_index.filter(|(index, set)| match wanted {
        0 => Some(*index) != current && revision::of(&set.metadata) > 0,
        _ => revision::of(&set.metadata) == wanted,
    });
    candidates.map(|(_, set)| set).max_by_key(|set| revision::of(&set.metadata))
}
