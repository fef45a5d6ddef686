//! The markup of each step of an action.

use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;

use super::plan::Plan;
use super::{Action, Form, Step, secret_text};
use crate::location::Location;
use crate::{helm, widgets, yaml};

const FORECAST_WAITING: &str = "Waiting to start";

fn frame(form: &Form, content: Markup, buttons: Option<Markup>) -> Markup {
    html! {
        form {
            h2 #dialog-title {
                @match form.action {
                    Action::Create => { "Create from YAML" }
                    Action::Shell => { "Open a shell in " (form.name) }
                    Action::Forward => { "Forward a port to " (form.name) }
                    Action::Run => { "Run " (form.name) " now" }
                    action if form.selection.is_empty() => { (action.label()) " " (form.name) }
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
                button type="button" data-close { @if buttons.is_some() { "Cancel" } @else { "Close" } }
                @if let Some(buttons) = buttons { (buttons) }
            }
        }
    }
}

pub fn input(form: &Form, error: Option<&str>) -> Markup {
    let content = html! {
        @if let Some(error) = error { p.notice.broken role="alert" { (error) } }
        @if form.action == Action::Scale {
            label.field { "Replicas" input name="input" type="number" min="0" required value=(form.input); }
        } @else if form.action == Action::Shell {
            label.field {
                "Container" select name="input" { @for name in &form.choices { (widgets::option(name, name, &form.input)) } }
            }
        } @else if form.action == Action::Forward {
            label.field { "Ports" input name="input" required placeholder="8080:80" value=(form.input); }
            p.muted { "LOCAL:REMOTE, or :REMOTE for any free port on this machine." }
        } @else {
            (editor(form))
        }
    };
    frame(form, content, Some(html! { button.primary value="Review" { "Review" } }))
}

fn editor(form: &Form) -> Markup {
    let fields =
        Location::new(&["data", "fields"]).with("context", &form.context).with("resource", &form.resource);
    html! {
        div.editor {
            // HTML drops the first line break of a text area, which must not be the user's.
            textarea name="input" aria-label="YAML" spellcheck="false" { "\n" (form.input) }
            div #fields data-fields=(fields) { h3 { "Fields of " (form.resource) } }
        }
    }
}

pub fn failure(form: &Form, error: &str) -> Markup {
    if form.takes_input() && form.step != Step::Open {
        return input(form, Some(error));
    }
    frame(form, html! { p.notice.broken role="alert" { (error) } }, None)
}

pub fn effects(plan: &Plan) -> Markup {
    html! {
        @for warning in &plan.warnings { p.notice { (warning) } }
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
        (forecast_placeholder(form.action))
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

fn release_values(release: &Value) -> Markup {
    let values =
        if release["config"].is_object() { yaml::to_text(&release["config"]) } else { String::new() };
    let parts = [
        ("Outcome", release.str_at("/info/description")),
        ("Values", values.as_str()),
        ("Notes", release.str_at("/info/notes")),
        ("Manifest", release.str_field("manifest")),
    ];
    html! {
        @for (title, text) in parts.into_iter().filter(|(_, text)| !text.is_empty()) {
            h3 { (title) }
            div.command { code { (text) } button type="button" data-copy=(text) { "Copy" } }
        }
    }
}

pub fn secret_values(form: &Form, secret: &Value) -> Markup {
    // A release that does not decode is shown as it is stored.
    if secret["type"] == helm::SECRET_TYPE
        && let Ok(release) = helm::decode(secret)
    {
        return frame(form, release_values(&release), None);
    }

    let content = html! {
        @for (key, encoded) in secret["data"].as_object().into_iter().flatten() {
            @let text = secret_text::decode_value(encoded);
            @let shown = text.as_deref().unwrap_or(encoded.str_or_empty());
            h3 { (key) @if text.is_none() { " (base64)" } }
            div.command { code { (shown) } button type="button" data-copy=(shown) { "Copy" } }
        }
        @if secret["data"].is_null() { p { "This Secret has no values." } }
    };
    frame(form, content, None)
}

/// The part of a confirmation that the browser fills; nothing if the action has no forecast.
fn forecast_placeholder(action: Action) -> Markup {
    html! {
        @if matches!(action, Action::Drain | Action::Scale | Action::Edit | Action::Delete) {
            h3 #forecast-title { "Forecast, from a copy of the cluster" }
            section #forecast aria-labelledby="forecast-title" tabindex="0" { (forecast_step(FORECAST_WAITING)) }
        }
    }
}

pub fn forecast_step(step: &str) -> Markup {
    html! { p.loading { @if step.is_empty() { (FORECAST_WAITING) } @else { (step) } } }
}
