//! The list of shells and port forwards, and the page of one shell.

use std::sync::atomic::Ordering;

use maud::{Markup, html};

use super::Page;
use crate::actions::{self, Action};
use crate::cluster::activity::Activity;
use crate::cluster::entry::{Health, State};
use crate::cluster::sessions::Session;
use crate::location::Location;
use crate::view::View;
use crate::widgets;

fn endpoint(view: &View<'_>, session: &Session) -> Location {
    view.endpoint("session").with("id", &session.id)
}

fn stop_button(view: &View<'_>, session: &Session) -> Markup {
    html! { button.danger type="button" data-stop=(endpoint(view, session)) { "Stop" } }
}

fn target_link(view: &View<'_>, session: &Session) -> Markup {
    html! { a href=(view.link_to(&session.target)) { (session.target.resource.kind) " " (session.target) } }
}

pub fn list(view: &View<'_>) -> Page {
    let sessions = view.cluster.sessions.list();
    let rows = html! { @for session in &sessions { (row(view, session)) } };
    let content = html! {
        @if sessions.is_empty() {
            (widgets::empty("No shells or port forwards in this context", "They start on the page of a pod, a workload or a Service."))
        } @else {
            div.card { (widgets::table("Sessions", &["Session", "Object", "State", "Action"], rows)) }
        }
    };
    Page::new("Sessions", html! {}, content)
}

fn row(view: &View<'_>, session: &Session) -> Markup {
    let (link, problem) = match &session.activity {
        Activity::Shell(shell) => {
            let link = html! { a data-row href=(view.link(&["sessions", &session.id])) { "Shell in " (shell.container) } };
            (link, shell.outcome.get().cloned())
        }
        Activity::Forward(forward) => {
            let address = format!("127.0.0.1:{}", forward.ports.local);
            let link = html! {
                a data-row href={ "http://" (address) } target="_blank" rel="noreferrer" { (address) " → " (forward.ports.remote) }
            };
            let failure = forward.failure.lock();
            (link, failure.as_ref().map(|failure| why::text!("The last connection failed: {}", failure)))
        }
    };

    html! {
        tr id=(session.id) {
            td { (link) }
            td { (target_link(view, session)) }
            td.wrap { @if let Some(problem) = problem { (widgets::statement(&problem)) } @else { (State::new(Health::Healthy, "Open")) } }
            td { (stop_button(view, session)) }
        }
    }
}

/// The list, if the shell has been stopped.
pub fn shell(view: &View<'_>, id: &str) -> Page {
    let Some(session) = view.cluster.sessions.find(id) else { return list(view) };
    let Activity::Shell(shell) = &session.activity else { return list(view) };

    let tools = html! { (target_link(view, &session)) (stop_button(view, &session)) };
    let content = html! {
        @if let Some(outcome) = shell.outcome.get() { p #outcome .notice role="alert" { (widgets::statement(outcome)) } }
        @if shell.is_missing.load(Ordering::Relaxed) {
            p #no-shell .tools {
                "This image has no shell. A debug container brings its own."
                (actions::button(view, Action::Debug, &session.target, &shell.container))
            }
        }
        div #terminal data-client data-source=(endpoint(view, &session)) data-ended[shell.outcome.get().is_some()] {
            div #screen {}
            textarea #keyboard aria-label="Terminal input" autocapitalize="off" autocomplete="off" spellcheck="false" {}
        }
        p.muted { "Shift+Tab leaves the terminal. Ctrl+C copies selected text, and Ctrl+V pastes." }
    };
    Page::new(&format!("Shell in {}", shell.container), tools, content)
}
