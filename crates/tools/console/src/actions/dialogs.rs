//! The markup of each step of an action.

use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use maud::{Markup, html};
use serde_json::Value;

use super::plan::Plan;
use super::{Action, Form, Step};
use crate::widgets;

fn frame(form: &Form, content: Markup, buttons: Option<Markup>) -> Markup {
    html! {
        form {
            h2 #dialog-title { (form.action.label()) " " (form.name) }
            p.muted { (form.resource) @if !form.namespace.is_empty() { " in " (form.namespace) } }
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
        } @else {
            textarea name="input" aria-label="YAML" spellcheck="false" { (form.input) }
        }
    };
    frame(form, content, Some(html! { button.primary value="Review" { "Review" } }))
}

pub fn failure(form: &Form, error: &str) -> Markup {
    if form.action.takes_input() && form.step != Step::Open {
        return input(form, Some(error));
    }
    frame(form, html! { p.notice.broken role="alert" { (error) } }, None)
}

pub fn confirmation(form: &Form, plan: &Plan) -> Markup {
    let content = html! {
        @if form.step == Step::Confirm {
            p.notice role="alert" { "The object changed in the meantime, so nothing was done. This is the new plan." }
        }
        @for warning in &plan.warnings { p.notice { (warning) } }
        @if !plan.fields.is_empty() { h3 { "Changes, from a dry run" } (widgets::diff(&plan.fields)) }
        @if !plan.evictions.is_empty() {
            h3 { "Pods to evict" }
            ul.chips { @for pod in &plan.evictions { li { (pod.namespace) "/" (pod.name) } } }
        }
        h3 { "The same in a terminal" }
        div.command {
            // In boxes, so that lines do not break at the hyphens of a flag.
            code { @for word in plan.command.split(' ') { span { (word) } " " } }
            button type="button" data-copy=(plan.command) { "Copy" }
        }
    };
    let buttons = html! {
        @if form.action.takes_input() { button value="Back" { "Back" } }
        button.primary.danger[form.action.is_destructive()] value="Confirm" {
            @if form.action == Action::Edit { "Apply" } @else { (form.action.label()) }
        }
    };
    frame(form, content, Some(buttons))
}

pub fn secret_values(form: &Form, secret: &Value) -> Markup {
    let content = html! {
        @for (key, encoded) in secret["data"].as_object().into_iter().flatten() {
            @let text = STANDARD.decode(encoded.str_or_empty()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            @let shown = text.as_deref().unwrap_or(encoded.str_or_empty());
            h3 { (key) @if text.is_none() { " (base64)" } }
            div.command { code { (shown) } button type="button" data-copy=(shown) { "Copy" } }
        }
        @if secret["data"].is_null() { p { "This Secret has no values." } }
    };
    frame(form, content, None)
}
