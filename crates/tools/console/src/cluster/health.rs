//! The one place that decides an object's health: its own status, corrected by the verdicts of `skiff why`.
//!
//! Pages get the result from `View::list` and `View::state_of`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::selector::LabelSelector;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use why::{Cause, Explanation, Origin, Text};

use super::entry::{Entry, Health, State, pod_selector};
use crate::api::Unavailable;

/// The workloads that Services lead to.
pub const SERVING: [&str; 3] = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
/// The rules explain these within their owners, whose causes name them.
const OWNED_KINDS: [&str; 3] = ["Pod", "ReplicaSet", "Job"];
/// The rules explain each of these. If they find no problem, one that serves nothing is only starting or switched off.
const ALWAYS_EXPLAINED: [&str; 5] = ["Deployment", "StatefulSet", "DaemonSet", "Service", "Ingress"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Own,
    /// Its pods may be ready, but no request reaches them.
    OfService,
}

/// The objects with a problem, by [`key`].
#[derive(Default)]
pub struct Verdicts(BTreeMap<String, Fault>);

fn key(kind: &str, namespace: &str, name: &str) -> String {
    format!("{kind}/{namespace}/{name}")
}

/// The watched objects of a resource, in the scope of the explanations.
type List<'a> = &'a dyn Fn(&str) -> Vec<Arc<Entry>>;

impl Verdicts {
    /// All of `explanations` have a problem.
    pub fn new(explanations: &[Explanation], list: List<'_>) -> Verdicts {
        let mut verdicts = Verdicts::default();
        for Explanation { kind, namespace, name, causes, .. } in explanations {
            verdicts.0.insert(key(kind, namespace, name), Fault::Own);
            verdicts.add_owned(namespace, causes);
        }

        let pods = list("pods");
        verdicts.add_replica_sets(&pods, &list("replicasets.apps"));
        verdicts.add_backends(explanations, &pods, list);
        verdicts
    }

    fn add_owned(&mut self, namespace: &str, causes: &[Cause]) {
        for cause in causes.iter().filter(|cause| cause.is_problem()) {
            for subject in cause.objects.iter().filter_map(|label| Subject::parse(label, namespace)) {
                if OWNED_KINDS.contains(&subject.kind.as_str()) {
                    self.0.insert(key(&subject.kind, &subject.namespace, &subject.name), Fault::Own);
                }
            }

            // Other causes also name bystanders, such as the pod that a selector was meant for.
            if cause.is_summary() {
                self.add_owned(namespace, &cause.because);
            }
        }
    }

    fn add_replica_sets(&mut self, pods: &[Arc<Entry>], replica_sets: &[Arc<Entry>]) {
        let mut owners = BTreeSet::new();
        for pod in pods.iter().filter(|pod| self.0.contains_key(&key("Pod", &pod.namespace, &pod.name))) {
            owners.extend(&pod.owner_uids);
        }
        for owner in replica_sets.iter().filter(|replica_set| owners.contains(&replica_set.uid)) {
            self.0.insert(key("ReplicaSet", &owner.namespace, &owner.name), Fault::Own);
        }
    }

    /// Adds the workloads behind the Services with a problem.
    fn add_backends(&mut self, explanations: &[Explanation], pods: &[Arc<Entry>], list: List<'_>) {
        let mut by_namespace = BTreeMap::<&str, Vec<&Explanation>>::new();
        for service in explanations.iter().filter(|one| one.kind == "Service") {
            by_namespace.entry(&service.namespace).or_default().push(service);
        }

        let services = list("services");
        let workloads = SERVING.map(list).concat();
        for (namespace, broken) in by_namespace {
            let neighbours = workloads.iter().filter(|workload| workload.namespace == namespace);
            let neighbours = Vec::from_iter(neighbours.map(|workload| Backend::of(&workload.object())));

            for explanation in broken {
                let service = find(&services, namespace, &explanation.name);
                let Some(selector) = service.and_then(|service| pod_selector(&service.object())) else {
                    continue;
                };
                for backend in backends(explanation, &selector, &neighbours, pods) {
                    self.0.entry(key(&backend.kind, namespace, &backend.name)).or_insert(Fault::OfService);
                }
            }
        }
    }
}

/// `entries` are sorted, as those of a listing.
fn find<'a>(entries: &'a [Arc<Entry>], namespace: &str, name: &str) -> Option<&'a Arc<Entry>> {
    let position = entries
        .binary_search_by(|entry| (entry.namespace.as_str(), entry.name.as_str()).cmp(&(namespace, name)));
    entries.get(position.ok()?)
}

/// A workload that a Service could lead to.
struct Backend {
    kind: String,
    name: String,
    selector: Option<LabelSelector>,
    pod_labels: Value,
}

impl Backend {
    fn of(workload: &Value) -> Backend {
        Backend {
            kind: workload.str_field("kind").to_owned(),
            name: workload.str_at("/metadata/name").to_owned(),
            selector: pod_selector(workload),
            pod_labels: workload["spec"]["template"]["metadata"]["labels"].clone(),
        }
    }

    fn has_pod(&self, pod: &Entry) -> bool {
        self.selector.as_ref().is_some_and(|selector| selector.matches_with(|key| pod.label(key)))
    }
}

/// The workloads that a Service selects. Without any, those that it was probably meant for.
fn backends<'a>(
    service: &Explanation,
    selector: &LabelSelector,
    neighbours: &'a [Backend],
    pods: &[Arc<Entry>],
) -> Vec<&'a Backend> {
    let selected =
        Vec::from_iter(neighbours.iter().filter(|one| selector.matches(one.pod_labels.as_object())));
    if !selected.is_empty() {
        return selected;
    }

    // The rules always name the closest pod, but offer a command only if that one is likely.
    let likely =
        service.causes.iter().filter(|cause| cause.command.is_some()).flat_map(|cause| &cause.because);
    let named =
        likely.flat_map(|cause| &cause.objects).filter_map(|label| Subject::parse(label, &service.namespace));
    let intended = Vec::from_iter(named.filter_map(|pod| find(pods, &pod.namespace, &pod.name)));
    neighbours
        .iter()
        .filter(|one| one.name == service.name || intended.iter().any(|pod| one.has_pod(pod)))
        .collect()
}

/// The state that every page shows of an object; `None` if that is its `own`.
pub fn assess(
    verdicts: Result<&Verdicts, &Unavailable>,
    kind: &str,
    namespace: &str,
    name: &str,
    own: &State,
) -> Option<State> {
    let fault = match verdicts {
        Ok(verdicts) => verdicts.0.get(&key(kind, namespace, name)),
        Err(_) if own.health != Health::Healthy => return None,
        Err(Unavailable::Loading) => return Some(State::new(Health::Unknown, &own.text)),
        Err(_) => return Some(State::new(Health::Unknown, &format!("{}, not checked", own.text))),
    };

    match (fault, own.health) {
        (Some(Fault::Own), _) => Some(with_problem(own)),
        (Some(Fault::OfService), Health::Healthy | Health::Changing) => {
            Some(State::new(Health::Broken, "Its Service has a problem"))
        }
        (None, Health::Broken) if ALWAYS_EXPLAINED.contains(&kind) => {
            Some(State::new(Health::Changing, &own.text))
        }
        _ => None,
    }
}

/// The state of an object in which the rules have found a problem.
pub fn with_problem(own: &State) -> State {
    match own.health {
        Health::Broken => own.clone(),
        _ if own.text.is_empty() => State::new(Health::Broken, "Has a problem"),
        _ => State::new(Health::Broken, &format!("Has a problem ({})", own.text)),
    }
}

/// An object that a cause names.
pub struct Subject {
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl Subject {
    /// Reads `Kind name` or `Kind namespace/name`. `None` if a part of the label is a quotation.
    pub fn parse(label: &Text, namespace: &str) -> Option<Subject> {
        if label.parts().iter().any(|(origin, _)| *origin != Origin::Own) {
            return None;
        }

        let label = label.verbatim();
        let (kind, name) = label.split_once(' ').unwrap_or(("", &label));
        let (namespace, name) = name.split_once('/').unwrap_or((namespace, name));
        Some(Subject { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_healthy_only_once_the_rules_agree() {
        let explanation = Explanation {
            kind: "Deployment".into(),
            namespace: "a".into(),
            name: "bad".into(),
            ..Explanation::default()
        };
        let verdicts = Verdicts::new(&[explanation], &|_| Vec::new());
        let refusal = Unavailable::Refused { code: 403, message: String::new() };

        for (verdicts, name, own, expected) in [
            (Ok(&verdicts), "good", Health::Healthy, Health::Healthy),
            (Ok(&verdicts), "good", Health::Broken, Health::Changing),
            (Ok(&verdicts), "bad", Health::Healthy, Health::Broken),
            (Ok(&verdicts), "bad", Health::Changing, Health::Broken),
            (Err(&Unavailable::Loading), "good", Health::Healthy, Health::Unknown),
            (Err(&refusal), "good", Health::Healthy, Health::Unknown),
            (Err(&refusal), "good", Health::Broken, Health::Broken),
        ] {
            let assessed = assess(verdicts, "Deployment", "a", name, &State::new(own, "1/1 ready"));
            assert_eq!(assessed.map_or(own, |state| state.health), expected, "{name} {own:?}");
        }
    }
}
