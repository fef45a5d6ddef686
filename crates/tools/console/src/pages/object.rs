//! One object of any kind: its problems, actions, details, relatives and YAML.

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;
use small_code::StableSort;

use super::{Page, causes, details, last_day, logs, map, nodes, pod, timeline, volumes};
use crate::actions::{self, Action};
use crate::cluster::discovery::{ObjectRef, WORKLOADS};
use crate::cluster::entry::{State, abbreviate, seconds};
use crate::cluster::{diagnosis, health};
use crate::view::View;
use crate::widgets::{self, card, contained, fact};
use crate::yaml;

const LAST_DAY: &str = "Last day";
const MAX_EVENTS: usize = 30;
const MAX_DEPENDENTS: usize = 120;
const MAX_VALUE_CHARACTERS: usize = 2000;
/// Longer YAML is not coloured.
const MAX_HIGHLIGHTED_BYTES: usize = 128 << 10;
/// The API cannot list by owner. Dependents are looked for in these, the workloads, and the owner's own API group.
const COMMONLY_OWNED: [&str; 9] = [
    "replicasets.apps",
    "controllerrevisions.apps",
    "pods",
    "services",
    "endpointslices.discovery.k8s.io",
    "ingresses.networking.k8s.io",
    "configmaps",
    "secrets",
    "persistentvolumeclaims",
];
const MAX_OWNED_RESOURCES: usize = 30;

pub fn tabs_of(resource_id: &str) -> &'static [&'static str] {
    match resource_id {
        "pods" | "replicasets.apps" => &["Details", "Logs", "YAML", "Timeline", LAST_DAY],
        "services" => &["Details", "Logs", "YAML", "Timeline"],
        "nodes" | "namespaces" => &["Details", "YAML", "Timeline", LAST_DAY],
        id if WORKLOADS.contains(&id) => &["Map", "Details", "Logs", "YAML", "Timeline", LAST_DAY],
        _ => &["Details", "YAML", "Timeline"],
    }
}

/// As in k9s.
pub fn hotkey_of_tab(tab: &str) -> Option<&'static str> {
    [("Details", "d"), ("Logs", "l"), ("YAML", "y")]
        .into_iter()
        .find_map(|(name, key)| (name == tab).then_some(key))
}

pub fn page(view: &View<'_>, target: &ObjectRef) -> Page {
    let resource = &target.resource;
    let tabs = tabs_of(&resource.id);
    let tab = *tabs.iter().find(|tab| tab.eq_ignore_ascii_case(view.location.get("tab"))).unwrap_or(&tabs[0]);

    let object = view.object(target);
    let content = match (tab, &object) {
        ("Timeline", _) => timeline::of_object(view, target),
        (LAST_DAY, _) => last_day::tab(view, target),
        ("Logs", Err(problem)) if problem.has_code(404) => logs::of_deleted(view, target),
        (_, Err(problem)) if problem.has_code(404) => html! {
            (widgets::empty(&format!("This {} does not exist", resource.kind), "If it was deleted, its timeline may show by whom."))
            @if tabs.contains(&LAST_DAY) { (last_day::of_deleted(view, target)) }
        },
        (_, Err(problem)) => widgets::unavailable(problem),
        ("Map", Ok(object)) => {
            html! { (contained(&|| map::picture(view, target, object))) (contained(&|| explanation(view, target))) }
        }
        ("Logs", Ok(object)) => logs::tab(view, target, object),
        ("YAML", Ok(object)) => highlighted_yaml(object),
        (_, Ok(object)) => {
            html! { (contained(&|| explanation(view, target))) (details(view, target, object)) }
        }
    };

    let list = view.link(&["resources", &resource.id]);
    let body = html! {
        nav.crumbs aria-label="Breadcrumbs" {
            a href=(list) { (resource.title()) }
            @if resource.is_namespaced { " / " a href=(list.with("ns", &target.namespace)) { (target.namespace) } }
        }
        div.heading {
            h1 { (widgets::object_name(&target.name)) }
            @if let Ok(object) = &object {
                (state(view, target, object))
                div #actions .tools { (action_buttons(view, target, object)) }
            }
        }
        nav.tabs aria-label="Views of the object" {
            @for name in tabs {
                a href=(view.link_to(target).with("tab", &name.to_lowercase())) aria-current=[(*name == tab).then_some("page")]
                    data-hotkey=[hotkey_of_tab(name)] { (name) }
            }
        }
        (content)
    };
    Page { title: format!("{} {}", resource.kind, target.name), body }
}

/// The rules look further for one object than for all, and the heading must not contradict what they say below it.
fn state(view: &View<'_>, target: &ObjectRef, object: &Value) -> State {
    let state = view.state_of(target, State::of(&target.resource, object));
    match diagnosis::explain(view.cluster, target) {
        Ok(explanation) if explanation.has_problem() => health::with_problem(&state),
        _ => state,
    }
}

fn action_buttons(view: &View<'_>, target: &ObjectRef, object: &Value) -> Markup {
    use Action::{
        Cordon, Debug, Delete, Drain, Edit, Forward, Restart, Resume, Reveal, RollBack, Run, Scale, Shell,
        Suspend, Uncordon,
    };

    let cordon = if object["spec"]["unschedulable"] == true { Uncordon } else { Cordon };
    let suspend = if object["spec"]["suspend"] == true { Resume } else { Suspend };
    let offered =
        [Reveal, Shell, Debug, Forward, Run, suspend, Scale, Restart, RollBack, cordon, Edit, Drain, Delete];
    html! {
        @for action in offered { (actions::button(view, action, target, "")) }
    }
}

fn explanation(view: &View<'_>, target: &ObjectRef) -> Markup {
    html! {
        @match view.track(diagnosis::explain(view.cluster, target)) {
            Ok(explanation) if explanation.causes.is_empty() => {}
            Ok(explanation) => {
                section #problems .card.verdict.(if explanation.has_problem() { "broken" } else { "neutral" }) {
                    h2 { @if explanation.has_problem() { "What is wrong" } @else { "Notes" } }
                    h3 { (widgets::statement(&why::text!("{} {} {}", explanation.kind, explanation.name, explanation.state))) " " (widgets::outage_badge(&explanation)) }
                    (causes::tree(view, &target.namespace, &explanation.causes))
                    (widgets::unseen_by_explanation(&explanation.unseen))
                }
            }
            Err(crate::api::Unavailable::Loading) => {}
            Err(problem) => { p.notice { "Could not look for problems: " (problem) } }
        }
    }
}

fn details(view: &View<'_>, target: &ObjectRef, object: &Value) -> Markup {
    let is_pod = target.resource.id == "pods";
    html! {
        @if is_pod { (pod::usage_plots(view, target)) }
        div #details .halves {
            div.stack {
                (card("About", contained(&|| about(view, target, object))))
                (contained(&|| conditions(view, object)))
                @if target.resource.id == "services" { (card("Selected pods", contained(&|| pod::selected(view, target, object)))) }
                (contained(&|| dependents(view, target, object)))
                (card("Events", events(view, target)))
            }
            div.stack {
                @if target.resource.id == "nodes" {
                    (nodes::cards(view, view.list("nodes", "").find(&target.name).cloned().as_slice()))
                }
                @if target.resource.id == "persistentvolumeclaims" { (contained(&|| volumes::cards(view, object))) }
                (contained(&|| details::cards(view, target, object)))
                (contained(&|| text_map("Data", &object["data"])))
                (contained(&|| text_map("Binary data, in base64", &object["binaryData"])))
                (contained(&|| text_map("Annotations", &object["metadata"]["annotations"])))
            }
        }
    }
}

fn about(view: &View<'_>, target: &ObjectRef, object: &Value) -> Markup {
    let metadata = &object["metadata"];
    let listing = view.list_unassessed(&target.resource.id, &target.namespace);
    let cells = listing.find(&target.name).map_or(&[][..], |entry| &entry.cells);
    let list = view.link(&["resources", &target.resource.id]);

    html! {
        dl.facts.wide {
            (fact("Created", &widgets::time_ago(view, seconds(&metadata["creationTimestamp"]))))
            @for owner in metadata.array_field("ownerReferences") {
                (fact("Owner", &widgets::reference_link(view, owner, &target.namespace)))
            }
            @for (column, cell) in listing.columns.iter().zip(cells) {
                @match column.name.as_str() {
                    "Name" | "Age" | "Restarts" => {}
                    _ if cell.is_empty() || cell == "<none>" => {}
                    "Node" => { (fact("Node", &html! { a href=(view.object_link("nodes", "", cell)) { (cell) } })) }
                    name => { (fact(name, cell)) }
                }
            }
        }
        ul.chips aria-label="Labels" {
            @for (key, value) in metadata["labels"].as_object().into_iter().flatten() {
                @let label = format!("{key}={}", value.str_or_empty());
                li { a href=(list.with("q", &label)) { (label) } }
            }
        }
    }
}

fn text_map(title: &str, map: &Value) -> Markup {
    // kubectl's copy of the whole object is left to the YAML, and a volume's status has its own card.
    let entries = map.as_object().into_iter().flatten();
    let entries: Vec<_> = entries
        .filter(|(key, _)| {
            !key.ends_with("/last-applied-configuration") && *key != pod_rules::volume_status::STATUS
        })
        .collect();
    let content = html! {
        dl.texts { @for (key, value) in &entries { (fact(key, &abbreviate(value, MAX_VALUE_CHARACTERS))) } }
    };
    html! { @if !entries.is_empty() { (card(title, content)) } }
}

fn conditions(view: &View<'_>, object: &Value) -> Markup {
    let conditions = object.array_at("/status/conditions");
    let rows = html! {
        @for condition in conditions {
            tr {
                td { (condition.str_field("type")) }
                td { (condition.str_field("status")) }
                td { (view.age(seconds(&condition["lastTransitionTime"]))) }
                td.wrap { (condition.str_field("reason")) small { (widgets::quotation(condition.str_field("message"))) } }
            }
        }
    };
    let table = widgets::table("Conditions", &["Type", "Status", "For", "Reason"], rows);
    html! { @if !conditions.is_empty() { (card("Conditions", table)) } }
}

/// What the object owns; for a node, also the pods on it.
fn dependents(view: &View<'_>, target: &ObjectRef, object: &Value) -> Markup {
    let Ok(catalog) = view.cluster.catalog() else { return html! {} };
    let uid = object.str_at("/metadata/uid");
    let candidates = catalog.resources.iter().filter(|resource| {
        let is_sibling = !resource.group.is_empty() && resource.group == target.resource.group;
        is_sibling || COMMONLY_OWNED.iter().chain(&WORKLOADS).any(|id| *id == resource.id)
    });

    let mut found = Vec::new();
    let mut unseen = Vec::new();
    for (position, resource) in candidates.enumerate() {
        let listing = (position < MAX_OWNED_RESOURCES).then(|| view.list(&resource.id, &target.namespace));
        if listing.as_ref().is_none_or(|listing| listing.is_forbidden() || listing.is_truncated) {
            unseen.push(resource.id.clone());
        }

        let is_pod_of_node = target.resource.id == "nodes" && resource.id == "pods";
        for entry in listing.unwrap_or_default().entries {
            if entry.is_owned_by(uid) || (is_pod_of_node && entry.refers_to == target.name) {
                found.push((resource, entry));
            }
        }
    }
    found.stable_sort_by_key(|(_, entry)| entry.state.health);

    let content = html! {
        ul.rows {
            @for (resource, entry) in found.iter().take(MAX_DEPENDENTS) {
                li.line {
                    a data-row href=(view.object_link(&resource.id, &entry.namespace, &entry.name)) { (resource.kind) " " (entry.name) }
                    span.end { (entry.state) }
                }
            }
        }
        (widgets::remainder(found.len(), MAX_DEPENDENTS))
        (widgets::unseen_note(&unseen))
    };
    html! { @if !found.is_empty() { (card("Dependents", content)) } }
}

fn events(view: &View<'_>, target: &ObjectRef) -> Markup {
    let listing = view.list("events", &target.namespace);
    let named = listing.entries.iter().filter(|event| event.refers_to == target.name);
    let events: Vec<_> = named.filter(|event| event.referred_kind == target.resource.kind).collect();
    html! {
        (widgets::listing_notice(&listing))
        @if events.is_empty() && listing.is_complete() { p.muted { "None recently. Clusters keep events for about an hour." } }
        (widgets::event_list(view, events, MAX_EVENTS))
    }
}

fn highlighted_yaml(object: &Value) -> Markup {
    let text = match yaml::to_text(object) {
        Ok(text) => text,
        Err(failure) => return widgets::unavailable(&failure.into()),
    };

    let key_length = |line: &str| line.find(": ").or(line.strip_suffix(':').map(str::len)).unwrap_or(0);
    html! {
        div #yaml .card {
            button type="button" data-copy=(text) { "Copy" }
            pre {
                @if text.len() > MAX_HIGHLIGHTED_BYTES { (text) } @else {
                    @for line in text.lines() {
                        @let (key, rest) = line.split_at(key_length(line));
                        span.key { (key) } (rest) "\n"
                    }
                }
            }
        }
    }
}
