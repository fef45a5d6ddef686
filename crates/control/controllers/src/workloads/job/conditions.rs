//! Job conditions, and whether and why a Job is finished. Pure.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// The outcome of a Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub success: bool,
    pub reason: String,
    pub message: String,
}

impl Outcome {
    pub(crate) fn success(reason: &str, message: impl Into<String>) -> Self {
        Self { success: true, reason: reason.to_owned(), message: message.into() }
    }

    pub(crate) fn failure(reason: &str, message: impl Into<String>) -> Self {
        Self { success: false, reason: reason.to_owned(), message: message.into() }
    }

    /// The interim and the terminal condition type.
    pub(crate) fn condition_types(&self) -> (&'static str, &'static str) {
        if self.success { ("SuccessCriteriaMet", "Complete") } else { ("FailureTarget", "Failed") }
    }

    /// An outcome that is already recorded, which is final.
    pub(crate) fn from_conditions(conditions: &[JobCondition]) -> Option<Self> {
        let condition = conditions.iter().find(|condition| {
            is_true(condition, "FailureTarget") || is_true(condition, "SuccessCriteriaMet")
        })?;
        Some(Self {
            success: condition.type_ == "SuccessCriteriaMet",
            reason: condition.reason.clone().unwrap_or_default(),
            message: condition.message.clone().unwrap_or_default(),
        })
    }
}

fn is_true(condition: &JobCondition, kind: &str) -> bool {
    condition.type_ == kind && condition.status == "True"
}

pub(crate) fn has(conditions: &[JobCondition], kind: &str) -> bool {
    conditions.iter().any(|condition| is_true(condition, kind))
}

/// The Job's `Complete` or `Failed` condition, if it is finished.
pub(crate) fn finished(job: &Job) -> Option<&JobCondition> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| is_true(condition, "Complete") || is_true(condition, "Failed"))
}

pub(crate) fn has_too_many_successes(job: &Job) -> bool {
    let completions = job.spec.as_ref().and_then(|spec| spec.completions);
    let succeeded = job.status.as_ref().and_then(|status| status.succeeded);
    completions.is_some() && succeeded > completions
}

/// Sets a condition. A false one is not added if it is absent, as in upstream's `ensureJobConditionStatus`.
pub(crate) fn set(
    conditions: &mut Vec<JobCondition>,
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let new = JobCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    };

    let Some(known) = conditions.iter_mut().find(|known| known.type_ == kind) else {
        if status == "True" {
            conditions.push(new);
        }
        return;
    };
    if known.status != new.status || known.reason != new.reason || known.message != new.message {
        *known = new;
    }
}
