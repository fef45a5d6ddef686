//! The tokens that the lexer passes to the parser.

use crate::ast::Literal;

/// The kind of a token.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum TokenKind {
    /// A name, reserved ones included.
    Ident(String),
    /// A constant, words such as `true` included.
    Literal(Literal),
    /// An integer literal that fits only with a minus in front.
    SmallestInt,
    Symbol(&'static str),
    End,
}

/// A token and its offset in characters.
#[derive(Clone, Debug)]
pub(super) struct Token {
    pub kind: TokenKind,
    pub offset: u32,
    pub text: String,
}
