//! The pages, and which URL shows which.

mod applications;
mod causes;
mod control_plane;
mod details;
mod last_day;
mod layout;
mod logs;
mod map;
mod nodes;
mod object;
mod overview;
mod pod;
mod releases;
mod resources;
mod search;
mod sessions;
mod timeline;
mod volumes;

use api_machinery::names;
use maud::{Markup, html};

use crate::api::Unavailable;
use crate::cluster::discovery::ObjectRef;
use crate::containment::{self, Failure};
use crate::view::View;
use crate::widgets;

/// More would hold up the browser.
const MAX_PAGE_BYTES: usize = 24 << 20;

pub struct Page {
    pub title: String,
    pub body: Markup,
}

impl Page {
    /// A page under a heading, with its filters beside that.
    fn new(title: &str, tools: Markup, content: Markup) -> Page {
        let body = html! { div.heading { h1 { (title) } div.tools { (tools) } } (content) };
        Page { title: title.to_owned(), body }
    }
}

pub fn render(view: &View<'_>) -> Page {
    let page = route_contained(view).unwrap_or_else(|problem| {
        Page::new("Console", html! {}, html! { div.card { (widgets::unavailable(&problem)) } })
    });
    Page {
        title: format!("{} · {} · Skiff", page.title, view.cluster.name()),
        body: layout::frame(view, page.body),
    }
}

/// It has no frame, which would be that of another cluster.
pub fn unusable_context(problem: &anyhow::Error, initial: &str) -> Page {
    let body = html! {
        main #main .alone tabindex="-1" aria-busy="false" {
            h1 { "This context cannot be opened" }
            (widgets::error_notice(problem))
            a href="/" { "Go to " (initial) }
        }
    };
    Page { title: "Skiff".to_owned(), body }
}

fn route_contained(view: &View<'_>) -> Result<Page, Unavailable> {
    let page = containment::run(|| route(view))??;
    if page.body.0.len() > MAX_PAGE_BYTES {
        return Err(Failure::TooLarge.into());
    }
    Ok(page)
}

fn route(view: &View<'_>) -> Result<Page, Unavailable> {
    if !view.namespace.is_empty() && !names::is_dns1123_label(view.namespace).is_empty() {
        return Err(Unavailable::NoSuchPage("This is not a valid name for a namespace."));
    }

    let catalog = view.track(view.cluster.catalog())?;
    let resource = |id: &str| {
        view.cluster.resource(id).or_else(|unknown| catalog.find_by_name(id).cloned().ok_or(unknown))
    };
    let target =
        |id: &str, namespace: &str, name: &str| ObjectRef::new(&resource(id)?, namespace, name).validated();

    Ok(match view.location.segments()[..] {
        [] => overview::page(view),
        ["applications"] => applications::page(view),
        ["timeline"] => timeline::page(view, &catalog),
        ["sessions"] => sessions::list(view),
        ["sessions", id] => sessions::shell(view, id),
        ["helm"] => releases::list(view),
        ["helm", namespace, name] if names::is_dns1123_label(namespace).is_empty() => {
            releases::page(view, namespace, name)
        }
        ["resources"] => resources::index(view, &catalog),
        ["resources", id] => resources::table(view, &resource(id)?),
        ["resources", id, name] => object::page(view, &target(id, "", name)?),
        ["resources", id, namespace, name] => object::page(view, &target(id, namespace, name)?),
        _ => return Err(Unavailable::NoSuchPage("The console has no page at this address.")),
    })
}
