//! DaemonSet pods: their node, node eligibility, and new pods. Pure.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec,
    Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::PartialPod;
use pod_rules::{affinity, status, taints};

use crate::framework::controller_ref;
use crate::workloads::revisions::REVISION_LABEL;

/// The annotation in which the API server counts the changes of the template, and the label of pods with that count.
const GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";
const GENERATION_LABEL: &str = "pod-template-generation";

/// Whether a node should run a DaemonSet's pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Eligibility {
    /// It should.
    Wanted,
    /// It gets no new pod, but an existing one may stay.
    Tolerated,
    /// It must not.
    Unwanted,
}

/// The node constraints of a DaemonSet's template.
#[derive(Debug)]
pub(crate) struct NodeConstraints {
    /// The template, unchanged.
    requested: Pod,
    /// With the tolerations that every daemon has.
    tolerant: Pod,
}

impl NodeConstraints {
    pub(crate) fn of(set: &DaemonSet) -> Self {
        let spec = set.spec.template.spec.clone().unwrap_or_default();
        let mut tolerant = PodSpec {
            tolerations: spec.tolerations.clone(),
            host_network: spec.host_network,
            ..PodSpec::default()
        };
        add_daemon_tolerations(&mut tolerant);

        Self {
            requested: Pod { spec: Some(spec), ..Pod::default() },
            tolerant: Pod { spec: Some(tolerant), ..Pod::default() },
        }
    }

    /// A `NoSchedule` taint only keeps new pods away, while `NoExecute` also evicts (upstream's `NodeShouldRunDaemonPod`).
    pub(crate) fn eligibility(&self, node: &Node) -> Eligibility {
        let named = status::node_name(&self.requested);
        let elsewhere = !named.is_empty() && node.metadata.name.as_deref() != Some(named);
        if elsewhere || !affinity::matches_required(&self.requested, node) {
            return Eligibility::Unwanted;
        }

        let found = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        if taints::untolerated(&self.tolerant, found, &[taints::NO_EXECUTE]).is_some() {
            return Eligibility::Unwanted;
        }
        match taints::untolerated(&self.tolerant, found, &[taints::NO_SCHEDULE]) {
            Some(_) => Eligibility::Tolerated,
            None => Eligibility::Wanted,
        }
    }
}

/// The node that a pod is bound to or targets; empty if there is none.
pub(crate) fn node_of(pod: &PartialPod) -> &str {
    let assigned = status::node_name(pod);
    if !assigned.is_empty() {
        return assigned;
    }

    match affinity::named_nodes(pod).as_deref() {
        Some([only]) => only,
        Some(_) | None => "",
    }
}

pub(crate) fn revision_hash(pod: &PartialPod) -> &str {
    pod.metadata.labels.as_ref().and_then(|labels| labels.get(REVISION_LABEL)).map_or("", String::as_str)
}

fn template_generation(set: &DaemonSet) -> Option<&String> {
    set.metadata.annotations.as_ref()?.get(GENERATION_ANNOTATION)
}

/// Whether a pod has the current template. Either label proves it, so a changed hash alone restarts no pod.
pub(crate) fn is_updated(set: &DaemonSet, pod: &PartialPod, current_hash: &str) -> bool {
    let generation = pod.metadata.labels.as_ref().and_then(|labels| labels.get(GENERATION_LABEL));
    revision_hash(pod) == current_hash || (generation.is_some() && generation == template_generation(set))
}

/// A new pod for a node, with a generated name. The scheduler binds it.
pub(crate) fn new_pod(set: &DaemonSet, node: &str, hash: &str) -> Pod {
    let template = set.spec.template.clone();
    let from = template.metadata.unwrap_or_default();
    let mut labels = from.labels.unwrap_or_default();
    labels.insert(REVISION_LABEL.to_owned(), hash.to_owned());
    if let Some(generation) = template_generation(set) {
        labels.insert(GENERATION_LABEL.to_owned(), generation.clone());
    }

    let mut spec = template.spec.unwrap_or_default();
    require_node(&mut spec, node);
    add_daemon_tolerations(&mut spec);

    Pod {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", set.metadata.name.as_deref().unwrap_or_default())),
            namespace: set.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: from.annotations,
            finalizers: from.finalizers,
            owner_references: Some(vec![controller_ref::owner_reference(set)]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    }
}

/// The template's node affinity has been checked already: the pod requires its node by name instead.
fn require_node(spec: &mut PodSpec, node: &str) {
    let field = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm { match_fields: Some(vec![field]), match_expressions: None };

    let affinity = spec.affinity.get_or_insert_with(Affinity::default);
    let nodes = affinity.node_affinity.get_or_insert_with(NodeAffinity::default);
    nodes.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
}

/// A daemon must also run on a node that is unhealthy or cordoned (upstream's `AddOrUpdateDaemonPodTolerations`).
fn add_daemon_tolerations(spec: &mut PodSpec) {
    let tolerations = spec.tolerations.get_or_insert_default();
    for key in ["not-ready", "unreachable"] {
        tolerate_node_taint(tolerations, key, taints::NO_EXECUTE);
    }
    for key in ["disk-pressure", "memory-pressure", "pid-pressure", "unschedulable"] {
        tolerate_node_taint(tolerations, key, taints::NO_SCHEDULE);
    }

    if spec.host_network == Some(true) {
        tolerate_node_taint(tolerations, "network-unavailable", taints::NO_SCHEDULE);
    }
}

fn tolerate_node_taint(tolerations: &mut Vec<Toleration>, key: &str, effect: &str) {
    let toleration = Toleration {
        key: Some(format!("node.kubernetes.io/{key}")),
        operator: Some("Exists".to_owned()),
        effect: Some(effect.to_owned()),
        ..Toleration::default()
    };

    // The template's own toleration of this taint loses its time limit, and keeps its place.
    let mut is_listed = false;
    for known in tolerations.iter_mut() {
        if known.key == toleration.key
            && known.effect == toleration.effect
            && known.operator == toleration.operator
        {
            known.clone_from(&toleration);
            is_listed = true;
        }
    }
    if !is_listed {
        tolerations.push(toleration);
    }
}
