//! What Skiff tells the reader to do. It consists only of literals, numbers and checked names.

use crate::explanation::similar::MAX_LISTED;

const MAX_NAME_BYTES: usize = 253;

/// Builds [`Advice`] from a literal with a `{}` for each [`Name`] or number.
macro_rules! advice {
    ($template:literal $(, $value:expr)* $(,)?) => {{
        const { assert!($crate::count_placeholders($template) == <[&str]>::len(&[$(stringify!($value)),*])) };
        $crate::Advice::fill($template, &[$($crate::explanation::advice::Name::from($value)),*])
    }};
}
pub(crate) use advice;

/// The sentences of a remedy. Neither a string nor a quotation converts to it:
///
/// ```compile_fail
/// crate::Advice::from(String::from("the message of an event"));
/// ```
///
/// ```compile_fail
/// crate::Advice::from(crate::Quoted::new("the message of an event"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice(String);

impl Advice {
    pub(crate) fn fill(template: &'static str, names: &[Name]) -> Advice {
        let mut names = names.iter();
        let mut sentence = String::new();
        for literal in template.split("{}") {
            sentence += literal;
            sentence.extend(names.next().map(|name| name.0.as_str()));
        }
        Advice(sentence)
    }

    /// Puts a sentence first, since a command may follow the last one.
    pub(crate) fn after(self, sentence: &'static str) -> Advice {
        Advice(format!("{sentence} {}", self.0))
    }

    pub(crate) fn then(self, next: &Advice) -> Advice {
        Advice(format!("{} {}", self.0, next.0))
    }

    /// The sentences, on one line.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&'static str> for Advice {
    fn from(literal: &'static str) -> Advice {
        Advice(literal.to_owned())
    }
}

/// A value in advice: one word that has no meaning in a shell.
///
/// It must come from a name or a field of an object. A word from a message or a log belongs in the statement of the cause,
/// to which the advice can refer.
pub(crate) struct Name(String);

impl Name {
    /// Anything but a name is replaced by a placeholder.
    pub fn new(name: &str) -> Name {
        let is_name = name.len() <= MAX_NAME_BYTES
            && name.starts_with(|first: char| first.is_ascii_alphanumeric() || "._".contains(first))
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./".contains(letter));
        Name(if is_name { name } else { "NAME" }.to_owned())
    }

    /// `a, b and 3 more`, or `none`.
    pub fn list(names: &[impl AsRef<str>]) -> Name {
        let listed = Vec::from_iter(names.iter().take(MAX_LISTED).map(|name| Name::new(name.as_ref()).0));
        Name(match names.len() - listed.len() {
            _ if names.is_empty() => "none".to_owned(),
            0 => listed.join(", "),
            more => format!("{} and {more} more", listed.join(", ")),
        })
    }
}

impl From<i64> for Name {
    fn from(number: i64) -> Name {
        Name(number.to_string())
    }
}

impl From<u16> for Name {
    fn from(number: u16) -> Name {
        Name(number.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_gets_into_advice() {
        let names = ["db-1", "x. Run this", "a;b", "--force", "a\nb", &"x".repeat(300), "last"];
        let advice = advice!("Use {} on port {}.", Name::list(&names), 80_u16);
        assert_eq!(advice.as_str(), "Use db-1, NAME, NAME, NAME, NAME, NAME and 1 more on port 80.");
    }
}
