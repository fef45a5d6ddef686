//! A test that has no result for minutes is a finding too. Time is counted in polls, so that a suspended machine is not blamed.

use pod_rules::node_problems::{CONTAINER_PROBLEM, POD_NETWORK_PROBLEM, PODS_CANNOT_START};

use crate::findings::Finding;
use crate::report::Obstacle;
use crate::runner::TestState;

/// Two and a half minutes.
const MAX_POLLS: u32 = 30;
/// The test gets a last chance before that, whatever its backoff.
const LAST_CHANCE_POLLS: u32 = 24;

#[derive(Default)]
pub struct Postponement {
    polls: u32,
    /// The counts of [`TestState::results`] and of started pods when it began.
    results: u64,
    started_pods: u64,
}

impl Postponement {
    /// `started_pods` counts the real pods that have started.
    pub fn poll(&mut self, state: &TestState, started_pods: u64) -> Option<Finding> {
        let postponed = state.report.as_ref().and_then(|report| report.first_postponed());
        if state.results != self.results || (postponed.is_none() && !state.is_testing) {
            *self = Self { polls: 0, results: state.results, started_pods };
            return None;
        }

        self.polls = self.polls.saturating_add(1);
        if self.polls < MAX_POLLS {
            return None;
        }

        let condition = match postponed {
            Some(check) if check.condition == POD_NETWORK_PROBLEM => POD_NETWORK_PROBLEM,
            Some(check) if check.obstacle == Obstacle::OnlyForTest => CONTAINER_PROBLEM,
            _ if started_pods != self.started_pods => CONTAINER_PROBLEM,
            _ => PODS_CANNOT_START,
        };
        let message = match postponed {
            Some(check) => format!("the self-test is postponed again and again: {}", check.message),
            None => "the self-test does not finish: the container runtime or a disk hangs".to_owned(),
        };
        let remedy = "Read the logs of the agent and the container runtime, and the kernel's (dmesg).";
        Some(Finding::new(condition, "SelfTestPostponed", &message, remedy))
    }

    pub fn needs_last_chance(&self) -> bool {
        self.polls == LAST_CHANCE_POLLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Check, Report};

    /// The condition after polls that all see this postponed check, while that many real pods start.
    fn condition_after(
        polls: u32,
        condition: &str,
        obstacle: Obstacle,
        started_pods: u64,
    ) -> Option<&'static str> {
        let report = Report::new(vec![Check::postponed(condition, obstacle, "no response")]);
        let state = TestState { report: Some(report), ..TestState::default() };

        let mut postponement = Postponement::default();
        let findings: Vec<_> = (0..polls).map(|_| postponement.poll(&state, started_pods)).collect();
        findings.last()?.as_ref().map(|finding| finding.condition)
    }

    #[test]
    fn a_long_postponement_taints_only_if_real_pods_may_suffer_too() {
        use Obstacle::{ApiServer, Node, OnlyForTest};
        assert_eq!(condition_after(MAX_POLLS - 1, PODS_CANNOT_START, Node, 0), None);
        assert_eq!(condition_after(MAX_POLLS, PODS_CANNOT_START, Node, 0), Some(PODS_CANNOT_START));
        assert_eq!(condition_after(MAX_POLLS, PODS_CANNOT_START, Node, 1), Some(CONTAINER_PROBLEM));
        assert_eq!(condition_after(MAX_POLLS, PODS_CANNOT_START, OnlyForTest, 0), Some(CONTAINER_PROBLEM));
        assert_eq!(condition_after(MAX_POLLS, POD_NETWORK_PROBLEM, Node, 0), Some(POD_NETWORK_PROBLEM));
        assert_eq!(condition_after(MAX_POLLS, POD_NETWORK_PROBLEM, ApiServer, 0), None);
    }

    #[test]
    fn a_test_that_hangs_counts_until_it_has_a_result() {
        let mut state = TestState { is_testing: true, ..TestState::default() };
        let mut postponement = Postponement::default();
        let findings = (0..MAX_POLLS).filter_map(|_| postponement.poll(&state, 0));
        assert_eq!(findings.count(), 1);

        state.results += 1;
        assert_eq!(postponement.poll(&state, 0), None);
    }
}
