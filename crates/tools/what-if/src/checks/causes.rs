//! Turns the trees of causes that `why` gives into the reasons of a finding.

use why::{Cause, CauseKind, Text, text};

use crate::change::abbreviate;

const MAX_CAUSES: usize = 4;

pub fn add_root_causes(causes: &[Cause], reasons: &mut Vec<Text>) {
    // The rollout that it would point to is the change itself.
    for cause in causes.iter().filter(|cause| cause.kind != CauseKind::Rollout) {
        let reason = match cause.objects.as_slice() {
            [] => cause.what.clone(),
            objects => text!("{}: {}", abbreviate(objects), cause.what),
        };
        if cause.because.is_empty() && reasons.len() <= MAX_CAUSES && !reasons.contains(&reason) {
            reasons.push(reason);
        }
        add_root_causes(&cause.because, reasons);
    }
}

/// Adds the local-path volumes that keep pods from running, each followed by the command that moves or restores it.
pub fn add_volume_remedies(causes: &[Cause], reasons: &mut Vec<Text>) {
    for cause in causes {
        if let Some(remedy) = cause.stranded_volume_remedy() {
            let reason = text!("{}: {}", abbreviate(&cause.objects), cause.what);
            reasons.retain(|known| *known != reason && *known != remedy);
            reasons.extend([reason, remedy]);
        }
        add_volume_remedies(&cause.because, reasons);
    }
}

/// The causes that state a problem. Those above them only say where to look.
pub fn problems(causes: &[Cause]) -> Vec<&Cause> {
    let mut found = Vec::new();
    for cause in causes.iter().filter(|cause| cause.is_problem()) {
        if cause.is_summary() && !cause.is_guess {
            found.extend(problems(&cause.because));
        } else {
            found.push(cause);
        }
    }
    found
}

/// A line for each problem, and one for what is behind it.
pub fn describe(problems: &[&Cause]) -> Vec<Text> {
    let mut reasons = Vec::new();
    for problem in problems.iter().take(MAX_CAUSES) {
        reasons.push(match problem.objects.as_slice() {
            [] => problem.statement(),
            objects => text!("{}: {}", abbreviate(objects), problem.statement()),
        });
        add_root_causes(&problem.because, &mut reasons);
    }
    reasons
}
