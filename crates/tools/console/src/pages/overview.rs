//! The first page: what is unhealthy and why, then the control plane and the nodes.

use maud::{Markup, html};
use why::Explanation;

use super::{Page, control_plane, nodes};
use crate::cluster::diagnosis;
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::Health;
use crate::view::View;
use crate::widgets;

const MAX_PROBLEMS: usize = 50;
/// Further problems are folded, so that the rest of the page stays within reach.
const UNFOLDED_PROBLEMS: usize = 4;

pub fn page(view: &View<'_>) -> Page {
    let totals = html! { @for id in ["nodes", "deployments.apps", "pods"] { (total(view, id)) } };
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
        @if listing.is_complete() {
            a.total href=(view.link(&["resources", id])) {
                strong { (healthy) "/" (listing.entries.len()) } " " (id.trim_end_matches(".apps")) " healthy"
            }
        }
    }
}

fn problems(view: &View<'_>) -> Markup {
    let problems = match view.track(diagnosis::problems(view.cluster, view.namespace)) {
        Ok(problems) => problems,
        Err(problem) => {
            return html! { section #problems .card { h2 { "Health" } (widgets::unavailable(&problem)) } };
        }
    };

    let found = &problems.found;
    let scope = if view.namespace.is_empty() { "the cluster" } else { view.namespace };
    html! {
        section #problems .card.verdict.(Health::of(found.is_empty())) {
            @if found.is_empty() {
                h2 { "No problems found in " (scope) }
                p.muted { "Anything that breaks appears here, with its cause and a remedy." }
            } @else {
                h2 { (widgets::count(found.len(), "problem")) " in " (scope) }
            }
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
