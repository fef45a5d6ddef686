//! A precedence-climbing parser, bounded in length and depth.
//!
//! It does not recover from errors, so it reports only the first.

mod lexer;
mod literal;
mod macros;
mod token;

use token::{Token, TokenKind};

use crate::ast::{Call, CostClass, Entry, Expr, ListItem, Literal, Member, Message, Node, Select};
use crate::source::{CompileError, Issue, MAX_SOURCE};
use crate::types::RESERVED_WORDS;

const MAX_DEPTH: u32 = 250;

/// The nesting limit of brackets and conditionals: the parser recurses, and its threads have small stacks.
const MAX_NESTING: u32 = 100;

/// The tokens that can start an expression, as upstream lists them.
const PRIMARY: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, \
                       BYTES, IDENTIFIER}";

struct BinaryOperator {
    symbol: &'static str,
    function: &'static str,
    precedence: u8,
}

/// `||` and `&&` are parsed separately, into balanced trees.
const OPERATORS: &[BinaryOperator] = &[
    BinaryOperator { symbol: "==", function: "_==_", precedence: 1 },
    BinaryOperator { symbol: "!=", function: "_!=_", precedence: 1 },
    BinaryOperator { symbol: "<=", function: "_<=_", precedence: 1 },
    BinaryOperator { symbol: "<", function: "_<_", precedence: 1 },
    BinaryOperator { symbol: ">=", function: "_>=_", precedence: 1 },
    BinaryOperator { symbol: ">", function: "_>_", precedence: 1 },
    BinaryOperator { symbol: "in", function: "@in", precedence: 1 },
    BinaryOperator { symbol: "+", function: "_+_", precedence: 2 },
    BinaryOperator { symbol: "-", function: "_-_", precedence: 2 },
    BinaryOperator { symbol: "*", function: "_*_", precedence: 3 },
    BinaryOperator { symbol: "/", function: "_/_", precedence: 3 },
    BinaryOperator { symbol: "%", function: "_%_", precedence: 3 },
];

pub fn parse(source: &str) -> Result<Expr, CompileError> {
    let refuse = |issue| CompileError::new(source, vec![issue]);
    let size = source.chars().count();
    if size > MAX_SOURCE {
        let message = format!("expression code point size exceeds limit: size: {size}, limit {MAX_SOURCE}");
        return Err(refuse(Issue { offset: 0, message }));
    }

    let tokens = lexer::tokenize(source).map_err(refuse)?;
    let mut parser = Parser { tokens, at: 0, depth: 0 };
    let expr = parser.expression().map_err(refuse)?;
    if *parser.peek() != TokenKind::End {
        return Err(refuse(parser.unexpected("<EOF>")));
    }
    Ok(expr)
}

struct Parser {
    tokens: Vec<Token>,
    at: usize,
    /// The current recursion depth.
    depth: u32,
}

type Parsed = Result<Expr, Issue>;

/// Creates a node, unless the tree would exceed [`MAX_DEPTH`].
fn new_node(offset: u32, node: Node, child_depth: u32) -> Parsed {
    let depth = child_depth + 1;
    // Upstream does not count the leaves.
    if child_depth > MAX_DEPTH {
        let message = format!("expression recursion limit exceeded: {MAX_DEPTH}");
        return Err(Issue { offset, message });
    }
    Ok(Expr { offset, depth, node, class: CostClass::Other, is_constant: false })
}

fn new_call(offset: u32, function: &str, target: Option<Expr>, arguments: Vec<Expr>) -> Parsed {
    let child_depth = target.iter().chain(&arguments).map(|expr| expr.depth).max().unwrap_or(0);
    let call = Call { target, function: function.to_owned(), arguments, resolved: Default::default() };
    new_node(offset, Node::Call(Box::new(call)), child_depth)
}

impl Parser {
    fn token(&self) -> &Token {
        &self.tokens[self.at]
    }

    fn peek(&self) -> &TokenKind {
        &self.token().kind
    }

    fn offset(&self) -> u32 {
        self.token().offset
    }

    fn advance(&mut self) -> Token {
        let token = self.token().clone();
        if self.at + 1 < self.tokens.len() {
            self.at += 1;
        }
        token
    }

    fn is_at(&self, symbol: &str) -> bool {
        matches!(self.peek(), TokenKind::Symbol(found) if *found == symbol)
    }

    fn eat(&mut self, symbol: &str) -> bool {
        let found = self.is_at(symbol);
        if found {
            self.advance();
        }
        found
    }

    fn expect(&mut self, symbol: &str) -> Result<(), Issue> {
        if self.eat(symbol) { Ok(()) } else { Err(self.unexpected(&format!("'{symbol}'"))) }
    }

    fn unexpected(&self, expected: &str) -> Issue {
        let token = self.token();
        let found = if token.kind == TokenKind::End { "<EOF>" } else { &token.text };

        // ANTLR calls a token extraneous if the expected one follows it.
        let is_extraneous = self.tokens.get(self.at + 1).is_some_and(|next| match &next.kind {
            TokenKind::End => expected == "<EOF>",
            TokenKind::Symbol(symbol) => {
                expected == PRIMARY && matches!(*symbol, "[" | "{" | "(" | "." | "-" | "!")
            }
            TokenKind::Ident(_) | TokenKind::Literal(_) | TokenKind::SmallestInt => expected == PRIMARY,
        });

        let problem = if is_extraneous { "extraneous" } else { "mismatched" };
        let message = format!("Syntax error: {problem} input '{found}' expecting {expected}");
        Issue { offset: token.offset, message }
    }

    fn expression(&mut self) -> Parsed {
        self.depth += 1;
        if self.depth > MAX_NESTING {
            let message = format!("expression recursion limit exceeded: {MAX_NESTING}");
            return Err(Issue { offset: self.offset(), message });
        }

        let condition = self.logical_chain("||", "_||_")?;
        let offset = self.offset();
        let parsed = if self.eat("?") {
            let yes = self.logical_chain("||", "_||_")?;
            self.expect(":")?;
            let no = self.expression()?;
            new_call(offset, "_?_:_", None, vec![condition, yes, no])
        } else {
            Ok(condition)
        };

        self.depth -= 1;
        parsed
    }

    /// `a && b && c` as a balanced tree, so that long chains are not deep.
    fn logical_chain(&mut self, symbol: &str, function: &str) -> Parsed {
        let mut terms = Vec::new();
        let mut offsets = Vec::new();
        loop {
            terms.push(if symbol == "||" { self.logical_chain("&&", "_&&_")? } else { self.binary(1)? });
            offsets.push(self.offset());
            if !self.eat(symbol) {
                break;
            }
        }
        balance(terms, &offsets, function)
    }

    /// Parses a chain of operators with at least this precedence.
    fn binary(&mut self, min_precedence: u8) -> Parsed {
        let mut left = self.unary()?;
        loop {
            let found = OPERATORS
                .iter()
                .find(|operator| operator.precedence >= min_precedence && self.is_at(operator.symbol));
            let Some(operator) = found else { return Ok(left) };

            let offset = self.advance().offset;
            let right = self.binary(operator.precedence + 1)?;
            left = new_call(offset, operator.function, None, vec![left, right])?;
        }
    }

    fn unary(&mut self) -> Parsed {
        let (symbol, function) = match self.peek() {
            TokenKind::Symbol("!") => ("!", "!_"),
            TokenKind::Symbol("-") => ("-", "-_"),
            _ => return self.member(),
        };

        // Pairs of the same operator cancel out.
        let offset = self.offset();
        let mut is_negated = false;
        while self.is_at(symbol) {
            if symbol == "-"
                && !is_negated
                && let Some(expr) = self.negative_literal()?
            {
                return self.member_suffixes(expr);
            }
            self.advance();
            is_negated = !is_negated;
        }

        let operand = self.member()?;
        if is_negated { new_call(offset, function, None, vec![operand]) } else { Ok(operand) }
    }

    /// Parses the current minus sign as part of a number, if one follows: `-1` is a constant, not a call.
    fn negative_literal(&mut self) -> Result<Option<Expr>, Issue> {
        let literal = match &self.tokens[self.at + 1].kind {
            TokenKind::SmallestInt => Literal::Int(i64::MIN),
            TokenKind::Literal(Literal::Int(value)) => Literal::Int(-value),
            TokenKind::Literal(Literal::Double(value)) => Literal::Double(-value),
            _ => return Ok(None),
        };

        let offset = self.advance().offset;
        self.advance();
        new_node(offset, Node::Literal(literal), 0).map(Some)
    }

    fn member(&mut self) -> Parsed {
        let primary = self.primary()?;
        self.member_suffixes(primary)
    }

    fn member_suffixes(&mut self, mut expr: Expr) -> Parsed {
        loop {
            let offset = self.offset();
            if self.eat(".") {
                let optional = self.eat("?");
                let field = if optional { self.name()? } else { self.name_after_dot()? };
                if !optional && self.is_at("(") {
                    let at = self.offset();
                    let arguments = self.arguments()?;
                    expr = macros::expand(Some(expr), &field, arguments, at)?;
                } else {
                    let depth = expr.depth;
                    let select = Select { operand: expr, field, test_only: false, optional, variable: None };
                    expr = new_node(offset, Node::Select(Box::new(select)), depth)?;
                }
            } else if self.eat("[") {
                let function = if self.eat("?") { "_[?_]" } else { "_[_]" };
                let index = self.expression()?;
                self.expect("]")?;
                expr = new_call(offset, function, None, vec![expr, index])?;
            } else if self.is_at("{")
                && let Some(name) = expr.dotted_name()
            {
                expr = self.message(name, offset)?;
            } else {
                return Ok(expr);
            }
        }
    }

    fn message(&mut self, name: String, offset: u32) -> Parsed {
        self.expect("{")?;
        let mut fields = Vec::new();
        while !self.is_at("}") {
            let optional = self.eat("?");
            let name = self.name()?;
            self.expect(":")?;
            fields.push(Member { optional, name, value: self.expression()? });
            if !self.eat(",") {
                break;
            }
        }
        self.expect("}")?;

        let child_depth = fields.iter().map(|field| field.value.depth).max().unwrap_or(0);
        new_node(offset, Node::Message(Box::new(Message { name, fields, ty: None })), child_depth)
    }

    fn name(&mut self) -> Result<String, Issue> {
        match self.peek() {
            TokenKind::Ident(_) => Ok(self.advance().text),
            _ => Err(self.unexpected("IDENTIFIER")),
        }
    }

    fn name_after_dot(&mut self) -> Result<String, Issue> {
        let next = match self.peek() {
            TokenKind::Ident(_) => return self.name(),
            TokenKind::End => "",
            _ => self.token().text.as_str(),
        };
        let message = format!("Syntax error: no viable alternative at input '.{next}'");
        Err(Issue { offset: self.offset(), message })
    }

    fn primary(&mut self) -> Parsed {
        let offset = self.offset();
        match self.peek().clone() {
            TokenKind::Literal(literal) => {
                self.advance();
                new_node(offset, Node::Literal(literal), 0)
            }
            TokenKind::SmallestInt => Err(Issue { offset, message: "invalid int literal".to_owned() }),
            TokenKind::Symbol("(") => {
                self.advance();
                let inner = self.expression()?;
                self.expect(")")?;
                Ok(inner)
            }
            TokenKind::Symbol("[") => self.list(),
            TokenKind::Symbol("{") => self.map(),
            // A leading dot means the outermost scope, which is the only one.
            TokenKind::Symbol(".") => {
                self.advance();
                let name = self.name_after_dot()?;
                self.identifier(name, offset)
            }
            TokenKind::Ident(name) => {
                self.advance();
                self.identifier(name, offset)
            }
            _ => Err(self.unexpected(PRIMARY)),
        }
    }

    fn identifier(&mut self, name: String, offset: u32) -> Parsed {
        if RESERVED_WORDS.contains(&name.as_str()) {
            return Err(Issue { offset, message: format!("Syntax error: reserved identifier: {name}") });
        }

        if self.is_at("(") {
            let at = self.offset();
            let arguments = self.arguments()?;
            return macros::expand(None, &name, arguments, at);
        }
        new_node(offset, Node::Ident(name), 0)
    }

    fn arguments(&mut self) -> Result<Vec<Expr>, Issue> {
        self.expect("(")?;
        let mut arguments = Vec::new();
        if self.eat(")") {
            return Ok(arguments);
        }

        loop {
            arguments.push(self.expression()?);
            if !self.eat(",") {
                self.expect(")")?;
                return Ok(arguments);
            }
        }
    }

    fn list(&mut self) -> Parsed {
        let offset = self.advance().offset;
        let mut items = Vec::new();
        while !self.is_at("]") {
            let optional = self.eat("?");
            items.push(ListItem { optional, value: self.expression()? });
            if !self.eat(",") {
                break;
            }
        }
        self.expect("]")?;

        let child_depth = items.iter().map(|item| item.value.depth).max().unwrap_or(0);
        new_node(offset, Node::List(items), child_depth)
    }

    fn map(&mut self) -> Parsed {
        let offset = self.advance().offset;
        let mut entries = Vec::new();
        while !self.is_at("}") {
            let optional = self.eat("?");
            let key = self.expression()?;
            self.expect(":")?;
            entries.push(Entry { optional, key, value: self.expression()? });
            if !self.eat(",") {
                break;
            }
        }
        self.expect("}")?;

        let child_depth =
            entries.iter().map(|entry| entry.key.depth.max(entry.value.depth)).max().unwrap_or(0);
        new_node(offset, Node::Map(entries), child_depth)
    }
}

/// Joins the terms into a balanced tree, whose depth is logarithmic in their number.
fn balance(mut terms: Vec<Expr>, offsets: &[u32], function: &str) -> Parsed {
    if terms.len() == 1 {
        return Ok(terms.remove(0));
    }

    let middle = terms.len().div_ceil(2);
    let right = balance(terms.split_off(middle), &offsets[middle..], function)?;
    let left = balance(terms, &offsets[..middle], function)?;
    new_call(offsets[middle - 1], function, None, vec![left, right])
}
