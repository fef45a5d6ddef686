//! Describes the difference that a change has made. Pure.

mod comparison;
mod deletions;
mod exposure;
mod outages;
mod permissions;
mod pulls;
mod shortfalls;
mod stuck_pods;
mod turnover;
mod unknowns;
mod unmodelled;
mod unread;
mod workloads;

use crate::finding::Outcome;
pub use comparison::{Comparison, Edit};
pub use exposure::{callers, is_exposed};
pub use stuck_pods::NodeAutoscaler;

pub fn describe(comparison: &Comparison<'_>) -> Outcome {
    let workloads = comparison.workloads();
    let mut outcome = Outcome { findings: comparison.log.blockers.clone(), ..Outcome::default() };
    outcome.has_choices = workloads.values().any(|pods| !pods.started.is_empty() || !pods.stopped.is_empty());

    shortfalls::describe(comparison, &workloads, &mut outcome);
    turnover::describe(comparison, &workloads, &mut outcome);
    deletions::describe(comparison, &mut outcome);
    deletions::describe_local_volumes(comparison, &mut outcome);
    unknowns::describe(comparison, &mut outcome);
    unmodelled::describe(comparison, &mut outcome);
    unread::describe(comparison, &workloads, &mut outcome);
    deletions::describe_stuck_namespaces(comparison, &mut outcome);
    outages::describe(comparison, &mut outcome);
    outcome.checked.push(
        "Admission, scheduling, rollouts, budgets, quotas, volumes, and the endpoints of Services.".into(),
    );

    if comparison.change.nodes().is_empty() {
        workloads::describe(comparison, &workloads, &mut outcome);
        pulls::describe(comparison, &mut outcome);
        exposure::describe(comparison, &mut outcome);
        permissions::describe(comparison, &mut outcome);
        outcome.checked.push("Whether a route, a port, a setting or a permission is taken away.".into());
    }
    outcome
}
