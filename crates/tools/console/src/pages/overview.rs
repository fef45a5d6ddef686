//! The first page: what is unhealthy and why, then the control plane and the nodes.

use maud::{Markup, html};
use why::Explanation;

use super::{Page, control_plane, nodes};
use crate::cluster::diagnosis::Problems;
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::Health;
use crate::view::View;
use crate::widgets;

const MAX_PROBLEMS: usize = 50;
/// Further problems are folded, so that the rest of the page stays within reach.
const UNFOLDED_PROBLEMS: usize = 4;
const COUNTED: [&str; 3] = ["nodes", "deployments.apps", "pods"];

pub fn page(view: &View<'_>) -> Page {
    let totals = html! { @for id in COUNTED { (total(view, id)) } };
    let content = html! {
        (problems(view))
        (widgets::contained(&|| control_plane::cards(view)))
        (widgets::contained(&|| nodes::section(view)))
    };
    Page::new("Overview", totals, content)
}

fn total(view: &View<'_>, id: &str) -> Markup {
    let listing = view.list(id, view.namespace);
    let healthy = listing.entries.iter().filter(|entry| entry.state.health >= Health::Healthy).count();
    html! {
        @if listing.is_complete() && listing.entries.iter().all(|entry| entry.state.health != Health::Unknown) {
            a.total href=(view.link(&["resources", id])) {
                strong { (healthy) "/" (listing.entries.len()) } " " (id.trim_end_matches(".apps")) " healthy"
            }
        }
    }
}

fn problems(view: &View<'_>) -> Markup {
    let problems = match view.problems(view.namespace) {
        Ok(problems) => problems,
        Err(problem) => {
            return html! { section #problems .card { h2 { "Health" } (widgets::unavailable(&problem)) } };
        }
    };

    let found = &problems.found;
    let scope = if view.namespace.is_empty() { "the cluster" } else { view.namespace };
    if found.is_empty() {
        return no_problems(view, scope, &problems);
    }

    html! {
        section #problems .card.verdict.broken {
            h2 { (widgets::count(found.len(), "problem")) " in " (scope) }
            @for explanation in found.iter().take(UNFOLDED_PROBLEMS) { (widgets::contained(&|| problem(view, explanation))) }
            @if found.len() > UNFOLDED_PROBLEMS {
                details #further-problems {
                    summary { "Show " (found.len() - UNFOLDED_PROBLEMS) " more" }
                    @for explanation in found.iter().take(MAX_PROBLEMS).skip(UNFOLDED_PROBLEMS) { (widgets::contained(&|| problem(view, explanation))) }
                    (widgets::remainder(found.len(), MAX_PROBLEMS))
                }
            }
            @if !problems.affected.is_empty() {
                ul.affected aria-label="Affected by these problems" {
                    @for explanation in problems.affected.iter().take(MAX_PROBLEMS) { li { (widgets::contained(&|| affected(view, explanation))) } }
                }
                (widgets::remainder(problems.affected.len(), MAX_PROBLEMS))
            }
            (widgets::unseen_by_explanation(&problems.unseen))
        }
    }
}

/// Green only if everything was read, and the totals above it agree.
fn no_problems(view: &View<'_>, scope: &str, problems: &Problems) -> Markup {
    let mut unsettled = Vec::new();
    for id in COUNTED {
        let mut entries = view.list(id, view.namespace).entries;
        entries.retain(|entry| entry.state.health <= Health::Changing);
        if let Some(first) = entries.first() {
            let noun = id.trim_end_matches(".apps").trim_end_matches('s');
            unsettled.push(html! {
                li.line {
                    a data-row href=(view.link(&["resources", id])) { (widgets::count(entries.len(), noun)) }
                    @if entries.len() > 1 { "such as " }
                    a href=(view.object_link(id, &first.namespace, &first.name)) { (first.name) } (first.state)
                }
            });
        }
    }

    let health = match (unsettled.is_empty(), problems.unseen.is_empty()) {
        (false, _) => Health::Changing,
        (true, false) => Health::Unknown,
        (true, true) => Health::Healthy,
    };
    html! {
        section #problems .card.verdict.(health) {
            h2 { "No problems found in " (scope) @if !unsettled.is_empty() { ", but not everything is ready" } }
            ul.rows { @for line in &unsettled { (line) } }
            p.muted { "Anything that breaks appears here, with its cause and a remedy." }
            (widgets::unseen_by_explanation(&problems.unseen))
        }
    }
}

fn affected(view: &View<'_>, explanation: &Explanation) -> Markup {
    let Explanation { api_version, kind, namespace, name, state, .. } = explanation;
    html! {
        span.subjects { (widgets::kind_link(view, api_version, kind, namespace, name)) } " " (widgets::statement(state)) " as a result "
        (widgets::outage_badge(explanation)) " " span.tag { (namespace) }
    }
}

fn problem(view: &View<'_>, explanation: &Explanation) -> Markup {
    let Explanation { api_version, kind, namespace, name, state, causes, .. } = explanation;
    let resource =
        view.cluster.catalog().ok().and_then(|catalog| catalog.find_kind(api_version, kind).cloned());
    // The API server's own problems belong to no stored object.
    let stored = resource.filter(|resource| resource.supports("watch"));
    let link = stored.map(|resource| view.link_to(&ObjectRef::new(&resource, namespace, name)));
    let name = widgets::object_name(name);

    html! {
        article.problem {
            div.line {
                h3 {
                    @if let Some(link) = &link { a data-row href=(link) { (kind) " " (name) } } @else { (name) }
                    " " (widgets::statement(state))
                }
                (widgets::outage_badge(explanation))
                @if !namespace.is_empty() { span.tag { (namespace) } }
                @if let Some(link) = &link { a.button.end href=(link.with("tab", "timeline")) { "What changed?" } }
            }
            (super::causes::tree(view, namespace, causes))
        }
    }
}
