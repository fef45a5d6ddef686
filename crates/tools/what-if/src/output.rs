//! Forecasts as the outline of a report, and as JSON.

use serde_json::{Value, json};
use small_code::StableSort;
use why::{Quoted, Text, text};

use crate::change::{abbreviate, count};
use crate::finding::{Choice, Finding};
use crate::forecast::{Forecast, Verdict};
use crate::report::Line;

/// The most reasons of one finding on a terminal.
const MAX_REASONS: usize = 10;

/// The forecasts of `lose --each`.
pub struct Survey {
    /// `node` or `zone`.
    pub unit: &'static str,
    /// With the name of the node or zone.
    pub forecasts: Vec<(String, Forecast)>,
}

impl Survey {
    pub fn verdict(&self) -> Verdict {
        self.forecasts.iter().map(|(_, forecast)| forecast.verdict).max().unwrap_or(Verdict::Unknown)
    }

    fn summary(&self) -> Text {
        let verdict = self.verdict();
        let worst = self.forecasts.iter().filter(|(_, forecast)| forecast.verdict == verdict);
        let names = Vec::from_iter(worst.map(|(name, _)| name.clone()));
        let all = count(self.forecasts.len(), self.unit);

        let reason = match verdict {
            Verdict::Safe => text!("the cluster would survive losing any one of its {}", all),
            Verdict::Unknown => {
                text!("{} of {} may be a single point of failure: {}", names.len(), all, abbreviate(&names))
            }
            Verdict::Unsafe => {
                text!("{} of {} would be a single point of failure: {}", names.len(), all, abbreviate(&names))
            }
        };
        text!("{}: {}.", Text::from(verdict.title()), reason)
    }

    pub fn outline(&self) -> Vec<Line> {
        let mut lines = vec![Line::Summary(self.summary()), Line::Gap];
        for (name, forecast) in &self.forecasts {
            lines.push(Line::Heading(survey_heading(name, forecast.verdict)));
            for finding in forecast.findings.iter().filter(|finding| finding.is_harmful) {
                add_finding(&mut lines, finding);
            }
        }
        with_basis(lines, &Vec::from_iter(self.forecasts.iter().map(|(_, forecast)| forecast)))
    }

    pub fn to_json(&self) -> Value {
        let each = self.forecasts.iter().map(|(name, forecast)| {
            let mut one = forecast.to_json();
            one[self.unit] = name.as_str().into();
            one
        });
        json!({"verdict": verdict_name(self.verdict()), "summary": self.summary().verbatim(), "each": Value::from_iter(each)})
    }
}

impl Forecast {
    /// The titles and sentences that say what the verdict rests on.
    pub fn basis(&self) -> [(&'static str, &[Text]); 3] {
        [("Not known", &self.unknowns), ("Checked", &self.checked), ("Assumed", &self.assumptions)]
    }

    pub(crate) fn outline(&self) -> Vec<Line> {
        let mut lines = vec![Line::Summary(self.summary())];
        let (mut chosen, others): (Vec<&Finding>, Vec<&Finding>) =
            self.findings.iter().partition(|finding| finding.choice.is_some());
        chosen.stable_sort_by_key(|finding| finding.choice.map(Choice::name));

        let mut last_heading = Text::default();
        for finding in others.into_iter().chain(chosen) {
            let heading = match finding.choice {
                Some(choice) if finding.is_harmful => {
                    text!("The owner's choice, which --accept {} accepts:", choice.name())
                }
                Some(_) => "Accepted:".into(),
                None => text!("{}:", Text::from(finding.category.title())),
            };
            if heading != last_heading {
                lines.extend([Line::Gap, Line::Heading(heading.clone())]);
                last_heading = heading;
            }
            add_finding(&mut lines, finding);
        }
        with_basis(lines, &[self])
    }

    pub(crate) fn to_json(&self) -> Value {
        let findings = self.findings.iter().map(|finding| {
            json!({
                "category": format!("{:?}", finding.category),
                "kind": finding.subject.kind, "namespace": finding.subject.namespace, "name": finding.subject.name,
                "message": finding.statement().verbatim(), "reasons": verbatim(&finding.reasons), "pods": finding.pods, "seconds": finding.seconds,
                "harmful": finding.is_harmful, "certain": finding.is_certain, "choice": finding.choice.map(Choice::name),
            })
        });

        json!({
            "verdict": verdict_name(self.verdict), "summary": self.summary().verbatim(), "change": self.change.verbatim(),
            "findings": Value::from_iter(findings), "unknowns": verbatim(&self.unknowns), "assumptions": verbatim(&self.assumptions),
            "checked": verbatim(&self.checked), "seconds": self.seconds, "trials": self.trials,
        })
    }
}

/// What a pipeline gets when there is no forecast.
pub fn error_json(error: &anyhow::Error) -> Value {
    let summary = [Verdict::Unknown.title(), &format!("{error:#}")].join(": ");
    json!({"verdict": verdict_name(Verdict::Unknown), "summary": summary, "error": format!("{error:#}")})
}

fn verdict_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Safe => "safe",
        Verdict::Unknown => "unknown",
        Verdict::Unsafe => "unsafe",
    }
}

fn verbatim(texts: &[Text]) -> Vec<String> {
    texts.iter().map(Text::verbatim).collect()
}

fn survey_heading(name: &str, verdict: Verdict) -> Text {
    let verdict = Text::from(match verdict {
        Verdict::Safe => "safe",
        Verdict::Unknown => "cannot tell",
        Verdict::Unsafe => "not safe",
    });

    // A node chooses its zone, which may be named "Safe".
    if name.starts_with(char::is_uppercase) {
        return text!("{}: {}", Quoted::new(name), verdict);
    }
    text!("{}: {}", name, verdict)
}

fn add_finding(lines: &mut Vec<Line>, finding: &Finding) {
    if finding.pods.is_empty() || finding.subject.kind == "Pod" {
        lines.push(Line::Item(finding.statement()));
    } else {
        lines.push(Line::Item(text!("{} ({})", finding.statement(), abbreviate(&finding.pods))));
    }

    lines.extend(finding.reasons.iter().take(MAX_REASONS).cloned().map(Line::Reason));
    if finding.reasons.len() > MAX_REASONS {
        lines
            .push(Line::Reason(text!("and {} more; -o json lists all", finding.reasons.len() - MAX_REASONS)));
    }
}

/// Adds each sentence of the forecasts' basis once.
fn with_basis(mut lines: Vec<Line>, forecasts: &[&Forecast]) -> Vec<Line> {
    let Some(first) = forecasts.first() else { return lines };
    for (section, (title, _)) in first.basis().into_iter().enumerate() {
        let mut seen = std::collections::BTreeSet::new();
        for sentence in forecasts.iter().flat_map(|forecast| forecast.basis()[section].1) {
            if seen.is_empty() {
                lines.extend([Line::Gap, Line::Heading(text!("{}:", Text::from(title)))]);
            }
            if seen.insert(sentence) {
                lines.push(Line::Item(sentence.clone()));
            }
        }
    }
    lines
}
