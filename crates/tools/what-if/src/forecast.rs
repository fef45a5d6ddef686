//! Merges the trials of a change into one verdict. Pure.

use std::collections::BTreeSet;

use api_machinery::table::human_duration;
use small_code::StableSort;
use why::{Text, text};

use crate::change::count;
use crate::finding::{Category, Finding, Outcome};

/// Whether a change is safe, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The change completes without harm.
    Safe,
    /// Ties in scheduling, or something outside the copy, decide.
    Unknown,
    /// It does harm, or does not complete.
    Unsafe,
}

impl Verdict {
    /// The first words of the summary.
    pub fn title(self) -> &'static str {
        match self {
            Verdict::Safe => "Safe",
            Verdict::Unknown => "Cannot tell",
            Verdict::Unsafe => "Not safe",
        }
    }
}

/// What a change would do.
#[derive(Clone, Debug)]
pub struct Forecast {
    /// The change in words: "draining node-1".
    pub change: Text,
    /// Whether it is safe.
    pub verdict: Verdict,
    /// The effects, sorted by category.
    pub findings: Vec<Finding>,
    /// What is outside the copy, and could change the result.
    pub unknowns: Vec<Text>,
    /// What the result rests on.
    pub assumptions: Vec<Text>,
    /// What was looked at.
    pub checked: Vec<Text>,
    /// The longest time from the change to its last effect.
    pub seconds: u64,
    /// How often it was tried.
    pub trials: usize,
}

impl Forecast {
    pub(crate) fn merge(change: Text, outcomes: Vec<Outcome>, general_assumptions: &[Text]) -> Forecast {
        let trials = outcomes.len();
        let seconds = outcomes.iter().map(|outcome| outcome.seconds).max().unwrap_or(0);
        // Ties may decide who is harmed, and leave no doubt that someone is.
        let always_harms = outcomes
            .iter()
            .all(|outcome| outcome.findings.iter().any(|finding| finding.is_harmful && finding.is_certain));

        let mut assumptions = outcomes.first().map(|outcome| outcome.assumptions.clone()).unwrap_or_default();
        assumptions
            .push("Work in progress finishes first, and the control plane has its default settings.".into());
        assumptions.extend_from_slice(general_assumptions);
        let mut seen = BTreeSet::new();
        assumptions.retain(|assumption| seen.insert(assumption.clone()));
        let checked = outcomes.first().map(|outcome| outcome.checked.clone()).unwrap_or_default();

        let mut all = Vec::new();
        let mut unknowns = Vec::new();
        for outcome in outcomes {
            all.extend(outcome.findings);
            unknowns.extend(outcome.unknowns);
        }
        unknowns.stable_sort();
        unknowns.dedup();

        all.stable_sort_by(|a, b| (a.category, &a.subject).cmp(&(b.category, &b.subject)));
        let groups = all.chunk_by(|a, b| a.category == b.category && a.subject == b.subject);
        let findings = Vec::from_iter(groups.map(|group| merge_findings(group, trials)));

        let verdict = if always_harms {
            Verdict::Unsafe
        } else if unknowns.is_empty() && !findings.iter().any(|finding| finding.is_harmful) {
            Verdict::Safe
        } else {
            Verdict::Unknown
        };
        Forecast { change, verdict, findings, unknowns, assumptions, checked, seconds, trials }
    }

    pub(crate) fn add_unknown(&mut self, unknown: Text) {
        self.unknowns.push(unknown);
        self.verdict = self.verdict.max(Verdict::Unknown);
    }

    /// The verdict with its main reason, in one line.
    pub fn summary(&self) -> Text {
        let summary = text!("{}: {}", Text::from(self.verdict.title()), self.main_reason());
        match self.verdict {
            Verdict::Safe => text!("{} The application's own behaviour was not checked.", summary),
            Verdict::Unknown | Verdict::Unsafe => summary,
        }
    }

    fn main_reason(&self) -> Text {
        let harms = Vec::from_iter(self.findings.iter().filter(|finding| finding.is_harmful));
        let worst = harms.iter().min_by_key(|finding| {
            (
                !finding.is_certain,
                finding.choice.is_some(),
                finding.category != Category::DeletedVolume,
                finding.category != Category::Blocked,
                // Ingresses and clients fail because of a Service.
                finding.subject.kind != "Service",
            )
        });

        let accepted =
            self.findings.iter().filter(|finding| finding.choice.is_some() && !finding.is_harmful).count();
        match (worst, self.unknowns.first()) {
            (Some(worst), _) if harms.len() > 1 => {
                text!("{} (and {}).", worst.statement(), count(harms.len() - 1, "more problem"))
            }
            (Some(worst), _) => text!("{}.", worst.statement()),
            (None, Some(unknown)) => {
                text!("{} does no harm in the copy. {}", self.change, unknown)
            }
            (None, None) if accepted > 0 => {
                text!("{} would do no harm apart from {}.", self.change, count(accepted, "accepted effect"))
            }
            (None, None) if self.seconds == 0 => text!("{} would do no harm.", self.change),
            (None, None) => text!(
                "{} would settle in about {} without harm.",
                self.change,
                human_duration(self.seconds as i64)
            ),
        }
    }
}

/// One finding for the same effect in several trials.
fn merge_findings(group: &[Finding], trials: usize) -> Finding {
    // The longest outage counts. Among equals the first does, whose trial has the explanations.
    let worst = group.iter().rev().max_by_key(|finding| {
        (
            finding.is_harmful,
            finding.is_harmful && finding.choice.is_none(),
            finding.seconds.unwrap_or(u64::MAX),
        )
    });
    let mut merged = worst.expect("a group is not empty").clone();

    merged.is_certain = group.len() >= trials && group.iter().all(|finding| finding.is_certain);
    if group.len() < trials {
        merged.reasons.push(text!(
            "ties in scheduling decide: it happened in {} of {} trials",
            group.len(),
            trials
        ));
    }
    merged
}
