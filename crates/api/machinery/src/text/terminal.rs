//! Makes text from API objects safe to print, and lays it out in tables.

use std::io::Write as _;

use serde_json::Value;
use tabwriter::TabWriter;

/// C0 and C1 controls, DEL, Unicode line separators, and the controls that reorder bidirectional text.
pub(crate) fn is_unsafe(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// One line of text in which every control character is spelled out, such as `\n` or `\u{1b}`.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_unsafe(character) {
            escaped.extend(character.escape_default())
        } else {
            escaped.push(character)
        }
    }
    escaped
}

/// Indented JSON that decodes to the same value. JSON itself requires only the C0 controls to be escaped.
pub fn json(value: &Value) -> String {
    let mut escaped = String::new();
    for character in format!("{value:#}").chars() {
        if character != '\n' && is_unsafe(character) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)))
        } else {
            escaped.push(character)
        }
    }
    escaped
}

/// A table as kubectl prints it, with a line for each row. Its cells are escaped.
pub fn table<const COLUMNS: usize>(heading: [&str; COLUMNS], rows: &[[String; COLUMNS]]) -> String {
    let mut lines = vec![heading.join("\t")];
    lines.extend(rows.iter().map(|row| row.each_ref().map(|cell| escape(cell)).join("\t")));
    align_columns(&lines, 0, 3)
}

/// Aligns cells that are separated by tabs. A column is at least `min_width` wide, and `padding` follows it.
pub fn align_columns(lines: &[String], min_width: usize, padding: usize) -> String {
    let mut writer = TabWriter::new(Vec::new()).minwidth(min_width).padding(padding);
    writer.write_all(lines.join("\n").as_bytes()).expect("memory takes any text");
    let aligned = writer.into_inner().expect("memory takes any text");
    String::from_utf8_lossy(&aligned).lines().flat_map(|line| [line.trim_end_matches(' '), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_can_break_neither_its_column_nor_its_line() {
        let rows = [["a\tb\n", "1", ""], ["日本", "", "x"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(["NAME", "N", "NOTE"], &rows), "NAME     N   NOTE\na\\tb\\n   1\n日本         x\n");
    }
}
