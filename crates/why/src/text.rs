//! Explanations as people read them: a line for each cause, what it comes from below it, what mends it behind an arrow.

use std::fmt::{Formatter, Result};

use crate::terminal::escape;
use crate::{Cause, Explanation};

/// More objects than this are only counted.
const NAMED: usize = 3;

pub fn write(explanation: &Explanation, out: &mut Formatter<'_>) -> Result {
    let Explanation { kind, namespace, name, state, causes, unseen, .. } = explanation;
    let place = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    writeln!(out, "{}", escape(&format!("{kind} {place}{name} {state}.")))?;
    for cause in causes {
        line(cause, 1, out)?;
    }
    for unseen in unseen {
        writeln!(out, "You may not see {}; there may be more to say.", escape(unseen))?;
    }
    Ok(())
}

fn line(cause: &Cause, depth: usize, out: &mut Formatter<'_>) -> Result {
    let indent = "  ".repeat(depth);
    write!(out, "{indent}")?;
    if !cause.objects.is_empty() {
        write!(out, "{}: ", escape(&listed(&cause.objects)))?;
    }
    // Messages of others may have several lines; a few are enough.
    let mut lines = cause.what.lines().map(escape);
    writeln!(out, "{}", lines.next().unwrap_or_default())?;
    for more in lines.take(5) {
        writeln!(out, "{indent}  {more}")?;
    }
    for because in &cause.because {
        line(because, depth + 1, out)?;
    }
    if let Some(fix) = &cause.fix {
        writeln!(out, "{indent}-> {}", escape(fix))?;
    }
    Ok(())
}

fn listed(objects: &[String]) -> String {
    let named = objects.iter().take(NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
    match objects.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
