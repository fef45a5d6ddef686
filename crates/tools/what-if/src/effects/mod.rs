//! Describes the difference that a change has made. Pure.

mod comparison;
mod deletions;
mod outages;
mod shortfalls;
mod turnover;
mod unknowns;

use crate::finding::Outcome;
pub use comparison::Comparison;

pub fn describe(comparison: &Comparison<'_>) -> Outcome {
    let workloads = comparison.workloads();
    let mut outcome = Outcome { findings: comparison.log.blockers.clone(), ..Outcome::default() };
    outcome.has_choices = workloads.values().any(|pods| !pods.started.is_empty() || !pods.stopped.is_empty());

    shortfalls::describe(comparison, &workloads, &mut outcome);
    turnover::describe(comparison, &workloads, &mut outcome);
    deletions::describe(comparison, &mut outcome);
    unknowns::describe(comparison, &mut outcome);
    outages::describe(comparison, &mut outcome);
    outcome
}
