//! A changed field as the lines that differ, with a few unchanged ones around them.

use serde_json::Value;
use why::history::FieldChange;

use crate::yaml;

const CONTEXT_LINES: usize = 2;
/// Of a longer line, only the part that differs is shown, with [`CONTEXT_CHARACTERS`] on each side.
const SHORT_LINE_CHARACTERS: usize = 200;
const CONTEXT_CHARACTERS: usize = 40;
/// Enough for about 1,400 changed lines. Beyond that, all from the first to the last of them count as changed.
const MAX_COMPARISONS: usize = 1 << 20;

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
    pub fn of(field: &FieldChange) -> Difference {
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
        let lines = if field.is_hidden { replacement(&old, &new) } else { compare(&old, &new) };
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

fn compare(old: &[&str], new: &[&str]) -> Vec<Line> {
    let (start, end) = common_ends(old, new);
    let mut is_removed = vec![false; old.len()];
    let mut is_added = vec![false; new.len()];
    let (old_middle, new_middle) = (start..old.len() - end, start..new.len() - end);
    mark_edits(
        &old[old_middle.clone()],
        &new[new_middle.clone()],
        &mut is_removed[old_middle],
        &mut is_added[new_middle],
    );

    let mut lines = Vec::new();
    let (mut in_old, mut in_new) = (0, 0);
    while in_old < old.len() || in_new < new.len() {
        let same = run_length(&is_removed[in_old..], false).min(run_length(&is_added[in_new..], false));
        let is_last = in_old + same == old.len() && in_new + same == new.len();
        lines.extend(context(&old[in_old..in_old + same], lines.is_empty(), is_last));
        in_old += same;
        in_new += same;

        let removed = run_length(&is_removed[in_old..], true);
        let added = run_length(&is_added[in_new..], true);
        lines.extend(replacement(&old[in_old..in_old + removed], &new[in_new..in_new + added]));
        in_old += removed;
        in_new += added;
    }
    lines
}

fn run_length(marks: &[bool], wanted: bool) -> usize {
    marks.iter().take_while(|mark| **mark == wanted).count()
}

/// How many items both have at their start, and how many others at their end.
fn common_ends<T: PartialEq>(one: &[T], other: &[T]) -> (usize, usize) {
    let start = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    let backwards = one[start..].iter().rev().zip(other[start..].iter().rev());
    (start, backwards.take_while(|(one, other)| one == other).count())
}

/// Marks the fewest lines that turn `old` into `new`, by Myers' algorithm.
fn mark_edits(old: &[&str], new: &[&str], is_removed: &mut [bool], is_added: &mut [bool]) {
    // `reached[edits][removals]` is how far into `old` so many edits lead, of which so many are removals.
    let mut reached: Vec<Vec<usize>> = Vec::new();
    let mut comparisons = 0;
    let mut removals = 'search: loop {
        if comparisons > MAX_COMPARISONS {
            is_removed.fill(true);
            is_added.fill(true);
            return;
        }

        let edits = reached.len();
        let mut row = Vec::new();
        for removals in 0..=edits {
            let in_old = match reached.last() {
                None => 0,
                Some(previous) if ends_with_addition(previous, removals) => previous[removals],
                Some(previous) => previous[removals - 1] + 1,
            };
            let in_new = in_old + edits - 2 * removals;

            let pairs = old.iter().skip(in_old).zip(new.iter().skip(in_new));
            let same = pairs.take_while(|(old, new)| old == new).count();
            if in_old + same == old.len() && in_new + same == new.len() {
                break 'search removals;
            }
            comparisons += same + 1;
            row.push(in_old + same);
        }
        reached.push(row);
    };

    for (edits, previous) in reached.iter().enumerate().rev() {
        if ends_with_addition(previous, removals) {
            is_added[previous[removals] + edits - 2 * removals] = true;
        } else {
            removals -= 1;
            is_removed[previous[removals]] = true;
        }
    }
}

/// Whether the best way to so many `removals` with one edit more than `previous` has an addition as that edit.
fn ends_with_addition(previous: &[usize], removals: usize) -> bool {
    removals == 0 || (removals < previous.len() && previous[removals - 1] < previous[removals])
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
    let removed = old.iter().enumerate().map(|(at, line)| Line::Removed(differing_part(line, new.get(at))));
    let added = new.iter().enumerate().map(|(at, line)| Line::Added(differing_part(line, old.get(at))));
    removed.chain(added).collect()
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
        let field =
            FieldChange { path: "a".into(), before: Some(before), after: Some(after), is_hidden: false };
        Difference::of(&field)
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
    fn the_unmarked_lines_of_any_two_texts_are_the_same() {
        // Each number stands for a text of its binary digits after the first.
        let text = |number: u32| {
            Vec::from_iter((0..number.ilog2()).map(|bit| ["a", "b"][((number >> bit) & 1) as usize]))
        };
        let unmarked = |lines: &[&'static str], marks: &[bool]| {
            Vec::from_iter(
                lines.iter().zip(marks).filter(|(_, is_marked)| !**is_marked).map(|(line, _)| *line),
            )
        };

        for (old, new) in (1..64).flat_map(|old| (1..64).map(move |new| (text(old), text(new)))) {
            let (mut is_removed, mut is_added) = (vec![false; old.len()], vec![false; new.len()]);
            mark_edits(&old, &new, &mut is_removed, &mut is_added);
            assert_eq!(unmarked(&old, &is_removed), unmarked(&new, &is_added), "{old:?} {new:?}");
        }
    }
}
