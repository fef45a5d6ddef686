//! Joins the latest examinations of all namespaces by root cause, and applies silences. Pure.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use tokio::time::Instant;
use why::{Examination, Explanation, ObjectName, RootCause};

use crate::incidents::{Incident, Observation, Severity};

/// The most explanations that are kept of one cause in one namespace.
const MAX_EXPLANATIONS: usize = 3;

/// What a root cause does in one namespace.
#[derive(Default)]
struct Effect {
    explanations: Vec<Explanation>,
    affected: Vec<(ObjectName, Severity)>,
}

/// Why a namespace could not be examined.
#[derive(Debug, thiserror::Error)]
pub enum ExaminationError {
    #[error(transparent)]
    Failed(#[from] why::Error),
    #[error("the examination timed out")]
    TimedOut,
    #[error("the examination has panicked")]
    Panicked,
}

struct Scope {
    at: Instant,
    /// Without its problems, which are in `effects`, and its silences.
    examination: Result<Examination, ExaminationError>,
    /// From the last examination that has succeeded.
    silences: BTreeMap<ObjectName, String>,
    effects: BTreeMap<RootCause, Effect>,
}

/// The state of a cluster, as far as it has been examined.
#[derive(Default)]
pub struct Findings {
    /// The empty name stands for the objects without a namespace.
    scopes: BTreeMap<String, Scope>,
    /// Each with its silence. `None` until they have been listed.
    namespaces: Option<(BTreeMap<String, Option<String>>, Instant)>,
}

/// The cause for a namespace that cannot be examined. Silence would pass for health.
fn blindness(namespace: &str) -> RootCause {
    let object = if namespace.is_empty() {
        ObjectName::new("Cluster", "", "objects")
    } else {
        ObjectName::new("Namespace", "", namespace)
    };
    RootCause { object, topic: "examination".to_owned() }
}

/// Whether the value of the annotation silences now. `None` if it is invalid.
fn silences(value: &str, now: Timestamp) -> Option<bool> {
    let value = value.trim();
    let end_of_day = || value.parse::<Date>().ok()?.tomorrow().ok()?.to_zoned(TimeZone::UTC).ok();
    match value.to_ascii_lowercase().parse::<bool>() {
        Ok(is_silenced) => Some(is_silenced),
        // With a time and no offset, it would parse as a date.
        Err(_) if value.len() == "2027-01-31".len() => Some(now < end_of_day()?.timestamp()),
        Err(_) => Some(now < value.parse::<Timestamp>().ok()?),
    }
}

impl Findings {
    pub fn set_namespaces(&mut self, silences: BTreeMap<String, Option<String>>, at: Instant) {
        self.scopes.retain(|name, _| name.is_empty() || silences.contains_key(name));
        self.namespaces = Some((silences, at));
    }

    pub fn record(
        &mut self,
        namespace: &str,
        mut examination: Result<Examination, ExaminationError>,
        at: Instant,
    ) {
        let mut effects = BTreeMap::<RootCause, Effect>::new();
        let problems =
            examination.as_mut().map(|found| std::mem::take(&mut found.problems)).unwrap_or_default();
        for (cause, part) in problems.iter().flat_map(Explanation::by_root_cause) {
            let severity =
                if part.severity() == why::Severity::Outage { Severity::Outage } else { Severity::Problem };
            let is_own = part.object_name() == cause.object;
            let effect = effects.entry(cause).or_default();
            effect.affected.push((part.object_name(), severity));
            effect.explanations.insert(if is_own { 0 } else { effect.explanations.len() }, part);
            effect.explanations.truncate(MAX_EXPLANATIONS);
        }

        // By the time that this could be sent, it would be over.
        effects.retain(|cause, _| cause.topic != why::NOTIFICATIONS_FAILED.reason);
        if examination.is_err() {
            let object = ObjectName { namespace: namespace.to_owned(), ..blindness(namespace).object };
            effects.insert(
                blindness(namespace),
                Effect { affected: vec![(object, Severity::Problem)], ..Effect::default() },
            );
        }

        let silences = match &mut examination {
            Ok(found) => std::mem::take(&mut found.silences),
            Err(_) => self.scopes.remove(namespace).map(|earlier| earlier.silences).unwrap_or_default(),
        };
        self.scopes.insert(namespace.to_owned(), Scope { at, examination, silences, effects });
    }

    /// Whether the latest examination of every namespace has succeeded.
    pub fn is_complete(&self) -> bool {
        let is_examined =
            |name: &String| self.scopes.get(name).is_some_and(|scope| scope.examination.is_ok());
        self.namespaces.as_ref().is_some_and(|(all, _)| all.keys().all(is_examined))
    }

    /// Each cause with each namespace in which it shows.
    pub fn causes(&self) -> impl Iterator<Item = (&RootCause, &str)> {
        self.scopes
            .iter()
            .flat_map(|(name, scope)| scope.effects.keys().map(move |cause| (cause, name.as_str())))
    }

    fn effects<'a>(&'a self, cause: &'a RootCause) -> impl Iterator<Item = (&'a Scope, &'a Effect)> {
        self.scopes.values().filter_map(move |scope| Some((scope, scope.effects.get(cause)?)))
    }

    /// The values of the annotation on an object and on its namespace.
    fn annotations(&self, object: &ObjectName) -> impl Iterator<Item = &String> {
        let own = self.scopes.get(&object.namespace).and_then(|scope| scope.silences.get(object));
        let of_namespace = self.namespaces.as_ref().and_then(|(all, _)| all.get(&object.namespace)?.as_ref());
        [own, of_namespace].into_iter().flatten()
    }

    fn is_silenced(&self, object: &ObjectName, now: Timestamp) -> bool {
        self.annotations(object).any(|value| silences(value, now) == Some(true))
    }

    /// Whether somebody has tried to silence the cause, with a value that does not.
    pub fn has_invalid_silence(&self, cause: &RootCause, now: Timestamp) -> bool {
        let affected = self.affected(cause, now);
        let mut values = affected.iter().chain([&cause.object]).flat_map(|object| self.annotations(object));
        values.any(|value| silences(value, now).is_none())
    }

    /// The objects that have this cause, and are not silenced.
    pub fn affected(&self, cause: &RootCause, now: Timestamp) -> Vec<ObjectName> {
        let all = self.effects(cause).flat_map(|(_, effect)| &effect.affected);
        all.filter(|(object, _)| !self.is_silenced(object, now)).map(|(object, _)| object.clone()).collect()
    }

    /// Some explanations of those objects. That of the cause's own object comes first, if it has one.
    pub fn explanations(&self, cause: &RootCause, now: Timestamp) -> Vec<Explanation> {
        let all = self.effects(cause).flat_map(|(_, effect)| &effect.explanations);
        all.filter(|one| !self.is_silenced(&one.object_name(), now)).take(MAX_EXPLANATIONS).cloned().collect()
    }

    /// If the cause is that a namespace cannot be examined, the error.
    pub fn failure<'a>(&'a self, cause: &'a RootCause) -> Option<&'a ExaminationError> {
        let (scope, _) = self.effects(cause).next()?;
        scope.examination.as_ref().err()
    }

    /// `open` is the cause's incident, which names the objects that must be seen well for it to end.
    pub fn observe(&self, cause: &RootCause, open: Option<&Incident>, now: Timestamp) -> Observation {
        let mut sightings = Vec::new();
        for (scope, effect) in self.effects(cause) {
            let audible = effect.affected.iter().filter(|(object, _)| !self.is_silenced(object, now));
            sightings.push((scope.at, audible.map(|(_, severity)| *severity).max()));
        }

        if let Some(at) = sightings.iter().map(|(at, _)| *at).max() {
            return match sightings.iter().filter_map(|(_, severity)| *severity).max() {
                Some(severity) if !self.is_silenced(&cause.object, now) => {
                    Observation::Present { severity, at }
                }
                _ => Observation::Unknown,
            };
        }

        // A missing ConfigMap shows in the objects that need it, whether or not all ConfigMaps could be listed.
        let witnesses = match open {
            Some(open) if !open.affected.is_empty() => &open.affected[..],
            _ => std::slice::from_ref(&cause.object),
        };
        if !witnesses.iter().all(|object| self.is_covered(object)) {
            return Observation::Unknown;
        }

        let times = witnesses.iter().chain([&cause.object]).map(|object| self.last_seen_well(object, cause));
        match times.min().flatten() {
            Some(at) => Observation::Absent { at },
            None => Observation::Unknown,
        }
    }

    /// Whether the latest examination of its namespace, if there is one, has not left it out.
    fn is_covered(&self, object: &ObjectName) -> bool {
        let scope = self.scopes.get(&object.namespace);
        scope.is_none_or(|scope| scope.examination.as_ref().is_ok_and(|found| found.covers(object)))
    }

    /// When an examination would last have shown this cause in this object. `None` if the latest would not.
    fn last_seen_well(&self, object: &ObjectName, cause: &RootCause) -> Option<Instant> {
        let Some(scope) = self.scopes.get(&object.namespace) else {
            let (namespaces, listed) = self.namespaces.as_ref()?;
            return (!object.namespace.is_empty() && !namespaces.contains_key(&object.namespace))
                .then_some(*listed);
        };

        // A node that is lost reports nothing more, and a pod on it no longer crashes.
        let is_hidden = *object == cause.object
            && scope.effects.iter().any(|(other, effect)| {
                (other.object != *object || other.is_unready_node())
                    && effect.affected.iter().any(|(affected, _)| affected == object)
            });
        (scope.examination.is_ok() && !is_hidden).then_some(scope.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_is_a_switch_a_day_or_a_time() {
        let now = "2027-01-31T12:00:00Z".parse().expect("a time");
        for (value, expected) in [
            ("true", Some(true)),
            ("True ", Some(true)),
            ("false", Some(false)),
            ("2027-01-31", Some(true)),
            ("2027-01-30", Some(false)),
            ("2027-01-31T12:30:00Z", Some(true)),
            ("2027-01-31T12:30:00+01:00", Some(false)),
            ("2027-01-31T12:30:00", None),
            ("2h", None),
            ("", None),
        ] {
            assert_eq!(silences(value, now), expected, "{value}");
        }
    }

    #[test]
    fn only_an_examination_or_a_deleted_namespace_ends_a_problem() {
        let incident = crate::incidents::tests::incident("web");
        let at = Instant::now();
        let mut findings = Findings::default();
        let is_absent = |findings: &Findings| {
            matches!(
                findings.observe(&incident.cause, Some(&incident), incident.since),
                Observation::Absent { .. }
            )
        };
        assert!(!is_absent(&findings));

        findings.set_namespaces([("shop".to_owned(), None)].into(), at);
        assert!(!is_absent(&findings) && !findings.is_complete());
        findings.record("shop", Ok(Examination::default()), at);
        assert!(is_absent(&findings) && findings.is_complete());

        findings.record("shop", Err(ExaminationError::TimedOut), at);
        assert!(!is_absent(&findings));
        assert!(matches!(findings.failure(&blindness("shop")), Some(ExaminationError::TimedOut)));

        findings.set_namespaces(BTreeMap::new(), at);
        assert!(is_absent(&findings));
    }

    #[test]
    fn a_failed_examination_lifts_no_silence() {
        let (node, pod) = (ObjectName::new("Node", "", "a"), ObjectName::new("Pod", "shop", "a"));
        let mut examination = Examination::default();
        examination.silences.insert(node.clone(), "true".to_owned());

        let mut findings = Findings::default();
        findings.set_namespaces([("shop".to_owned(), Some("true".to_owned()))].into(), Instant::now());
        findings.record("", Ok(examination), Instant::now());
        findings.record("", Err(ExaminationError::TimedOut), Instant::now());
        assert!([node, pod].iter().all(|object| findings.is_silenced(object, Timestamp::UNIX_EPOCH)));
    }
}
