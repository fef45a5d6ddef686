//! A changed field as the lines that differ, with a few unchanged ones around them.

use std::time::Duration;

use serde_json::Value;
use similar::DiffTag;
use similar::algorithms::{Capture, Replace, myers};
use tokio::time::Instant;
use why::history::FieldChange;

use crate::yaml;

const CONTEXT_LINES: usize = 2;
/// Of a longer line, only the part that differs is shown, with [`CONTEXT_CHARACTERS`] on each side.
const SHORT_LINE_CHARACTERS: usize = 200;
const CONTEXT_CHARACTERS: usize = 40;
/// For all comparisons of one dialog or history. After it, all from a field's first to its last changed line count as changed.
pub const COMPARISON_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, PartialEq, Eq)]
pub enum Line {
    Same(String),
    Removed(String),
    Added(String),
    /// So many unchanged lines.
    Skipped(usize),
}

pub struct Difference {
    pub path: String,
    pub lines: Vec<Line>,
    /// The changed lines that [`Difference::abridged`] has left out.
    pub omitted_lines: usize,
}

impl Difference {
    pub fn of(field: &FieldChange, deadline: Instant) -> Difference {
        let mut texts = [&field.before, &field.after].map(|value| value.as_ref().map(to_text));
        if texts[0] == texts[1] && !field.is_hidden {
            // Only the type has changed, as from 80 to "80".
            texts = [&field.before, &field.after].map(|value| value.as_ref().map(Value::to_string));
        }

        // A final line break counts as a line only if the other side lacks it.
        let all_end_lines = texts.iter().flatten().all(|text| text.ends_with('\n'));
        let [old, new] = texts.each_ref().map(|text| match text {
            Some(text) if all_end_lines => Vec::from_iter(text.split_terminator('\n')),
            Some(text) => Vec::from_iter(text.split('\n')),
            None => Vec::new(),
        });

        // Placeholders are equal, although the values behind them are not.
        let lines = if field.is_hidden { replacement(&old, &new) } else { compare(&old, &new, deadline) };
        Difference { path: field.path.clone(), lines, omitted_lines: 0 }
    }

    /// For a page that keeps many differences.
    pub fn abridged(mut self, max_lines: usize, max_characters: usize) -> Difference {
        let rest = self.lines.split_off(self.lines.len().min(max_lines));
        self.omitted_lines =
            rest.iter().filter(|line| matches!(line, Line::Removed(_) | Line::Added(_))).count();

        self.path = without_middle(&self.path, max_characters);
        for line in &mut self.lines {
            if let Line::Removed(text) | Line::Added(text) = line {
                *text = without_middle(text, max_characters);
            }
        }
        self
    }

    /// The path and the text of each line.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        let lines = self.lines.iter().filter_map(|line| match line {
            Line::Same(text) | Line::Removed(text) | Line::Added(text) => Some(text.as_str()),
            Line::Skipped(_) => None,
        });
        lines.chain([self.path.as_str()])
    }
}

fn to_text(value: &Value) -> String {
    match value {
        Value::String(text) if !text.is_empty() => text.clone(),
        Value::Array(_) | Value::Object(_) => {
            yaml::to_text(value).unwrap_or_else(|_too_large| value.to_string())
        }
        _ => value.to_string(),
    }
}

fn compare(old: &[&str], new: &[&str], deadline: Instant) -> Vec<Line> {
    // `similar::capture_diff` would link all of the crate's algorithms.
    let mut hook = Replace::new(Capture::new());
    let Ok(()) =
        myers::diff_deadline(&mut hook, old, 0..old.len(), new, 0..new.len(), Some(deadline.into_std()));
    let operations = hook.into_inner().into_ops();

    let mut lines = Vec::new();
    for (position, operation) in operations.iter().enumerate() {
        let (tag, in_old, in_new) = operation.as_tag_tuple();
        lines.extend(match tag {
            DiffTag::Equal => context(&old[in_old], position == 0, position + 1 == operations.len()),
            _ => replacement(&old[in_old], &new[in_new]),
        });
    }
    lines
}

/// How many items both have at their start, and how many others at their end.
fn common_ends(one: &[char], other: &[char]) -> (usize, usize) {
    let start = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    let backwards = one[start..].iter().rev().zip(other[start..].iter().rev());
    (start, backwards.take_while(|(one, other)| one == other).count())
}

/// Of unchanged lines, those next to a change.
fn context(same: &[&str], is_first: bool, is_last: bool) -> Vec<Line> {
    let shown = |line: &&str| Line::Same(without_middle(line, SHORT_LINE_CHARACTERS));
    let leading = if is_first { 0 } else { CONTEXT_LINES };
    let trailing = if is_last { 0 } else { CONTEXT_LINES };
    if same.len() <= leading + trailing + 1 {
        return same.iter().map(shown).collect();
    }

    let mut lines = Vec::from_iter(same[..leading].iter().map(shown));
    lines.push(Line::Skipped(same.len() - leading - trailing));
    lines.extend(same[same.len() - trailing..].iter().map(shown));
    lines
}

fn replacement(old: &[&str], new: &[&str]) -> Vec<Line> {
    let shown = |line: &str, counterpart| with_visible_blanks(&differing_part(line, counterpart));
    let removed = old.iter().enumerate().map(|(at, line)| Line::Removed(shown(line, new.get(at))));
    let added = new.iter().enumerate().map(|(at, line)| Line::Added(shown(line, old.get(at))));
    removed.chain(added).collect()
}

/// Shows the characters that leave no trace on a page, so that two lines that differ never look the same.
fn with_visible_blanks(line: &str) -> String {
    let end = line.trim_end().len();
    let mut shown = String::new();
    for (at, character) in line.char_indices() {
        match character {
            ' ' if at >= end => shown.push('␣'),
            '\t' => shown.push_str("→\t"),
            '\r' => shown.push_str("^M"),
            // Spaces of other widths, the marks of direction, and the byte order mark.
            '\u{a0}'
            | '\u{ad}'
            | '\u{2000}'..='\u{200f}'
            | '\u{2028}'..='\u{202f}'
            | '\u{2060}'..='\u{2069}'
            | '\u{feff}' => {
                shown.extend(character.escape_unicode());
            }
            _ if character.is_control() => shown.extend(character.escape_unicode()),
            _ => shown.push(character),
        }
    }
    shown
}

/// A long line without most of what it shares with its counterpart.
fn differing_part(line: &str, counterpart: Option<&&str>) -> String {
    let characters = Vec::from_iter(line.chars());
    let Some(counterpart) = counterpart else { return line.to_owned() };
    if characters.len() <= SHORT_LINE_CHARACTERS {
        return line.to_owned();
    }

    let (start, end) = common_ends(&characters, &Vec::from_iter(counterpart.chars()));
    let [start, end] = [start, end].map(|shared| shared.saturating_sub(CONTEXT_CHARACTERS));
    let part = String::from_iter(&characters[start..characters.len() - end]);
    format!("{}{part}{}", if start > 0 { "…" } else { "" }, if end > 0 { "…" } else { "" })
}

/// Keeps both ends, which is where the first and the last difference of a line are.
fn without_middle(text: &str, max_characters: usize) -> String {
    let omitted = text.chars().count().saturating_sub(max_characters);
    if omitted == 0 {
        return text.to_owned();
    }

    let start = String::from_iter(text.chars().take(max_characters / 2));
    let end = String::from_iter(text.chars().skip(max_characters / 2 + omitted));
    format!("{start}… ({omitted} more characters) …{end}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn difference(before: Value, after: Value) -> Difference {
        difference_by(before, after, Instant::now() + Duration::from_hours(1))
    }

    fn difference_by(before: Value, after: Value, deadline: Instant) -> Difference {
        let field =
            FieldChange { path: "a".into(), before: Some(before), after: Some(after), is_hidden: false };
        Difference::of(&field, deadline)
    }

    fn printed(difference: &Difference) -> String {
        let lines = difference.lines.iter().map(|line| match line {
            Line::Same(text) => text.clone(),
            Line::Removed(text) => format!("-{text}"),
            Line::Added(text) => format!("+{text}"),
            Line::Skipped(count) => format!("({count})"),
        });
        Vec::from_iter(lines).join(" ")
    }

    #[test]
    fn only_changed_lines_and_their_neighbours_are_shown() {
        let before = String::from_iter((1..=5000).map(|number| format!("{number}\n")));
        let after = before.replace("\n10\n", "\n").replace("\n5000\n", "\nend\n");

        let shown = printed(&difference(before.into(), after.into()));
        assert_eq!(shown, "(7) 8 9 -10 11 12 (4985) 4998 4999 -5000 +end");
    }

    #[test]
    fn a_change_that_text_would_hide_is_visible() {
        for (before, after, expected) in [
            (json!(80), json!("80"), r#"-80 +"80""#),
            (json!("a\n"), json!("a"), "a -"),
            (json!("a\n"), json!("a\r\n"), "-a +a^M"),
            (json!("a b"), json!("a b "), "-a b +a b␣"),
            (json!("a b"), json!("\u{feff}a\u{a0}b"), r"-a b +\u{feff}a\u{a0}b"),
            (json!("a"), json!(""), r#"-a +"""#),
            (json!(["a", "b"]), json!(["a", "c", "b"]), "- a +- c - b"),
        ] {
            assert_eq!(printed(&difference(before, after)), expected);
        }
    }

    #[test]
    fn a_long_line_keeps_its_first_and_last_difference() {
        let line = |mark: &str| json!(format!("{0}{mark}{0}{mark}{0}", "é".repeat(5000)));

        let shown = printed(&difference(line("old"), line("new")).abridged(10, 200));
        assert_eq!((shown.matches("old").count(), shown.matches("new").count()), (2, 2), "{shown}");
        assert!(shown.contains("(4888 more characters)"), "{shown}");
    }

    #[test]
    fn a_rewritten_file_counts_what_is_left_out() {
        let file =
            |prefix: &str| json!(String::from_iter((0..5000).map(|number| format!("{prefix}{number}\n"))));
        assert_eq!(difference(file("a"), file("b")).abridged(100, 100).omitted_lines, 9900);
    }

    #[test]
    fn after_the_deadline_no_change_is_lost() {
        let before = String::from_iter((1..=5000).map(|number| format!("{number}\n")));
        let after = before.replace("\n10\n", "\nten\n").replace("\n4000\n", "\n");

        let shown = printed(&difference_by(before.into(), after.into(), Instant::now()));
        assert!(shown.starts_with("(7) 8 9 -10 ") && shown.ends_with(" 4001 4002 (998)"), "{shown}");
        assert!(shown.contains(" +ten ") && shown.contains(" -4000 "), "{shown}");
    }
}
