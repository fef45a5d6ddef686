//! The syntax of CoreDNS's Corefile, as far as `coredns-custom` needs it. Pure.

/// A plugin's line, and the lines of its block.
#[derive(Default)]
pub(crate) struct Directive<'a> {
    pub line: usize,
    pub words: Vec<&'a str>,
    pub body: Vec<Directive<'a>>,
}

/// Server blocks, plugins, their options, and the options' own.
const MAX_DEPTH: usize = 4;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SyntaxError {
    #[error("line {0}: unexpected `{1}`")]
    Unexpected(usize, char),
    #[error("{0:?} has no complete block in braces")]
    Incomplete(String),
    #[error("line {0}: a quoted text does not end")]
    OpenQuote(usize),
}

/// The top-level entries of a text: server blocks, or the plugins of an `.override` key.
pub(crate) fn parse(text: &str) -> Result<Vec<Directive<'_>>, SyntaxError> {
    let mut enclosing: Vec<Vec<Directive<'_>>> = Vec::new();
    let mut current: Vec<Directive<'_>> = Vec::new();
    // A list of zones may go on after a comma.
    let mut continues = false;

    let mut rest = text.trim_start_matches('\u{feff}');
    let mut line = 1;
    while !rest.is_empty() {
        let (words, after) = split_line(rest).ok_or(SyntaxError::OpenQuote(line))?;
        for word in words {
            match (word, current.last_mut()) {
                ("{", Some(_)) if enclosing.len() < MAX_DEPTH => enclosing.push(std::mem::take(&mut current)),
                ("{", _) => return Err(SyntaxError::Unexpected(line, '{')),
                ("}", _) => {
                    let outer = enclosing.pop().ok_or(SyntaxError::Unexpected(line, '}'))?;
                    let body = std::mem::replace(&mut current, outer);
                    if let Some(owner) = current.last_mut() {
                        owner.body.extend(body);
                    }
                }
                (_, Some(last)) if continues => last.words.push(word),
                _ => current.push(Directive { line, words: vec![word], body: Vec::new() }),
            }
            continues = !matches!(word, "{" | "}");
        }

        let last_word = current.last().and_then(|last| last.words.last());
        continues &= last_word.is_some_and(|word| word.ends_with(','));
        line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
    }

    match enclosing.first().and_then(|top| top.last()) {
        Some(open) => Err(SyntaxError::Incomplete(open.words[0].to_owned())),
        None => Ok(current),
    }
}

/// The words of the first line before its comment, and the text after that line. A quoted word may span lines, loses its quotes and
/// keeps its backslashes. `None` if a quote stays open.
pub(crate) fn split_line(text: &str) -> Option<(Vec<&str>, &str)> {
    let is_blank = |letter: char| letter.is_whitespace() && letter != '\n';
    let mut words = Vec::new();
    let mut rest = text.trim_start_matches(is_blank);
    while !rest.is_empty() && !rest.starts_with(['#', '\n']) {
        let (word, after) = match rest.strip_prefix('"') {
            Some(quoted) => split_at_closing_quote(quoted)?,
            None => rest.split_at(
                rest.find(|letter: char| letter.is_whitespace() || letter == '#').unwrap_or(rest.len()),
            ),
        };
        words.push(word);
        rest = after.trim_start_matches(is_blank);
    }
    Some((words, rest.split_once('\n').map_or("", |(_, after)| after)))
}

fn split_at_closing_quote(text: &str) -> Option<(&str, &str)> {
    let mut letters = text.char_indices();
    loop {
        match letters.next()? {
            (_, '\\') => _ = letters.next(),
            (end, '"') => return Some((&text[..end], &text[end + 1..])),
            _ => {}
        }
    }
}
