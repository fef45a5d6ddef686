//! `/metrics/resource` and `/metrics/cadvisor`, with upstream's metric names.

use host::cgroup::Usage;
use host::network::LinkCounters;

use super::{ContainerSample, PodSample, Sample};
use crate::metrics::{Kind, Page, nanos_to_seconds};

pub(crate) fn resource_metrics(sample: &Sample) -> String {
    let mut page = Page::default();
    let at = Some(sample.at);
    let containers =
        || sample.pods.iter().flat_map(|pod| pod.containers.iter().map(move |container| (pod, container)));
    let of_usage = |usage: &Usage| (usage.cpu.total, usage.memory.working_set());
    let usage = containers().map(|(pod, found)| (container_labels(pod, &found.name), of_usage(&found.usage)));
    let names = ["container_cpu_usage_seconds_total", "container_memory_working_set_bytes"];
    cpu_and_memory(&mut page, sample, "container", names, usage);
    let help = "[STABLE] Start time of the container since unix epoch in seconds";
    let family = page.family("container_start_time_seconds", Kind::Gauge, help);
    for (pod, found) in containers() {
        if let Some(started) = found.started {
            let started = std::time::Duration::try_from(started.as_duration()).unwrap_or_default();
            family.add(&container_labels(pod, &found.name), started.as_secs_f64(), at);
        }
    }
    let usage = [([], (sample.machine.cpu.total, sample.memory.working_set()))];
    let names = ["node_cpu_usage_seconds_total", "node_memory_working_set_bytes"];
    cpu_and_memory(&mut page, sample, "node", names, usage.into_iter());
    let usage = sample.pods.iter().map(|pod| (pod_labels(pod), of_usage(&pod.usage)));
    let names = ["pod_cpu_usage_seconds_total", "pod_memory_working_set_bytes"];
    cpu_and_memory(&mut page, sample, "pod", names, usage);
    let help = "[STABLE] 1 if there was an error while getting container metrics, 0 otherwise";
    page.family("resource_scrape_error", Kind::Gauge, help).add(&[], 0.0, None);
    page.text()
}

/// Adds a CPU and a memory family. `usage` has labels, CPU nanoseconds and working set bytes.
fn cpu_and_memory<'a, const N: usize>(
    page: &mut Page,
    sample: &Sample,
    subject: &str,
    [cpu, memory]: [&'static str; 2],
    usage: impl Iterator<Item = ([(&'a str, &'a str); N], (u64, u64))> + Clone,
) {
    let help = format!("[STABLE] Cumulative cpu time consumed by the {subject} in core-seconds");
    let family = page.family(cpu, Kind::Counter, &help);
    for (labels, (nanoseconds, _)) in usage.clone() {
        family.add(&labels, nanos_to_seconds(nanoseconds), Some(sample.at));
    }
    let help = format!("[STABLE] Current working set of the {subject} in bytes");
    let family = page.family(memory, Kind::Gauge, &help);
    for (labels, (_, bytes)) in usage {
        family.add(&labels, bytes as f64, Some(sample.at));
    }
}

fn container_labels<'a>(pod: &'a PodSample, container: &'a str) -> [(&'a str, &'a str); 3] {
    [("container", container), ("namespace", &pod.namespace), ("pod", &pod.name)]
}

fn pod_labels(pod: &PodSample) -> [(&str, &str); 2] {
    [("namespace", &pod.namespace), ("pod", &pod.name)]
}

pub(crate) fn cadvisor_metrics(sample: &Sample, cpus: usize) -> String {
    let mut page = Page::default();
    let at = Some(sample.at);
    let mut machine = sample.machine;
    machine.memory.usage = sample.memory.total.saturating_sub(sample.memory.free);
    machine.memory.inactive_file = sample.memory.inactive_file;
    machine.memory.anonymous = sample.memory.anonymous;
    write_cgroup_metrics(&mut page, sample, &machine);
    let help = "Start time of the container since unix epoch in seconds.";
    let family = page.family("container_start_time_seconds", Kind::Gauge, help);
    for pod in &sample.pods {
        for container in &pod.containers {
            let Some(started) = container.started else { continue };
            let labels = container_labels(pod, &container.name);
            family.add(&labels, started.as_second() as f64, at);
        }
    }
    write_network_metrics(&mut page, sample);
    let help = "Number of logical CPU cores.";
    page.family("machine_cpu_cores", Kind::Gauge, help).add(&[], cpus as f64, at);
    let help = "Amount of memory installed on the machine.";
    page.family("machine_memory_bytes", Kind::Gauge, help).add(&[], sample.memory.total as f64, at);
    page.text()
}

/// cAdvisor's labels of a cgroup.
pub(super) const LABELS: [&str; 6] = ["container", "id", "image", "name", "namespace", "pod"];

/// The root cgroup and those of pods and containers: their values of [`LABELS`], and their usage.
pub(super) fn labelled_groups<'a>(sample: &'a Sample, machine: &'a Usage) -> Vec<([&'a str; 6], &'a Usage)> {
    let mut groups = vec![(["", "/", "", "", "", ""], machine)];
    for pod in &sample.pods {
        groups.push((["", &pod.group, "", "", &pod.namespace, &pod.name], &pod.usage));
        for ContainerSample { name, group, image, id, usage, .. } in &pod.containers {
            groups.push(([name, group, image, id, &pod.namespace, &pod.name].map(String::as_str), usage));
        }
    }
    groups
}

fn write_cgroup_metrics(page: &mut Page, sample: &Sample, machine: &Usage) {
    let groups = labelled_groups(sample, machine);
    let mut family = |name: &'static str, help: &str, value: fn(&Usage) -> f64| {
        let kind = if name.ends_with("_total") { Kind::Counter } else { Kind::Gauge };
        let cpu = (name == "container_cpu_usage_seconds_total").then_some(("cpu", "total"));
        let family = page.family(name, kind, help);
        for (values, usage) in &groups {
            let labels: Vec<_> = LABELS.into_iter().zip(*values).chain(cpu).collect();
            family.add(&labels, value(usage), Some(sample.at));
        }
    };
    let help = "Cumulative cpu time consumed in seconds.";
    family("container_cpu_usage_seconds_total", help, |usage| nanos_to_seconds(usage.cpu.total));
    let help = "Number of elapsed enforcement period intervals.";
    family("container_cpu_cfs_periods_total", help, |usage| usage.cpu.periods as f64);
    let help = "Number of throttled period intervals.";
    family("container_cpu_cfs_throttled_periods_total", help, |usage| usage.cpu.throttled_periods as f64);
    let help = "Total time duration the container has been throttled.";
    family("container_cpu_cfs_throttled_seconds_total", help, |usage| nanos_to_seconds(usage.cpu.throttled));
    let help = "Number of bytes of page cache memory.";
    family("container_memory_cache", help, |usage| usage.memory.file as f64);
    let help = "Size of RSS in bytes.";
    family("container_memory_rss", help, |usage| usage.memory.anonymous as f64);
    let help = "Container swap usage in bytes.";
    family("container_memory_swap", help, |usage| usage.memory.swap as f64);
    let help = "Current memory usage in bytes, including all memory regardless of when it was accessed";
    family("container_memory_usage_bytes", help, |usage| usage.memory.usage as f64);
    let help = "Current working set in bytes.";
    family("container_memory_working_set_bytes", help, |usage| usage.memory.working_set() as f64);
    let help = "Memory limit for the container.";
    family("container_spec_memory_limit_bytes", help, |usage| usage.memory.limit.unwrap_or(0) as f64);
    let help = "Number of threads running inside the container";
    family("container_threads", help, |usage| usage.processes as f64);
}

type Counter = (&'static str, &'static str, &'static str, fn(&LinkCounters) -> u64);

const COUNTERS: [Counter; 4] = [
    (
        "container_network_receive_bytes_total",
        "container_network_transmit_bytes_total",
        "Cumulative count of bytes",
        |passed| passed.bytes,
    ),
    (
        "container_network_receive_packets_total",
        "container_network_transmit_packets_total",
        "Cumulative count of packets",
        |passed| passed.packets,
    ),
    (
        "container_network_receive_errors_total",
        "container_network_transmit_errors_total",
        "Cumulative count of errors encountered",
        |passed| passed.errors,
    ),
    (
        "container_network_receive_packets_dropped_total",
        "container_network_transmit_packets_dropped_total",
        "Cumulative count of packets dropped",
        |passed| passed.dropped,
    ),
];

fn write_network_metrics(page: &mut Page, sample: &Sample) {
    for (receive, transmit, help, value) in COUNTERS {
        for (name, received) in [(receive, true), (transmit, false)] {
            let way = if received { "received" } else { "transmitted" };
            let family = page.family(name, Kind::Counter, &format!("{help} {way}"));
            for pod in &sample.pods {
                for link in pod.network.iter().filter(|link| link.link != "lo") {
                    let labels = [
                        ("id", pod.group.as_str()),
                        ("interface", link.link.as_str()),
                        ("namespace", pod.namespace.as_str()),
                        ("pod", pod.name.as_str()),
                    ];
                    let passed = if received { &link.received } else { &link.sent };
                    family.add(&labels, value(passed) as f64, Some(sample.at));
                }
            }
        }
    }
}
