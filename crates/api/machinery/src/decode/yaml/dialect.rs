//! Syntax that go-yaml accepts and the YAML 1.2 parser does not. Each occurrence is rewritten where the parser stops, without
//! changing line numbers, and the text is parsed again.

use std::ops::Range;

use serde_saphyr::granit_parser::{ErrorKind, ScanError, Span};

pub(super) struct Rewrite {
    pub range: Range<usize>,
    pub text: String,
    /// The rewrite is only right if this line turns out to be inside a flow collection.
    pub flow_line: Option<usize>,
}

/// The rewrite that gets past a syntax error, if there is one.
pub(super) fn for_error(text: &str, error: &ScanError) -> Option<Rewrite> {
    let at = error.marker().byte_offset()?;
    let (before, rest) = text.split_at_checked(at)?;
    let replace =
        |length: usize, text: String| Some(Rewrite { range: at..at + length, text, flow_line: None });

    match error.kind() {
        // [cat, -]
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if rest.starts_with('-') => {
            replace(1, "'-'".into())
        }
        // "a"# comment
        ErrorKind::CommentNotSeparated if rest.starts_with('#') => replace(0, " ".into()),
        // "it\'s"
        ErrorKind::UnknownQuotedScalarEscape if rest.starts_with('"') => {
            let (length, unescaped) = unescape_apostrophes(rest)?;
            if unescaped.len() < length { replace(length, unescaped) } else { None }
        }
        // Embedded JSON that is indented with tabs.
        ErrorKind::TabInBlockIndentation | ErrorKind::TabInPlainScalar => {
            let line_start = before.rfind('\n').map_or(0, |end| end + 1);
            replace_tab_indentation(text, line_start, error.marker().line())
        }
        _ => None,
    }
}

/// Rewrites the first tab-indented line from `start` on. After a plain scalar the error points at the scalar, on an
/// earlier line.
fn replace_tab_indentation(text: &str, mut start: usize, first_line: usize) -> Option<Rewrite> {
    for (index, line) in text[start..].split_inclusive('\n').enumerate() {
        let length = line.len() - line.trim_start_matches([' ', '\t']).len();
        if line[..length].contains('\t') {
            let flow_line = Some(first_line + index);
            return Some(Rewrite { range: start..start + length, text: " ".repeat(length), flow_line });
        }
        start += line.len();
    }
    None
}

/// In `[error:, b]` the colon belongs to the plain scalar, and does not make it a key.
pub(super) fn for_plain_scalar(text: &str, scalar: &str, span: Span) -> Option<Rewrite> {
    let start = span.start.byte_offset()?;
    let end = span.end.byte_offset()?;
    let has_colon = text.get(end..)?.strip_prefix(':')?.starts_with([',', ']', '}']);
    if !has_colon || text.get(start..end) != Some(scalar) {
        return None;
    }

    Some(Rewrite {
        range: start..end + 1,
        text: format!("'{}:'", scalar.replace('\'', "''")),
        flow_line: None,
    })
}

/// The length of the double-quoted scalar at the start of `text` up to its closing quote, and that part without `\'`.
fn unescape_apostrophes(text: &str) -> Option<(usize, String)> {
    let mut unescaped = String::from('"');
    let mut characters = text.char_indices().skip(1);
    loop {
        match characters.next()? {
            (end, '"') => return Some((end, unescaped)),
            (_, '\\') => match characters.next()?.1 {
                '\'' => unescaped.push('\''),
                other => unescaped.extend(['\\', other]),
            },
            (_, other) => unescaped.push(other),
        }
    }
}
