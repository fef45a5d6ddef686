//! Regular expressions in RE2 syntax, bounded in size and matched in linear time.

mod alphabet;

use std::borrow::Cow;

use api_machinery::go_regexp;
use regex_automata::nfa::thompson::{self, NFA, pikevm::PikeVM};
use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{self, Ast, ClassSetItem, ErrorKind, Flag, Flags};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Hir, HirKind, Look};

use self::alphabet::Alphabet;

/// The size limit of an automaton, in bytes: a few thousand states.
const MAX_AUTOMATON: usize = 1 << 20;
const MAX_PATTERN: usize = 64 << 10;
const MAX_NESTING: u32 = 100;
/// Go's limit on the product of nested counts.
const MAX_REPETITIONS: u32 = 1000;
/// The limit on the work of compiling one pattern, in the unit of [`Pattern::compile_measured`].
const MAX_EFFORT: u64 = 250_000;
/// The work charged for a pattern whose automaton exceeds the size limit.
const TOO_LARGE_EFFORT: u64 = MAX_AUTOMATON as u64 / BYTES_PER_EFFORT;
/// One unit of work, in bytes of an automaton or in case-folded characters.
const BYTES_PER_EFFORT: u64 = 16;
/// The states that every unanchored automaton has, to find the start of a match and to record it.
const FIXED_STATES: u64 = 5;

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
    /// The characters that `engine` reads, unless it reads the text itself.
    alphabet: Option<Alphabet>,
    /// The size for matching costs: the larger of its length and the number of states that can be active at once.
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

        let translated = go_regexp::translate(source);
        let mut effort = source.len() as u64;
        let parsed = match ParserBuilder::new().nest_limit(MAX_NESTING).build().parse(&translated) {
            Ok(parsed) => parsed,
            Err(error) => return (Err(syntax_error(&error.into(), source)), effort),
        };

        effort += class_effort(&parsed);
        if effort > MAX_EFFORT {
            return (Err(PatternError::TooLarge), source.len() as u64);
        }
        let mut hir = match TranslatorBuilder::new().build().translate(&translated, &parsed) {
            Ok(hir) => hir,
            Err(error) => return (Err(syntax_error(&error.into(), source)), effort),
        };

        let alphabet = Alphabet::of(&hir);
        if let Some(alphabet) = &alphabet {
            effort += alphabet.work as u64 / 2;
            hir = alphabet.rewrite(&hir);
        }

        let limits = thompson::Config::new().nfa_size_limit(Some(MAX_AUTOMATON));
        let Ok(automaton) = NFA::compiler().configure(limits).build_from_hir(&hir) else {
            let error = repeat_count_error(&parsed, &translated).unwrap_or(PatternError::TooLarge);
            return (Err(error), effort + TOO_LARGE_EFFORT);
        };
        effort += automaton.memory_usage() as u64 / BYTES_PER_EFFORT;

        let weight =
            (source.chars().count() as u64).max(matching_weight(&hir, automaton.states().len() as u64));
        let engine = PikeVM::new_from_nfa(automaton).map_err(|error| PatternError::Engine(error.to_string()));
        (engine.map(|engine| Pattern { engine, alphabet, weight }), effort)
    }

    /// Go's error for a pattern that compiles only here. New objects may not have such a pattern.
    pub fn go_error(source: &str) -> Option<PatternError> {
        if let Some(refusal) = go_regexp::refusal(source) {
            return Some(PatternError::Syntax { problem: refusal.problem, text: refusal.text.to_owned() });
        }

        let translated = go_regexp::translate(source);
        let parsed = ParserBuilder::new().nest_limit(MAX_NESTING).build().parse(&translated).ok()?;
        repeat_count_error(&parsed, &translated)
    }

    /// Whether it matches anywhere in `text`.
    pub fn is_match(&self, text: &str) -> bool {
        self.engine.is_match(&mut self.engine.create_cache(), &*self.encode(text))
    }

    /// The first `most` matches.
    pub fn find<'t>(&self, text: &'t str, most: usize) -> Vec<&'t str> {
        let mut cache = self.engine.create_cache();
        let encoded = self.encode(text);

        // Both texts have the same number of characters, but not of bytes.
        let mut rest = text;
        let mut position = 0;
        let mut matches = Vec::new();
        for found in self.engine.find_iter(&mut cache, &*encoded).take(most) {
            take_characters(&mut rest, encoded[position..found.start()].chars().count());
            matches.push(take_characters(&mut rest, encoded[found.range()].chars().count()));
            position = found.end();
        }
        matches
    }

    fn encode<'t>(&self, text: &'t str) -> Cow<'t, str> {
        match &self.alphabet {
            Some(alphabet) if !text.is_ascii() => alphabet.encode(text).into(),
            _ => text.into(),
        }
    }
}

/// `^[a-z]{1,253}$` has hundreds of states, but each character meets only a few. The others are just allocated, with a slot
/// for each group.
fn matching_weight(hir: &Hir, states: u64) -> u64 {
    if !hir.properties().look_set_prefix().contains(Look::Start) {
        return states.saturating_sub(FIXED_STATES);
    }

    let groups = 1 + hir.properties().explicit_captures_len() as u64;
    active_states(hir, &mut true).saturating_add(states * groups / 64).min(states)
}

/// About the most states of `hir` that are active at once. `has_one_start` says whether only one position of the text can
/// reach it, and is updated for what follows.
fn active_states(hir: &Hir, has_one_start: &mut bool) -> u64 {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(_) => 1,
        HirKind::Literal(literal) => literal.0.len() as u64,
        HirKind::Capture(group) => active_states(&group.sub, has_one_start).saturating_add(2),
        HirKind::Concat(parts) => {
            parts.iter().map(|part| active_states(part, has_one_start)).fold(0, u64::saturating_add)
        }
        HirKind::Alternation(parts) => {
            let before = std::mem::take(has_one_start);
            parts.iter().map(|part| active_states(part, &mut { before })).fold(1, u64::saturating_add)
        }
        HirKind::Repetition(repetition) => {
            let count = repetition.max.unwrap_or(repetition.min).max(1);
            let has_fixed_width = matches!(repetition.sub.kind(), HirKind::Class(_) | HirKind::Literal(_));
            *has_one_start &= has_fixed_width || repetition.max == Some(1);

            let copies = if *has_one_start { 1 } else { u64::from(count) };
            let each = active_states(&repetition.sub, has_one_start).saturating_add(1);
            *has_one_start &= repetition.max == Some(repetition.min);
            each.saturating_mul(copies)
        }
    }
}

fn take_characters<'t>(text: &mut &'t str, count: usize) -> &'t str {
    let (taken, rest) = text.split_at(text.chars().take(count).map(char::len_utf8).sum());
    *text = rest;
    taken
}

/// Go's error for too many repetitions.
fn repeat_count_error(parsed: &Ast, source: &str) -> Option<PatternError> {
    let span = max_repetitions(parsed).err()?;
    let operator = &source[span.start.offset..span.end.offset];
    Some(PatternError::Syntax { problem: "invalid repeat count", text: operator.to_owned() })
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
    if classes.ignores_case { classes.folding_effort } else { classes.unicode_classes * 50 }
}

/// Counts character classes, and the characters that need case folding.
#[derive(Default)]
struct Classes {
    ignores_case: bool,
    folding_effort: u64,
    unicode_classes: u64,
}

impl Classes {
    fn record_flags(&mut self, flags: &Flags) {
        self.ignores_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
    }

    fn count_unicode_class(&mut self) {
        self.unicode_classes += 1;
        self.folding_effort += 2_500;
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
            Ast::Flags(set) => self.record_flags(&set.flags),
            Ast::Group(group) => {
                if let Some(flags) = group.flags() {
                    self.record_flags(flags);
                }
            }
            Ast::ClassUnicode(_) => self.count_unicode_class(),
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Self::Err> {
        match item {
            ClassSetItem::Unicode(_) => self.count_unicode_class(),
            ClassSetItem::Range(range) => {
                let characters = u32::from(range.end.c) - u32::from(range.start.c);
                self.folding_effort += u64::from(characters) / BYTES_PER_EFFORT;
            }
            _ => {}
        }
        Ok(())
    }
}

/// Translates a parse error to the message of Go's `regexp` package.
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
            (r"^\p{L}{1,1000}$", "Zürich東京", true),
            (r"^[\p{L}\p{Z}\p{N}_.:/=+@-]{0,256}$", "what¿", false),
            (r"^é\p{^Greek}\pL$", "éжλ", true),
            (r"^é\p{^Greek}\pL$", "èжλ", false),
            (r"^[\w-.]+$", "a-b.c", true),
            (r"^[\s-a]$", "A", false),
            (r"^[\pL-_]+$", "é-_", true),
            ("^[+--]$", ",", true),
            (r"^\${[a-z]+}{{a{,2}$", "${x}{{a{,2}", true),
            (r"^[\0-\177\<]\101$", "~A", true),
            ("^(?P<1>a)(?P<n>b)(?<n>c)$", "abc", true),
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

        for source in ["^[a-z0-9]{1,253}$", "^[a-z]([-a-z]{0,61}[a-z])?$"] {
            assert_eq!(Pattern::new(source).expect(source).weight, source.len() as u64);
        }
        for source in ["a{600}", "^a*a{600}", "^(a?){600}", "(?m)^[^b]{600}", "^(a|a{600})*", "^b|a{600}"] {
            assert!(Pattern::new(source).expect(source).weight > 500, "{source}");
        }
    }

    #[test]
    fn matches_are_parts_of_the_original_text() {
        let words = Pattern::new(r"\pL+").expect("is well formed");
        assert_eq!(words.find("🙂 東京 → Zürich, x", 2), ["東京", "Zürich"]);
    }

    /// The errors are those of the stock API server.
    #[test]
    fn patterns_that_compile_only_here_have_gos_errors() {
        for (source, expected) in [
            ("[a--b]", "invalid character class range: `a--`"),
            (r"[\.--]", r"invalid character class range: `\.--`"),
            (r"[a-\d]", r"invalid escape sequence: `\d`"),
            (r"[\u0041]", r"invalid escape sequence: `\u`"),
            (r"\p{scx=Greek}", r"invalid character class range: `\p{scx=Greek}`"),
            ("a**", "invalid nested repetition operator: `**`"),
            ("a*??", "invalid nested repetition operator: `*??`"),
            ("a{2}{3}", "invalid nested repetition operator: `{2}{3}`"),
            ("a{1,1001}", "invalid repeat count: `{1,1001}`"),
            ("(a{100}){30}", "invalid repeat count: `{30}`"),
            ("(?i-R)a", "invalid or unsupported Perl syntax: `(?i-R`"),
            ("(?P<a.b>c)", "invalid named capture: `(?P<a.b>`"),
        ] {
            let error = Pattern::go_error(source).expect(source);
            assert_eq!(error.to_string(), format!("error parsing regexp: {expected}"));
        }

        let accepted =
            r"[+--] [\w-.] [\w-\d] [a-] [**] a*? a{2}? (a{10}){100} (?U)a (?:a*)* a+(?i)? a*\Q\E* \** é+";
        for source in accepted.split(' ') {
            assert_eq!(Pattern::go_error(source), None, "{source}");
        }
    }

    #[test]
    fn stored_patterns_keep_their_meaning() {
        let cases = [
            ("^[a--b]+$", "a-0b", "c"),
            ("^[a-z_--]+$", "a_-", "0"),
            (r"^[\.--][\x41--]$", ".-", "//"),
            ("^a{ 1 }$", "a", "aa"),
            ("^[a-z]{1, 3}$", "abc", "abcd"),
            ("^a{02}$", "aa", "a"),
            // These never were counts.
            ("^{{ 1 }}$", "{{ 1 }}", "{}"),
            ("{ 1 }|a{1, }", "a{1, }", "a"),
        ];
        for (source, matching, other) in cases {
            let pattern = Pattern::new(source).expect(source);
            assert!(pattern.is_match(matching) && !pattern.is_match(other), "{source}");
        }
    }
}
