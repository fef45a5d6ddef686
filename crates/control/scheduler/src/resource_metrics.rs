//! `/metrics/resources`: the effective requests and limits of all pods that have not finished.

use std::sync::Arc;

use api_client::informer::Informer;
use instrumentation::{Collector, Kind, Page};
use pod_rules::partial::PartialPod;
use pod_rules::resources::{self, Resources};
use pod_rules::status;

/// Reads the scheduler's pods at each scrape.
pub(crate) struct PodResources(pub Informer<PartialPod>);

impl Collector for PodResources {
    fn collect(&self, page: &mut Page) {
        write_page(&self.0.list(), page);
    }
}

fn write_page(pods: &[Arc<PartialPod>], page: &mut Page) {
    page.family("kube_pod_resource_limit", Kind::Gauge, "[STABLE] The effective limits of a pod.");
    for pod in pods.iter() {
        write_samples(page, pod, &limits(pod));
    }

    page.family("kube_pod_resource_request", Kind::Gauge, "[STABLE] The effective requests of a pod.");
    for pod in pods.iter() {
        write_samples(page, pod, &amounts(resources::requests(&**pod)));
    }
}

/// The amounts that are not zero, in cores, bytes or units.
fn amounts(resources: Resources) -> Vec<(String, f64)> {
    let Resources { milli_cpu, memory, ephemeral_storage, extended } = resources;
    let mut amounts = vec![
        ("cpu".to_owned(), milli_cpu as f64 / 1000.0),
        ("memory".to_owned(), memory as f64),
        ("ephemeral-storage".to_owned(), ephemeral_storage as f64),
    ];
    amounts.extend(extended.into_iter().map(|(name, amount)| (name, amount as f64)));

    amounts.retain(|(_, amount)| *amount != 0.0);
    amounts
}

/// Limits add up as requests do, except that the overhead counts only for resources that are limited.
fn limits(pod: &PartialPod) -> Vec<(String, f64)> {
    let mut spec = pod.spec.clone().unwrap_or_default();
    let overhead = amounts(Resources::of(spec.overhead.take().as_ref()));

    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    let of_containers = containers.filter_map(|container| container.resources.as_mut());
    for resources in of_containers.chain(spec.resources.as_mut()) {
        resources.requests = resources.limits.take();
    }

    let mut limits = amounts(resources::requests(&PartialPod { spec: Some(spec), ..PartialPod::default() }));
    for (name, amount) in &mut limits {
        *amount += overhead.iter().find(|(other, _)| other == name).map_or(0.0, |(_, amount)| *amount);
    }
    limits
}

fn write_samples(page: &mut Page, pod: &PartialPod, amounts: &[(String, f64)]) {
    let Some(spec) = &pod.spec else { return };
    let priority = spec.priority.map(|priority| priority.to_string()).unwrap_or_default();
    for (resource, amount) in amounts {
        let unit = match resource.as_str() {
            "cpu" => "cores",
            "memory" | "ephemeral-storage" => "bytes",
            other if other.starts_with("hugepages-") => "bytes",
            _ => "",
        };

        let labels = [
            ("namespace", pod.metadata.namespace.as_deref().unwrap_or_default()),
            ("node", status::node_name(pod)),
            ("pod", pod.metadata.name.as_deref().unwrap_or_default()),
            ("priority", &priority),
            ("resource", resource),
            ("scheduler", spec.scheduler_name.as_deref().unwrap_or_default()),
            ("unit", unit),
        ];
        page.add(&labels, *amount, None);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn overhead_counts_towards_requests_and_existing_limits() {
        let container =
            json!({"name": "c", "resources": {"requests": {"cpu": "250m"}, "limits": {"memory": "1Ki"}}});
        let spec = json!({"containers": [container, container], "overhead": {"cpu": "1", "memory": "2"}, "priority": 7});
        let pod = serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec}));
        let mut page = Page::default();
        write_page(&[Arc::new(pod.expect("a pod"))], &mut page);
        let line = |kind: &str, resource: &str, unit: &str, value: &str| {
            format!(
                "kube_pod_resource_{kind}{{namespace=\"n\",node=\"\",pod=\"p\",priority=\"7\",resource=\"{resource}\",\
                scheduler=\"\",unit=\"{unit}\"}} {value}"
            )
        };
        let expected = [
            line("limit", "memory", "bytes", "2050"),
            line("request", "cpu", "cores", "1.5"),
            line("request", "memory", "bytes", "2"),
        ];
        assert_eq!(page.text().lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(), expected);
    }
}
