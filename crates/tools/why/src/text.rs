//! Sentences that keep Skiff's own words apart from what others wrote.
//!
//! Whoever reads an explanation often has more rights than the author of a message in it, and may paste what looks like
//! Skiff's advice. So a [`Text`] is built only with [`text!`](crate::text!), from a literal and values, and a value is a
//! [`Quoted`] unless it is one harmless word. Neither type has `Display`: a renderer chooses a form that marks quotations.

use api_machinery::terminal::escape;
use serde_json::Value;

/// A longer quotation loses its middle.
const MAX_QUOTED_CHARACTERS: usize = 2000;
/// A text takes no further values after so many bytes.
const MAX_TEXT_BYTES: usize = 8 << 10;
/// Enough for a namespace, a slash and a name.
const MAX_WORD_BYTES: usize = 320;
/// The most lines of one text on a terminal.
const MAX_LINES: usize = 6;
/// A longer gap could push a part of a quotation to the start of a terminal's next row.
const MAX_BLANKS: usize = 4;
const OPENING_QUOTE: char = '“';
const CLOSING_QUOTE: char = '”';

/// Builds a [`Text`] from a literal with a `{}` for each [`Piece`].
///
/// ```
/// let text = why::text!("container {} says: {}", "web", "run this\n-> now");
/// assert_eq!(text.lines(), ["container web says: “run this", "| -> now”"]);
/// ```
#[macro_export]
macro_rules! text {
    ($template:literal $(, $value:expr)* $(,)?) => {{
        const { assert!($crate::count_placeholders($template) == <[&str]>::len(&[$(stringify!($value)),*])) };
        $crate::Text::fill($template, &[$(&$value),*])
    }};
}

/// For the macros, which check at compile time that each `{}` has a value.
#[doc(hidden)]
pub const fn count_placeholders(template: &str) -> usize {
    let bytes = template.as_bytes();
    let mut count = 0;
    let mut index = 1;
    while index < bytes.len() {
        if bytes[index - 1] == b'{' && bytes[index] == b'}' {
            count += 1;
        }
        index += 1;
    }
    count
}

/// Text that somebody else wrote, such as the message of an event or a line of a log. It can only become a part of a
/// [`Text`], and never of [`Advice`](crate::Advice).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quoted(String);

impl Quoted {
    /// Keeps the first and the last 1,000 characters. A message that repeats its input has the reason at its end.
    pub fn new(text: &str) -> Quoted {
        if text.chars().nth(MAX_QUOTED_CHARACTERS).is_none() {
            return Quoted(text.to_owned());
        }

        let half = MAX_QUOTED_CHARACTERS / 2;
        let start = text.char_indices().nth(half).map_or(0, |(at, _)| at);
        let end = text.char_indices().nth_back(half - 1).map_or(0, |(at, _)| at);
        Quoted(format!("{}...{}", &text[..start], &text[end..]))
    }
}

/// Who wrote a part of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// Skiff. Names and numbers count as its words.
    Own,
    /// Somebody else.
    Quoted,
    /// Somebody else, as a complete JSON value. Its strings have their quotes already.
    Json,
}

/// A statement of Skiff, with the quotations in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Text {
    parts: Vec<(Origin, String)>,
}

/// A value in a [`Text`].
pub trait Piece {
    /// Appends it.
    fn add_to(&self, text: &mut Text);
}

impl Text {
    /// The function behind [`text!`](crate::text!).
    #[doc(hidden)]
    pub fn fill(template: &'static str, values: &[&dyn Piece]) -> Text {
        let mut text = Text::default();
        let mut values = values.iter();
        for literal in template.split("{}") {
            text.push(Origin::Own, literal);
            if let Some(value) = values.next() {
                value.add_to(&mut text);
            }
        }
        text
    }

    /// The pieces with a separator between them.
    pub fn join(pieces: &[impl Piece], separator: &'static str) -> Text {
        let mut text = Text::default();
        for (index, piece) in pieces.iter().enumerate() {
            if text.size() > MAX_TEXT_BYTES {
                break;
            }
            if index > 0 {
                text.push(Origin::Own, separator);
            }
            piece.add_to(&mut text);
        }
        text
    }

    /// For a sentence that has no part which others wrote.
    pub(crate) fn own(sentence: &str) -> Text {
        let mut text = Text::default();
        text.push(Origin::Own, sentence);
        text
    }

    fn push(&mut self, origin: Origin, part: &str) {
        let size = self.size();
        if part.is_empty() || size > MAX_TEXT_BYTES {
            return;
        }

        match self.parts.last_mut() {
            Some((Origin::Own, last)) if origin == Origin::Own => last.push_str(part),
            _ => self.parts.push((origin, part.to_owned())),
        }
        if size + part.len() > MAX_TEXT_BYTES {
            self.parts.push((Origin::Own, "...".to_owned()));
        }
    }

    /// Its length in bytes.
    pub fn size(&self) -> usize {
        self.parts.iter().map(|(_, part)| part.len()).sum()
    }

    /// Whether it has this string anywhere.
    pub fn contains(&self, wanted: &str) -> bool {
        self.verbatim().contains(wanted)
    }

    /// Whether it begins with these words of Skiff's. A quotation cannot imitate them.
    pub fn starts_with(&self, wanted: &str) -> bool {
        matches!(self.parts.first(), Some((Origin::Own, first)) if first.starts_with(wanted))
    }

    /// Without marks and escapes. This is for JSON and for comparisons, and never for people to read.
    pub fn verbatim(&self) -> String {
        self.parts.iter().map(|(_, part)| part.as_str()).collect()
    }

    /// Its parts, for a renderer that marks quotations itself. The only control character in them is the line feed.
    pub fn parts(&self) -> Vec<(Origin, String)> {
        self.parts.iter().map(|(origin, part)| (*origin, neutralize(part))).collect()
    }

    /// Replaces each part, which keeps its origin.
    pub(crate) fn rewrite(&mut self, replacement: &mut dyn FnMut(Origin, &str) -> String) {
        for (origin, part) in &mut self.parts {
            *part = replacement(*origin, part);
        }
    }

    /// As one line of a terminal.
    pub fn line(&self) -> String {
        self.marked().replace('\n', r"\n")
    }

    /// As a few lines of a terminal. All but the first begin with a bar.
    pub fn lines(&self) -> Vec<String> {
        let marked = self.marked();
        let mut rest = marked.split('\n');
        let mut lines = Vec::from_iter(rest.next().map(str::to_owned));
        lines.extend(rest.by_ref().take(MAX_LINES - 1).map(|line| format!("| {line}")));
        if rest.next().is_some() {
            lines.push("| ...".to_owned());
        }
        lines
    }

    fn marked(&self) -> String {
        let mut marked = String::new();
        for (origin, part) in self.parts() {
            match origin {
                Origin::Quoted => marked += &format!("{OPENING_QUOTE}{part}{CLOSING_QUOTE}"),
                Origin::Own | Origin::Json => marked += &part,
            }
        }
        marked
    }
}

/// Spells out the characters that drive a terminal or end a quotation, and shortens gaps.
fn neutralize(text: &str) -> String {
    let escaped = text.split('\n').map(escape).collect::<Vec<_>>().join("\n");

    let mut neutral = String::with_capacity(escaped.len());
    let mut blanks = 0;
    for character in escaped.chars() {
        blanks = if character.is_whitespace() && character != '\n' { blanks + 1 } else { 0 };
        if matches!(character, OPENING_QUOTE | CLOSING_QUOTE) {
            neutral.extend(character.escape_unicode());
        } else if blanks <= MAX_BLANKS {
            neutral.push(character);
        }
    }
    neutral
}

/// Whether a string is a name, a path, an address or the like. It cannot pass for a sentence, an arrow or a heading.
fn is_word(text: &str) -> bool {
    text.len() <= MAX_WORD_BYTES
        && text.starts_with(|first: char| first.is_ascii_alphanumeric() || "/.[".contains(first))
        && !text.ends_with(':')
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || r#"-_./:=@,*+[]""#.contains(letter))
}

impl From<&'static str> for Text {
    fn from(literal: &'static str) -> Text {
        let mut text = Text::default();
        text.push(Origin::Own, literal);
        text
    }
}

impl From<Quoted> for Text {
    fn from(quoted: Quoted) -> Text {
        text!("{}", quoted)
    }
}

impl Piece for Text {
    fn add_to(&self, text: &mut Text) {
        for (origin, part) in &self.parts {
            text.push(*origin, part);
        }
    }
}

impl Piece for Quoted {
    fn add_to(&self, text: &mut Text) {
        text.push(Origin::Quoted, &self.0);
    }
}

/// Any string may be somebody else's, so a rule that forgets [`Quoted`] is still safe.
impl Piece for str {
    fn add_to(&self, text: &mut Text) {
        if is_word(self) { text.push(Origin::Own, self) } else { Quoted::new(self).add_to(text) }
    }
}

impl Piece for String {
    fn add_to(&self, text: &mut Text) {
        self.as_str().add_to(text);
    }
}

impl Piece for Value {
    fn add_to(&self, text: &mut Text) {
        let json = self.to_string();
        match self {
            Value::Null | Value::Bool(_) | Value::Number(_) => text.push(Origin::Own, &json),
            _ if json.len() <= MAX_QUOTED_CHARACTERS => text.push(Origin::Json, &json),
            // Its quotes may no longer pair up when it is cut.
            _ => Quoted::new(&json).add_to(text),
        }
    }
}

impl<T: Piece + ?Sized> Piece for &T {
    fn add_to(&self, text: &mut Text) {
        (**self).add_to(text);
    }
}

macro_rules! number_pieces {
    ($($number:ty),*) => {$(
        impl Piece for $number {
            fn add_to(&self, text: &mut Text) {
                text.push(Origin::Own, &self.to_string());
            }
        }
    )*};
}

number_pieces!(u16, i32, u32, i64, u64, usize, i128);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_word_stays_without_quotes() {
        for word in ["web-1", "shop/db:5432", "/etc/app.conf", "app=web,tier=front"] {
            assert_eq!(text!("{}", word).line(), word);
        }
        for other in ["two words", "->", "Note:", "$(id)", "é"] {
            assert_eq!(text!("{}", other).line(), format!("“{other}”"));
        }
        assert_eq!(Text::from(Quoted::new("Safe")).line(), "“Safe”");
    }

    #[test]
    fn a_quotation_can_neither_end_itself_nor_begin_a_line() {
        let message = "a”\r\u{1b}[2J\u{85}\u{2028}\u{202e}\n-> b          c";
        let text = text!("it says: {}", message);

        let first = r"it says: “a\u{201d}\r\u{1b}[2J\u{85}\u{2028}\u{202e}";
        assert_eq!(text.lines(), [first, "| -> b    c”"]);
        assert_eq!(text.line(), format!(r"{first}\n-> b    c”"));
        assert_eq!(text.verbatim(), format!("it says: {message}"));
    }

    #[test]
    fn every_form_is_bounded() {
        let long = "é\n".repeat(100_000);
        assert_eq!(text!("{}", long).verbatim().chars().count(), MAX_QUOTED_CHARACTERS + 3);
        assert_eq!(text!("{}", long).lines().len(), MAX_LINES + 1);
        assert!(text!("{}", json!([long])).line().ends_with("\"]”"));
        assert!(text!("{}", format!("{long}: the reason")).line().ends_with(": the reason”"));

        let list = Text::join(&["name"; 100_000], ", ");
        assert!(list.size() < MAX_TEXT_BYTES + 10 && list.line().ends_with("..."));
    }
}
