//! The list of shells and port forwards, and the page of one shell.

use maud::{Markup, html};

use super::Page;
use crate::actions::{self, Action};
use crate::api::Unavailable;
use crate::cluster::activity::Activity;
use crate::cluster::entry::{Health, State};
use crate::cluster::forward::{self, Forward};
use crate::cluster::lookups::Freshness;
use crate::cluster::sessions::Session;
use crate::cluster::shell::Outcome;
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
    let (link, state) = match &session.activity {
        Activity::Shell(shell) => {
            let link = html! { a data-row href=(view.link(&["sessions", &session.id])) { "Shell in " (shell.container) } };
            let ending = shell.outcome.get().map(|outcome| widgets::statement(&outcome.statement()));
            (link, ending.unwrap_or_else(|| html! { (State::new(Health::Healthy, "Open")) }))
        }
        Activity::Forward(forward) => {
            let address = format!("127.0.0.1:{}", forward.ports.local);
            let link = html! {
                a data-row href={ "http://" (address) } target="_blank" rel="noreferrer" { (address) " → " (forward.ports.remote) }
            };
            (link, forward_state(view, session, forward))
        }
    };

    html! {
        tr id=(session.id) {
            td { (link) }
            td { (target_link(view, session)) }
            td.wrap { (state) }
            td { (stop_button(view, session)) }
        }
    }
}

/// A forward is open only while it has a pod to lead to.
fn forward_state(view: &View<'_>, session: &Session, forward: &Forward) -> Markup {
    let client = view.cluster.session.client.clone();
    let (target, port) = (session.target.clone(), forward.ports.remote);
    // A failure is this lookup's value, so that it replaces the last success.
    let obstacle =
        view.cluster.lookups.get(&format!("backend {}", session.id), Freshness::seconds(3), async move {
            Ok::<_, Unavailable>(
                forward::find_backend(&client, &target, port).await.err().map(|error| format!("{error:#}")),
            )
        });

    let failure = forward.failure.lock().clone();
    html! {
        @match (view.track(obstacle).as_deref(), failure) {
            (Err(problem), _) => { (widgets::unavailable(problem)) }
            (Ok(Some(obstacle)), _) => { (State::new(Health::Broken, "No pod")) " " (widgets::quotation(obstacle)) }
            (Ok(None), Some(failure)) => { (widgets::statement(&why::text!("The last connection failed: {}", failure))) }
            (Ok(None), None) => { (State::new(Health::Healthy, "Open")) }
        }
    }
}

/// The list, if the shell has been stopped.
pub fn shell(view: &View<'_>, id: &str) -> Page {
    let Some(session) = view.cluster.sessions.find(id) else { return list(view) };
    let Activity::Shell(shell) = &session.activity else { return list(view) };

    let tools = html! { (target_link(view, &session)) (stop_button(view, &session)) };
    let content = html! {
        @if let Some(outcome) = shell.outcome.get() {
            p #outcome .notice.neutral[matches!(outcome, Outcome::Exited(_))] role="alert" { (widgets::statement(&outcome.statement())) }
        }
        @if let Some(Outcome::Missing(_)) = shell.outcome.get() {
            p #no-shell .tools {
                "This image has no shell. A debug container brings its own."
                (actions::button(view, Action::Debug, &session.target, &shell.container))
            }
        }
        div #terminal tabindex="-1" data-client data-source=(endpoint(view, &session)) data-ended[shell.outcome.get().is_some()] {
            div #screen {}
            textarea #keyboard aria-label="Terminal input" autocapitalize="off" autocomplete="off" spellcheck="false" {}
        }
        p.muted { "Shift+Tab leaves the terminal. Ctrl+C copies selected text, and Ctrl+V pastes." }
    };
    Page::new(&format!("Shell in {}", shell.container), tools, content)
}
