//! Prints an explanation as an indented tree, with each fix after an arrow.

use std::fmt::{Display, Formatter, Result};

use api_machinery::terminal::escape;

use crate::explanation::{Cause, Explanation};

/// The most objects that one cause names. The rest are counted.
const MAX_NAMED_OBJECTS: usize = 3;

impl Display for Explanation {
    fn fmt(&self, out: &mut Formatter<'_>) -> Result {
        let Explanation { kind, namespace, name, state, causes, unseen, .. } = self;
        let place = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
        writeln!(out, "{}", escape(&format!("{kind} {place}{name} {state}.")))?;
        for cause in causes {
            write_cause(cause, 1, out)?;
        }
        for unseen in unseen {
            writeln!(out, "Could not list {}, so this explanation may be incomplete.", escape(unseen))?;
        }
        Ok(())
    }
}

fn write_cause(cause: &Cause, depth: usize, out: &mut Formatter<'_>) -> Result {
    let indent = "  ".repeat(depth);
    write!(out, "{indent}")?;
    if !cause.objects.is_empty() {
        write!(out, "{}: ", escape(&format_object_list(&cause.objects)))?;
    }
    // Quoted messages can have many lines.
    let mut lines = cause.what.lines().map(escape);
    writeln!(out, "{}", lines.next().unwrap_or_default())?;
    for more in lines.take(5) {
        writeln!(out, "{indent}  {more}")?;
    }
    for because in &cause.because {
        write_cause(because, depth + 1, out)?;
    }
    if let Some(fix) = &cause.fix {
        writeln!(out, "{indent}-> {}", escape(fix))?;
    }
    Ok(())
}

fn format_object_list(objects: &[String]) -> String {
    let named = objects.iter().take(MAX_NAMED_OBJECTS).map(String::as_str).collect::<Vec<_>>().join(", ");
    match objects.len().saturating_sub(MAX_NAMED_OBJECTS) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
