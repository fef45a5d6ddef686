//! Helm's releases, with their revisions and objects.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;
use small_code::StableSort;

use super::Page;
use crate::actions::{self, Action};
use crate::api::{self, Unavailable};
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::{Entry, Health, State};
use crate::cluster::health;
use crate::cluster::lookups::{Freshness, Loaded};
use crate::cluster::watches::Listing;
use crate::filter::Filter;
use crate::helm::{self, MAX_OBJECTS, Objects, Release, Summary};
use crate::view::View;
use crate::widgets::{self, card};

const ROWS_PER_PAGE: usize = 25;
/// A search decodes so many releases for their charts.
const MAX_SEARCHED_CHARTS: usize = 500;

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

fn summary(view: &View<'_>, secret: &Entry) -> Loaded<Summary> {
    read_release(view, secret, "release", Release::summary)
}

fn manifest(view: &View<'_>, secret: &Entry) -> Loaded<Option<Objects>> {
    read_release(view, secret, "manifest", Release::objects)
}

fn status(secret: &Entry) -> &str {
    secret.label("status").unwrap_or("unknown")
}

/// Helm calls a revision deployed once its objects are stored, so it is only as healthy as they are.
fn revision_state(view: &View<'_>, secret: &Entry) -> State {
    let status = status(secret);
    match status {
        "failed" => return State::new(Health::Broken, status),
        "superseded" | "uninstalled" => return State::new(Health::Neutral, status),
        _ if secret.state.health == Health::Broken => {
            return health::with_problem(&State::new(Health::Changing, status));
        }
        "deployed" => {}
        _ => return State::new(Health::Changing, status),
    }

    let unchecked = State::new(Health::Unknown, "deployed, not checked in full");
    let manifest = manifest(view, secret);
    let Ok(Some(objects)) = manifest.as_deref() else { return unchecked };
    let members = members(view, &secret.namespace, objects);
    let is_complete = objects.total <= MAX_OBJECTS && objects.hooks.is_some();

    match members.first().map_or(Health::Neutral, |worst| worst.state.health) {
        Health::Broken => State::new(Health::Broken, "deployed, but has a problem"),
        Health::Changing => State::new(Health::Changing, "deployed, but not ready"),
        Health::Healthy | Health::Neutral if is_complete => State::new(Health::Healthy, status),
        _ => unchecked,
    }
}

fn revision_cells(view: &View<'_>, secret: &Entry) -> Markup {
    html! {
        td { (revision(secret)) }
        td { (widgets::contained(&|| html! { (revision_state(view, secret)) })) }
        @match summary(view, secret) {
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
    let total = listing.entries.len();
    if !filter.is_empty() {
        listing.entries = search(view, &filter, &listing.entries);
    }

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
        @if total > MAX_SEARCHED_CHARTS && !filter.is_empty() {
            p.notice { "Charts are searched only in the first " (MAX_SEARCHED_CHARTS) " releases. Choose a namespace to search the others." }
        }
        @if !shown.is_empty() {
            div.card { (widgets::table("Releases", &headings, rows)) }
        } @else if let Some(error) = &filter.error {
            (widgets::error_notice(error))
        } @else if total > 0 && view.is_loading() {
            (widgets::unavailable(&Unavailable::Loading))
        } @else if total > 0 {
            (widgets::empty("Nothing matches", "The search covers names, statuses, charts and versions."))
        } @else if listing.is_complete() {
            (widgets::empty("No releases found", "Those that Helm keeps in Secrets appear here."))
        }
        (pager)
    };
    Page::new("Helm releases", widgets::search_box(view, "Search releases"), content)
}

fn search(view: &View<'_>, filter: &Filter, releases: &[Arc<Entry>]) -> Vec<Arc<Entry>> {
    let mut found = Vec::new();
    for (position, secret) in releases.iter().enumerate() {
        let summary = if position < MAX_SEARCHED_CHARTS { summary(view, secret).ok() } else { None };
        let shown = summary.map(|summary| format!("{} {}", summary.chart, summary.app_version));
        if filter.matches_with(secret, &shown.unwrap_or_default()) {
            found.push(secret.clone());
        }
    }
    found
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
            (card("Objects", match manifest(view, latest) {
                Ok(found) => objects(view, namespace, Option::as_ref(&found)),
                Err(problem) => widgets::unavailable(&problem),
            }))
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

    html! {
        ul.rows {
            @for Member { reference, namespace, state, is_hook } in members(view, namespace, objects) {
                li.line {
                    (widgets::reference_link(view, reference, namespace)) @if is_hook { span.tag { "hook" } }
                    span.end { (state) }
                }
            }
        }
        (widgets::remainder(objects.total, MAX_OBJECTS))
        @if objects.hooks.is_none() { p.notice { "Its hooks are too large or invalid. `helm get hooks` prints them." } }
    }
}

/// An object of a release.
struct Member<'a> {
    reference: &'a Value,
    namespace: &'a str,
    state: State,
    is_hook: bool,
}

/// The least healthy first.
fn members<'a>(view: &View<'_>, namespace: &'a str, objects: &'a Objects) -> Vec<Member<'a>> {
    let ordinary = objects.references.iter().map(|reference| (reference, None));
    let hooks = objects.hooks.iter().flatten().map(|hook| (&hook.reference, Some(hook)));

    let mut listings = BTreeMap::new();
    let mut members = Vec::new();
    for (reference, hook) in ordinary.chain(hooks) {
        let namespace = reference["namespace"].as_str().unwrap_or(namespace);
        let [api_version, kind, name] =
            ["apiVersion", "kind", "name"].map(|field| reference.str_field(field));
        let listing = listings
            .entry((api_version, kind, namespace))
            .or_insert_with(|| list_kind(view, api_version, kind, namespace));

        let state = match (&*listing, hook) {
            (_, Some(hook)) if hook.has_failed => State::new(Health::Broken, "Failed"),
            (None, _) => State::new(Health::Broken, "Kind not served"),
            // Its step has not come, or Helm has deleted it after that.
            (Some(listing), Some(_)) if listing.is_complete() && listing.find(name).is_none() => {
                State::new(Health::Neutral, "Not present")
            }
            (Some(listing), _) => listing.state_of(name),
        };
        let state = if state.text.is_empty() { State::new(Health::Neutral, "Exists") } else { state };
        members.push(Member { reference, namespace, state, is_hook: hook.is_some() });
    }

    members.stable_sort_by_key(|member| member.state.health);
    members
}

fn list_kind(view: &View<'_>, api_version: &str, kind: &str, namespace: &str) -> Option<Listing> {
    let catalog = view.cluster.catalog().ok()?;
    Some(view.list(&catalog.find_kind(api_version, kind)?.id, namespace))
}

/// Only Helm can roll back, since that runs the chart's hooks. `revisions` begin with the newest.
fn rollback(view: &View<'_>, revisions: &[Arc<Entry>]) -> Markup {
    let [latest, earlier @ ..] = revisions else { return html! {} };
    if earlier.is_empty() {
        return html! {};
    }

    let asked = earlier
        .iter()
        .map(|secret| revision(secret))
        .find(|number| view.location.get("revision").parse() == Ok(*number));
    let chosen = asked
        .or_else(|| proposed_revision(view, revisions))
        .map(|number| number.to_string())
        .unwrap_or_default();
    let command = ShellCommand::new("helm rollback")
        .operand(release_name(latest))
        .operand(&chosen)
        .in_namespace(&latest.namespace);
    let command = why::select_cluster(command, &view.cluster.session.cluster_flags);

    let content = html! {
        div #rollback .tools {
            select data-parameter="revision" aria-label="Revision to roll back to" {
                @if chosen.is_empty() { (widgets::option("", "Choose a revision", "")) }
                @for secret in earlier {
                    @let number = revision(secret).to_string();
                    (widgets::option(&number, &format!("Revision {number}, {}", status(secret)), &chosen))
                }
            }
            span.muted { "If Argo CD or Flux manages the release, revert the commit instead." }
        }
        @if !chosen.is_empty() { (widgets::commands(&[command.to_string()])) }
    };
    card("Roll back", content)
}

/// The last revision that was deployed before the current contents. So it is never one that a rollback has left.
fn proposed_revision(view: &View<'_>, revisions: &[Arc<Entry>]) -> Option<u64> {
    let mut origin = revision(revisions.first()?);
    for secret in revisions {
        if revision(secret) == origin {
            origin = summary(view, secret).ok()?.restored.unwrap_or(origin);
        } else if revision(secret) < origin && matches!(status(secret), "deployed" | "superseded") {
            return Some(revision(secret));
        }
    }
    None
}
