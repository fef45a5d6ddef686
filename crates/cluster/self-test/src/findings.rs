//! Problems that show without a test.

use crate::report::shorten;

/// The `reason` of a condition that a test has found.
pub const TEST_FAILED: &str = "SelfTestFailed";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The node condition that reports it.
    pub condition: &'static str,
    pub reason: &'static str,
    /// What is wrong, and on the next line what to do.
    pub message: String,
}

impl Finding {
    pub fn new(condition: &'static str, reason: &'static str, message: &str, remedy: &str) -> Self {
        Self { condition, reason, message: format!("{}\n{remedy}", shorten(message)) }
    }
}

/// Holds back findings until they have lasted for some polls. Most are repaired or retried with success before that.
pub struct Debouncer {
    required_polls: u32,
    /// For how many polls each reason has been seen.
    seen: Vec<(&'static str, u32)>,
}

impl Debouncer {
    pub fn new(required_polls: u32) -> Self {
        Self { required_polls, seen: Vec::new() }
    }

    /// Takes the findings of one poll, and returns those that have lasted.
    pub fn lasting(&mut self, mut findings: Vec<Finding>) -> Vec<Finding> {
        let earlier = std::mem::take(&mut self.seen);
        findings.retain(|finding| {
            let before = earlier.iter().find(|(reason, _)| *reason == finding.reason);
            let polls = before.map_or(1, |(_, polls)| polls.saturating_add(1));
            self.seen.push((finding.reason, polls));
            polls >= self.required_polls
        });
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_counts_once_it_has_lasted_without_a_gap() {
        let mut debouncer = Debouncer::new(2);
        let mut poll = |reasons: &[&'static str]| {
            let findings = reasons.iter().map(|reason| Finding::new("Problem", reason, "", "")).collect();
            debouncer.lasting(findings).iter().map(|finding| finding.reason).collect::<Vec<_>>()
        };

        assert!(poll(&["a"]).is_empty());
        assert_eq!(poll(&["a", "b"]), ["a"]);
        assert!(poll(&[]).is_empty());
        assert!(poll(&["a", "b"]).is_empty());
    }
}
