//! The causes that `skiff why` finds, with links to their objects and buttons for their remedies.

use maud::{Markup, html};
use small_code::StableSort;
use why::{Cause, Command, Text};

use crate::actions;
use crate::cluster::health::Subject;
use crate::view::View;
use crate::widgets::{commands, kind_link, remainder, statement};

const MAX_CAUSES: usize = 8;
const MAX_NAMED_OBJECTS: usize = 3;

fn subject_link(view: &View<'_>, namespace: &str, label: &Text) -> Markup {
    match Subject::parse(label, namespace) {
        Some(Subject { kind, namespace, name }) => kind_link(view, "", &kind, &namespace, &name),
        None => statement(label),
    }
}

/// Beside a button, the command is folded, so that more problems fit on a screen.
fn remedy(view: &View<'_>, command: &Command) -> Markup {
    let line = commands(&[command.line.to_string()]);
    match command.action.as_ref().map(|action| actions::remedy_button(view, action)) {
        Some(button) if !button.0.is_empty() => {
            html! { " " (button) details { summary { "Command" } (line) } }
        }
        _ => line,
    }
}

pub fn tree(view: &View<'_>, namespace: &str, causes: &[Cause]) -> Markup {
    let mut causes: Vec<&Cause> = causes.iter().collect();
    causes.stable_sort_by_key(|cause| !cause.is_problem());

    html! {
        ul.causes {
            @for cause in causes.iter().take(MAX_CAUSES) {
                li.note[!cause.is_problem()] {
                    @if !cause.objects.is_empty() {
                        span.subjects {
                            @for (index, label) in cause.objects.iter().take(MAX_NAMED_OBJECTS).enumerate() {
                                @if index > 0 { ", " }
                                (subject_link(view, namespace, label))
                            }
                            (remainder(cause.objects.len(), MAX_NAMED_OBJECTS)) ": "
                        }
                    }
                    (statement(&cause.statement()))
                    @if !cause.because.is_empty() { (tree(view, namespace, &cause.because)) }
                    @if let Some(fix) = &cause.fix {
                        div.remedy {
                            strong { @if cause.is_problem() { "Remedy" } @else { "Hint" } } " " (fix.as_str())
                            @if let Some(command) = &cause.command { (remedy(view, command)) }
                        }
                    }
                }
            }
        }
        (remainder(causes.len(), MAX_CAUSES))
    }
}
