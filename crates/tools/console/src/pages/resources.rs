//! The index of all kinds, and the table of any one.

use std::sync::Arc;

use api_machinery::quantity::Quantity;
use maud::{Markup, html};
use serde_json::json;
use small_code::StableSort;

use super::{Page, nodes, object, search, volumes};
use crate::actions::RowActions;
use crate::cluster::discovery::{Catalog, ObjectRef, Resource};
use crate::cluster::entry::{Compute, Entry, Health, State};
use crate::cluster::watches::Listing;
use crate::filter::Filter;
use crate::view::View;
use crate::{actions, widgets};

const ROWS_PER_PAGE: usize = 100;

pub fn index(view: &View<'_>, catalog: &Catalog) -> Page {
    let search = view.search();
    // `po` means pods, and not every kind with these letters.
    let is_short_name = catalog.resources.iter().any(|resource| resource.short_names.contains(&search));
    let matching: Vec<_> = catalog
        .resources
        .iter()
        .filter(|resource| resource.has_name(&search) || (!is_short_name && resource.id.contains(&search)))
        .collect();

    let content = html! {
        div.kinds {
            @for group in matching.chunk_by(|a, b| a.group == b.group) {
                section.card {
                    h2 { @if group[0].group.is_empty() { "core" } @else { (group[0].group) } }
                    @for resource in group {
                        a data-row href=(view.link(&["resources", &resource.id])) data-exact[resource.has_name(&search)] {
                            (resource.title()) " " span.muted { (resource.short_names.join(", ")) }
                        }
                    }
                }
            }
        }
        (search::objects(view, catalog, &search))
    };

    let tools = html! { (widgets::search_box(view, "Search kinds and objects")) (actions::create_button(view, "configmaps")) };
    Page::new("Resources", tools, content)
}

/// Where the values of a column come from. Ages are computed here, because the server's grow stale.
#[derive(Clone, Copy)]
enum Source {
    Name,
    /// Stands in for an Event's name, which says nothing.
    Reason,
    Namespace,
    Age,
    LastSeen,
    Cell(usize),
    Cpu(UsageOf),
    Memory(UsageOf),
    Volume(volumes::Field),
}

type UsageOf = fn(&View<'_>, &Entry) -> Option<Compute>;

struct Column<'a> {
    name: &'a str,
    source: Source,
}

impl Column<'_> {
    fn text<'a>(&self, entry: &'a Entry) -> &'a str {
        match self.source {
            Source::Name => &entry.name,
            Source::Reason if entry.state.text.is_empty() => &entry.name,
            Source::Reason => &entry.state.text,
            Source::Namespace => &entry.namespace,
            Source::Cell(index) => entry.cells.get(index).map_or("", String::as_str),
            Source::Volume(volumes::Field::Node) => entry.volume.as_ref().map_or("", |volume| &volume.node),
            Source::Volume(volumes::Field::Activity) => {
                entry.volume.as_ref().and_then(|volume| volume.activity).map_or("", |action| action.name())
            }
            Source::Age | Source::LastSeen | Source::Cpu(_) | Source::Memory(_) | Source::Volume(_) => "",
        }
    }

    fn sort_key(&self, view: &View<'_>, entry: &Entry) -> SortKey {
        match self.source {
            Source::Age => SortKey::Number(-i128::from(entry.created)),
            Source::LastSeen => SortKey::Number(-i128::from(entry.changed)),
            Source::Cpu(usage) => {
                SortKey::Number(usage(view, entry).map_or(-1, |used| (used.cpu * 1e9) as i128))
            }
            Source::Memory(usage) => {
                SortKey::Number(usage(view, entry).map_or(-1, |used| used.memory as i128))
            }
            Source::Volume(volumes::Field::Used) => SortKey::Number(
                entry.volume.as_ref().and_then(|volume| volume.used_bytes).map_or(-1, i128::from),
            ),
            Source::Volume(volumes::Field::LastBackup) => SortKey::Number(
                -entry.volume.as_ref().and_then(|volume| volume.last_backup).map_or(0, i128::from),
            ),
            _ => SortKey::of(self.text(entry)),
        }
    }

    fn cell(&self, view: &View<'_>, resource: &Resource, entry: &Entry) -> Markup {
        let text = self.text(entry);
        let State { health, text: state } = &entry.state;
        html! {
            @match self.source {
                Source::Name | Source::Reason => {
                    @if !state.is_empty() { span.dot.(health) role="img" aria-label=(state) title=(state) {} }
                    a data-row href=(view.object_link(&resource.id, &entry.namespace, &entry.name)) { (text) }
                }
                Source::Age => { (view.age(entry.created)) }
                Source::LastSeen => { (view.age(entry.changed)) }
                Source::Cpu(usage) => { (usage(view, entry).map_or("–".into(), |used| widgets::format_cores(used.cpu))) }
                Source::Memory(usage) => { (usage(view, entry).map_or("–".into(), |used| widgets::format_bytes(used.memory))) }
                Source::Volume(field) => { (volumes::cell(view, entry.volume.as_deref(), field)) }
                _ if self.name == "Status" && *health <= Health::Changing => { (State::new(*health, text)) }
                _ if self.name == "Object" && !entry.referred_kind.is_empty() => {
                    (widgets::kind_link(view, "", &entry.referred_kind, &entry.namespace, &entry.refers_to))
                }
                // Without the server's "(5m ago)".
                _ if self.name == "Restarts" => { (text.split(" (").next().unwrap_or(text)) }
                _ if text == "<none>" => { span.muted { "–" } }
                _ if text.len() > 48 => { div.long { (text) } }
                _ => { (text) }
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    Number(i128),
    /// With its numbers padded, so that `web-9` comes before `web-10`.
    Text(Vec<u8>),
}

impl SortKey {
    fn of(text: &str) -> SortKey {
        if text.starts_with(|first: char| first.is_ascii_digit() || first == '-')
            && let Ok(quantity) = Quantity::parse(text.split(' ').next().unwrap_or(text))
        {
            return SortKey::Number(quantity.nanos());
        }

        let mut padded = Vec::new();
        for run in text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
            if run[0].is_ascii_digit() {
                padded.resize(padded.len() + 10_usize.saturating_sub(run.len()), b'0');
            }
            padded.extend_from_slice(run);
        }
        SortKey::Text(padded)
    }
}

fn columns<'a>(view: &View<'_>, resource: &Resource, listing: &'a Listing) -> Vec<Column<'a>> {
    let mut columns = vec![match resource.id.as_str() {
        "events" => Column { name: "Reason", source: Source::Reason },
        _ => Column { name: "Name", source: Source::Name },
    }];
    if resource.is_namespaced && view.namespace.is_empty() {
        columns.push(Column { name: "Namespace", source: Source::Namespace });
    }

    for (index, column) in listing.columns.iter().enumerate() {
        let source = match column.name.as_str() {
            name if name == columns[0].name && (index == 0 || resource.kind == "Event") => continue,
            name if column.is_wide && name != "Node" && view.location.get("wide").is_empty() => continue,
            "Age" => Source::Age,
            "Last Seen" if resource.kind == "Event" => Source::LastSeen,
            _ => Source::Cell(index),
        };
        columns.push(Column { name: &column.name, source });
    }

    // They come before the server's long columns, which fill the window.
    if listing.entries.iter().any(|entry| entry.volume.is_some()) {
        let at = columns.iter().position(|column| column.name == "Volume").unwrap_or(columns.len());
        columns.splice(
            at..at,
            volumes::COLUMNS.map(|(name, field)| Column { name, source: Source::Volume(field) }),
        );
    }

    let usage: UsageOf = match resource.id.as_str() {
        "pods" => |view, pod| view.cluster.usage.current(pod, view.now),
        "nodes" => nodes::usage,
        _ => return columns,
    };
    columns.push(Column { name: "CPU", source: Source::Cpu(usage) });
    columns.push(Column { name: "Memory", source: Source::Memory(usage) });
    columns
}

pub fn table(view: &View<'_>, resource: &Arc<Resource>) -> Page {
    let listing = view.list(&resource.id, view.namespace);
    let columns = columns(view, resource, &listing);
    let filter = Filter::of(view);
    let mut rows: Vec<_> = listing.entries.iter().filter(|entry| filter.matches(entry)).collect();

    let sorted_by = match view.location.get("sort") {
        "" if resource.kind == "Event" => "Last Seen",
        chosen => chosen,
    };
    if let Some(column) = columns.iter().find(|column| column.name == sorted_by) {
        rows.stable_sort_by_cached_key(|entry| column.sort_key(view, entry));
    }
    if view.location.get("order") == "descending" {
        rows.reverse();
    }

    let (shown, pager) = widgets::paginate(view, &rows, ROWS_PER_PAGE);
    let title = resource.title();
    let tools = html! {
        @if listing.is_complete() || !listing.entries.is_empty() {
            span #count .muted { @if !filter.is_empty() { (rows.len()) " of " } (widgets::count(listing.entries.len(), "object")) }
        }
        @if listing.columns.iter().any(|column| column.is_wide) { (widgets::checkbox(view, "wide", "All columns")) }
        (widgets::search_box(view, "Search names, labels, columns"))
        (actions::create_button(view, &resource.id))
    };

    let buttons = actions::selection_buttons(view, resource);
    let row_actions = RowActions::of(view, resource);
    let is_selectable = !buttons.0.is_empty();
    let content = html! {
        (widgets::listing_notice(&listing))
        @if !shown.is_empty() {
            div #table .card.scroll {
                table {
                    thead {
                        tr {
                            @if is_selectable { td.select { input #select-all type="checkbox" aria-label="Select all rows"; } }
                            @for column in &columns { (heading(view, column.name, sorted_by)) }
                            td.row-actions {}
                        }
                    }
                    tbody {
                        @for entry in shown {
                            tr id={ (entry.namespace) "/" (entry.name) } {
                                @if is_selectable { (selection_cell(entry)) }
                                @for column in &columns { td { (widgets::contained(&|| column.cell(view, resource, entry))) } }
                                (actions_cell(view, &row_actions, &ObjectRef::new(resource, &entry.namespace, &entry.name)))
                            }
                        }
                    }
                }
            }
        } @else if let Some(error) = &filter.error {
            (widgets::error_notice(error))
        } @else if !listing.entries.is_empty() {
            (widgets::empty("Nothing matches", "Try fewer words, !word, one|other, or a label selector such as app=web."))
        } @else if listing.is_complete() {
            @let scope = if resource.is_namespaced && !view.namespace.is_empty() { view.namespace } else { "the cluster" };
            (widgets::empty(&format!("No {title} in {scope}"), "New ones appear here as they are created."))
        }
        (pager)
        @if is_selectable { div #selection .card.tools { strong #selected data-client {} (buttons) } }
    };
    Page::new(&title, tools, content)
}

fn actions_cell(view: &View<'_>, row_actions: &RowActions, target: &ObjectRef) -> Markup {
    let tabs = object::tabs_of(&target.resource.id)
        .iter()
        .filter_map(|tab| Some((*tab, object::hotkey_of_tab(tab)?)));
    html! {
        td.row-actions {
            div {
                @for (tab, key) in tabs {
                    a.button href=(view.link_to(target).with("tab", &tab.to_lowercase())) data-hotkey=(key) title=(key) data-label=(tab) {}
                }
                (row_actions.buttons(view, target))
            }
        }
    }
}

fn selection_cell(entry: &Entry) -> Markup {
    let selected = json!({"namespace": entry.namespace, "name": entry.name});
    // With the UID, a successor of the same name does not inherit the mark.
    html! { td.select { input id={ "select-" (entry.uid) } type="checkbox" data-select=(selected) data-hotkey=" " aria-label={ "Select " (entry.name) }; } }
}

fn heading(view: &View<'_>, name: &str, sorted_by: &str) -> Markup {
    let order = if view.location.get("order") == "descending" { "descending" } else { "ascending" };
    let order = (name == sorted_by).then_some(order);
    let next_order = if order == Some("ascending") { "descending" } else { "" };
    let link = view.location.with("sort", name).with("order", next_order).with("page", "");
    html! { th aria-sort=[order] { a href=(link) { (name) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_quantities_sort_by_value() {
        for [less, more] in
            [["web-9", "web-10"], ["512Mi", "1Gi"], ["9 (1m ago)", "10"], ["10.0.0.9", "10.0.0.10"]]
        {
            assert!(SortKey::of(less) < SortKey::of(more), "{less} {more}");
        }
    }
}
