//! Splits an explanation by root cause. Three workloads that lack one ConfigMap then have one cause, and so has all that a
//! lost node takes with it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::{BACKUPS, CERTIFICATE, ObjectName, PODS, READY};
use crate::explanation::{Cause, Explanation};
use crate::text::Origin;

/// What identifies a problem for as long as it lasts, although its text changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RootCause {
    /// The object that is at fault, or missing.
    pub object: ObjectName,
    /// Sets apart the problems that one object has at the same time, such as a Node's conditions. Mostly empty.
    pub topic: String,
}

impl RootCause {
    /// Whether it is a node that is not ready, whose other problems are then unknown.
    pub fn is_unready_node(&self) -> bool {
        self.object.kind == "Node" && self.topic == READY
    }

    /// Whether it accounts for what another one only reports, as a crash does for a stalled rollout.
    fn accounts_for(&self, other: &RootCause) -> bool {
        let is_deeper = self.object != other.object || self.topic == PODS;
        self != other && is_deeper && ![BACKUPS, CERTIFICATE].contains(&self.topic.as_str())
    }
}

/// A part of a statement, with where it stands.
#[derive(Clone, Copy, Debug)]
pub struct Passage<'a> {
    /// Its text.
    pub text: &'a str,
    /// Who wrote it.
    pub origin: Origin,
    /// The namespace of the object that it is about.
    pub namespace: &'a str,
    /// Whether it is only background, such as a recent change.
    pub is_note: bool,
}

impl Explanation {
    /// For each of its root causes, an explanation with only the problems that lead there.
    pub fn by_root_cause(&self) -> BTreeMap<RootCause, Explanation> {
        let own = RootCause { object: self.object_name(), topic: String::new() };
        let (problems, notes): (Vec<_>, Vec<_>) = self.causes.iter().partition(|cause| cause.is_problem());
        let roots = Vec::from_iter(problems.iter().map(|cause| roots_of(cause, &own)));
        let is_accounted_for = roots.iter().flatten().any(|root| root.accounts_for(&own));

        let mut parts = BTreeMap::new();
        for root in roots.iter().flatten().filter(|root| **root != own || !is_accounted_for) {
            let key = if root.topic == PODS {
                RootCause { topic: String::new(), ..root.clone() }
            } else {
                root.clone()
            };
            if parts.contains_key(&key) {
                continue;
            }

            let belongs = |found: &BTreeSet<RootCause>| {
                found.contains(root) || (found.contains(&own) && root.accounts_for(&own))
            };
            let belonging = problems.iter().zip(&roots).filter(|(_, found)| belongs(found));
            let mut causes = Vec::from_iter(belonging.map(|(cause, _)| (*cause).clone()));
            // A recent change may be the cause, and has the command that undoes it.
            if key == own {
                causes.extend(notes.iter().map(|note| (*note).clone()));
            }
            parts.insert(key, self.with_causes(causes));
        }
        parts
    }

    fn with_causes(&self, causes: Vec<Cause>) -> Explanation {
        Explanation {
            api_version: self.api_version.clone(),
            kind: self.kind.clone(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            state: self.state.clone(),
            is_down: self.is_down,
            causes,
            ..Explanation::default()
        }
    }

    /// Replaces each part of its statements, in the order in which they are printed. Names of objects and remedies stay.
    pub fn rewrite(&mut self, replacement: &mut dyn FnMut(Passage<'_>) -> String) {
        let namespace = &self.namespace;
        self.state
            .rewrite(&mut |origin, text| replacement(Passage { text, origin, namespace, is_note: false }));
        for cause in &mut self.causes {
            rewrite_cause(cause, namespace, !cause.is_problem(), replacement);
        }
    }
}

fn rewrite_cause(
    cause: &mut Cause,
    namespace: &str,
    is_note: bool,
    replacement: &mut dyn FnMut(Passage<'_>) -> String,
) {
    let namespace = match &cause.culprit {
        Some(culprit) if !culprit.namespace.is_empty() => &culprit.namespace,
        _ => namespace,
    };

    cause.what.rewrite(&mut |origin, text| replacement(Passage { text, origin, namespace, is_note }));
    for below in &mut cause.because {
        rewrite_cause(below, namespace, is_note, replacement);
    }
}

/// `above` is the root cause that it has unless it names another.
fn roots_of(cause: &Cause, above: &RootCause) -> BTreeSet<RootCause> {
    let mut own = match &cause.culprit {
        Some(culprit) if **culprit != above.object => {
            RootCause { object: (**culprit).clone(), topic: String::new() }
        }
        _ => above.clone(),
    };
    if own.topic.is_empty() {
        own.topic = topic_of(cause).to_owned();
    }

    let mut roots = BTreeSet::new();
    for below in cause.because.iter().filter(|below| below.is_problem()) {
        roots.extend(roots_of(below, &own));
    }
    if roots.iter().any(|root| root.accounts_for(&own)) {
        roots.remove(&own);
    } else if !cause.is_summary() {
        roots.insert(own);
    }
    roots
}

fn topic_of(cause: &Cause) -> &str {
    match (&cause.topic, cause.kind) {
        (Some(topic), _) => topic,
        (None, CauseKind::ExpiringCertificate | CauseKind::InvalidCertificate) => CERTIFICATE,
        (None, _) => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roots(kind: &str, causes: Vec<Cause>) -> Vec<String> {
        let explanation =
            Explanation { kind: kind.to_owned(), name: "a".to_owned(), causes, ..Explanation::default() };
        let describe = |(root, part): (RootCause, Explanation)| {
            format!("{} {}: {}", root.object, root.topic, part.causes.len())
        };
        explanation.by_root_cause().into_iter().map(describe).collect()
    }

    fn pods(because: Vec<Cause>) -> Cause {
        Cause::summary("is not running", because).blame(ObjectName::new("Deployment", "", "a")).topic(PODS)
    }

    fn lost_node() -> Cause {
        Cause::new("has stopped reporting").blame(ObjectName::node("n")).topic(READY)
    }

    #[test]
    fn a_symptom_belongs_to_the_cause_that_accounts_for_it() {
        let crash = || pods(vec![Cause::new("exited")]);
        assert_eq!(roots("Deployment", vec![Cause::new("stalled"), crash()]), ["Deployment a : 2"]);
        assert_eq!(roots("Service", vec![crash()]), ["Deployment a : 1"]);

        let unschedulable = Cause::new("no node").because(vec![Cause::new("too small"), lost_node()]);
        assert_eq!(
            roots("Deployment", vec![Cause::new("stalled"), pods(vec![unschedulable])]),
            ["Node n Ready: 2"]
        );
    }

    #[test]
    fn a_lasting_problem_does_not_hide_another() {
        let replicas = vec![pods(vec![lost_node()]), pods(vec![Cause::new("exited")])];
        assert_eq!(roots("Deployment", replicas), ["Deployment a : 1", "Node n Ready: 1"]);

        let expiring = Cause::new("expires").of_kind(CauseKind::ExpiringCertificate);
        let causes = vec![expiring.blame(ObjectName::new("Secret", "", "s")), Cause::new("no class")];
        assert_eq!(roots("Ingress", causes), ["Ingress a : 1", "Secret s certificate: 1"]);

        let causes =
            vec![Cause::new("no snapshots").topic("SnapshotFailed"), Cause::new("late").topic("clock")];
        assert_eq!(roots("Node", causes), ["Node a SnapshotFailed: 1", "Node a clock: 1"]);
    }
}
