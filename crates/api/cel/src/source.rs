//! Compile errors, formatted as upstream does, with the source line and a caret.

use std::fmt;

use small_code::StableSort;

/// One compile error and its offset in characters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    /// In characters from the start.
    pub offset: u32,
    /// The message.
    pub message: String,
}

/// The compile errors of an expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct CompileError {
    /// `None` if the source is too long to be repeated.
    text: Option<String>,
    /// In source order.
    pub issues: Vec<Issue>,
}

/// The longest source, in characters.
pub(crate) const MAX_SOURCE: usize = 100_000;

const MAX_ISSUES: usize = 100;

impl CompileError {
    pub(crate) fn new(source: &str, mut issues: Vec<Issue>) -> CompileError {
        issues.stable_sort_by_key(|issue| issue.offset);
        issues.truncate(MAX_ISSUES);
        let text = (source.len() <= MAX_SOURCE).then(|| source.to_owned());
        CompileError { text, issues }
    }
}

/// The line of a character, counted from 1, and its column, counted from 0.
fn line_and_column(text: &str, offset: u32) -> (usize, usize) {
    let mut line = 1;
    let mut column = 0;
    for character in text.chars().take(offset as usize) {
        if character == '\n' {
            line += 1;
            column = 0;
        } else {
            column += 1;
        }
    }
    (line, column)
}

impl fmt::Display for CompileError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, issue) in self.issues.iter().enumerate() {
            if index > 0 {
                out.write_str("\n")?;
            }

            // Upstream finds no line in an empty expression.
            if self.text.as_deref() == Some("") {
                return write!(out, "ERROR: <input>:1:0: {}", issue.message);
            }

            let source = self.text.as_deref().unwrap_or_default();
            let (line, column) = line_and_column(source, issue.offset);
            write!(out, "ERROR: <input>:{line}:{}: {}", column + 1, issue.message)?;
            if let Some(text) = source.split('\n').nth(line - 1) {
                write!(out, "\n | {}\n | {}^", text.replace('\t', " "), ".".repeat(column))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caret_marks_the_column() {
        let issue = |offset, message: &str| Issue { offset, message: message.to_owned() };
        let error = CompileError::new("ä ==\n  x", vec![issue(7, "two"), issue(2, "one")]);
        let expected = "ERROR: <input>:1:3: one\n | ä ==\n | ..^\nERROR: <input>:2:3: two\n |   x\n | ..^";
        assert_eq!(error.to_string(), expected);
    }
}
