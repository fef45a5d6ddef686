//! Regular expressions in RE2 syntax, bounded in size and matched in linear time.
//!
//! The engine's syntax differs and is translated: in RE2 `\d`, `\w`, `\s` and `\b` are ASCII, and brackets in a class
//! are literal.

use regex_automata::nfa::thompson::{self, NFA, pikevm::PikeVM};
use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{self, Ast, ClassSetItem, ErrorKind, Flag, Flags};
use regex_syntax::hir::translate::TranslatorBuilder;

/// The size limit of an automaton, in bytes: a few thousand states.
const MAX_AUTOMATON: usize = 1 << 20;
const MAX_PATTERN: usize = 64 << 10;
const MAX_NESTING: u32 = 100;
/// Go's limit on the product of nested counts. It decides only how a pattern that is too large is reported.
const MAX_REPETITIONS: u32 = 1000;
/// The limit on the work of compiling one pattern, in the unit of [`Pattern::compile_measured`].
const MAX_EFFORT: u64 = 250_000;
/// The work charged for a pattern whose automaton exceeds the size limit.
const TOO_LARGE: u64 = MAX_AUTOMATON as u64 / BYTES;
/// One unit of work, in bytes of an automaton or in case-folded characters.
const BYTES: u64 = 16;

/// A pattern that does not compile, with Go's message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// It exceeds a limit on size or work.
    #[error("error parsing regexp: expression too large")]
    TooLarge,
    /// It is malformed.
    #[error("error parsing regexp: {problem}: `{text}`")]
    Syntax {
        /// What is wrong.
        problem: &'static str,
        /// The pattern, or the part of it that is wrong.
        text: String,
    },
    /// The engine refuses its automaton.
    #[error("{0}")]
    Engine(String),
}

/// A compiled pattern.
#[derive(Debug)]
pub struct Pattern {
    engine: PikeVM,
    /// The size for matching costs: the larger of its length and its number of states.
    pub weight: u64,
}

impl Pattern {
    /// Compiles a pattern. The error has Go's wording.
    pub fn new(source: &str) -> Result<Pattern, PatternError> {
        Pattern::compile_measured(source).0
    }

    /// Compiles a pattern and returns the work, in roughly the microseconds of a debug build. A short or invalid
    /// pattern can be much work.
    pub fn compile_measured(source: &str) -> (Result<Pattern, PatternError>, u64) {
        if source.len() > MAX_PATTERN {
            return (Err(PatternError::TooLarge), 1);
        }
        let translated = translate(source);
        let mut effort = source.len() as u64;
        let parsed = match ParserBuilder::new().nest_limit(MAX_NESTING).build().parse(&translated) {
            Ok(parsed) => parsed,
            Err(error) => return (Err(syntax_error(&error.into(), source)), effort),
        };
        effort += class_effort(&parsed);
        if effort > MAX_EFFORT {
            return (Err(PatternError::TooLarge), source.len() as u64);
        }
        let hir = match TranslatorBuilder::new().build().translate(&translated, &parsed) {
            Ok(hir) => hir,
            Err(error) => return (Err(syntax_error(&error.into(), source)), effort),
        };
        let limits = thompson::Config::new().nfa_size_limit(Some(MAX_AUTOMATON));
        let Ok(automaton) = NFA::compiler().configure(limits).build_from_hir(&hir) else {
            let error = match max_repetitions(&parsed) {
                Ok(_) => Err(PatternError::TooLarge),
                Err(span) => {
                    let operator = &translated[span.start.offset..span.end.offset];
                    Err(PatternError::Syntax { problem: "invalid repeat count", text: operator.to_owned() })
                }
            };
            return (error, effort + TOO_LARGE);
        };
        effort += automaton.memory_usage() as u64 / BYTES;
        let weight = (source.chars().count() as u64).max(automaton.states().len() as u64);
        let engine = PikeVM::new_from_nfa(automaton).map_err(|error| PatternError::Engine(error.to_string()));
        (engine.map(|engine| Pattern { engine, weight }), effort)
    }

    /// Whether it is found anywhere.
    pub fn is_match(&self, text: &str) -> bool {
        self.engine.is_match(&mut self.engine.create_cache(), text)
    }

    /// The first `most` matches.
    pub fn find<'t>(&self, text: &'t str, most: usize) -> Vec<&'t str> {
        let mut cache = self.engine.create_cache();
        self.engine.find_iter(&mut cache, text).take(most).map(|found| &text[found.range()]).collect()
    }
}

/// How often the most repeated part of a pattern occurs, or the first operator that exceeds [`MAX_REPETITIONS`].
fn max_repetitions(pattern: &Ast) -> Result<u32, ast::Span> {
    use ast::RepetitionRange::{AtLeast, Bounded, Exactly};
    let parts = match pattern {
        Ast::Group(group) => return max_repetitions(&group.ast),
        Ast::Repetition(repetition) => {
            let count = match repetition.op.kind {
                ast::RepetitionKind::Range(Exactly(count) | AtLeast(count) | Bounded(_, count)) => count,
                _ => 1,
            };
            let total = max_repetitions(&repetition.ast)?.saturating_mul(count);
            return if total > MAX_REPETITIONS { Err(repetition.op.span) } else { Ok(total) };
        }
        Ast::Alternation(alternation) => &alternation.asts,
        Ast::Concat(concat) => &concat.asts,
        _ => return Ok(1),
    };
    parts.iter().try_fold(1, |most: u32, part| max_repetitions(part).map(|count| most.max(count)))
}

fn class_effort(parsed: &Ast) -> u64 {
    let mut classes = Classes::default();
    let Ok(()) = ast::visit(parsed, &mut classes);
    if classes.fold { classes.folded } else { classes.named * 50 }
}

/// Counts character classes, and the characters that need case folding.
#[derive(Default)]
struct Classes {
    fold: bool,
    folded: u64,
    named: u64,
}

impl Classes {
    fn flags(&mut self, flags: &Flags) {
        self.fold |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
    }

    fn named(&mut self) {
        self.named += 1;
        self.folded += 2_500;
    }
}

impl ast::Visitor for &mut Classes {
    type Output = ();
    type Err = std::convert::Infallible;

    fn finish(self) -> Result<(), Self::Err> {
        Ok(())
    }

    fn visit_pre(&mut self, part: &Ast) -> Result<(), Self::Err> {
        match part {
            Ast::Flags(set) => self.flags(&set.flags),
            Ast::Group(group) => {
                if let Some(flags) = group.flags() {
                    self.flags(flags);
                }
            }
            Ast::ClassUnicode(_) => self.named(),
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Self::Err> {
        match item {
            ClassSetItem::Unicode(_) => self.named(),
            ClassSetItem::Range(range) => {
                self.folded += u64::from(u32::from(range.end.c) - u32::from(range.start.c)) / BYTES;
            }
            _ => {}
        }
        Ok(())
    }
}

/// Go's words for what is wrong.
fn syntax_error(error: &regex_syntax::Error, source: &str) -> PatternError {
    let problem = match error {
        regex_syntax::Error::Parse(error) => match error.kind() {
            ErrorKind::ClassUnclosed => "missing closing ]",
            ErrorKind::GroupUnclosed => "missing closing )",
            ErrorKind::GroupUnopened => "unexpected )",
            ErrorKind::RepetitionMissing => "missing argument to repetition operator",
            ErrorKind::RepetitionCountInvalid | ErrorKind::DecimalInvalid => "invalid repeat count",
            ErrorKind::ClassRangeInvalid | ErrorKind::ClassRangeLiteral => "invalid character class range",
            ErrorKind::EscapeUnexpectedEof => "trailing backslash at end of expression",
            ErrorKind::EscapeUnrecognized | ErrorKind::EscapeHexInvalid => "invalid escape sequence",
            ErrorKind::NestLimitExceeded(_) => "expression nests too deeply",
            ErrorKind::UnsupportedLookAround | ErrorKind::FlagUnrecognized => {
                "invalid or unsupported Perl syntax"
            }
            ErrorKind::UnsupportedBackreference => "invalid escape sequence",
            _ => "invalid syntax",
        },
        _ => "invalid character class range",
    };
    PatternError::Syntax { problem, text: source.to_owned() }
}

/// RE2's syntax in the engine's.
fn translate(source: &str) -> String {
    let mut out = String::with_capacity(source.len() + 16);
    let mut characters = source.chars().peekable();
    let mut in_class = false;
    while let Some(character) = characters.next() {
        match character {
            '\\' => {
                let Some(escaped) = characters.next() else {
                    out.push('\\');
                    break;
                };
                if escaped == 'Q' && !in_class {
                    let rest: String = characters.clone().collect();
                    let quoted = rest.split("\\E").next().unwrap_or("");
                    out.push_str(&regex_syntax::escape(quoted));
                    let skip = quoted.chars().count() + if rest.contains("\\E") { 2 } else { 0 };
                    for _ in 0..skip {
                        characters.next();
                    }
                } else {
                    translate_escape(escaped, in_class, &mut out);
                }
            }
            '[' if in_class => {
                // Only `[:name:]` has a meaning in a class.
                let named = characters.peek() == Some(&':');
                out.push_str(if named { "[" } else { "\\[" });
                if named {
                    for inner in characters.by_ref() {
                        out.push(inner);
                        if inner == ']' {
                            break;
                        }
                    }
                }
            }
            '[' => {
                in_class = true;
                out.push('[');
                if characters.next_if_eq(&'^').is_some() {
                    out.push('^');
                }
                if characters.next_if_eq(&']').is_some() {
                    out.push_str("\\]");
                }
            }
            ']' if in_class => {
                in_class = false;
                out.push(']');
            }
            // Set operations of the engine's, which RE2 does not have.
            '&' | '~' if in_class => {
                out.push('\\');
                out.push(character);
            }
            '-' if in_class && characters.peek() == Some(&'-') => out.push_str("\\-"),
            plain => out.push(plain),
        }
    }
    out
}

fn translate_escape(escaped: char, in_class: bool, out: &mut String) {
    let ascii = match escaped {
        'd' => "0-9",
        'w' => "0-9A-Za-z_",
        's' => "\\t\\n\\x0C\\r ",
        _ => "",
    };
    match escaped {
        'd' | 'w' | 's' if in_class => out.push_str(ascii),
        'd' | 'w' | 's' => out.push_str(&format!("[{ascii}]")),
        'D' => out.push_str("[^0-9]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        'S' => out.push_str("[^\\t\\n\\x0C\\r ]"),
        'b' if !in_class => out.push_str("(?-u:\\b)"),
        'B' if !in_class => out.push_str("(?-u:\\B)"),
        // Word boundaries in the engine's syntax, characters in RE2's.
        '<' | '>' if !in_class => out.push(escaped),
        other => {
            out.push('\\');
            out.push(other);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_re2() {
        let cases = [
            ("^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", "abc-1", true),
            ("^[a-z]$", "ab", false),
            (r"^\d+$", "12", true),
            (r"^\d+$", "١٢", false),
            (r"^\w$", "é", false),
            ("^.$", "é", true),
            (r"^[\d_-]+$", "1-_", true),
            ("^[[a]$", "[", true),
            ("^[]a]+$", "]a", true),
            ("^[[:alpha:]]+$", "ab", true),
            ("^[a&&b]+$", "&", true),
            (r"\Qa.b\E$", "a.b", true),
            (r"\Qa.b\E$", "axb", false),
            (r"\bfoo\b", "a foo b", true),
            (r"\pL+", "é", true),
            ("(?i)ABC", "abc", true),
            ("(?P<name>a)", "a", true),
            ("", "", true),
        ];
        for (pattern, text, expected) in cases {
            let found = Pattern::new(pattern).map(|pattern| pattern.is_match(text));
            assert_eq!(found, Ok(expected), "{pattern} on {text}");
        }
    }

    #[test]
    fn invalid_patterns_are_refused() {
        let cases = [
            ("[a", "missing closing ]: `[a`"),
            ("(a", "missing closing ): `(a`"),
            ("a)", "unexpected ): `a)`"),
            ("*a", "missing argument to repetition operator: `*a`"),
            ("((a{1000}){1000}){1000}", "invalid repeat count: `{1000}`"),
        ];
        for (pattern, expected) in cases {
            let error = Pattern::new(pattern).map(|_| ()).expect_err("is wrong");
            assert_eq!(error.to_string(), format!("error parsing regexp: {expected}"));
        }
        assert!(Pattern::new(&"(".repeat(70_000)).is_err());
        for class in ["[\\pL]", "[\\x{0}-\\x{10ffff}]"] {
            let (pattern, effort) = Pattern::compile_measured(&format!("(?i){}", class.repeat(1_000)));
            assert!(pattern.is_err() && effort < 50_000, "{effort}");
            assert!(Pattern::new(&format!("(?i){class}")).is_ok());
        }
        assert!(Pattern::new(&"(".repeat(5_000)).is_err());
    }

    #[test]
    fn weight_follows_the_automaton() {
        assert_eq!(Pattern::new("^[a-z]+$").expect("is well formed").weight, 8);
        assert!(Pattern::new("(a{100}){30}").expect("is well formed").weight > 500);
    }
}
