//! The markup of each step of an action.

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::drain::{Eviction, Remaining};
use super::merge::Conflicts;
use super::plan::Plan;
use super::{Action, Form, Step, secret_text};
use crate::location::Location;
use crate::{helm, widgets};

const FORECAST_WAITING: &str = "Waiting to start";

fn frame(form: &Form, content: Markup, buttons: Option<Markup>) -> Markup {
    html! {
        form {
            h2 #dialog-title {
                @match form.action {
                    Action::Create => { "Create from YAML" }
                    Action::Shell => { "Open a shell in " (widgets::object_name(&form.name)) }
                    Action::Forward => { "Forward a port to " (widgets::object_name(&form.name)) }
                    Action::Patch => { "Apply the remedy to " (widgets::object_name(&form.name)) }
                    Action::Run => { "Run " (widgets::object_name(&form.name)) " now" }
                    action if form.selection.is_empty() => { (action.label()) " " (widgets::object_name(&form.name)) }
                    action => { (action.label()) " " (widgets::count(form.selection.len(), "object")) }
                }
            }
            p.muted {
                @if !form.context.is_empty() { "Context " strong.context { (form.context) } " · " }
                @if form.action == Action::Create { "any kinds, by default" } @else { (form.resource) }
                @if !form.namespace.is_empty() { " in " (form.namespace) }
            }
            (content)
            footer {
                button type="button" data-close {
                    @if buttons.is_none() { "Close" } @else if form.evicted.is_empty() { "Cancel" } @else { "Stop draining" }
                }
                @if let Some(buttons) = buttons { (buttons) }
            }
        }
    }
}

pub fn input(form: &Form, error: Option<&anyhow::Error>) -> Markup {
    let content = html! {
        @if let Some(error) = error { (widgets::error_notice(error)) }
        @if form.action == Action::Scale {
            label.field { "Replicas" input name="input" type="number" min="0" required value=(form.input); }
        } @else if matches!(form.action, Action::Shell | Action::Debug) {
            label.field {
                "Container" select name="input" { @for name in &form.choices { (widgets::option(name, name, &form.input)) } }
            }
            @if form.action == Action::Debug {
                label.field { "Image" input name="image" required value=(form.image); }
                p.muted { "A new container with this image shares the network and the processes of that one." }
            }
        } @else if form.action == Action::RollBack {
            (revisions(form))
        } @else if form.action == Action::Forward {
            label.field { "Ports" input name="input" required placeholder="8080:80" value=(form.input); }
            p.muted { "LOCAL:REMOTE, or :REMOTE for any free port on this machine." }
        } @else {
            (editor(form))
        }
    };
    frame(form, content, Some(html! { button.primary value="Review" { "Review" } }))
}

fn revisions(form: &Form) -> Markup {
    html! {
        ul.rows #revisions aria-label="Earlier revisions" {
            @for choice in &form.revisions {
                @let number = choice.number.to_string();
                li {
                    label.line {
                        input type="radio" name="input" required value=(number) checked[number == form.input];
                        strong { "Revision " (number) } (widgets::object_name(&choice.images))
                        @if !choice.change_cause.is_empty() { (widgets::quotation(&choice.change_cause)) }
                        @if choice.is_abandoned { span.tag { "was rolled back" } }
                        @if choice.has_ready_pods { span.tag { "has ready pods" } }
                    }
                }
            }
        }
    }
}

fn editor(form: &Form) -> Markup {
    let fields =
        Location::new(&["data", "fields"]).with("context", &form.context).with("resource", &form.resource);
    html! {
        div.editor {
            div.source {
                // HTML drops the first line break of a text area, which must not be the user's.
                textarea name="input" aria-label="YAML" spellcheck="false" { "\n" (form.input) }
            }
            div #fields data-fields=(fields) { h3 { "Fields of " (form.resource) } }
        }
        p.muted { "Tab indents. After Ctrl+M, it moves to the next control." }
    }
}

pub fn failure(form: &Form, error: &anyhow::Error) -> Markup {
    if let Some(conflicts) = error.downcast_ref() {
        return conflict(form, conflicts);
    }
    if form.takes_input() && form.step != Step::Open {
        return input(form, Some(error));
    }
    frame(form, widgets::error_notice(error), None)
}

fn conflict(form: &Form, Conflicts { fields, .. }: &Conflicts) -> Markup {
    let content = html! {
        p.notice role="alert" {
            @if form.winner.is_some() { "Something changed after you chose, so nothing was done. " }
            "Somebody else has changed the same fields. Choose whose values they get; all other changes are merged."
        }
        h3 { "Theirs (−) and yours (+)" }
        (widgets::diff(fields))
    };
    let buttons = html! {
        @if form.takes_input() { button value="Back" { "Back" } }
        button value="KeepTheirs" { "Keep theirs" }
        button value="UseMine" { "Use mine" }
    };
    frame(form, content, Some(buttons))
}

/// The browser requests the next round for as long as it shows `#draining`.
pub fn drain_progress(form: &Form, remaining: &Remaining, may_delete: &dyn Fn(&Eviction) -> bool) -> Markup {
    let Remaining { blocked, terminating, unconfirmed } = remaining;
    let start = |action: Action, resource: &str, namespace: &str, name: &str| json!({"action": action, "resource": resource, "namespace": namespace, "name": name, "context": form.context});
    // In another tab, since the drain needs this one.
    let link = |segments: &[&str], namespace: &str, label: &str| {
        let page = Location::new(segments).with("ns", namespace).with("context", &form.context);
        html! { a href=(page) target="_blank" { (label) } }
    };
    let pod_link = |Eviction { namespace, name, .. }: &Eviction| {
        link(&["resources", "pods", namespace, name], namespace, &format!("{namespace}/{name}"))
    };

    let waiting = blocked.len() + terminating.len();
    let content = html! {
        @if waiting > 0 {
            p #draining .loading { "Waiting for " (widgets::count(waiting, "pod")) ". If you stop, the node stays cordoned." }
        }
        @if !blocked.is_empty() {
            h3 { "Not evicted yet" }
            p.muted { "The drain keeps trying. If a budget refuses, add replicas, relax the budget, or delete the pod in spite of it." }
            ul.rows #blocked {
                @for (pod, refusal) in blocked {
                    li id=(pod.uid) {
                        div.line {
                            (pod_link(pod))
                            span.end { (link(&["resources", "poddisruptionbudgets.policy"], &pod.namespace, "Budgets")) }
                            @if may_delete(pod) {
                                button.danger type="button" data-action=(start(Action::Delete, "pods", &pod.namespace, &pod.name)) { "Delete" }
                            }
                        }
                        (refusal)
                    }
                }
            }
        }
        @for (title, pods) in [("Terminating", terminating), ("Arrived after you confirmed; drain again to evict them", unconfirmed)] {
            @if !pods.is_empty() { h3 { (title) } ul.chips { @for pod in pods { li { (pod_link(pod)) } } } }
        }
    };
    let uncordon = html! { button type="button" data-action=(start(Action::Uncordon, "nodes", "", &form.name)) { "Stop and uncordon" } };
    frame(form, content, (waiting > 0).then_some(uncordon))
}

pub fn effects(plan: &Plan) -> Markup {
    html! {
        @for warning in &plan.warnings { p.notice { (widgets::statement(warning)) } }
        @if !plan.fields.is_empty() { h3 { "Changes, from a dry run" } (widgets::diff(&plan.fields)) }
        @if !plan.evictions.is_empty() {
            h3 { "Pods to evict" }
            ul.chips { @for pod in &plan.evictions { li { (pod.namespace) "/" (pod.name) } } }
        }
    }
}

pub fn confirmation(form: &Form, effects: Markup, commands: &[String]) -> Markup {
    let content = html! {
        @if form.step == Step::Confirm {
            p.notice role="alert" { "Something changed in the meantime, so nothing was done. This is the new plan." }
        }
        (forecast_placeholder(form))
        (effects)
        h3 { "The same in a terminal" }
        (widgets::commands(commands))
    };

    let buttons = html! {
        @if form.takes_input() { button value="Back" { "Back" } }
        button.primary.danger[form.action.is_destructive()] value="Confirm" {
            @if form.action == Action::Edit { "Apply" } @else if form.action == Action::Shell { "Open" } @else { (form.action.label()) }
        }
    };
    frame(form, content, Some(buttons))
}

pub fn release_values(form: &Form, parts: &[helm::Part]) -> Markup {
    let content = html! {
        p.muted { "Whoever may write Secrets in this namespace can have written the following." }
        @for helm::Part { title, text } in parts {
            @match text {
                Some(text) if text.is_empty() => {}
                Some(text) => {
                    h3 { (title) }
                    (widgets::revealed(text))
                }
                None => { h3 { (title) } p.notice { "This is too large for the console. `helm get all` prints it." } }
            }
        }
    };
    frame(form, content, None)
}

pub fn secret_values(form: &Form, secret: &Value) -> Markup {
    let content = html! {
        @for (key, encoded) in secret["data"].as_object().into_iter().flatten() {
            @let text = secret_text::decode_value(encoded);
            @let shown = text.as_deref().unwrap_or(encoded.str_or_empty());
            h3 { (key) @if text.is_none() { " (base64)" } }
            (widgets::revealed(shown))
        }
        @if secret["data"].is_null() { p { "This Secret has no values." } }
    };
    frame(form, content, None)
}

/// The part of a confirmation that the browser fills; nothing if the action has no forecast.
fn forecast_placeholder(form: &Form) -> Markup {
    let has_forecast = match form.action {
        Action::Drain | Action::Scale | Action::Delete => true,
        action => action.is_update() && form.selection.is_empty(),
    };
    html! {
        @if has_forecast {
            h3 #forecast-title { "Forecast, from a copy of the cluster" }
            section #forecast aria-labelledby="forecast-title" tabindex="0" { (forecast_step(FORECAST_WAITING)) }
        }
    }
}

pub fn forecast_step(step: &str) -> Markup {
    html! { p.loading { @if step.is_empty() { (FORECAST_WAITING) } @else { (step) } } }
}
