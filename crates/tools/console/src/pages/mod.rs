//! The pages, and which URL shows which.

mod applications;
mod control_plane;
mod layout;
mod map;
mod nodes;
mod object;
mod overview;
mod pod;
mod resources;
mod timeline;

use api_machinery::names;
use maud::{Markup, html};

use crate::api::Unavailable;
use crate::cluster::discovery::ObjectRef;
use crate::view::View;
use crate::widgets;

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
    let page = route(view).unwrap_or_else(|problem| {
        Page::new("Console", html! {}, html! { div.card { (widgets::unavailable(&problem)) } })
    });
    Page { title: format!("{} · Skiff", page.title), body: layout::frame(view, page.body) }
}

fn route(view: &View<'_>) -> Result<Page, Unavailable> {
    let not_found = |message: &str| Unavailable::Refused { code: 404, message: message.to_owned() };
    if !view.namespace.is_empty() && !names::is_dns1123_label(view.namespace).is_empty() {
        return Err(not_found("This is not a valid name for a namespace."));
    }
    let catalog = view.track(view.cluster.catalog())?;
    let target = |id: &str, namespace: &str, name: &str| {
        ObjectRef::new(&view.cluster.resource(id)?, namespace, name).validated()
    };
    Ok(match view.location.segments()[..] {
        [] => overview::page(view),
        ["applications"] => applications::page(view),
        ["timeline"] => timeline::page(view, &catalog),
        ["resources"] => resources::index(view, &catalog),
        ["resources", id] => resources::table(view, &*view.cluster.resource(id)?),
        ["resources", id, name] => object::page(view, &target(id, "", name)?),
        ["resources", id, namespace, name] => object::page(view, &target(id, namespace, name)?),
        _ => return Err(not_found("The console has no page at this address.")),
    })
}
