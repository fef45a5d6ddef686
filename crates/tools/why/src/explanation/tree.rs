//! Prints an explanation as an indented tree, with each fix after an arrow.

use std::collections::BTreeSet;
use std::fmt::{Display, Formatter, Result};

use api_machinery::terminal::escape;

use crate::explanation::{Cause, Explanation, Weight, object_label};
use crate::snapshot::unseen::summarize_unseen;
use crate::text::Text;

/// The most objects that one cause names. The rest are counted.
const MAX_NAMED_OBJECTS: usize = 3;

impl Display for Explanation {
    fn fmt(&self, out: &mut Formatter<'_>) -> Result {
        let Explanation { kind, namespace, name, state, causes, unseen, .. } = self;
        writeln!(out, "{}", text!("{} {}.", object_label(kind, namespace, name), state).line())?;
        for step in &self.steps {
            writeln!(out, "  Checked: {}", step.line())?;
        }

        let (problems, notes): (Vec<&Cause>, Vec<&Cause>) =
            causes.iter().partition(|cause| cause.is_problem());
        for cause in problems.into_iter().chain(notes) {
            write_cause(cause, 1, out)?;
        }

        for unseen in summarize_unseen(unseen) {
            writeln!(out, "Could not list {}, so this explanation may be incomplete.", unseen.line())?;
        }
        Ok(())
    }
}

/// Replaces the causes of a pod or PVC that has been `seen` with a reference to them.
fn shorten_repeated(causes: &mut [Cause], namespace: &str, seen: &mut BTreeSet<String>) {
    for cause in causes.iter_mut().filter(|cause| cause.is_problem()) {
        let is_shared = cause.weight == Weight::Summary
            && cause.objects.first().is_some_and(|object| {
                object.starts_with("Pod ") || object.starts_with("PersistentVolumeClaim ")
            });
        if is_shared && !seen.insert(format!("{namespace} {}", cause.to_value())) {
            *cause =
                Cause { objects: cause.objects.clone(), ..Cause::new(text!("{} (see above)", cause.what)) };
        }
        shorten_repeated(&mut cause.because, namespace, seen);
    }
}

/// Prints several explanations. A pod or PVC that its workload has explained is not explained again for each Service and Ingress.
pub fn print_list(explanations: Vec<Explanation>) -> String {
    let mut seen = BTreeSet::new();
    let mut text = String::new();
    for mut explanation in explanations {
        // A workload is always explained in full, even if its client has been before it.
        let mut shortened = explanation.causes.clone();
        shorten_repeated(&mut shortened, &explanation.namespace, &mut seen);
        if explanation.api_version != "apps/v1" {
            explanation.causes = shortened;
        }
        text += &explanation.to_string();
    }
    text
}

fn write_cause(cause: &Cause, depth: usize, out: &mut Formatter<'_>) -> Result {
    let indent = "  ".repeat(depth);
    write!(out, "{indent}")?;
    if depth == 1 && !cause.is_problem() {
        write!(out, "Note: ")?;
    }
    if !cause.objects.is_empty() {
        write!(out, "{}: ", format_object_list(&cause.objects).line())?;
    }
    writeln!(out, "{}", cause.statement().lines().join(&format!("\n{indent}  ")))?;

    for because in &cause.because {
        write_cause(because, depth + 1, out)?;
    }
    if let Some(fix) = &cause.remedy() {
        writeln!(out, "{indent}-> {}", escape(fix))?;
    }
    Ok(())
}

/// One line for an object that has only notes.
pub fn brief_note(explanation: &Explanation) -> Option<String> {
    let mut cause = explanation.causes.first()?;
    while cause.weight == Weight::Summary {
        cause = cause.because.first()?;
    }
    let label = object_label(&explanation.kind, &explanation.namespace, &explanation.name);
    text!("Note: {}: {}", label, cause.statement()).lines().into_iter().next()
}

fn format_object_list(objects: &[Text]) -> Text {
    let named = Text::join(&objects[..objects.len().min(MAX_NAMED_OBJECTS)], ", ");
    match objects.len().saturating_sub(MAX_NAMED_OBJECTS) {
        0 => named,
        more => text!("{} and {} more", named, more),
    }
}
