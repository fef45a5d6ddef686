//! Forecasts as text and as JSON.

use api_machinery::terminal::escape;
use serde_json::{Value, json};

use crate::change::{abbreviate, count};
use crate::finding::Finding;
use crate::forecast::{Forecast, Verdict};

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

    fn summary(&self) -> String {
        let verdict = self.verdict();
        let worst = self.forecasts.iter().filter(|(_, forecast)| forecast.verdict == verdict);
        let names = Vec::from_iter(worst.map(|(name, _)| name.clone()));
        let all = count(self.forecasts.len(), self.unit);

        let reason = match verdict {
            Verdict::Safe => format!("the cluster would survive losing any one of its {all}"),
            Verdict::Unknown => {
                format!("{} of {all} may be a single point of failure: {}", names.len(), abbreviate(&names))
            }
            Verdict::Unsafe => {
                format!("{} of {all} would be a single point of failure: {}", names.len(), abbreviate(&names))
            }
        };
        format!("{}: {reason}.", verdict.title())
    }

    pub fn to_text(&self) -> String {
        let mut lines = vec![self.summary(), String::new()];
        let mut unknowns = Vec::new();
        let mut assumptions = Vec::new();
        for (name, forecast) in &self.forecasts {
            lines.push(format!("{name}: {}", forecast.verdict.title().to_lowercase()));
            forecast
                .findings
                .iter()
                .filter(|finding| finding.is_harmful)
                .for_each(|finding| add_finding(&mut lines, finding));
            unknowns.extend_from_slice(&forecast.unknowns);
            assumptions.extend_from_slice(&forecast.assumptions);
        }
        finish_text(lines, &unknowns, &assumptions)
    }

    pub fn to_json(&self) -> Value {
        let each = self.forecasts.iter().map(|(name, forecast)| {
            let mut one = forecast.to_json();
            one[self.unit] = name.as_str().into();
            one
        });
        json!({"verdict": verdict_name(self.verdict()), "summary": self.summary(), "each": Value::from_iter(each)})
    }
}

impl Forecast {
    /// The report for a terminal.
    pub fn to_text(&self) -> String {
        let mut lines = vec![self.summary()];
        for group in self.findings.chunk_by(|a, b| a.category == b.category) {
            lines.extend([String::new(), format!("{}:", group[0].category.title())]);
            group.iter().for_each(|finding| add_finding(&mut lines, finding));
        }
        finish_text(lines, &self.unknowns, &self.assumptions)
    }

    pub(crate) fn to_json(&self) -> Value {
        let findings = self.findings.iter().map(|finding| {
            json!({
                "category": format!("{:?}", finding.category),
                "kind": finding.subject.kind, "namespace": finding.subject.namespace, "name": finding.subject.name,
                "message": finding.to_string(), "reasons": finding.reasons, "pods": finding.pods, "seconds": finding.seconds,
                "harmful": finding.is_harmful, "certain": finding.is_certain,
            })
        });
        json!({
            "verdict": verdict_name(self.verdict), "summary": self.summary(), "change": self.change,
            "findings": Value::from_iter(findings), "unknowns": self.unknowns, "assumptions": self.assumptions,
            "seconds": self.seconds, "trials": self.trials,
        })
    }
}

/// What a pipeline gets when there is no forecast.
pub fn error_json(error: &anyhow::Error) -> Value {
    let summary = format!("{}: {error:#}", Verdict::Unknown.title());
    json!({"verdict": verdict_name(Verdict::Unknown), "summary": summary, "error": format!("{error:#}")})
}

fn verdict_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Safe => "safe",
        Verdict::Unknown => "unknown",
        Verdict::Unsafe => "unsafe",
    }
}

fn add_finding(lines: &mut Vec<String>, finding: &Finding) {
    if finding.pods.is_empty() || finding.subject.kind == "Pod" {
        lines.push(format!("  {finding}"));
    } else {
        lines.push(format!("  {finding} ({})", abbreviate(&finding.pods)));
    }
    lines.extend(finding.reasons.iter().map(|reason| format!("    {reason}")));
}

fn finish_text(mut lines: Vec<String>, unknowns: &[String], assumptions: &[String]) -> String {
    for (title, sentences) in [("Not known:", unknowns), ("Assumed:", assumptions)] {
        if !sentences.is_empty() {
            lines.extend([String::new(), title.to_owned()]);
        }
        let mut seen = std::collections::BTreeSet::new();
        lines.extend(
            sentences
                .iter()
                .filter(|sentence| seen.insert(sentence.as_str()))
                .map(|sentence| format!("  {sentence}")),
        );
    }
    lines.iter().map(|line| escape(line) + "\n").collect()
}
