//! Who changed what and when, beside the events that followed.
//!
//! The server keeps a history for each object, so the cluster's is put together from the most recently written ones.

use std::cmp::Reverse;
use std::sync::Arc;

use api_machinery::shell::ShellCommand;
use maud::{Markup, html};
use small_code::StableSort;
use why::history::{HIDDEN_CHANGES, is_component};

use super::Page;
use crate::actions::{self, Action};
use crate::api::Unavailable;
use crate::cluster::discovery::{Catalog, ObjectRef, WORKLOADS};
use crate::cluster::entry::{COMPARISON_COST, Entry, Health};
use crate::cluster::history::{self, Change, Changes};
use crate::cluster::lookups::Loaded;
use crate::view::View;
use crate::{containment, widgets};

/// With the workloads, what the timeline covers unless a kind is chosen.
const COMMON_KINDS: [&str; 9] = [
    "services",
    "ingresses.networking.k8s.io",
    "networkpolicies.networking.k8s.io",
    "horizontalpodautoscalers.autoscaling",
    "configmaps",
    "secrets",
    "persistentvolumeclaims",
    "nodes",
    "namespaces",
];
/// How many objects' histories are read at first, and how many more at a time.
const OBJECTS_AT_A_TIME: usize = 60;
const MAX_OBJECTS: usize = 600;
const CHANGES_PER_PAGE: usize = 25;
const EVENTS_PER_CHANGE: usize = 3;
const MAX_EVENTS_ALONE: usize = 50;
/// How long after a change an event is shown beside it.
const AFTERMATH_SECONDS: i64 = 600;

type History = Loaded<Option<Changes>>;

pub fn page(view: &View<'_>, catalog: &Catalog) -> Page {
    let kind = view.location.get("kind");
    let (histories, coverage) = recent_histories(view, catalog);
    let tools = html! {
        @if !kind.is_empty() || !lacks_history(&histories) {
            (widgets::checkbox(view, "controllers", "Include controllers"))
            select data-parameter="kind" aria-label="Kind" {
                (widgets::option("", "Common kinds", kind))
                @for resource in catalog.resources.iter().filter(|resource| resource.supports("watch")) {
                    (widgets::option(&resource.id, &resource.id, kind))
                }
            }
        }
        (widgets::search_box(view, "Search objects, users, changes"))
    };

    let events = view.list("events", view.namespace);
    let content = html! {
        (coverage)
        (changes_and_events(view, &histories, &events.entries))
        (widgets::listing_notice(&events))
    };
    Page::new("Timeline", tools, content)
}

/// A server without a history of one object has none of any.
fn lacks_history(histories: &[History]) -> bool {
    matches!(histories.first(), Some(Ok(first)) if first.is_none())
}

/// The histories, and a notice if they are not those of all objects.
fn recent_histories(view: &View<'_>, catalog: &Catalog) -> (Vec<History>, Markup) {
    let resources = catalog.resources.iter().filter(|resource| match view.location.get("kind") {
        "" if !resource.is_namespaced && !view.namespace.is_empty() => false,
        "" => WORKLOADS.iter().chain(&COMMON_KINDS).any(|id| *id == resource.id),
        kind => resource.id == kind,
    });

    let mut objects = Vec::new();
    let mut collections = Vec::new();
    let mut is_truncated = false;
    for resource in resources {
        let listing = view.list_unassessed(&resource.id, view.namespace);
        collections.push((resource, listing.entries.len() as u64));
        is_truncated |= listing.is_truncated;
        objects.extend(listing.entries.into_iter().map(|entry| (resource, entry)));
    }

    // A word may also be a user or a part of a change, so it excludes no object.
    // Unlike the times in `managedFields`, the `resourceVersion` advances with every write.
    let search = view.search();
    objects.stable_sort_by_cached_key(|(_, entry)| {
        Reverse((search.split_whitespace().filter(|word| entry.name.contains(word)).count(), entry.version))
    });
    let limit = view.location.get("objects").parse().unwrap_or(0).clamp(OBJECTS_AT_A_TIME, MAX_OBJECTS);

    let mut histories = Vec::new();
    for (resource, entry) in objects.iter().take(limit) {
        let path = ObjectRef::new(resource, &entry.namespace, &entry.name).path();
        histories.push(view.track(history::read(view.cluster, resource, path, entry.version)));
        if lacks_history(&histories) {
            return (histories, html! {});
        }
    }

    for (resource, count) in collections {
        let path = resource.collection_path(view.namespace);
        histories.push(view.track(history::read(view.cluster, resource, path, count)));
    }
    (histories, coverage(view, limit, objects.len(), is_truncated))
}

fn coverage(view: &View<'_>, limit: usize, total: usize, is_truncated: bool) -> Markup {
    let more = view.location.with("objects", &(limit + OBJECTS_AT_A_TIME).to_string());
    html! {
        @if total > limit || is_truncated {
            p #coverage .notice.neutral {
                "This covers deletions, and " (limit.min(total)) " of " @if is_truncated { "more than " } (total) " objects: "
                "those written last, or named like the search. To see others, choose a namespace or a kind. "
                @if limit < total.min(MAX_OBJECTS) { a.button href=(more) { "Read more objects" } }
            }
        }
    }
}

pub fn of_object(view: &View<'_>, target: &ObjectRef) -> Markup {
    let history =
        view.track(history::read(view.cluster, &target.resource, target.path(), view.version_of(target)));
    let mut events = view.list("events", &target.namespace);
    let family = Family::of(view, target);
    events.entries.retain(|event| family.is_subject_of(event));

    html! {
        @if !lacks_history(std::slice::from_ref(&history)) {
            div.tools { (widgets::checkbox(view, "controllers", "Include controllers")) }
        }
        (changes_and_events(view, &[history], &events.entries))
        (widgets::listing_notice(&events))
    }
}

/// An object and, if it is a workload, what it created. Those are known by their names, since they may be gone.
struct Family<'a> {
    target: &'a ObjectRef,
    is_workload: bool,
    /// Other workloads whose names begin with this one's, such as `web-cache` beside `web`.
    lookalikes: Vec<Arc<Entry>>,
}

fn is_named_after(name: &str, parent: &str) -> bool {
    name.strip_prefix(parent).is_some_and(|suffix| suffix.starts_with('-'))
}

impl<'a> Family<'a> {
    fn of(view: &View<'_>, target: &'a ObjectRef) -> Family<'a> {
        if !WORKLOADS.contains(&target.resource.id.as_str()) {
            return Family { target, is_workload: false, lookalikes: Vec::new() };
        }

        let workloads = WORKLOADS.iter().flat_map(|id| view.list_unassessed(id, &target.namespace).entries);
        let lookalikes = workloads
            .filter(|other| other.owner_uids.is_empty() && is_named_after(&other.name, &target.name));
        Family { target, is_workload: true, lookalikes: lookalikes.collect() }
    }

    fn is_subject_of(&self, event: &Entry) -> bool {
        let ObjectRef { resource, namespace, name } = self.target;
        let subject = &event.refers_to;
        if resource.is_namespaced && event.namespace != *namespace {
            return false;
        }
        if subject == name {
            return event.referred_kind == resource.kind;
        }
        if !self.is_workload || !is_named_after(subject, name) {
            return false;
        }

        containment::spend(self.lookalikes.len() * COMPARISON_COST);
        !self.lookalikes.iter().any(|other| *subject == other.name || is_named_after(subject, &other.name))
    }
}

fn changes_and_events(view: &View<'_>, histories: &[History], events: &[Arc<Entry>]) -> Markup {
    let recorded: Vec<&Changes> =
        histories.iter().flatten().filter_map(|history| history.as_ref().as_ref()).collect();
    let problems: Vec<&Unavailable> = histories.iter().filter_map(|history| history.as_ref().err()).collect();
    let search = view.search();
    if recorded.is_empty() {
        let events = Vec::from_iter(
            events.iter().filter(|event| search.split_whitespace().all(|word| event.mentions(word))),
        );
        return html! {
            @if problems.len() == histories.len() && !problems.is_empty() {
                (widgets::unavailable(problems[0]))
            } @else {
                p.notice.neutral { "This server keeps no history of changes; a Skiff server does. These are the recent events." }
            }
            @if !events.is_empty() { (widgets::card("Events", widgets::event_list(view, events, MAX_EVENTS_ALONE))) }
        };
    }

    let includes_controllers = !view.location.get("controllers").is_empty();
    let mut changes: Vec<&Change> = recorded.iter().flat_map(|history| &history.changes).collect();
    changes.retain(|change| {
        (includes_controllers || !is_component(&change.user))
            && search.split_whitespace().all(|word| change.mentions(word))
    });
    changes.stable_sort_by_key(|change| Reverse(change.revision));
    changes.dedup_by_key(|change| change.revision);

    let (shown, pager) = widgets::paginate(view, &changes, CHANGES_PER_PAGE);
    let failures = problems.into_iter().filter(|problem| **problem != Unavailable::Loading);
    html! {
        (gaps(&recorded))
        @if shown.is_empty() && !view.is_loading() {
            (widgets::empty(if search.is_empty() { "No recorded changes" } else { "Nothing matches" }, "Changes by controllers and nodes are hidden unless you include them."))
        }
        ol #changes {
            @for change in shown {
                @let successor = changes.iter().rfind(|later| later.revision > change.revision && is_same_object(later, change));
                li id={ "change-" (change.revision) } { (widgets::contained(&|| row(view, change, successor.copied(), events))) }
            }
        }
        (pager)
        (widgets::unseen_note(&failures.collect::<Vec<_>>()))
    }
}

/// Says what the histories lack.
fn gaps(histories: &[&Changes]) -> Markup {
    let mut servers = Vec::from_iter(histories.iter().flat_map(|history| &history.missing_servers));
    servers.stable_sort();
    servers.dedup();

    html! {
        @for server in servers { p.notice { "Changes are missing that were made through " (server) "." } }
        @if histories.iter().any(|history| history.is_damaged) {
            p.notice { "Changes may be missing: a part of the history is damaged or could not be written." }
        }
        @if histories.iter().any(|history| history.has_more) {
            p.notice.neutral { "Only the latest changes of an object are shown. `skiff history` has the older ones." }
        }
        @if histories.iter().any(|history| history.hides_changes) { p.notice.neutral { (HIDDEN_CHANGES) } }
    }
}

fn is_same_object(one: &Change, other: &Change) -> bool {
    one.target.name == other.target.name && one.target.path() == other.target.path()
}

fn row(view: &View<'_>, change: &Change, successor: Option<&Change>, events: &[Arc<Entry>]) -> Markup {
    let target = &change.target;
    let end = successor.map_or(i64::MAX, |later| later.time).min(change.time + AFTERMATH_SECONDS);
    let family = Family::of(view, target);
    let mut followed: Vec<&Arc<Entry>> = events
        .iter()
        .filter(|event| (change.time..end).contains(&event.created) && family.is_subject_of(event))
        .collect();
    let total = followed.len();

    // Warnings are what the reader is after.
    followed.stable_sort_by_key(|event| (event.state.health, Reverse(event.version)));
    followed.truncate(EVENTS_PER_CHANGE);
    let health = followed.first().map_or(Health::Neutral, |event| event.state.health);

    let exists = || view.list_unassessed(&target.resource.id, &target.namespace).find(&target.name).is_some();
    let undo = match change.verb {
        _ if change.hazard.is_some() => None,
        "updated" => Some(Action::Revert),
        "deleted" if !exists() => Some(Action::Recreate),
        _ => None,
    };

    html! {
        div.change.card.(health) {
            div {
                div.line {
                    span {
                        strong { (change.user) } " " (change.verb) " "
                        a data-row href=(view.link_to(target)) { (target.resource.kind) " " (widgets::object_name(&target.name)) }
                    }
                    @if let Some(undo) = undo { span.end { (actions::button(view, undo, target, &change.revision.to_string())) } }
                }
                p.muted {
                    (widgets::time_ago(view, change.time))
                    @if !target.namespace.is_empty() { " · in " (target.namespace) }
                    @if !change.manager.is_empty() { " · with " (widgets::object_name(&change.manager)) }
                    " · revision " (change.revision)
                }
                @for field in &change.fields { (field) }
                @if change.is_abridged() { (abridgement(view, change)) }
                @if let Some(hazard) = change.hazard { p.muted { "This cannot be undone here. " (hazard.consequence()) } }
            }
            @if total > 0 {
                div.aftermath {
                    p.label { "What followed" }
                    (widgets::event_list(view, followed, EVENTS_PER_CHANGE))
                    (widgets::remainder(total, EVENTS_PER_CHANGE))
                }
            }
        }
    }
}

fn abridgement(view: &View<'_>, change: &Change) -> Markup {
    let ObjectRef { resource, namespace, name } = &change.target;
    let command = ShellCommand::new("skiff history")
        .operand(&format!("{}/{name}", resource.id))
        .in_namespace(namespace)
        .option("-o", "json");
    html! {
        p.muted {
            @if change.omitted_fields > 0 { "Not shown: " (widgets::count(change.omitted_fields, "changed field")) ". " }
            "This prints the whole change:"
        }
        (widgets::commands(&[view.cluster.select_in(command)]))
    }
}
