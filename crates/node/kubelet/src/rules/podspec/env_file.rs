//! The format of the files that `fileKeyRef` reads: `NAME='value'` lines, a subset of the POSIX shell's syntax.

const BLANKS: [char; 3] = [' ', '\t', '\r'];
const ONLY_CARRIAGE_RETURNS: &str =
    "lines end with a carriage return (CR) alone; save the file with LF or CRLF line ends";

/// Names a line but never quotes it: the file may hold secrets.
#[derive(Debug, thiserror::Error)]
#[error("invalid environment variable format at line {line}: {reason}")]
pub(super) struct SyntaxError {
    line: usize,
    reason: &'static str,
}

struct Assignment<'a> {
    name: &'a str,
    value: &'a str,
    /// The text from which to look for the next line.
    after: &'a str,
}

/// The first value of `key`.
pub(super) fn lookup<'a>(text: &'a str, key: &str) -> Result<Option<&'a str>, SyntaxError> {
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        if !rest.starts_with('#') {
            let Assignment { name, value, after } = parse_assignment(rest).map_err(|reason| {
                let line = text[..text.len() - rest.len()].matches('\n').count() + 1;
                let has_lone_return = first_line(rest).trim_end().contains('\r');
                SyntaxError { line, reason: if has_lone_return { ONLY_CARRIAGE_RETURNS } else { reason } }
            })?;
            if name == key {
                return Ok(Some(value));
            }
            rest = after;
        }
        rest = rest[first_line(rest).len()..].trim_start();
    }

    // As in a shell, such a file is one line, so that its first comment hides all the rest.
    let content = text.trim();
    if content.contains('\r') && !content.contains('\n') {
        return Err(SyntaxError { line: 1, reason: ONLY_CARRIAGE_RETURNS });
    }
    Ok(None)
}

fn first_line(text: &str) -> &str {
    text.split_once('\n').map_or(text, |(line, _)| line)
}

/// The name and value at the start of `text`, and what follows the value.
fn parse_assignment(text: &str) -> Result<Assignment<'_>, &'static str> {
    let (name, raw) = first_line(text).split_once('=').ok_or("missing '='")?;
    if name.is_empty() {
        return Err("empty variable name");
    }
    if name.ends_with(BLANKS) {
        return Err("whitespace before '=' is not allowed");
    }

    let rest = &text[name.len() + 1..];
    if let Some(quoted) = rest.strip_prefix('\'') {
        let (value, after) = quoted.split_once('\'').ok_or("unclosed single quote")?;
        return match first_line(after).trim_start().chars().next() {
            None | Some('#') => Ok(Assignment { name, value, after }),
            Some(_) => Err("unexpected content after closing quote"),
        };
    }

    // Kubernetes 1.34 had no quotes. Such values are accepted where a shell reads them the same way.
    let value = if raw.starts_with(BLANKS) { "" } else { raw.trim_end() };
    if !value.chars().all(|letter| letter.is_alphanumeric() || "_-+=.,:/@%".contains(letter)) {
        return Err("value must be enclosed in single quotes");
    }
    Ok(Assignment { name, value, after: rest })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn carriage_returns_alone_are_named_as_the_cause() {
        for text in ["# note\rK='1'\r", "A='1'\rK='1'\r", "A=1\rK=1\r", "A='1' # note\rK='1'\r"] {
            assert_eq!(lookup(text, "K").expect_err(text).reason, ONLY_CARRIAGE_RETURNS);
        }
        assert_eq!(lookup("A='1'\r\n", "K").expect("well-formed"), None);
    }

    #[test]
    fn values_are_literal_and_errors_do_not_quote_them() {
        let text = "# A='no'\n\n  A='$x \\ y' # note\r\nB='1\nC=2'\nD=host:80\nE= 'x'\nA='later'";
        let values = ["A", "B", "C", "D", "E"].map(|key| lookup(text, key).expect("well-formed"));
        assert_eq!(values, [Some("$x \\ y"), Some("1\nC=2"), None, Some("host:80"), Some("")]);
        for line in
            ["secret", "='secret'", "K ='secret'", "K='secret", "K='a'secret", "K=\"secret\"", "K=a secret"]
        {
            let error = lookup(&format!("A='\n'\n{line}"), "K").expect_err(line).to_string();
            assert!(error.contains("at line 3") && !error.contains("secret"), "{error}");
        }
    }
}
