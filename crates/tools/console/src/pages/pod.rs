//! What only pods have: containers, logs, and plots of their usage.

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;

use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::Compute;
use crate::cluster::usage::Sample;
use crate::location::Location;
use crate::view::View;
use crate::widgets::{self, card, option};

fn all_containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["containers", "initContainers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| pod["spec"].array_field(list))
}

fn container_status<'a>(pod: &'a Value, name: &str) -> &'a Value {
    let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    let mut statuses = lists.into_iter().flat_map(|list| pod["status"].array_field(list));
    statuses.find(|status| status["name"] == name).unwrap_or(&Value::Null)
}

pub fn containers(pod: &Value) -> Markup {
    let rows = html! {
        @for container in all_containers(pod) {
            @let status = container_status(pod, container.str_field("name"));
            tr {
                td { (container.str_field("name")) }
                td.wrap { (container.str_field("image")) }
                td {
                    @for (state, details) in status["state"].as_object().into_iter().flatten() {
                        (details["reason"].as_str().unwrap_or(state))
                    }
                }
                td { (status["restartCount"].as_i64().unwrap_or(0)) }
            }
        }
    };
    card("Containers", widgets::table("Containers", &["Name", "Image", "State", "Restarts"], rows))
}

/// The controls, and an element that the browser fills from the log's own stream.
pub fn logs(view: &View<'_>, target: &ObjectRef, pod: &Value) -> Markup {
    let names: Vec<&str> = all_containers(pod).map(|container| container.str_field("name")).collect();
    let preferred = [
        view.location.get("container"),
        pod["metadata"]["annotations"].str_field("kubectl.kubernetes.io/default-container"),
    ];
    let container =
        preferred.iter().find(|name| names.contains(name)).or(names.first()).copied().unwrap_or("");
    let mode = view.location.get("mode");
    let status = container_status(pod, container);
    let source = Location::new(&["data", "log"])
        .with("namespace", &target.namespace)
        .with("pod", &target.name)
        .with("container", container)
        .with("mode", mode);
    let is_growing = mode.is_empty() && status["state"]["running"].is_object();
    html! {
        div #log-tools .tools {
            select data-parameter="container" aria-label="Container" { @for name in &names { (option(name, name, container)) } }
            select data-parameter="mode" aria-label="Which log" {
                (option("", "Follow", mode)) (option("current", "Do not follow", mode)) (option("previous", "Previous run", mode))
            }
            (widgets::search_box(view, "Search the log"))
            span #log-status .muted data-client {}
        }
        div #log role="log" aria-label="Log" aria-live="off" tabindex="0" data-client data-source=(source)
            data-instance=(status.str_field("containerID")) data-growing[is_growing] {}
    }
}

pub fn usage_plots(view: &View<'_>, target: &ObjectRef) -> Markup {
    let pods = view.list("pods", &target.namespace);
    let requested = pods.find(&target.name).map(|pod| pod.compute).unwrap_or_default();
    let note = match view.cluster.usage.of_pod(&target.namespace, &target.name) {
        Ok(samples) if samples.is_empty() => {
            "No samples yet. A running pod has some within a minute.".to_owned()
        }
        Ok(samples) => {
            return html! {
                div #usage .halves {
                    (card("CPU", plot(view, &samples, requested, |used| used.cpu, widgets::format_cores)))
                    (card("Memory", plot(view, &samples, requested, |used| used.memory, widgets::format_bytes)))
                }
            };
        }
        Err(problem) if problem.has_code(404) => {
            "This cluster has no metrics API. Install metrics-server.".to_owned()
        }
        Err(problem) => problem.to_string(),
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
