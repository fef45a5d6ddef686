//! Reads a manifest file: any number of YAML documents, each with its line.

use std::borrow::Cow;

use serde_json::Value;

use super::invisible_character_remark;
use crate::decode::DecodeError;

/// One document of a file.
#[derive(Debug)]
pub struct ManifestDocument {
    /// The line of the file on which its content begins.
    pub line: usize,
    /// Its content.
    pub value: Value,
    /// To be appended to any error about the content. See [`invisible_character_remark`].
    pub remark: String,
}

/// The documents of a file, without those that have only comments. The caller limits the size of the file.
///
/// # Errors
/// The first invalid document. The message begins with the line in the file.
pub fn documents(bytes: &[u8]) -> Result<Vec<ManifestDocument>, DecodeError> {
    let text = text_with_lines(bytes)?;

    let mut documents = Vec::new();
    for (first_line, chunk) in split_documents(&text) {
        let Some(offset) = lines(chunk).position(is_content) else { continue };
        let line = first_line + offset;

        let remark = invisible_character_remark(chunk, first_line);
        let value = super::read_single_document(chunk)
            .map_err(|error| DecodeError::Malformed(locate_in_file(&error, first_line, line) + &remark))?;
        documents.push(ManifestDocument { line, value, remark });
    }
    Ok(documents)
}

/// Decodes the text; an error names the line of the first invalid byte.
fn text_with_lines(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    super::decode_text(bytes).map_err(|error| {
        let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        // The placeholder makes a line count even if the invalid byte is its first.
        let line = lines(&format!("{valid}?")).count();
        DecodeError::Malformed(locate_in_file(&error, 1, line))
    })
}

/// The lines with their endings. YAML ends a line with LF, CRLF or a bare CR.
pub(super) fn lines(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let length = match text.find(['\n', '\r']) {
            Some(at) if text[at..].starts_with("\r\n") => at + 2,
            Some(at) => at + 1,
            None => text.len(),
        };
        let (line, rest) = text.split_at(length);
        text = rest;
        (!line.is_empty()).then_some(line)
    })
}

fn after_separator(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("---")?;
    if rest.is_empty() || rest.starts_with(char::is_whitespace) { Some(rest) } else { None }
}

fn is_content(line: &str) -> bool {
    let rest = after_separator(line).unwrap_or(line).trim();
    !(rest.is_empty() || rest.starts_with('#') || line.starts_with('%'))
}

/// The text of each document, with the number of its first line.
fn split_documents(text: &str) -> Vec<(usize, &str)> {
    let mut chunks = Vec::new();
    let mut first_line = 1;
    let mut start = 0;
    let mut offset = 0;
    for (line, number) in lines(text).zip(1..) {
        // Files that are joined with `cat` each bring their byte order mark.
        let content = line.trim_start_matches('\u{feff}');
        let starts_document = after_separator(content).is_some();
        if starts_document || offset == 0 {
            chunks.push((first_line, &text[start..offset]));
            start = offset + line.len() - content.len();
            first_line = number;
        }
        offset += line.len();
    }

    chunks.push((first_line, &text[start..]));
    chunks
}

/// Turns the line within a document into the line within the file.
fn locate_in_file(error: &DecodeError, first_line: usize, fallback: usize) -> String {
    let DecodeError::Yaml(error) = error else { return format!("line {fallback}: {error}") };
    let line = error.line.map_or(fallback, |line| first_line + line - 1);
    format!("line {line}: {}", error.problem())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_ending_gives_the_same_documents() {
        let text = "# settings\na: 1\n---\n# nothing\n\u{feff}---\nb: 2\n";
        for ending in ["\n", "\r\n", "\r"] {
            let found = documents(text.replace('\n', ending).as_bytes()).expect("valid");
            let found: Vec<_> = found.iter().map(|one| format!("{} {}", one.line, one.value)).collect();
            assert_eq!(found, [r#"2 {"a":1}"#, r#"6 {"b":2}"#], "{ending:?}");
        }
    }

    #[test]
    fn the_error_of_a_request_names_an_invisible_character() {
        let error = crate::decode::yaml("a: 1\nb:\u{a0}2\nc: 3".as_bytes(), None).expect_err("no mapping");
        assert!(error.to_string().ends_with("; line 2 contains U+00A0 (no-break space)"), "{error}");
    }

    #[test]
    fn errors_give_the_line_and_name_invisible_characters() {
        let cases: [(&[u8], &str, &str); 3] = [
            (
                "a: 1\n---\nb: 1\nc:\u{a0}2\nd: 3".as_bytes(),
                "line ",
                "; line 4 contains U+00A0 (no-break space)",
            ),
            (b"a: 1\n---\nb: \x1b", "line 3: ", "; line 3 contains U+001B (control character)"),
            (b"a: 1\n\xe4: 2", "line 2: invalid UTF-8", ""),
        ];
        for (bytes, start, end) in cases {
            let error = documents(bytes).expect_err(start).to_string();
            assert!(error.starts_with(start) && error.ends_with(end), "{error}");
        }
    }
}
