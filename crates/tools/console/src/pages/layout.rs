//! What surrounds every page: navigation, the namespace filter and the state of the connection.

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};

use crate::api::Unavailable;
use crate::cluster::entry::{Health, State};
use crate::view::View;
use crate::widgets;

/// The path and the title of each section.
const SECTIONS: [(&str, &str); 6] = [
    ("", "Overview"),
    ("applications", "Applications"),
    ("timeline", "Timeline"),
    ("resources", "Resources"),
    ("helm", "Helm"),
    ("sessions", "Sessions"),
];
const SHORTCUTS: [(&str, &[&str]); 4] = [
    (
        "Workloads",
        &["pods", "deployments.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch", "cronjobs.batch"],
    ),
    ("Network", &["services", "ingresses.networking.k8s.io"]),
    ("Data", &["configmaps", "secrets", "persistentvolumeclaims"]),
    ("Cluster", &["nodes", "namespaces", "events"]),
];
/// With more namespaces, a text field replaces the menu.
const MAX_NAMESPACE_OPTIONS: usize = 500;

pub fn frame(view: &View<'_>, content: Markup) -> Markup {
    let version = view.server_version();
    let identity = view.track(view.cluster.review("authentication.k8s.io", "SelfSubjectReview", None));
    let outage =
        version.as_ref().err().filter(|problem| **problem != Unavailable::Loading && !problem.has_code(403));
    // Watches stay open without a quorum, so nothing else would show that the page no longer changes.
    let health = view.cluster.health();
    let is_store_down = health.as_ref().is_ok_and(|report| why::reports_store_down(report));
    let connection = match outage {
        Some(_) => State::new(Health::of(false), "Offline"),
        None if is_store_down => State::new(Health::of(false), "Last known"),
        // The last known state can arrive seconds before the check fails.
        None if health == Err(Unavailable::Loading) => State::new(Health::Changing, "Connecting"),
        None => State::new(Health::of(true), "Live"),
    };

    html! {
        (navigation(view))
        div #content {
            header.top {
                (context_switch(view))
                (namespace_filter(view))
                span.server {
                    (view.cluster.session.address)
                    @if let Ok(version) = &version { " · " (version.str_field("gitVersion")) }
                }
                @if view.cluster.is_read_only { span.tag { "Read-only" } }
                @if let Ok(identity) = &identity { span.tag.user { (identity.str_at("/status/userInfo/username")) } }
                (connection)
                a #find .button href=(view.link(&["resources"])) { "Search" }
                button #theme .icon type="button" data-theme-toggle aria-label="Switch between light and dark" { (icon("theme")) }
                button #keys .icon type="button" data-help aria-label="Keyboard shortcuts" { "?" }
            }
            @if let Some(problem) = outage {
                p #outage .banner role="alert" {
                    @if problem.has_code(401) {
                        strong { "The cluster rejects your credentials. " } "Renew them and start the console again. "
                    } @else {
                        strong { "Disconnected from the cluster. " } "This is the last known state; reconnecting. "
                    }
                    small { (problem) }
                }
            } @else if is_store_down {
                p #outage .banner role="alert" {
                    strong { "The cluster's store is down. " }
                    "This is the last known state, which may be out of date. Nothing can be changed."
                }
            }
            main #main tabindex="-1" aria-busy=(view.is_loading()) { (content) }
        }
    }
}

/// A symbol of `index.html`.
fn icon(name: &str) -> Markup {
    html! { svg.symbol aria-hidden="true" { use href={ "#icon-" (name) } {} } }
}

fn navigation(view: &View<'_>) -> Markup {
    let segments = view.location.segments();
    let shortcut = segments.get(1).filter(|id| SHORTCUTS.iter().any(|(_, ids)| ids.contains(id)));
    let current = shortcut.or(segments.first()).copied().unwrap_or("");
    let marker = |name: &str| (name == current).then_some("page");

    html! {
        nav #sidebar aria-label="Main" {
            a.brand href=(view.link(&[])) { img src="/icon.svg" alt=""; "Skiff" }
            @for (path, title) in SECTIONS.into_iter().filter(|(path, _)| *path != "sessions" || !view.cluster.is_read_only) {
                @let name = title.to_lowercase();
                a.section href=(view.link(&[path])) aria-current=[marker(path)] data-key=(&name[..1]) { (icon(&name)) (title) }
            }
            @for (heading, ids) in SHORTCUTS {
                div.group {
                    p { (heading) }
                    @for resource in ids.iter().filter_map(|id| view.cluster.resource(id).ok()) {
                        a href=(view.link(&["resources", &resource.id])) aria-current=[marker(&resource.id)] { (resource.title()) }
                    }
                }
            }
        }
    }
}

fn context_switch(view: &View<'_>) -> Markup {
    let session = &view.cluster.session;
    html! {
        @if session.contexts.len() > 1 {
            select #context .context data-parameter="context" aria-label="Context" title=(session.context) {
                @for name in &session.contexts { (widgets::option(name, name, &session.context)) }
            }
        } @else {
            strong #context .context title={ "Context " (view.cluster.name()) } { (view.cluster.name()) }
        }
    }
}

fn namespace_filter(view: &View<'_>) -> Markup {
    let namespaces = view.list_unassessed("namespaces", "");
    html! {
        @if namespaces.is_forbidden() || namespaces.entries.len() > MAX_NAMESPACE_OPTIONS {
            input #namespace data-parameter="ns" aria-label="Namespace" placeholder="Namespace" maxlength="63" value=(view.namespace);
        } @else {
            select #namespace data-parameter="ns" aria-label="Namespace" {
                @if !view.is_restricted { (widgets::option("", "All namespaces", view.namespace)) }
                @for entry in &namespaces.entries { (widgets::option(&entry.name, &entry.name, view.namespace)) }
                @if !view.namespace.is_empty() && namespaces.find(view.namespace).is_none() {
                    (widgets::option(view.namespace, view.namespace, view.namespace))
                }
            }
        }
    }
}
