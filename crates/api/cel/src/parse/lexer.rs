//! Source text to tokens. Literals are decoded here, so that the parser sees values.

use super::literal;
use super::token::{Token, TokenKind};
use crate::ast::Literal;
use crate::source::Issue;

const SYMBOLS: &[&str] = &[
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "+", "-", "*", "/", "%", "!", "?", ":", ",", ".", "(", ")",
    "[", "]", "{", "}",
];

/// All tokens, ending with [`TokenKind::End`], or the first lexical error.
pub(super) fn tokenize(source: &str) -> Result<Vec<Token>, Issue> {
    let characters: Vec<char> = source.chars().collect();
    let mut lexer = Lexer { characters: &characters, at: 0 };

    let mut tokens = Vec::new();
    loop {
        lexer.skip_blanks();
        let start = lexer.at;
        let kind = lexer.token()?;
        let done = kind == TokenKind::End;
        let text = if done { "<EOF>".to_owned() } else { characters[start..lexer.at].iter().collect() };
        tokens.push(Token { kind, offset: offset(start), text });
        if done {
            return Ok(tokens);
        }
    }
}

/// Sources are far shorter than 2^32.
fn offset(at: usize) -> u32 {
    u32::try_from(at).unwrap_or(u32::MAX)
}

/// The letters before the opening quote of a string: `r`, `b`, both or none.
struct StringPrefix {
    raw: bool,
    bytes: bool,
    length: usize,
}

struct Lexer<'a> {
    characters: &'a [char],
    at: usize,
}

impl Lexer<'_> {
    fn peek(&self, ahead: usize) -> Option<char> {
        self.characters.get(self.at + ahead).copied()
    }

    fn is_digit_at(&self, ahead: usize) -> bool {
        self.peek(ahead).is_some_and(|c| c.is_ascii_digit())
    }

    fn skip_blanks(&mut self) {
        while let Some(character) = self.peek(0) {
            if character == '/' && self.peek(1) == Some('/') {
                self.skip_while(|c| c != '\n');
            } else if matches!(character, ' ' | '\t' | '\r' | '\n' | '\u{c}') {
                self.at += 1;
            } else {
                break;
            }
        }
    }

    fn token(&mut self) -> Result<TokenKind, Issue> {
        let Some(first) = self.peek(0) else { return Ok(TokenKind::End) };

        if first.is_ascii_digit() || (first == '.' && self.is_digit_at(1)) {
            return self.number();
        }
        if let Some(prefix) = self.string_prefix() {
            return self.string(prefix);
        }
        if first.is_ascii_alphabetic() || first == '_' {
            return Ok(self.word());
        }

        for symbol in SYMBOLS {
            if symbol.chars().enumerate().all(|(index, c)| self.peek(index) == Some(c)) {
                self.at += symbol.len();
                return Ok(TokenKind::Symbol(symbol));
            }
        }
        Err(self.unrecognised(self.at, self.at + 1))
    }

    fn unrecognised(&self, start: usize, end: usize) -> Issue {
        let end = end.min(self.characters.len());
        let text: String = self.characters[start..end].iter().collect();
        Issue {
            offset: offset(start),
            message: format!("Syntax error: token recognition error at: '{text}'"),
        }
    }

    fn word(&mut self) -> TokenKind {
        let start = self.at;
        self.skip_while(|c| c.is_ascii_alphanumeric() || c == '_');

        let word: String = self.characters[start..self.at].iter().collect();
        match word.as_str() {
            "true" => TokenKind::Literal(Literal::Bool(true)),
            "false" => TokenKind::Literal(Literal::Bool(false)),
            "null" => TokenKind::Literal(Literal::Null),
            "in" => TokenKind::Symbol("in"),
            _ => TokenKind::Ident(word),
        }
    }

    fn skip_while(&mut self, allowed: impl Fn(char) -> bool) {
        while self.peek(0).is_some_and(&allowed) {
            self.at += 1;
        }
    }

    fn number(&mut self) -> Result<TokenKind, Issue> {
        let start = self.at;
        let hexadecimal = self.peek(0) == Some('0')
            && matches!(self.peek(1), Some('x' | 'X'))
            && self.peek(2).is_some_and(|c| c.is_ascii_hexdigit());

        let mut fractional = false;
        if hexadecimal {
            self.at += 2;
            self.skip_while(|c| c.is_ascii_hexdigit());
        } else {
            self.skip_while(|c| c.is_ascii_digit());
            if self.peek(0) == Some('.') && self.is_digit_at(1) {
                fractional = true;
                self.at += 1;
                self.skip_while(|c| c.is_ascii_digit());
            }

            let sign_length = usize::from(matches!(self.peek(1), Some('+' | '-')));
            if matches!(self.peek(0), Some('e' | 'E')) && self.is_digit_at(1 + sign_length) {
                fractional = true;
                self.at += 1 + sign_length;
                self.skip_while(|c| c.is_ascii_digit());
            }
        }

        let text: String = self.characters[start..self.at].iter().collect();
        let unsigned = !fractional && matches!(self.peek(0), Some('u' | 'U'));
        self.at += usize::from(unsigned);
        let kind = if fractional { literal::double(&text) } else { literal::integer(&text, unsigned) };
        kind.map_err(|error| Issue { offset: offset(start), message: error.to_string() })
    }

    /// The prefix of the string that starts here, if one does.
    fn string_prefix(&self) -> Option<StringPrefix> {
        let mut raw = false;
        let mut bytes = false;
        let mut length = 0;
        loop {
            match self.peek(length)? {
                'r' | 'R' if !raw => raw = true,
                'b' | 'B' if !bytes => bytes = true,
                '"' | '\'' => return Some(StringPrefix { raw, bytes, length }),
                _ => return None,
            }
            length += 1;
        }
    }

    fn string(&mut self, prefix: StringPrefix) -> Result<TokenKind, Issue> {
        let StringPrefix { raw, bytes, length } = prefix;
        let start = self.at;
        self.at += length;
        let quote = self.characters[self.at];
        let triple = self.peek(1) == Some(quote) && self.peek(2) == Some(quote);
        let width = if triple { 3 } else { 1 };
        self.at += width;

        let content = self.at;
        loop {
            match self.peek(0) {
                None => return Err(self.unrecognised(start, self.at)),
                Some('\n' | '\r') if !triple => return Err(self.unrecognised(start, self.at + 1)),
                Some('\\') if !raw => self.at += 2,
                Some(c) if c == quote && (0..width).all(|index| self.peek(index) == Some(quote)) => break,
                Some(_) => self.at += 1,
            }
        }

        let body = &self.characters[content..self.at];
        let decoded = if bytes { literal::bytes(body, raw) } else { literal::string(body, raw) };
        self.at += width;
        match decoded {
            Some(literal) => Ok(TokenKind::Literal(literal)),
            None => Err(self.unrecognised(start, self.at)),
        }
    }
}
