//! A pod's inter-pod affinity, anti-affinity and topology spread constraints, compiled once per pod.
//!
//! Source: the API's documentation of `PodAffinityTerm` and `TopologySpreadConstraint`; KEPs 895, 2249, 3022, 3094 and
//! 3243.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;

use api_machinery::selector::{LabelSelector as CompiledSelector, Operator, Requirement};
use k8s_openapi::api::core::v1::{PodAffinityTerm, TopologySpreadConstraint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pod_rules::labels::{self, Labels};
use pod_rules::partial::{PartialPod, PartialPodSpec};
use small_code::StableSort;

/// The kinds of controllers whose pods the default constraints spread, by API version and kind.
const SPREAD_OWNERS: [(&str, &str); 3] =
    [("apps/v1", "ReplicaSet"), ("apps/v1", "StatefulSet"), ("v1", "ReplicationController")];

/// The fields of a pod that selectors match. Pods of one template share it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PodIdentity {
    /// Its namespace.
    pub namespace: String,
    /// Its labels.
    pub labels: Labels,
    /// UID of its ReplicaSet, StatefulSet or ReplicationController; empty without one.
    pub owner: String,
    /// Terminating pods do not count for topology spread, but do for affinity.
    pub deleting: bool,
}

impl PodIdentity {
    /// Extracts it from a pod.
    pub fn of(pod: &PartialPod) -> PodIdentity {
        let owners = pod.metadata.owner_references.as_deref().unwrap_or_default();
        let controller = owners.iter().find(|owner| owner.controller == Some(true));
        let controller =
            controller.filter(|owner| SPREAD_OWNERS.contains(&(&owner.api_version, &owner.kind)));

        PodIdentity {
            owner: controller.map(|owner| owner.uid.clone()).unwrap_or_default(),
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            deleting: pod.metadata.deletion_timestamp.is_some(),
        }
    }
}

/// The scope of a selector that is not limited to named namespaces.
pub const ANY_NAMESPACE: &str = "";

/// A compiled `PodAffinityTerm`.
#[derive(Debug)]
pub struct AffinityTerm {
    /// A canonical form of the other fields, by which terms are compared.
    canonical: String,
    /// The namespaces by name.
    namespaces: Vec<String>,
    /// More namespaces, by their labels.
    namespace_selector: CompiledSelector,
    /// `labelSelector`, with `matchLabelKeys` and `mismatchLabelKeys`.
    pub selector: CompiledSelector,
    /// `topologyKey`.
    pub topology: String,
}

impl PartialEq for AffinityTerm {
    fn eq(&self, other: &Self) -> bool {
        self.canonical == other.canonical
    }
}

impl Eq for AffinityTerm {}

impl PartialOrd for AffinityTerm {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for AffinityTerm {
    fn cmp(&self, other: &Self) -> Ordering {
        self.canonical.cmp(&other.canonical)
    }
}

impl AffinityTerm {
    fn of(term: &PodAffinityTerm, pod: &PodIdentity) -> Arc<AffinityTerm> {
        let mut namespaces = term.namespaces.clone().unwrap_or_default();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.push(pod.namespace.clone());
        }
        namespaces.stable_sort();
        namespaces.dedup();

        let mut selector = compile_selector(term.label_selector.as_ref());
        if term.label_selector.is_some() {
            let matching = label_key_requirements(&term.match_label_keys, Operator::In, &pod.labels);
            let mismatching = label_key_requirements(&term.mismatch_label_keys, Operator::NotIn, &pod.labels);
            selector = selector.and(matching.into_iter().chain(mismatching));
        }
        let namespace_selector = compile_selector(term.namespace_selector.as_ref());

        // The text of a selector alone does not tell whether it selects nothing or everything.
        let nothing = [namespace_selector.is_nothing(), selector.is_nothing()];
        let canonical = format!(
            "{};{selector};{namespace_selector};{nothing:?};{}",
            namespaces.join(","),
            term.topology_key
        );

        Arc::new(AffinityTerm {
            canonical,
            namespaces,
            namespace_selector,
            selector,
            topology: term.topology_key.clone(),
        })
    }

    /// The namespaces of the pods that it may match, or [`ANY_NAMESPACE`].
    pub fn scopes(&self) -> Vec<&str> {
        if self.namespace_selector.is_nothing() {
            self.namespaces.iter().map(String::as_str).collect()
        } else {
            vec![ANY_NAMESPACE]
        }
    }

    /// Whether the term matches a pod whose namespace has these labels.
    pub fn matches_pod(&self, pod: &PodIdentity, namespace: Option<&Labels>) -> bool {
        let in_namespace =
            self.namespaces.contains(&pod.namespace) || labels::matches(&self.namespace_selector, namespace);
        in_namespace && labels::matches(&self.selector, Some(&pod.labels))
    }
}

/// The API server rejects invalid selectors. One that is stored anyway selects nothing.
fn compile_selector(selector: Option<&LabelSelector>) -> CompiledSelector {
    labels::compile(selector).unwrap_or_else(|_| CompiledSelector::nothing())
}

/// The requirements for `matchLabelKeys` or `mismatchLabelKeys`.
fn label_key_requirements(keys: &Option<Vec<String>>, operator: Operator, own: &Labels) -> Vec<Requirement> {
    let known = keys.iter().flatten().filter_map(|key| Some((key, own.get(key)?)));
    known.filter_map(|(key, value)| Requirement::new(key, operator, [value.clone()]).ok()).collect()
}

/// The pods that a spread constraint counts for one pod.
#[derive(Debug)]
pub struct Peers<'a> {
    /// Their namespace.
    pub namespace: &'a str,
    /// Their labels.
    pub selector: Cow<'a, CompiledSelector>,
    /// The UID of their controller, if they must share one.
    pub owner: Option<&'a str>,
}

impl Peers<'_> {
    /// Whether a pod counts.
    pub fn contains(&self, pod: &PodIdentity) -> bool {
        // Unlike elsewhere in the API, an empty selector counts no pod (upstream's `countPodsMatchSelector`).
        let is_selective = self.owner.is_some() || !self.selector.requirements().is_empty();
        is_selective
            && !pod.deleting
            && pod.namespace == self.namespace
            && self.owner.is_none_or(|owner| owner == pod.owner)
            && labels::matches(&self.selector, Some(&pod.labels))
    }
}

/// A compiled `TopologySpreadConstraint`.
#[derive(Debug, PartialEq, Eq)]
pub struct Spread {
    /// `topologyKey`.
    pub topology: String,
    /// `whenUnsatisfiable: DoNotSchedule`.
    pub is_hard: bool,
    /// `maxSkew`.
    pub max_skew: i64,
    /// `minDomains`: with fewer domains, the global minimum is zero.
    pub min_domains: usize,
    /// `nodeAffinityPolicy: Honor`.
    pub honors_affinity: bool,
    /// `nodeTaintsPolicy: Honor`.
    pub honors_taints: bool,
    /// Whether a node may lack the other constraints' topology labels. True for the system defaults.
    pub lenient: bool,
    /// `labelSelector`, with `matchLabelKeys`; `None` for a profile's default constraint.
    pub selector: Option<CompiledSelector>,
}

impl Spread {
    /// Whether a constraint must hold.
    pub fn is_required(constraint: &TopologySpreadConstraint) -> bool {
        constraint.when_unsatisfiable == "DoNotSchedule"
    }

    fn of(constraint: &TopologySpreadConstraint, pod: &PodIdentity) -> Spread {
        let more = label_key_requirements(&constraint.match_label_keys, Operator::In, &pod.labels);
        let selector = Some(compile_selector(constraint.label_selector.as_ref()).and(more));
        Spread { selector, ..Spread::by_default(constraint) }
    }

    /// A profile's default constraint, which spreads the pods of one controller or Service.
    pub fn by_default(constraint: &TopologySpreadConstraint) -> Spread {
        Spread {
            topology: constraint.topology_key.clone(),
            is_hard: Spread::is_required(constraint),
            max_skew: i64::from(constraint.max_skew),
            min_domains: constraint.min_domains.and_then(|n| usize::try_from(n).ok()).unwrap_or(1),
            honors_affinity: constraint.node_affinity_policy.as_deref().unwrap_or("Honor") == "Honor",
            honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
            lenient: false,
            selector: None,
        }
    }

    /// One of the soft default constraints of `defaultingType: System`.
    pub fn system_default(topology: &str, max_skew: i32) -> Spread {
        let constraint =
            TopologySpreadConstraint { topology_key: topology.to_owned(), max_skew, ..Default::default() };
        Spread { lenient: true, ..Spread::by_default(&constraint) }
    }
}

/// All inter-pod constraints of a pod.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodConstraints {
    /// Required affinity.
    pub affinity_terms: Vec<Arc<AffinityTerm>>,
    /// Required anti-affinity.
    pub anti_affinity: Vec<Arc<AffinityTerm>>,
    /// Preferred affinity (positive weights) and anti-affinity (negative).
    pub preferred_terms: Vec<(Arc<AffinityTerm>, i64)>,
    /// `DoNotSchedule` spread constraints.
    pub spread: Vec<Spread>,
    /// `ScheduleAnyway` spread constraints.
    pub soft_spread: Vec<Spread>,
}

impl PodConstraints {
    /// Compiles a pod's constraints; `None` for the many pods without any.
    pub fn of(pod: &PartialPod, identity: &PodIdentity) -> Option<Arc<PodConstraints>> {
        let spec = pod.spec.as_ref()?;
        let constraints = PodConstraints {
            spread: compile_spreads(spec, identity, true),
            soft_spread: compile_spreads(spec, identity, false),
            ..compile_affinity_terms(spec, identity)
        };
        if constraints == PodConstraints::default() { None } else { Some(Arc::new(constraints)) }
    }

    /// All affinity and anti-affinity terms.
    pub fn terms(&self) -> impl Iterator<Item = &Arc<AffinityTerm>> {
        self.affinity_terms
            .iter()
            .chain(&self.anti_affinity)
            .chain(self.preferred_terms.iter().map(|(term, _)| term))
    }
}

fn compile_affinity_terms(spec: &PartialPodSpec, identity: &PodIdentity) -> PodConstraints {
    let mut constraints = PodConstraints::default();
    let Some(affinity) = &spec.affinity else { return constraints };

    let term = |term: &PodAffinityTerm| AffinityTerm::of(term, identity);
    if let Some(affinity_terms) = &affinity.pod_affinity {
        let required = affinity_terms.required_during_scheduling_ignored_during_execution.iter().flatten();
        constraints.affinity_terms = required.map(term).collect();
        let preferred = affinity_terms.preferred_during_scheduling_ignored_during_execution.iter().flatten();
        for weighted in preferred {
            constraints.preferred_terms.push((term(&weighted.pod_affinity_term), i64::from(weighted.weight)));
        }
    }

    if let Some(anti_affinity) = &affinity.pod_anti_affinity {
        let required = anti_affinity.required_during_scheduling_ignored_during_execution.iter().flatten();
        constraints.anti_affinity = required.map(term).collect();
        let preferred = anti_affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
        for weighted in preferred {
            constraints
                .preferred_terms
                .push((term(&weighted.pod_affinity_term), -i64::from(weighted.weight)));
        }
    }
    constraints
}

fn compile_spreads(spec: &PartialPodSpec, identity: &PodIdentity, required: bool) -> Vec<Spread> {
    let constraints = spec.topology_spread_constraints.iter().flatten();
    let wanted = constraints.filter(|constraint| Spread::is_required(constraint) == required);
    wanted.map(|constraint| Spread::of(constraint, identity)).collect()
}
