//! Nodes with their pods, and requested against used CPU and memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use small_code::{CollectBTree, StableSort};

use crate::cluster::entry::{Compute, Entry};
use crate::cluster::usage::METRICS_API;
use crate::view::View;
use crate::widgets;

const NODES_PER_PAGE: usize = 24;

pub fn section(view: &View<'_>) -> Markup {
    let mut nodes = view.list("nodes", "");
    nodes.entries.stable_sort_by_key(|node| node.state.health);
    let (shown, pager) = widgets::paginate(view, &nodes.entries, NODES_PER_PAGE);

    html! {
        section #nodes {
            h2 { "Nodes" }
            (widgets::listing_notice(&nodes))
            @if nodes.is_complete() && shown.is_empty() {
                (widgets::empty("No nodes", "Pods cannot run until a node joins the cluster."))
            }
            div.grid { (cards(view, shown)) }
            (pager)
        }
    }
}

pub fn cards(view: &View<'_>, nodes: &[Arc<Entry>]) -> Markup {
    let pods = view.list("pods", "");
    let mut pods_by_node: BTreeMap<&str, Vec<&Entry>> =
        nodes.iter().map(|node| (node.name.as_str(), Vec::new())).collect_btree();
    for pod in &pods.entries {
        if let Some(on_node) = pods_by_node.get_mut(pod.refers_to.as_str()) {
            on_node.push(pod);
        }
    }

    let knows_all_pods =
        !pods.is_truncated && pods.problem.as_ref().is_none_or(|problem| problem.is_outage());
    html! {
        @for node in nodes {
            @let on_node = &pods_by_node[node.name.as_str()];
            @let requested = on_node.iter().map(|pod| pod.compute).fold(Compute::default(), Compute::plus);
            @let load = Load { capacity: node.compute, requested: knows_all_pods.then_some(requested), used: usage(view, node) };
            article.card.node id={ "node-" (node.name) } {
                div.line {
                    a.name data-row href=(view.object_link("nodes", "", &node.name)) { (node.name) }
                    @if node.label("node-role.kubernetes.io/control-plane").is_some() { span.tag { "control plane" } }
                    span.end { (node.state) }
                }
                (load.gauge("CPU", |compute| compute.cpu, widgets::format_cores))
                (load.gauge("Memory", |compute| compute.memory, widgets::format_bytes))
                @if knows_all_pods { p.muted { (widgets::count(on_node.len(), "pod")) } }
                (widgets::pod_squares(view, on_node))
            }
        }
    }
}

pub fn usage(view: &View<'_>, node: &Entry) -> Option<Compute> {
    let metrics = view.poll(&format!("{METRICS_API}/nodes")).ok()?;
    let own = metrics.array_field("items").iter().find(|one| one["metadata"]["name"] == node.name)?;
    Some(Compute::parse(&own["usage"]))
}

struct Load {
    capacity: Compute,
    requested: Option<Compute>,
    used: Option<Compute>,
}

impl Load {
    fn gauge(&self, name: &str, amount: fn(Compute) -> f32, format: fn(f32) -> String) -> Markup {
        let capacity = amount(self.capacity);
        let bar = |label: &str, value: Option<f32>| {
            let percent = (100.0 * value.unwrap_or(0.0) / capacity.max(f32::EPSILON)).min(100.0);
            html! {
                span { (label) }
                svg.bar.(label).full[percent > 90.0] aria-hidden="true" { rect width=(format!("{percent:.1}%")) height="100%" {} }
                span.amount { (value.map_or_else(|| "unknown".to_owned(), format)) }
            }
        };

        html! {
            div.gauge {
                strong { (name) } span.capacity { "of " (format(capacity)) }
                (bar("requested", self.requested.map(amount)))
                (bar("used", self.used.map(amount)))
            }
        }
    }
}
