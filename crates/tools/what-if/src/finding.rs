//! One effect of a change on one object.

use api_machinery::meta;
use apiserver::storage_keys;
use clap::ValueEnum;
use serde_json::Value;
use why::{Piece, Text, text};

/// The kinds of effects, in the order of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Category {
    /// A Service has no ready endpoint, a route to it breaks, or the control plane no quorum.
    Outage,
    /// Pods fit on no node.
    Pending,
    /// A workload lacks ready pods for another reason, or its rollout does not finish.
    Unavailable,
    /// `skiff why` finds a problem that is not there today, or something else stops working.
    Problem,
    /// Pods make way for others of a higher priority.
    Preempted,
    /// Pods are replaced.
    Restarted,
    /// A budget, a quota, admission or a finalizer keeps the change from completing.
    Blocked,
    /// A PersistentVolume or a PVC is deleted.
    DeletedVolume,
    /// Another object is deleted.
    Deleted,
    /// Pods of a workload are deleted, and it wants no others.
    Stopped,
}

impl Category {
    /// The heading of its findings.
    pub fn title(self) -> &'static str {
        match self {
            Category::Outage => "Outages",
            Category::Pending => "Pending",
            Category::Unavailable => "Unavailable",
            Category::Problem => "New problems",
            Category::Preempted => "Preempted",
            Category::Restarted => "Restarted",
            Category::Blocked => "Blocked",
            Category::DeletedVolume => "Deleted volumes",
            Category::Deleted => "Deleted",
            Category::Stopped => "Stopped",
        }
    }
}

/// Harm that the owner of a change has chosen, and may accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Choice {
    /// A Service has no pod during a Recreate rollout, or that of a single replica
    Gaps,
    /// The change itself removes a route, a port or a Service
    Removals,
}

impl Choice {
    /// Its name in `--accept` and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Choice::Gaps => "gaps",
            Choice::Removals => "removals",
        }
    }
}

/// The object that a finding is about. Pods are represented by their workload, since new ones have random names.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    /// Its kind.
    pub kind: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl Subject {
    pub(crate) fn new(kind: &str, namespace: &str, name: &str) -> Subject {
        Subject { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn of(object: &Value) -> Subject {
        Subject::new(meta::kind(object), meta::namespace(object), meta::name(object))
    }
}

impl Piece for Subject {
    fn add_to(&self, text: &mut Text) {
        text!("{} {}", self.kind, storage_keys::key(&self.namespace, &self.name)).add_to(text);
    }
}

/// One effect.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The kind of effect.
    pub category: Category,
    /// The affected object.
    pub subject: Subject,
    /// What follows "would" or "may": "have no ready endpoint for 20s".
    pub effect: Text,
    /// Why, one line for each cause.
    pub reasons: Vec<Text>,
    /// The existing pods that it concerns.
    pub pods: Vec<String>,
    /// The length of an outage that ends.
    pub seconds: Option<u64>,
    /// Whether it makes the change unsafe.
    pub is_harmful: bool,
    /// False if ties in scheduling or something outside the copy decide.
    pub is_certain: bool,
    /// Set if it is the owner's choice. It is harmful unless that is accepted.
    pub choice: Option<Choice>,
}

impl Finding {
    pub(crate) fn harm(category: Category, subject: Subject, effect: impl Into<Text>) -> Finding {
        Finding {
            category,
            subject,
            effect: effect.into(),
            reasons: Vec::new(),
            pods: Vec::new(),
            seconds: None,
            is_harmful: true,
            is_certain: true,
            choice: None,
        }
    }

    pub(crate) fn note(category: Category, subject: Subject, effect: impl Into<Text>) -> Finding {
        Finding { is_harmful: false, ..Finding::harm(category, subject, effect) }
    }

    pub(crate) fn because(mut self, reason: impl Into<Text>) -> Finding {
        self.reasons.push(reason.into());
        self
    }

    /// The subject with the effect.
    pub fn statement(&self) -> Text {
        text!("{} {} {}", self.subject, if self.is_certain { "would" } else { "may" }, self.effect)
    }
}

/// The result of one trial.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub findings: Vec<Finding>,
    /// What is outside the copy, and could change the result.
    pub unknowns: Vec<Text>,
    pub assumptions: Vec<Text>,
    /// What was looked at.
    pub checked: Vec<Text>,
    /// The virtual time from the change to its last effect.
    pub seconds: u64,
    /// Whether pods were scheduled or chosen for deletion, so that another seed could give another result.
    pub has_choices: bool,
}

impl Outcome {
    /// Trials are merged by category and object, so each pair has one finding. A further one becomes a reason of the first.
    pub fn add(&mut self, finding: Finding) {
        let same = self
            .findings
            .iter_mut()
            .find(|known| known.category == finding.category && known.subject == finding.subject);
        let Some(known) = same else { return self.findings.push(finding) };

        // Other harm must not hide behind a choice, even if it is less certain.
        let weight = |one: &Finding| (one.is_harmful, one.choice.is_none(), one.is_certain);
        let is_worse = weight(&finding) > weight(known);
        let lesser = if is_worse { std::mem::replace(known, finding) } else { finding };
        if lesser.effect != known.effect {
            known.reasons.push(text!(
                "it {} also {}",
                if lesser.is_certain { "would" } else { "may" },
                lesser.effect
            ));
        }
        for reason in lesser.reasons {
            if !known.reasons.contains(&reason) {
                known.reasons.push(reason);
            }
        }
    }

    /// Whether lasting harm to the object has been found already, apart from what its owner has chosen.
    pub fn harms(&self, subject: &Subject) -> bool {
        self.findings.iter().any(|finding| {
            finding.is_harmful
                && finding.seconds.is_none()
                && finding.choice.is_none()
                && finding.subject == *subject
        })
    }
}
