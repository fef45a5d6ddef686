//! What only pods have: containers, and plots of their usage.

use std::collections::BTreeSet;

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;
use small_code::CollectBTree;

use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::{
    COMPARISON_COST, Compute, MAX_CONTAINERS, abbreviate, all_containers, container_status, pod_selector,
};
use crate::cluster::usage::Sample;
use crate::cluster::watches::Listing;
use crate::containment;
use crate::view::View;
use crate::widgets::{self, card, fact, inline, kind_link};

const MAX_SELECTED_PODS: usize = 50;
const MAX_VALUE_CHARACTERS: usize = 600;
const CONTAINER_FIELDS: [&str; 6] =
    ["workingDir", "resources", "startupProbe", "readinessProbe", "livenessProbe", "securityContext"];

/// The pods of a workload or a Service.
pub fn pods_of(view: &View<'_>, target: &ObjectRef, object: &Value) -> Listing {
    let mut pods = view.list("pods", &target.namespace);
    if target.resource.id == "cronjobs.batch" {
        let mut jobs = view.list("jobs.batch", &target.namespace);
        jobs.entries.retain(|job| job.is_owned_by(object.str_at("/metadata/uid")));
        let uids: BTreeSet<&String> = jobs.entries.iter().map(|job| &job.uid).collect_btree();
        pods.entries.retain(|pod| pod.owner_uids.iter().any(|owner| uids.contains(owner)));
        pods.problem = pods.problem.or(jobs.problem);
    } else if let Some(selector) = pod_selector(object) {
        pods.entries.retain(|pod| selector.matches_with(|key| pod.label(key)));
    } else {
        pods.entries.clear();
    }
    pods
}

pub fn selected(view: &View<'_>, target: &ObjectRef, service: &Value) -> Markup {
    let pods = pods_of(view, target, service);
    html! {
        (widgets::listing_notice(&pods))
        @if pods.entries.is_empty() && pods.is_complete() { p.muted { "None." } }
        ul.rows {
            @for pod in pods.entries.iter().take(MAX_SELECTED_PODS) {
                li.line {
                    a data-row href=(view.object_link("pods", &pod.namespace, &pod.name)) { (pod.name) }
                    span.muted { (pod.object().str_at("/status/podIP")) }
                    span.end { (pod.state) }
                }
            }
        }
        (widgets::remainder(pods.entries.len(), MAX_SELECTED_PODS))
    }
}

/// A card for each container of a pod or a pod template.
pub fn containers(view: &View<'_>, namespace: &str, pod: &Value) -> Markup {
    let main = pod.array_at("/spec/containers").len();
    let initializers = main..main + pod.array_at("/spec/initContainers").len();
    let total = initializers.end + pod.array_at("/spec/ephemeralContainers").len();

    html! {
        @for (position, container) in all_containers(pod).enumerate() {
            @let role = if initializers.contains(&position) { "Init container" } else { "Container" };
            (card(&format!("{role} {}", container.str_field("name")), container_facts(view, namespace, pod, container)))
        }
        (widgets::remainder(total, MAX_CONTAINERS))
    }
}

fn container_facts(view: &View<'_>, namespace: &str, pod: &Value, container: &Value) -> Markup {
    let status = container_status(pod, container.str_field("name"));
    let words = |field| {
        html! { @for word in container.array_field(field) { div { code { (abbreviate(word, MAX_VALUE_CHARACTERS)) } } } }
    };
    let facts = [
        ("Image", inline(&container["image"])),
        ("State", state(&status["state"])),
        ("Previous run", state(&status["lastState"])),
        ("Restarts", status.get("restartCount").map(inline).unwrap_or_default()),
        ("Command", words("command")),
        ("Arguments", words("args")),
        ("Ports", ports(container)),
        ("Environment", environment(view, namespace, container)),
        ("Mounts", mounts(view, namespace, pod, container)),
    ];

    html! {
        dl.facts.wide {
            @for (name, value) in facts.iter().filter(|(_, value)| !value.0.is_empty()) { (fact(name, value)) }
            @for field in CONTAINER_FIELDS.into_iter().filter(|field| !widgets::is_blank(&container[*field])) {
                (fact(&widgets::field_name(field), &inline(&container[field])))
            }
        }
    }
}

fn state(state: &Value) -> Markup {
    html! {
        @for (name, details) in state.as_object().into_iter().flatten() {
            (details["reason"].as_str().unwrap_or(name))
            @if let Some(code) = details["exitCode"].as_i64() { ", exit code " (code) }
        }
    }
}

fn ports(container: &Value) -> Markup {
    html! {
        @for port in container.array_field("ports") {
            div {
                (port["containerPort"]) "/" (port["protocol"].as_str().unwrap_or("TCP")) " " (port.str_field("name"))
                @if let Some(host_port @ 1..) = port["hostPort"].as_u64() { " (host port " (host_port) ")" }
            }
        }
    }
}

/// A link to the object behind a variable or a volume. A Secret's values are never looked up.
fn source_link(view: &View<'_>, namespace: &str, source: &Value) -> Option<Markup> {
    const NAMES: [(&str, &str); 7] = [
        ("ConfigMap", "/configMapKeyRef/name"),
        ("ConfigMap", "/configMapRef/name"),
        ("ConfigMap", "/configMap/name"),
        ("Secret", "/secretKeyRef/name"),
        ("Secret", "/secretRef/name"),
        ("Secret", "/secret/secretName"),
        ("PersistentVolumeClaim", "/persistentVolumeClaim/claimName"),
    ];
    NAMES.iter().find_map(|(kind, path)| {
        Some(kind_link(view, "v1", kind, namespace, source.pointer(path)?.as_str()?))
    })
}

fn environment(view: &View<'_>, namespace: &str, container: &Value) -> Markup {
    html! {
        @for source in container.array_field("envFrom") {
            div { code { (source.str_field("prefix")) "*" } " from " (source_link(view, namespace, source).unwrap_or_default()) }
        }
        @for variable in container.array_field("env") {
            @let source = &variable["valueFrom"];
            div {
                code { (variable.str_field("name")) }
                @if let Some(link) = source_link(view, namespace, source) {
                    " from " (link) ", key " (source.str_at("/secretKeyRef/key")) (source.str_at("/configMapKeyRef/key"))
                } @else if let Some(path) = source["fieldRef"]["fieldPath"].as_str() {
                    " from " (path)
                } @else if source.is_object() {
                    " from " (inline(source))
                } @else {
                    code { "=" (abbreviate(&variable["value"], MAX_VALUE_CHARACTERS)) }
                }
            }
        }
    }
}

fn mounts(view: &View<'_>, namespace: &str, pod: &Value, container: &Value) -> Markup {
    let mounts = container.array_field("volumeMounts");
    let volumes = pod.array_at("/spec/volumes");
    containment::spend(mounts.len() * volumes.len() * 4 * COMPARISON_COST);

    html! {
        @for mount in mounts {
            @let volume = volumes.iter().find(|volume| volume["name"] == mount["name"]);
            @let volume = volume.unwrap_or(&Value::Null);
            div {
                code { (mount.str_field("mountPath")) } " from "
                @if let Some(link) = source_link(view, namespace, volume) { (link) } @else {
                    @for (kind, _) in volume.as_object().into_iter().flatten().filter(|(key, _)| *key != "name") { (kind) " " }
                    (volume["hostPath"]["path"].as_str().unwrap_or(mount.str_field("name")))
                }
                @if let Some(path) = mount["subPath"].as_str() { ", path " (path) }
                @if mount["readOnly"] == true { ", read-only" }
            }
        }
    }
}

pub fn usage_plots(view: &View<'_>, target: &ObjectRef) -> Markup {
    let pods = view.list("pods", &target.namespace);
    let requested = pods.find(&target.name).map(|pod| pod.compute).unwrap_or_default();
    let note = match view.cluster.usage.of_pod(&target.namespace, &target.name) {
        Ok(samples) if samples.is_empty() => "No samples yet. A running pod has some within a minute.",
        Ok(samples) => {
            return html! {
                div #usage .halves {
                    (card("CPU", plot(view, &samples, requested, |used| used.cpu, widgets::format_cores)))
                    (card("Memory", plot(view, &samples, requested, |used| used.memory, widgets::format_bytes)))
                }
            };
        }
        Err(problem) if problem.has_code(404) => "This cluster has no metrics API. Install metrics-server.",
        Err(problem) => return card("CPU and memory", html! { p.muted { (problem) } }),
    };
    card("CPU and memory", html! { p.muted { (note) } })
}

fn plot(
    view: &View<'_>,
    samples: &[Sample],
    requested: Compute,
    amount: fn(Compute) -> f32,
    format: fn(f32) -> String,
) -> Markup {
    let (Some(first), Some(last)) = (samples.first(), samples.last()) else { return html! {} };
    let peak = samples.iter().map(|sample| amount(sample.used)).fold(0.0, f32::max);
    let span = (last.time - first.time).max(1) as f32;

    // In a box of 100 by 100, with a margin above the peak.
    let height = |sample: &Sample| 99.0 - 85.0 * amount(sample.used) / peak.max(f32::EPSILON);
    let point = |sample: &Sample| {
        format!("{:.1},{:.1} ", 100.0 * (sample.time - first.time) as f32 / span, height(sample))
    };
    let points = format!("{}100,{:.1}", samples.iter().map(point).collect::<String>(), height(last));

    html! {
        div.line {
            strong.figure { (format(amount(last.used))) }
            span.muted.end {
                "peak " (format(peak))
                @if amount(requested) > 0.0 { " · requested " (format(amount(requested))) }
            }
        }
        svg.plot viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true" {
            polygon points={ "0,100 " (points) " 100,100" } {}
            polyline points=(points) {}
        }
        div.axis { (widgets::time_ago(view, first.time)) (widgets::time_ago(view, last.time)) }
    }
}
