//! The buttons that start actions: on an object's page, in the rows of a list, and beside a remedy.

use std::sync::Arc;

use maud::{Markup, html};
use serde_json::{Value, json};
use why::Verb;

use super::{Action, selection};
use crate::cluster::discovery::{ObjectRef, Resource};
use crate::view::View;

const ROW_ACTIONS: [Action; 9] = [
    Action::Shell,
    Action::Forward,
    Action::Reveal,
    Action::Run,
    Action::Scale,
    Action::Restart,
    Action::Drain,
    Action::Edit,
    Action::Delete,
];

fn form(view: &View<'_>, action: Action, target: &ObjectRef, input: &str) -> Value {
    json!({
        "action": action, "resource": target.resource.id, "namespace": target.namespace, "name": target.name,
        "input": input, "context": view.cluster.session.context,
    })
}

fn label(action: Action, target: &ObjectRef) -> &'static str {
    if action == Action::Edit && target.is_secret() { "Reveal and edit" } else { action.label() }
}

/// The button that starts an action; nothing if the user may not take it.
pub fn button(view: &View<'_>, action: Action, target: &ObjectRef, input: &str) -> Markup {
    render(view, action, target, input, action.hotkey())
}

fn render(view: &View<'_>, action: Action, target: &ObjectRef, input: &str, hotkey: Option<&str>) -> Markup {
    html! {
        @if action.is_offered(view, target) {
            button.danger[action.is_destructive()] type="button" data-action=(form(view, action, target, input)) data-hotkey=[hotkey] {
                (label(action, target))
            }
        }
    }
}

/// The buttons for the selected rows of a table.
pub fn selection_buttons(view: &View<'_>, resource: &Arc<Resource>) -> Markup {
    let all = ObjectRef::new(resource, view.namespace, "");
    html! { @for action in selection::ACTIONS { (render(view, action, &all, "", None)) } }
}

/// Opens the editor with a template of this resource. The manifest may have any kinds.
pub fn create_button(view: &View<'_>, resource_id: &str) -> Markup {
    let Ok(resource) = view.cluster.resource(resource_id) else { return html! {} };
    let namespace = if view.namespace.is_empty() { &view.cluster.session.namespace } else { view.namespace };
    button(view, Action::Create, &ObjectRef::new(&resource, namespace, ""), "")
}

/// What the user may do to all objects of a list. A review for each row would take hundreds of requests.
pub struct RowActions(Vec<Action>);

impl RowActions {
    pub fn of(view: &View<'_>, resource: &Arc<Resource>) -> RowActions {
        let all = ObjectRef::new(resource, view.namespace, "");
        RowActions(ROW_ACTIONS.into_iter().filter(|action| action.is_offered(view, &all)).collect())
    }

    /// The style sheet prints the labels, so that a copied table lacks them.
    pub fn buttons(&self, view: &View<'_>, target: &ObjectRef) -> Markup {
        html! {
            @for action in &self.0 {
                button.danger[action.is_destructive()] type="button" data-action=(form(view, *action, target, ""))
                    data-hotkey=[action.hotkey()] title=[action.hotkey()] data-label=(label(*action, target)) {}
            }
        }
    }
}

/// Starts the action that does what a remedy's command does, or leads to the page that shows what it prints.
pub fn remedy_button(view: &View<'_>, remedy: &why::Action) -> Markup {
    let catalog = view.cluster.catalog().ok();
    let Some(resource) =
        catalog.as_ref().and_then(|catalog| catalog.find_kind(&remedy.api_version, &remedy.kind))
    else {
        return html! {};
    };
    let target = ObjectRef::new(resource, &remedy.namespace, &remedy.name);

    let (action, input) = match &remedy.verb {
        Verb::Patch(patch) => (Action::Patch, patch.to_string()),
        Verb::ResumeRollout => (Action::Patch, json!({"spec": {"paused": null}}).to_string()),
        Verb::Restart => (Action::Restart, String::new()),
        Verb::RollBack(revision) => (Action::RollBack, revision.to_string()),
        Verb::Scale(replicas) => (Action::Scale, replicas.to_string()),
        Verb::Uncordon => (Action::Uncordon, String::new()),
        Verb::DeletePod => (Action::Delete, String::new()),
        Verb::Revert(revision) => (Action::Revert, revision.to_string()),
        Verb::Recreate(revision) => (Action::Recreate, revision.to_string()),
        Verb::Logs { container, is_previous } => {
            let logs = view.link_to(&target).with("tab", "logs").with("container", container);
            return html! { a.button href=(logs.with("mode", if *is_previous { "previous" } else { "" })) { "Open the log" } };
        }
        Verb::Explain => return html! { a.button href=(view.link_to(&target)) { "Open it" } },
    };
    render(view, action, &target, &input, None)
}
