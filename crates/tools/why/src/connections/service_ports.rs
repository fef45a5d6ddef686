//! From a Service's port to the port of a pod.

use api_machinery::value_ext::ValueExt;
use pod_rules::status;
use serde_json::Value;

use crate::connections::sockets::{self, Port};
use crate::explanation::Cause;
use crate::explanation::advice::{Name, advice};
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::remedy::{self, Effect};
use crate::explanation::similar;
use crate::general::subject::PodSubject;
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};
use crate::text::Text;

/// The most pods of one Service that are examined. Replicas count as one.
const MAX_SAMPLES: usize = 5;

pub fn is_headless(service: &Value) -> bool {
    service["spec"]["clusterIP"] == "None"
}

pub fn has_selector(service: &Value) -> bool {
    service["spec"]["selector"].as_object().is_some_and(|selector| !selector.is_empty())
}

/// One ready pod of each controller whose pods have these labels. `None` if the pods are not known.
pub fn sample_pods<'a>(
    snapshot: &'a ClusterSnapshot,
    namespace: &str,
    labels: &Value,
) -> Option<Vec<PodSubject<'a>>> {
    let mut samples: Vec<PodSubject<'a>> = Vec::new();
    if snapshot.pods.first().is_some_and(|pod| pod.metadata.namespace.as_deref() == Some(namespace))
        && snapshot.has_listed("pods")
    {
        let mut owners = Vec::new();
        for pod in
            snapshot.pods_with(labels).iter().filter(|pod| status::is_ready(*pod) && status::is_active(*pod))
        {
            let owner = pod.metadata.owner_references.clone();
            if samples.len() < MAX_SAMPLES && (owner.is_none() || !owners.contains(&owner)) {
                owners.push(owner);
                samples.push(PodSubject::new(snapshot, pod));
            }
        }
        return Some(samples);
    }

    let request = Request::list("v1/pods", namespace).with("labelSelector", &similar::format_labels(labels));
    let list = snapshot.evidence.get(request)?;
    let pods = list.array_field("items").iter().map(|pod| PodSubject { snapshot, object: pod.clone() });
    Some(pods.filter(PodSubject::is_ready).take(MAX_SAMPLES).collect())
}

/// Whether a Service sends traffic to this port of the pod.
pub fn leads_to(pod: &PodSubject<'_>, target: &Port) -> bool {
    let services =
        pod.snapshot.services.iter().filter_map(|service| api_client::api::to_json_value(service).ok());
    services.filter(has_selector).any(|service| {
        let mut selector = service["spec"]["selector"].as_object().into_iter().flatten();
        selector.all(|(key, value)| pod.object["metadata"]["labels"][key] == *value)
            && service
                .array_at("/spec/ports")
                .iter()
                .any(|port| target_of(port, pod).as_ref() == Some(target))
    })
}

/// The pod's port to which a port of a Service leads. `None` if the pod has no port of the target's name.
pub fn target_of(port: &Value, pod: &PodSubject<'_>) -> Option<Port> {
    let Some(name) = port["targetPort"].as_str() else {
        return Port::of(port, "targetPort").or_else(|| Port::of(port, "port"));
    };
    let protocol = Port::of(port, "port")?.protocol;
    let mut declared = sockets::declared(pod).into_iter();
    declared.find(|(own, port)| *own == name && port.protocol == protocol).map(|(_, port)| port)
}

/// Why connections to the Service's port at this index fail at these pods.
pub fn check(service: &Value, index: usize, pods: &[PodSubject<'_>]) -> Option<Cause> {
    let ports = service.array_at("/spec/ports");
    let port = &ports[index];
    let own = Port::of(port, "port")?;

    // A pod without the named port gets no connections, which is a way to select among pods.
    let targets: Vec<(&PodSubject<'_>, Port)> =
        pods.iter().filter_map(|pod| Some((pod, target_of(port, pod)?))).collect();
    if targets.is_empty() {
        return Some(unknown_name(service, index, pods.first()?).of_kind(CauseKind::ClosedPort(own.number)));
    }

    let mut refusing: Vec<_> = targets
        .iter()
        .filter_map(|(pod, target)| Some((pod, target, sockets::check(pod, target)?)))
        .collect();
    let count = refusing.len();
    let (pod, target, mut closed) = refusing.pop()?;
    if closed.is_silent && pod.is_starting() {
        return Some(
            Cause::new(text!("its pod has just started, and does not listen on port {} yet", target)).note(),
        );
    }

    let is_guess = closed.cause.is_guess;
    let because = vec![closed.cause.about(text!("Pod {}", pod.name()))];
    if count < targets.len() {
        let selector = similar::format_labels(&service["spec"]["selector"]);
        let cause = Cause::new(text!(
            "some connections to port {} fail: its selector {} also matches pods that do not serve it",
            own,
            selector
        ));
        return Some(
            Cause { is_guess, ..cause }
                .because(because)
                .fix("Add a label to the selector that only the right pods have."),
        );
    }

    let cause =
        Cause::new(text!("its port {} leads to targetPort {}, which refuses connections", own, target));
    let cause = Cause { is_guess, ..cause }.of_kind(CauseKind::ClosedPort(own.number)).because(because);

    let listens_elsewhere = !closed.alternatives.is_empty();
    let published: Vec<Port> = ports.iter().take(MAX_PARTS).filter_map(|port| target_of(port, pod)).collect();

    // Among several ports that work, a declared one that is closed is for a feature that is off.
    let served = closed.alternatives.iter().filter(|other| published.contains(other)).count();
    if served > 1 && sockets::declared(pod).iter().any(|(_, declared)| declared == target) {
        return Some(cause.dormant());
    }
    closed.alternatives.retain(|other| !published.contains(other));

    // Beside a port that works, this one may be switched off, and the open one may be for something else.
    let effect = if is_guess || ports.len() > 1 { Effect::MayFix } else { Effect::Fixes };
    let set = |field: &str, value: Value| {
        remedy::set_field(service, &format!("/spec/ports/{index}/{field}"), value)
    };
    Some(match closed.alternatives.as_slice() {
        // Charts often publish ports for TLS or metrics that are switched off.
        [] if listens_elsewhere => cause.dormant(),
        [] if closed.is_silent => cause.fix("Check that the container's command starts the server."),
        [] => cause,
        [only] if only.number == target.number => cause
            .fix(advice!("Set the port's protocol to {}.", Name::new(&only.protocol)))
            .edit(service, effect, set("protocol", only.protocol.as_str().into())),
        [only] if sockets::has_other_purpose(pod, target, only) => cause.fix(advice!(
            "Have the application listen on port {}, which the pod declares. Its port {} is for something else.",
            target,
            only
        )),
        [only] if ports.len() > 1 => cause
            .fix(advice!("If port {} serves what these clients expect and may see, set targetPort to it.", only))
            .edit(service, effect, set("targetPort", only.number.into())),
        [only] => cause
            .fix(advice!("Set targetPort to {}.", only.number))
            .edit(service, effect, set("targetPort", only.number.into())),
        _ => cause.fix("Set targetPort to the port on which the application listens."),
    })
}

fn unknown_name(service: &Value, index: usize, pod: &PodSubject<'_>) -> Cause {
    let port = &service["spec"]["ports"][index];
    let declared = sockets::declared(pod);
    let names: Vec<Text> = declared
        .iter()
        .map(|(name, port)| text!("{} ({})", port, if name.is_empty() { "unnamed" } else { name }))
        .collect();
    let cause = Cause::new(text!(
        "its port {} leads to targetPort {}, but its pods have no {} port of that name",
        port["port"],
        port["targetPort"],
        port["protocol"].as_str().unwrap_or("TCP")
    ));
    let cause = cause.listing(text!("they declare: {}", similar::list(&names)));

    let ports = service.array_at("/spec/ports");
    let published: Vec<Port> = ports.iter().take(MAX_PARTS).filter_map(|port| target_of(port, pod)).collect();
    let is_spare = !published.is_empty() && declared.iter().all(|(_, port)| published.contains(port));
    if is_spare || is_declared_by_idle_workload(pod.snapshot, service, &port["targetPort"]) {
        return cause.dormant();
    }

    let cause = cause.fix("Set targetPort to the name or number of a container port.");
    if let [(_, only)] = declared.as_slice()
        && ports.len() == 1
        && port["protocol"] == only.protocol
        && sockets::check(pod, only).is_none()
    {
        // The declared port may be for metrics, beside the one that was meant.
        let mut open = sockets::listening(pod).into_iter().flatten();
        if open.any(|(address, other)| {
            !address.is_loopback() && other.protocol == only.protocol && other != *only
        }) {
            return cause;
        }
        let patch = remedy::set_field(service, "/spec/ports/0/targetPort", only.number.into());
        return cause.edit(service, Effect::Fixes, patch);
    }
    cause
}

/// Whether the name of the port selects the pods of a workload that is scaled to 0.
fn is_declared_by_idle_workload(snapshot: &ClusterSnapshot, service: &Value, name: &Value) -> bool {
    snapshot.workloads.iter().any(|workload| {
        let template = &workload["spec"]["template"];
        let containers = template.array_at("/spec/containers").iter();
        workload["spec"]["replicas"] == 0
            && similar::has_labels(&template["metadata"]["labels"], &service["spec"]["selector"])
            && containers
                .flat_map(|container| container.array_field("ports"))
                .any(|port| port["name"] == *name)
    })
}
