//! Finds objects of any kind by name. Most kinds are listed instead of watched, since there can be hundreds.

use std::sync::Arc;

use maud::{Markup, html};
use serde::Deserialize;
use small_code::StableSort;

use crate::api::{self, Unavailable};
use crate::cluster::discovery::{Catalog, ObjectRef, Resource};
use crate::cluster::entry::{State, is_kept_whole};
use crate::cluster::lookups::Freshness;
use crate::view::View;
use crate::widgets;

const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
const MAX_KINDS: usize = 300;
const MAX_OBJECTS_PER_KIND: usize = 5000;
const RESULTS_PER_PAGE: usize = 50;

/// A list, or one of its items.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Listed {
    metadata: Metadata,
    items: Option<Vec<Listed>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    namespace: String,
    name: String,
    r#continue: String,
}

struct Found {
    target: ObjectRef,
    state: State,
}

/// The objects whose names have all words. A first word that names a kind, as in `svc web`, selects that.
pub fn objects(view: &View<'_>, catalog: &Catalog, search: &str) -> Markup {
    let words: Vec<&str> = search.split([' ', '/']).filter(|word| !word.is_empty()).collect();
    let Some(first) = words.first() else { return html! {} };
    let named = catalog.find_by_name(first);

    let mut searches = Vec::new();
    if let Some(resource) = named {
        searches.push((resource, &words[1..]));
    }
    for resource in &catalog.resources {
        // Events and metrics repeat the names of other objects.
        let has_own_names = resource.supports("watch") && resource.kind != "Event";
        // A single word that names a kind may also be part of another object's name.
        let is_in_scope = named.is_none_or(|named| words.len() == 1 && named.id != resource.id);
        if has_own_names && is_in_scope {
            searches.push((resource, &words[..]));
        }
    }

    let mut found = Vec::new();
    let mut unseen = Vec::new();
    for (resource, words) in searches.iter().take(MAX_KINDS) {
        match search_kind(view, resource, words, &mut found) {
            Ok(()) | Err(Unavailable::Loading) => {}
            Err(problem) if problem.has_code(403) => unseen.push(html! { (resource.id) " (forbidden)" }),
            Err(problem) => unseen.push(html! { (resource.id) " (" (problem) ")" }),
        }
    }
    if searches.len() > MAX_KINDS {
        unseen.push(html! { (searches.len() - MAX_KINDS) " further kinds; put the kind before the name" });
    }
    found.stable_sort_by_key(|found| !words.contains(&found.target.name.as_str()));

    let (shown, pager) = widgets::paginate(view, &found, RESULTS_PER_PAGE);
    html! {
        section #found .card {
            h2 { (widgets::count(found.len(), "object")) }
            ul.rows {
                @for found in shown {
                    li.line {
                        a data-row href=(view.link_to(&found.target)) { (found.target.resource.kind) " " (found.target) }
                        span.end { (found.state) }
                    }
                }
            }
            @if view.is_loading() { (widgets::unavailable(&Unavailable::Loading)) }
            (pager)
            (widgets::unseen_note(&unseen))
        }
    }
}

/// Adds the matches to `found`. An error means that there may be more.
fn search_kind(
    view: &View<'_>,
    resource: &Arc<Resource>,
    words: &[&str],
    found: &mut Vec<Found>,
) -> Result<(), Unavailable> {
    let mut consider = |namespace: &str, name: &str, listed: Option<&State>| {
        if words.iter().all(|word| namespace == *word || name.to_lowercase().contains(word)) {
            let target = ObjectRef::new(resource, namespace, name);
            let state = listed.cloned().unwrap_or_else(|| view.state_of(&target, State::default()));
            found.push(Found { target, state });
        }
    };

    let is_truncated = if is_kept_whole(resource) {
        let listing = view.list(&resource.id, view.namespace);
        for entry in &listing.entries {
            consider(&entry.namespace, &entry.name, Some(&entry.state));
        }
        if let Some(problem) = listing.problem {
            return Err(problem);
        }
        listing.is_truncated
    } else {
        let client = view.cluster.session.client.clone();
        let path = format!("{}?limit={MAX_OBJECTS_PER_KIND}", resource.collection_path(view.namespace));
        let list = view.cluster.lookups.get(&format!("names {path}"), Freshness::seconds(10), async move {
            Ok(serde_json::from_slice::<Listed>(&api::get_bytes(&client, &path, METADATA_LIST).await?)?)
        });
        let list = view.track(list)?;
        for item in list.items.iter().flatten() {
            consider(&item.metadata.namespace, &item.metadata.name, None);
        }
        !list.metadata.r#continue.is_empty()
    };

    if is_truncated {
        Err(Unavailable::Invalid("too many objects; choose a namespace".to_owned()))
    } else {
        Ok(())
    }
}
