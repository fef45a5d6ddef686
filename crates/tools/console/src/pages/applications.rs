//! All workloads with their pods, the least healthy first.

use std::collections::BTreeMap;

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use small_code::{CollectBTree, StableSort};

use super::{Page, map};
use crate::cluster::discovery::WORKLOADS;
use crate::cluster::entry::{Compute, Entry, abbreviate};
use crate::filter::Filter;
use crate::view::View;
use crate::{actions, widgets};

const APPLICATIONS_PER_PAGE: usize = 48;
const MAX_IMAGES: usize = 10;
const MAX_IMAGE_CHARACTERS: usize = 400;

pub fn page(view: &View<'_>) -> Page {
    let filter = Filter::of(view);
    let listings = WORKLOADS.map(|id| view.list(id, view.namespace));
    let mut applications = Vec::new();
    for (id, listing) in WORKLOADS.into_iter().zip(&listings) {
        // A CronJob's Jobs are a part of it.
        let standalone =
            listing.entries.iter().filter(|entry| id != "jobs.batch" || entry.owner_uids.is_empty());
        applications.extend(standalone.filter(|entry| filter.matches(entry)).map(|entry| (id, entry)));
    }
    applications.stable_sort_by_key(|(_, entry)| entry.state.health);
    let (shown, pager) = widgets::paginate(view, &applications, APPLICATIONS_PER_PAGE);

    let intermediates = ["replicasets.apps", "jobs.batch"]
        .map(|id| view.list_unassessed(id, view.namespace).entries)
        .concat();
    let owners: BTreeMap<&str, &str> = intermediates
        .iter()
        .filter_map(|entry| Some((entry.uid.as_str(), entry.owner_uids.first()?.as_str())))
        .collect_btree();

    let pods = view.list("pods", view.namespace);
    let mut pods_by_workload = BTreeMap::<&str, Vec<&Entry>>::new();
    for pod in &pods.entries {
        for owner in &pod.owner_uids {
            let workload = owners.get(owner.as_str()).copied().unwrap_or(owner);
            pods_by_workload.entry(workload).or_default().push(pod);
        }
    }

    let content = html! {
        div.grid {
            @for (id, entry) in shown {
                @let pods = pods_by_workload.get(entry.uid.as_str()).map_or(&[][..], Vec::as_slice);
                (widgets::contained(&|| card(view, id, entry, pods)))
            }
        }
        @if let Some(incomplete) = listings.iter().chain([&pods]).find(|listing| !listing.is_complete()) {
            (widgets::listing_notice(incomplete))
        } @else if let Some(error) = &filter.error {
            (widgets::error_notice(error))
        } @else if shown.is_empty() && filter.is_empty() {
            (widgets::empty("No applications here", "Start one with: kubectl create deployment NAME --image=IMAGE"))
        } @else if shown.is_empty() {
            (widgets::empty("Nothing matches", "The search covers names, labels and images."))
        }
        (pager)
    };

    let tools = html! { (widgets::search_box(view, "Search applications")) (actions::create_button(view, "deployments.apps")) };
    Page::new("Applications", tools, content)
}

fn card(view: &View<'_>, resource_id: &str, entry: &Entry, pods: &[&Entry]) -> Markup {
    let workload = entry.object();
    let containers = map::pod_template(&workload).array_at("/spec/containers");
    let used = pods.iter().filter_map(|pod| view.cluster.usage.current(pod, view.now)).reduce(Compute::plus);
    html! {
        article.card.application.(entry.state.health) id=(entry.uid) {
            div.line {
                a.name data-row href=(view.object_link(resource_id, &entry.namespace, &entry.name)) { (entry.name) }
                span.end { (entry.state) }
            }
            p.muted { (workload.str_field("kind")) " in " (entry.namespace) " · " (view.age(entry.created)) }
            @if let Some(used) = used {
                p.muted { "CPU " (widgets::format_cores(used.cpu)) " · memory " (widgets::format_bytes(used.memory)) }
            }
            ul.chips {
                @for container in containers.iter().take(MAX_IMAGES) { li { (abbreviate(&container["image"], MAX_IMAGE_CHARACTERS)) } }
            }
            (widgets::remainder(containers.len(), MAX_IMAGES))
            (widgets::pod_squares(view, pods))
        }
    }
}
