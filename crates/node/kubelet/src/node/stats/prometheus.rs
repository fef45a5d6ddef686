//! `/metrics/resource`, with upstream's metric names.

use host::cgroup::Usage;

use super::{PodSample, Sample};
use crate::shared::metrics::{Kind, Page, nanos_to_seconds};

/// The CPU and memory of one container, pod or node.
#[derive(Clone)]
struct Series<'a, const N: usize> {
    labels: [(&'a str, &'a str); N],
    cpu_nanos: u64,
    working_set: u64,
}

impl<'a, const N: usize> Series<'a, N> {
    fn new(labels: [(&'a str, &'a str); N], usage: &Usage) -> Self {
        Self { labels, cpu_nanos: usage.cpu.total, working_set: usage.memory.working_set() }
    }
}

pub(crate) fn resource_metrics(sample: &Sample) -> String {
    let mut page = Page::default();
    let at = Some(sample.at);
    let containers =
        || sample.pods.iter().flat_map(|pod| pod.containers.iter().map(move |container| (pod, container)));

    let series = containers()
        .map(|(pod, container)| Series::new(container_labels(pod, &container.name), &container.usage));
    let names = ["container_cpu_usage_seconds_total", "container_memory_working_set_bytes"];
    write_cpu_and_memory(&mut page, sample, "container", names, series);

    let help = "[STABLE] Start time of the container since unix epoch in seconds";
    let family = page.family("container_start_time_seconds", Kind::Gauge, help);
    for (pod, container) in containers() {
        if let Some(started) = container.started {
            let started = std::time::Duration::try_from(started.as_duration()).unwrap_or_default();
            family.add(&container_labels(pod, &container.name), started.as_secs_f64(), at);
        }
    }

    let node =
        Series { labels: [], cpu_nanos: sample.machine.cpu.total, working_set: sample.memory.working_set() };
    let names = ["node_cpu_usage_seconds_total", "node_memory_working_set_bytes"];
    write_cpu_and_memory(&mut page, sample, "node", names, [node].into_iter());

    let series = sample.pods.iter().map(|pod| Series::new(pod_labels(pod), &pod.usage));
    let names = ["pod_cpu_usage_seconds_total", "pod_memory_working_set_bytes"];
    write_cpu_and_memory(&mut page, sample, "pod", names, series);

    let help = "[STABLE] 1 if there was an error while getting container metrics, 0 otherwise";
    page.family("resource_scrape_error", Kind::Gauge, help).add(&[], 0.0, None);
    page.text()
}

fn write_cpu_and_memory<'a, const N: usize>(
    page: &mut Page,
    sample: &Sample,
    subject: &str,
    [cpu, memory]: [&'static str; 2],
    series: impl Iterator<Item = Series<'a, N>> + Clone,
) {
    let help = format!("[STABLE] Cumulative cpu time consumed by the {subject} in core-seconds");
    let family = page.family(cpu, Kind::Counter, &help);
    for Series { labels, cpu_nanos, .. } in series.clone() {
        family.add(&labels, nanos_to_seconds(cpu_nanos), Some(sample.at));
    }

    let help = format!("[STABLE] Current working set of the {subject} in bytes");
    let family = page.family(memory, Kind::Gauge, &help);
    for Series { labels, working_set, .. } in series {
        family.add(&labels, working_set as f64, Some(sample.at));
    }
}

fn container_labels<'a>(pod: &'a PodSample, container: &'a str) -> [(&'a str, &'a str); 3] {
    [("container", container), ("namespace", &pod.namespace), ("pod", &pod.name)]
}

fn pod_labels(pod: &PodSample) -> [(&str, &str); 2] {
    [("namespace", &pod.namespace), ("pod", &pod.name)]
}
