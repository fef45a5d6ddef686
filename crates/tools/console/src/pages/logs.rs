//! The controls of a log, and an element that the browser fills from the log's own stream.

use std::cmp::Reverse;

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;
use small_code::StableSort;

use super::pod;
use crate::api::MAX_RESPONSE_BYTES;
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::{all_containers, container_status, default_container};
use crate::logs::{MAX_SOURCES, TAIL_LINES};
use crate::view::View;
use crate::widgets::{self, option};

const ALL_CONTAINERS: &str = "*";

/// The log of a pod, or those of all pods of a workload or a Service.
pub fn tab(view: &View<'_>, target: &ObjectRef, object: &Value) -> Markup {
    if target.resource.id == "pods" {
        return viewer(view, target, std::slice::from_ref(object), container_to_show(object));
    }

    let mut listing = pod::pods_of(view, target, object);
    listing.entries.stable_sort_by_key(|pod| Reverse(pod.created));
    let pods: Vec<Value> = listing.entries.iter().take(MAX_SOURCES + 1).map(|pod| pod.object()).collect();

    html! {
        (widgets::listing_notice(&listing))
        @if pods.is_empty() && listing.is_complete() { p.notice.neutral { "It has no pods. Their logs appear here when they start." } }
        (viewer(view, target, &pods, ALL_CONTAINERS))
    }
}

/// Keeps the element of the log, whose lines are all that is left of it.
pub fn of_deleted(view: &View<'_>, target: &ObjectRef) -> Markup {
    html! {
        p.notice { "This " (target.resource.kind) " does not exist. Lines that were loaded stay until you leave the page." }
        (viewer(view, target, &[], ALL_CONTAINERS))
    }
}

/// The init container that the pod waits for, or else the container that kubectl chooses.
fn container_to_show(pod: &Value) -> &str {
    let is_passed = |container: &&Value| {
        let status = container_status(pod, container.str_field("name"));
        let is_started_sidecar = container["restartPolicy"] == "Always" && status["started"] == true;
        is_started_sidecar || status["state"]["terminated"]["exitCode"] == 0
    };

    let main = default_container(pod);
    let status = container_status(pod, main);
    let has_run = status["state"]["running"].is_object() || !status.str_field("containerID").is_empty();
    match pod.array_at("/spec/initContainers").iter().find(|container| !is_passed(container)) {
        Some(awaited) if !has_run => awaited.str_field("name"),
        _ => main,
    }
}

fn viewer(view: &View<'_>, target: &ObjectRef, pods: &[Value], default: &str) -> Markup {
    let mut names: Vec<&str> =
        pods.iter().flat_map(all_containers).map(|container| container.str_field("name")).collect();
    names.stable_sort();
    names.dedup();
    let chosen = view.location.get("container");
    let chosen = if chosen == ALL_CONTAINERS || names.contains(&chosen) { chosen } else { default };

    let mut sources = Vec::new();
    let mut instances = String::new();
    let mut is_running = false;
    for pod in pods {
        for name in all_containers(pod).map(|container| container.str_field("name")) {
            if sources.len() <= MAX_SOURCES && (chosen == ALL_CONTAINERS || chosen == name) {
                let status = container_status(pod, name);
                sources.push(format!("{}/{name}", pod.str_at("/metadata/name")));
                instances += status.str_field("containerID");
                is_running |= status["state"]["running"].is_object();
            }
        }
    }
    let is_partial = sources.len() > MAX_SOURCES;
    sources.truncate(MAX_SOURCES);

    let mode = view.location.get("mode");
    let whole = view.location.get("whole");
    let search = if whole.is_empty() { "" } else { view.location.get("q") };
    let source = view
        .endpoint("logs")
        .with("namespace", &target.namespace)
        .with("sources", &sources.join(","))
        .with("mode", mode)
        .with("whole", whole)
        .with("search", search);

    html! {
        div #log-tools .tools {
            select data-parameter="container" aria-label="Container" {
                (option(ALL_CONTAINERS, "All containers", chosen))
                @for name in &names { (option(name, name, chosen)) }
            }
            select data-parameter="mode" aria-label="Which log" {
                (option("", "Follow", mode)) (option("current", "Do not follow", mode)) (option("previous", "Previous run", mode))
            }
            (widgets::search_box(view, "Search the log"))
            (widgets::checkbox(view, "whole", "Whole log"))
            (widgets::checkbox(view, "timestamps", "Timestamps"))
            (widgets::checkbox(view, "json", "Readable JSON"))
            button type="button" data-save={ (target.name) ".log" } { "Save" }
            @if let [only] = &sources[..] { (save_all_button(view, &target.namespace, only)) }
            span #log-status .muted data-client {}
        }
        @if is_partial { p.notice { "These are the logs of the newest " (MAX_SOURCES) " containers." } }
        div #log role="log" aria-label="Log" aria-live="off" tabindex="0" data-client data-source=(source)
            data-tail=(TAIL_LINES / sources.len().max(1)) data-max-saved=(MAX_RESPONSE_BYTES) data-instance=(instances) data-growing[is_running && mode.is_empty()] {}
    }
}

fn save_all_button(view: &View<'_>, namespace: &str, source: &str) -> Markup {
    let (pod, container) = source.split_once('/').unwrap_or_default();
    let mode = if view.location.get("mode") == "previous" { "previous" } else { "current" };
    let whole = view
        .endpoint("log")
        .with("namespace", namespace)
        .with("pod", pod)
        .with("container", container)
        .with("mode", mode)
        .with("timestamps", view.location.get("timestamps"))
        .with("whole", "true");
    html! { button type="button" data-save={ (pod) ".log" } data-source=(whole) { "Save all" } }
}
