//! The result of a self-test. The agent leaves the latest in its data directory, where `skiff install` reads it.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use api_machinery::terminal::escape;
use pod_rules::node_problems::{PACKET_RULES_PROBLEM, PODS_CANNOT_START};
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// The errors of a runtime or of nft can be pages long.
const MAX_MESSAGE_CHARACTERS: usize = 600;

/// How a check ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Passed,
    /// It does not apply to this node.
    Skipped,
    /// It had no result this time, as when the API server is down. An earlier failure stands.
    Postponed,
    Failed,
}

/// Why a check was postponed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// Something on the node that real pods need too.
    #[default]
    Node,
    /// Pods have used up what the test needs, or its earlier sandboxes are in the way.
    OnlyForTest,
    /// The API server is out of reach, which the Ready condition tells.
    ApiServer,
}

pub(crate) fn shorten(message: &str) -> String {
    message.trim().chars().take(MAX_MESSAGE_CHARACTERS).collect()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Check {
    /// The node condition that reports its failure.
    pub condition: String,
    pub outcome: Outcome,
    pub message: String,
    /// The likely causes of a failure, and what to do.
    pub remedies: Vec<String>,
    #[serde(skip)]
    pub obstacle: Obstacle,
}

impl Check {
    pub fn new(condition: &str, outcome: Outcome, message: &str) -> Self {
        let message = shorten(message);
        Self {
            condition: condition.to_owned(),
            outcome,
            message,
            remedies: Vec::new(),
            obstacle: Obstacle::Node,
        }
    }

    pub fn postponed(condition: &str, obstacle: Obstacle, message: &str) -> Self {
        Self { obstacle, ..Self::new(condition, Outcome::Postponed, message) }
    }

    /// A failure with the causes that were found, or else with `fallback` as its remedy.
    pub fn failed(condition: &str, message: &str, causes: &[preflight::Finding], fallback: &str) -> Self {
        let remedies = match causes {
            [] => vec![fallback.to_owned()],
            causes => causes.iter().map(ToString::to_string).collect(),
        };
        Self { remedies, ..Self::new(condition, Outcome::Failed, message) }
    }
}

/// All checks of one run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    format: u32,
    pub(crate) checks: Vec<Check>,
}

impl Report {
    pub(crate) fn new(checks: Vec<Check>) -> Self {
        Self { format: FORMAT, checks }
    }

    /// The file of the latest report.
    pub fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("agent/self-test.json")
    }

    /// Reads the latest report.
    pub fn read(data_dir: &Path) -> Result<Self> {
        let report: Self = serde_json::from_str(&offload::fs::read_to_string(Self::path(data_dir))?)?;
        ensure!(report.format == FORMAT, "the self-test's report has the unknown format {}", report.format);
        Ok(report)
    }

    pub(crate) fn write(&self, data_dir: &Path) -> Result<()> {
        Ok(host::files::write_atomic(&Self::path(data_dir), &serde_json::to_vec(self)?, 0o600)?)
    }

    /// Whether a check has failed.
    pub fn has_failures(&self) -> bool {
        self.checks.iter().any(|check| check.outcome == Outcome::Failed)
    }

    /// Why the node cannot start pods, if that is so.
    pub fn why_pods_cannot_start(&self) -> Option<String> {
        self.problem(PODS_CANNOT_START)
    }

    /// Whether [`Self::why_pods_cannot_start`] rests on a result, and not on a postponed check.
    pub fn has_tried_to_start_pods(&self) -> bool {
        self.why_pods_cannot_start().is_some() || !self.is_postponed(PODS_CANNOT_START)
    }

    /// Whether every check that applies has a result.
    pub fn is_complete(&self) -> bool {
        self.checks.iter().all(|check| check.outcome != Outcome::Postponed)
    }

    /// The first check that something on this node has postponed.
    pub(crate) fn first_postponed(&self) -> Option<&Check> {
        self.checks
            .iter()
            .find(|check| check.outcome == Outcome::Postponed && check.obstacle != Obstacle::ApiServer)
    }

    /// Whether this report cannot tell that a condition is over. All checks but those of packet rules need a pod that starts.
    pub(crate) fn is_postponed(&self, condition: &str) -> bool {
        let needs_pod = condition != PACKET_RULES_PROBLEM;
        let mut postponed = self.checks.iter().filter(|check| check.outcome == Outcome::Postponed);
        postponed
            .any(|check| check.condition == condition || (needs_pod && check.condition == PODS_CANNOT_START))
    }

    /// The message of a node condition, if it is true.
    pub(crate) fn problem(&self, condition: &str) -> Option<String> {
        let mut messages = Vec::new();
        for check in &self.checks {
            if check.condition == condition && check.outcome == Outcome::Failed {
                messages.push(format!("{}\n{}", check.message, check.remedies.join("\n")));
            }
        }

        if messages.is_empty() { None } else { Some(messages.join("\n")) }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for check in &self.checks {
            let mark = match check.outcome {
                Outcome::Passed => "ok",
                Outcome::Skipped | Outcome::Postponed => "not tried",
                Outcome::Failed => "FAILED",
            };
            writeln!(out, "  {mark:<10} {}", escape(&check.message))?;
            for remedy in &check.remedies {
                writeln!(out, "  {:<10} -> {}", "", escape(remedy))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read() {
        let report = Report::read(concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/format-1").as_ref())
            .expect("a report");
        assert!(report.has_failures() && !report.is_complete());
        assert_eq!(report.problem("PacketRulesProblem").as_deref(), Some("nft is missing\nInstall it."));
    }
}
