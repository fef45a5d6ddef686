//! Helm's releases, with their revisions and objects.

use std::cmp::Reverse;
use std::sync::Arc;

use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;
use small_code::StableSort;

use super::Page;
use crate::actions::{self, Action};
use crate::api::{self, Unavailable};
use crate::cluster::diagnosis;
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::{Entry, Health, State};
use crate::cluster::lookups::{Freshness, Loaded};
use crate::cluster::watches::Listing;
use crate::filter::Filter;
use crate::helm::{self, MAX_OBJECTS, Objects, Release};
use crate::view::View;
use crate::widgets::{self, card};

const ROWS_PER_PAGE: usize = 25;

fn release_name(secret: &Entry) -> &str {
    secret.label("name").unwrap_or_default()
}

fn revision(secret: &Entry) -> u64 {
    secret.label("version").and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Helm's Secrets by release, the newest revision first.
fn list_revisions(view: &View<'_>, namespace: &str) -> Listing {
    let mut listing = view.list("secrets", namespace);
    listing
        .entries
        .retain(|secret| secret.label("owner") == Some("helm") && !release_name(secret).is_empty());
    listing.entries.stable_sort_by_cached_key(|secret| {
        (secret.namespace.clone(), release_name(secret).to_owned(), Reverse(revision(secret)))
    });
    listing
}

fn reference(view: &View<'_>, secret: &Entry) -> Result<ObjectRef, Unavailable> {
    Ok(ObjectRef::new(&view.cluster.resource("secrets")?, &secret.namespace, &secret.name))
}

/// What `extract` takes from the release in a Secret. `key` names that in the cache.
fn read_release<T: Send + Sync + 'static>(
    view: &View<'_>,
    secret: &Entry,
    key: &str,
    extract: fn(Release) -> T,
) -> Loaded<T> {
    let client = view.cluster.session.client.clone();
    let path = reference(view, secret)?.path();
    let freshness = Freshness::seconds(600).or_change_of(secret.version);

    // A release that does not decode is the lookup's value, since reading it again would not help.
    let decoded = view.cluster.lookups.get(&format!("{key} {path}"), freshness, async move {
        Ok(match helm::read(&api::get(&client, &path).await?, extract).await {
            Ok(extracted) => Loaded::<T>::Ok(extracted.into()),
            Err(error) => Err(Unavailable::Invalid(format!("unreadable release: {error}"))),
        })
    });
    view.track(decoded)?.as_ref().clone()
}

fn revision_cells(view: &View<'_>, secret: &Entry) -> Markup {
    let status = secret.label("status").unwrap_or("unknown");
    let health = match status {
        "deployed" => Health::Healthy,
        "failed" => Health::Broken,
        "superseded" | "uninstalled" => Health::Neutral,
        _ => Health::Changing,
    };

    html! {
        td { (revision(secret)) }
        td { (State::new(health, status)) }
        @match read_release(view, secret, "release", Release::summary) {
            Ok(summary) => { td { (summary.chart) } td { (summary.app_version) } }
            Err(problem) => { td.wrap.muted colspan="2" { (problem) } }
        }
        td { (widgets::time_ago(view, secret.created)) }
    }
}

pub fn list(view: &View<'_>) -> Page {
    let filter = Filter::of(view);
    let mut listing = list_revisions(view, view.namespace);
    listing.entries.dedup_by(|a, b| a.namespace == b.namespace && release_name(a) == release_name(b));
    listing.entries.retain(|secret| filter.matches(secret));

    let (shown, pager) = widgets::paginate(view, &listing.entries, ROWS_PER_PAGE);
    let rows = html! {
        @for secret in shown {
            tr {
                td { a data-row href=(view.link(&["helm", &secret.namespace, release_name(secret)])) { (release_name(secret)) } }
                td { (secret.namespace) }
                (revision_cells(view, secret))
            }
        }
    };

    let headings = ["Name", "Namespace", "Revision", "Status", "Chart", "App version", "Updated"];
    let content = html! {
        (widgets::listing_notice(&listing))
        @if !shown.is_empty() {
            div.card { (widgets::table("Releases", &headings, rows)) }
        } @else if let Some(error) = &filter.error {
            (widgets::error_notice(error))
        } @else if listing.is_complete() {
            (widgets::empty("No releases found", "Those that Helm keeps in Secrets appear here."))
        }
        (pager)
    };
    Page::new("Helm releases", widgets::search_box(view, "Search releases"), content)
}

pub fn page(view: &View<'_>, namespace: &str, name: &str) -> Page {
    let mut listing = list_revisions(view, namespace);
    listing.entries.retain(|secret| release_name(secret) == name);

    let (shown, pager) = widgets::paginate(view, &listing.entries, ROWS_PER_PAGE);
    let rows = html! {
        @for secret in shown {
            tr {
                (revision_cells(view, secret))
                td { @if let Ok(target) = reference(view, secret) { (actions::button(view, Action::Reveal, &target, "")) } }
            }
        }
    };

    let headings = ["Revision", "Status", "Chart", "App version", "Updated", "Values and notes"];
    let content = html! {
        (widgets::listing_notice(&listing))
        @if let Some(latest) = listing.entries.first() {
            (card("Revisions", html! { (widgets::table("Revisions", &headings, rows)) (pager) }))
            (rollback(view, &listing.entries))
            @if let Ok(found) = read_release(view, latest, "manifest", Release::objects) {
                (card("Objects", objects(view, namespace, Option::as_ref(&found))))
            }
        } @else if listing.is_complete() {
            (widgets::empty("This release does not exist", "It may have been uninstalled."))
        }
    };
    Page::new(&format!("Release {name}"), html! { span.tag { (namespace) } }, content)
}

fn objects(view: &View<'_>, namespace: &str, objects: Option<&Objects>) -> Markup {
    let Some(objects) = objects else {
        return html! { p.notice { "The manifest is not valid YAML. `helm get manifest` prints it." } };
    };
    let problems = diagnosis::problems(view.cluster, namespace).unwrap_or_default();
    let mut rows = Vec::from_iter(objects.references.iter().map(|object| {
        let namespace = object["namespace"].as_str().unwrap_or(namespace);
        let state = problems.state_of(
            object.str_field("kind"),
            namespace,
            object.str_field("name"),
            &state_of(view, object, namespace),
        );
        (object, namespace, state)
    }));
    rows.stable_sort_by_key(|(_, _, state)| state.health);

    html! {
        ul.rows {
            @for (object, namespace, state) in &rows {
                li.line { (widgets::reference_link(view, object, namespace)) span.end { (state) } }
            }
        }
        (widgets::remainder(objects.total, MAX_OBJECTS))
    }
}

fn state_of(view: &View<'_>, object: &Value, namespace: &str) -> State {
    let Ok(catalog) = view.cluster.catalog() else { return State::default() };
    let Some(resource) = catalog.find_kind(object.str_field("apiVersion"), object.str_field("kind")) else {
        return State::new(Health::Broken, "Kind not served");
    };

    let listing = view.list(&resource.id, if resource.is_namespaced { namespace } else { "" });
    match listing.find(object.str_field("name")) {
        Some(entry) if entry.state.text.is_empty() => State::new(Health::Neutral, "Exists"),
        Some(entry) => entry.state.clone(),
        None if listing.is_complete() => State::new(Health::Broken, "Missing"),
        None => State::new(Health::Neutral, if listing.is_forbidden() { "No access" } else { "Unknown" }),
    }
}

/// Only Helm can roll back, since that runs the chart's hooks. `revisions` begin with the newest.
fn rollback(view: &View<'_>, revisions: &[Arc<Entry>]) -> Markup {
    let mut earlier = revisions.iter().skip(1);
    let Some(good) = earlier.find(|secret| matches!(secret.label("status"), Some("deployed" | "superseded")))
    else {
        return html! {};
    };

    let command = ShellCommand::new("helm rollback")
        .operand(release_name(good))
        .operand(&revision(good).to_string())
        .in_namespace(&good.namespace);
    let command = why::select_cluster(command, &view.cluster.session.cluster_flags);
    let content = html! {
        p.muted { "Revision " (revision(good)) " is the last earlier one that was deployed. If Argo CD or Flux manages the release, revert the commit instead." }
        (widgets::commands(&[command.to_string()]))
    };
    card("Roll back", content)
}
