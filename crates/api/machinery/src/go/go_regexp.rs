//! Translates regular expressions from the syntax of Go's `regexp` to that of the `regex-syntax` crate.
//!
//! In Go, `\d`, `\w`, `\s` and `\b` are ASCII, and a brace, dash or bracket that cannot be an operator is a literal.
//! Errors are left in place for the parser to report.
//!
//! Stored data: CRDs and policies may have patterns that only `regex-syntax` reads. Those that Go refuses keep their
//! meaning, and [`refusal`] keeps them out of new writes. A count such as `{1, 63}`, which Go takes for text, stays a count.

use std::collections::BTreeSet;
use std::ops::Range;

/// The longest name of a class, such as `Inscriptional_Parthian`, is well below this.
const MAX_NAME_BYTES: usize = 64;

/// Why Go refuses a pattern that [`translate`] accepts.
#[derive(Debug, PartialEq, Eq)]
pub struct Refusal<'a> {
    /// What is wrong, in Go's words.
    pub problem: &'static str,
    /// The part of the pattern that is wrong.
    pub text: &'a str,
}

/// The same expression in the syntax of `regex-syntax`.
pub fn translate(source: &str) -> String {
    run_translator(source).out
}

/// The first syntax in a pattern that `regex-syntax` has and Go lacks.
pub fn refusal(source: &str) -> Option<Refusal<'_>> {
    run_translator(source).refusal
}

fn run_translator(source: &str) -> Translator<'_> {
    let mut translator = Translator {
        source,
        rest: source,
        out: String::new(),
        group_names: BTreeSet::new(),
        has_literal_brace: false,
        refusal: None,
    };

    while let Some(character) = translator.next() {
        translator.refuse_nested_repetition(translator.position() - character.len_utf8());
        match character {
            '\\' if translator.skip("Q") => translator.quoted_text(),
            '\\' if translator.skip("b") => translator.out.push_str(r"(?-u:\b)"),
            '\\' if translator.skip("B") => translator.out.push_str(r"(?-u:\B)"),
            '\\' => translator.escape(),
            '[' => translator.class(),
            '(' => {
                translator.refuse_unknown_flag();
                if translator.repeated_flags().is_none() {
                    translator.group();
                }
            }
            '{' => translator.brace(),
            other => translator.out.push(other),
        }
    }
    translator
}

/// The length of the repetition operator at the start of a text, with the question mark that makes it lazy.
fn repetition_length(text: &str) -> Option<usize> {
    let length = match text.bytes().next()? {
        b'*' | b'+' | b'?' => 1,
        b'{' if starts_with_repeat_count(&text[1..]) => text.find('}')? + 1,
        _ => return None,
    };
    Some(length + usize::from(text[length..].starts_with('?')))
}

/// Whether the text after an opening brace is `n}`, `n,}` or `n,m}`.
fn starts_with_repeat_count(text: &str) -> bool {
    let (count, after) =
        text.split_at(text.bytes().take_while(|byte| matches!(byte, b'0'..=b'9' | b',')).count());
    let (min, max) = count.split_once(',').unwrap_or((count, ""));

    let is_number = |digits: &str| digits == "0" || !(digits.starts_with('0') || digits.contains(','));
    after.starts_with('}') && !min.is_empty() && is_number(min) && is_number(max)
}

/// The same with spaces around the numbers or zeros before them, which only `regex-syntax` allows.
fn starts_with_padded_count(text: &str) -> bool {
    let end = text.find(|c: char| !(c.is_ascii_digit() || c.is_whitespace() || c == ','));
    let (count, after) = text.split_at(end.unwrap_or(text.len()));
    let (min, max) = count.split_once(',').unwrap_or((count, ""));

    let number = |digits: &str| digits.trim().parse::<u16>().ok();
    after.starts_with('}') && number(min).is_some() && (max.is_empty() || number(min) <= number(max))
}

/// Whether a translated character comes after the dash, so that no range can lead from it to a dash.
fn is_after_dash(character: &str) -> bool {
    match character.as_bytes() {
        [b'\\', b'x' | b'u' | b'U', ..] => u32::from_str_radix(character[2..].trim_matches(['{', '}']), 16)
            .is_ok_and(|code| code > u32::from('-')),
        // An escaped letter is a control character.
        [b'\\', escaped] => !escaped.is_ascii_alphabetic() && *escaped > b'-',
        _ => character > "-",
    }
}

fn starts_with_class(text: &str) -> bool {
    matches!(text.as_bytes(), [b'\\', letter, ..] if b"dDwWsSpP".contains(letter))
}

struct Translator<'a> {
    source: &'a str,
    rest: &'a str,
    out: String,
    group_names: BTreeSet<&'a str>,
    has_literal_brace: bool,
    refusal: Option<Refusal<'a>>,
}

impl<'a> Translator<'a> {
    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    /// The offset in the source up to which it has been read.
    fn position(&self) -> usize {
        self.source.len() - self.rest.len()
    }

    fn refuse(&mut self, problem: &'static str, part: Range<usize>) {
        self.refusal.get_or_insert(Refusal { problem, text: &self.source[part] });
    }

    /// Go refuses a repetition operator directly after another, as in `a**`.
    fn refuse_nested_repetition(&mut self, start: usize) {
        if let Some(first) = repetition_length(&self.source[start..])
            && let Some(second) = repetition_length(&self.source[start + first..])
        {
            self.refuse("invalid nested repetition operator", start..start + first + second);
        }
    }

    /// Go lacks the flags `x`, `u` and `R`. This follows an opening parenthesis.
    fn refuse_unknown_flag(&mut self) {
        let Some(flags) = self.rest.strip_prefix('?') else { return };
        let known = flags.bytes().take_while(|byte| b"imsU-".contains(byte)).count();
        if flags[known..].starts_with(['x', 'u', 'R']) {
            let start = self.position() - 1;
            self.refuse("invalid or unsupported Perl syntax", start..start + "(?".len() + known + 1);
        }
    }

    fn skip(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    /// Takes a name and its delimiters, if that comes next.
    fn take_delimited(&mut self, start: &str, end: &str) -> Option<&'a str> {
        let text = self.rest.strip_prefix(start)?;
        let length = text
            .as_bytes()
            .windows(end.len())
            .take(MAX_NAME_BYTES)
            .position(|part| part == end.as_bytes())?;

        self.rest = &text[length + end.len()..];
        Some(&text[..length])
    }

    fn push_literal(&mut self, character: char) {
        // With a backslash, angle brackets would be word boundaries.
        if character.is_ascii() && !character.is_ascii_alphanumeric() && !matches!(character, '<' | '>') {
            self.out.push('\\');
        }
        self.out.push(character);
    }

    fn brace(&mut self) {
        // Stored data: a padded count is text in a pattern that `regex-syntax` refuses, for a literal brace or nothing to repeat.
        let may_be_padded = !(self.has_literal_brace || self.lacks_operand());
        if starts_with_repeat_count(self.rest) || (may_be_padded && starts_with_padded_count(self.rest)) {
            self.out.push('{');
        } else {
            self.has_literal_brace = true;
            self.push_literal('{');
        }
    }

    /// Whether the output ends with an anchor, or at the start of a group or an alternative.
    fn lacks_operand(&self) -> bool {
        match self.out.strip_suffix(['(', '|', '^', '$']).or_else(|| self.out.strip_suffix("(?:")) {
            Some(before) => !before.ends_with('\\'),
            None => self.out.is_empty(),
        }
    }

    fn quoted_text(&mut self) {
        let (text, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
        self.rest = rest;
        for character in text.chars() {
            self.push_literal(character);
        }
    }

    /// In Go, an operator after flags repeats what is before them, so `a(?i)+` becomes `a+(?i)`. Returns `None` at any other group.
    fn repeated_flags(&mut self) -> Option<()> {
        let text = self.rest.strip_prefix('?')?;
        let (flags, after) = text.split_at(text.bytes().take_while(|byte| b"ims-".contains(byte)).count());
        let after = after.strip_prefix(')')?;
        let length = match after.bytes().next()? {
            b'*' | b'+' | b'?' => 1,
            b'{' if starts_with_repeat_count(&after[1..]) => after.find('}')? + 1,
            _ => return None,
        };

        let (operator, rest) = after.split_at(length);
        self.rest = rest;
        // After another operator, a question mark would make that one lazy.
        self.out.push_str(if operator == "?" { "{0,1}" } else { operator });
        if self.skip("?") {
            self.out.push('?');
        }
        self.out.push_str(&format!("(?{flags})"));
        Some(())
    }

    /// Go allows a name to repeat, and to start with a digit. Such a group keeps only its number.
    fn group(&mut self) {
        self.out.push('(');

        let start = self.rest;
        let parenthesis = self.position() - 1;
        let Some(name) = self.take_delimited("?P<", ">").or_else(|| self.take_delimited("?<", ">")) else {
            return;
        };
        let is_word = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if !is_word {
            self.refuse("invalid named capture", parenthesis..self.position());
        }

        let is_supported = !name.starts_with(|c: char| c.is_ascii_digit()) && self.group_names.insert(name);
        if is_supported || !is_word {
            self.rest = start;
        }
    }

    /// Translates what follows a backslash.
    fn escape(&mut self) {
        let octal_digits = self.rest.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
        // A single digit other than 0 would be a backreference.
        if octal_digits > 1 || self.rest.starts_with('0') {
            let (digits, rest) = self.rest.split_at(octal_digits);
            let code = digits.bytes().fold(0, |code, digit| code * 8 + u32::from(digit - b'0'));
            self.rest = rest;
            return self.out.push_str(&format!(r"\x{{{code:x}}}"));
        }

        match self.next() {
            Some('d') => self.out.push_str("[0-9]"),
            Some('D') => self.out.push_str("[^0-9]"),
            Some('w') => self.out.push_str("[0-9A-Za-z_]"),
            Some('W') => self.out.push_str("[^0-9A-Za-z_]"),
            Some('s') => self.out.push_str(r"[\t\n\f\r\x20]"),
            Some('S') => self.out.push_str(r"[^\t\n\f\r\x20]"),
            Some(letter @ ('p' | 'P')) => self.escape_with_argument(letter, 1),
            Some('x') => self.escape_with_argument('x', 2),
            Some(letter @ ('u' | 'U')) => {
                self.refuse("invalid escape sequence", self.position() - 2..self.position());
                self.escape_with_argument(letter, if letter == 'u' { 4 } else { 8 });
            }
            Some(bracket @ ('<' | '>')) => self.out.push(bracket),
            other => {
                self.out.push('\\');
                self.out.extend(other);
            }
        }
    }

    /// The argument is in braces, or has `length` characters.
    fn escape_with_argument(&mut self, letter: char, length: usize) {
        let backslash = self.position() - 2;
        let Some(argument) = self.take_delimited("{", "}") else {
            let argument: String = (0..length).filter_map(|_| self.next()).collect();
            return self.out.push_str(&format!(r"\{letter}{argument}"));
        };

        // Go has no classes by property, such as `\p{scx=Greek}`.
        if argument.contains(['=', ':']) {
            self.refuse("invalid character class range", backslash..self.position());
        }

        let (letter, argument) = match (letter, argument.strip_prefix('^')) {
            ('p', Some(name)) => ('P', name),
            ('P', Some(name)) => ('p', name),
            _ => (letter, argument),
        };
        match (letter, argument) {
            // `regex-syntax` has no class of surrogates, which no text contains.
            ('p', "Cs") => self.out.push_str(r"\P{Any}"),
            ('P', "Cs") => self.out.push_str(r"\p{Any}"),
            _ => self.out.push_str(&format!(r"\{letter}{{{argument}}}")),
        }
    }

    fn class(&mut self) {
        self.out.push('[');
        if self.skip("^") {
            self.out.push('^');
        }

        // The first item may be a closing bracket.
        while !self.rest.is_empty() {
            self.class_item();
            if self.skip("]") {
                return self.out.push(']');
            }
        }
    }

    /// A named class, a character or a range.
    fn class_item(&mut self) {
        if let Some(name) = self.take_delimited("[:", ":]") {
            return self.out.push_str(&format!("[:{name}:]"));
        }

        // Next to a class such as `\w`, a dash is a literal.
        let is_class = starts_with_class(self.rest);
        let start = self.out.len();
        let source_start = self.position();
        self.class_character();

        let Some(end) = self.rest.strip_prefix('-') else { return };
        if is_class || end.starts_with(']') {
            return;
        }

        // Go refuses `[a--b]` for its backward range, and `[a-\d]`. In the translation, their dashes are literals.
        let dash = self.position();
        if end.starts_with('-') && is_after_dash(&self.out[start..]) {
            self.refuse("invalid character class range", source_start..dash + 2);
        } else if starts_with_class(end) {
            self.refuse("invalid escape sequence", dash + 1..dash + 3);
        } else {
            self.rest = end;
            self.out.push('-');
            self.class_character();
        }
    }

    fn class_character(&mut self) {
        match self.next() {
            Some('\\') => self.escape(),
            Some(character) => self.push_literal(character),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::translate;

    #[test]
    fn an_operator_after_flags_repeats_what_precedes_them() {
        for (source, expected) in [
            ("a(?i)+b", "a+(?i)b"),
            ("a(?s-i){2,3}?", "a{2,3}?(?s-i)"),
            ("a+(?i)?", "a+{0,1}(?i)"),
            ("(?i)a+(?i:b)+", "(?i)a+(?i:b)+"),
        ] {
            assert_eq!(translate(source), expected);
        }
    }
}
