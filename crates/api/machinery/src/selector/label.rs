//! Label selectors: the string form `a=b,c in (d,e),!f` and the object form of `spec.selector`.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Map, Value};
use small_code::{CollectBTree, StableSort};

use super::SelectorError;
use crate::field::{Errors, Path, go_quote};
use crate::names;
use crate::value_ext::ValueExt;

/// A conjunction of requirements, or the selector that matches nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
    nothing: bool,
}

/// A label key, an operator and its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    key: String,
    operator: Operator,
    values: BTreeSet<String>,
}

/// The operator of a requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names are the API's own")]
pub enum Operator {
    Equals,
    DoubleEquals,
    NotEquals,
    In,
    NotIn,
    Exists,
    DoesNotExist,
    GreaterThan,
    LessThan,
}

impl Requirement {
    /// Validates the key and values, with the messages of upstream's `NewRequirement`.
    pub fn new(
        key: impl Into<String>,
        operator: Operator,
        values: impl IntoIterator<Item = String>,
    ) -> Result<Requirement, SelectorError> {
        let requirement =
            Requirement { key: key.into(), operator, values: values.into_iter().collect_btree() };

        let mut errors = Errors::new();
        requirement.check(&mut errors);
        if errors.is_empty() {
            Ok(requirement)
        } else {
            Err(SelectorError(crate::field::aggregate(&errors.into_vec())))
        }
    }

    fn check(&self, errors: &mut Errors) {
        check_key(&self.key, &Path::new("key"), errors);

        let path = Path::new("values");
        let detail = match self.operator {
            Operator::In | Operator::NotIn if self.values.is_empty() => {
                "for 'in', 'notin' operators, values set can't be empty"
            }
            Operator::Equals | Operator::DoubleEquals | Operator::NotEquals if self.values.len() != 1 => {
                "exact-match compatibility requires one single value"
            }
            Operator::Exists | Operator::DoesNotExist if !self.values.is_empty() => {
                "values set must be empty for exists and does not exist"
            }
            Operator::GreaterThan | Operator::LessThan if self.values.len() != 1 => {
                "for 'Gt', 'Lt' operators, exactly one value is required"
            }
            _ => "",
        };
        if !detail.is_empty() {
            errors.invalid(&path, Value::from_iter(self.values.iter().cloned()), detail);
        }

        for (index, value) in self.values.iter().enumerate() {
            let at = path.index(index);
            let ordered = matches!(self.operator, Operator::GreaterThan | Operator::LessThan);
            if ordered && value.parse::<i64>().is_err() {
                errors.invalid(&at, value.as_str(), "for 'Gt', 'Lt' operators, the value must be an integer");
            }
            let messages = names::is_valid_label_value(value);
            if !messages.is_empty() {
                errors.invalid(&at.key(&self.key), value.as_str(), messages.join("; "));
            }
        }
    }

    /// The label's key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// The operator.
    pub fn operator(&self) -> Operator {
        self.operator
    }

    /// The values to compare with.
    pub fn values(&self) -> &BTreeSet<String> {
        &self.values
    }

    /// Whether a label with this value, or an absent one, satisfies the requirement.
    pub fn allows(&self, value: Option<&str>) -> bool {
        match self.operator {
            Operator::Equals | Operator::DoubleEquals | Operator::In => {
                value.is_some_and(|value| self.values.contains(value))
            }
            Operator::NotEquals | Operator::NotIn => !value.is_some_and(|value| self.values.contains(value)),
            Operator::Exists => value.is_some(),
            Operator::DoesNotExist => value.is_none(),
            Operator::GreaterThan => self.compare_with_bound(value) == Some(Ordering::Greater),
            Operator::LessThan => self.compare_with_bound(value) == Some(Ordering::Less),
        }
    }

    /// `None` unless both the label and the requirement's value are integers.
    fn compare_with_bound(&self, value: Option<&str>) -> Option<Ordering> {
        let value: i64 = value?.parse().ok()?;
        let bound: i64 = self.values.first()?.parse().ok()?;
        Some(value.cmp(&bound))
    }
}

fn check_key(key: &str, path: &Path<'_>, errors: &mut Errors) {
    let messages = names::is_qualified_name(key);
    if !messages.is_empty() {
        errors.invalid(path, key, messages.join("; "));
    }
}

impl LabelSelector {
    /// Selects everything.
    pub fn everything() -> LabelSelector {
        LabelSelector::default()
    }

    /// Selects nothing.
    pub fn nothing() -> LabelSelector {
        LabelSelector { requirements: Vec::new(), nothing: true }
    }

    /// Requires all of these labels, which are not validated.
    pub fn from_set(labels: &Map<String, Value>) -> LabelSelector {
        let requirements = labels
            .iter()
            .map(|(key, value)| Requirement {
                key: key.clone(),
                operator: Operator::Equals,
                values: BTreeSet::from([value.str_or_empty().to_owned()]),
            })
            .collect();
        LabelSelector { requirements, nothing: false }
    }

    /// The conjunction of these requirements.
    pub fn of(mut requirements: Vec<Requirement>) -> LabelSelector {
        requirements.stable_sort_by(|a, b| a.key.cmp(&b.key));
        LabelSelector { requirements, nothing: false }
    }

    /// Adds requirements.
    pub fn and(mut self, more: impl IntoIterator<Item = Requirement>) -> LabelSelector {
        self.requirements.extend(more);
        self.requirements.stable_sort_by(|a, b| a.key.cmp(&b.key));
        self
    }

    /// Reads the string form.
    pub fn parse(text: &str) -> Result<LabelSelector, SelectorError> {
        let mut parser = Parser { tokens: tokenize(text), at: 0 };
        parser.parse_selector().map(LabelSelector::of)
    }

    /// Reads the object form (`matchLabels`, `matchExpressions`). As in upstream's `LabelSelectorAsSelector`, an absent
    /// selector matches nothing, and an empty one everything.
    pub fn from_object(selector: Option<&Value>) -> Result<LabelSelector, SelectorError> {
        let Some(selector) = selector.and_then(Value::as_object) else { return Ok(LabelSelector::nothing()) };

        let mut requirements = Vec::new();
        if let Some(labels) = selector.get("matchLabels").and_then(Value::as_object) {
            for (key, value) in labels {
                let value = value.str_or_empty().to_owned();
                requirements.push(Requirement::new(key, Operator::Equals, [value])?);
            }
        }

        for expression in selector.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
            let operator = match expression.str_field("operator") {
                "In" => Operator::In,
                "NotIn" => Operator::NotIn,
                "Exists" => Operator::Exists,
                "DoesNotExist" => Operator::DoesNotExist,
                other => {
                    let message = format!("{} is not a valid label selector operator", go_quote(other));
                    return Err(SelectorError(message));
                }
            };
            let values = expression.array_field("values").iter().filter_map(Value::as_str).map(str::to_owned);
            requirements.push(Requirement::new(expression.str_field("key"), operator, values)?);
        }

        Ok(LabelSelector::of(requirements))
    }

    /// Whether nothing is excluded.
    pub fn is_empty(&self) -> bool {
        !self.nothing && self.requirements.is_empty()
    }

    /// Whether everything is excluded.
    pub fn is_nothing(&self) -> bool {
        self.nothing
    }

    /// All requirements, sorted by key; none also for a selector of nothing.
    pub fn requirements(&self) -> &[Requirement] {
        &self.requirements
    }

    /// The value that a label must have, if there is just one.
    pub fn exact(&self, key: &str) -> Option<&str> {
        self.requirements.iter().find_map(|requirement| match requirement.operator {
            Operator::Equals | Operator::DoubleEquals | Operator::In
                if requirement.key == key && requirement.values.len() == 1 =>
            {
                requirement.values.first().map(String::as_str)
            }
            _ => None,
        })
    }

    /// Whether the selector matches the label values that `value_of` returns.
    pub fn matches_with<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.nothing
            && self.requirements.iter().all(|requirement| requirement.allows(value_of(&requirement.key)))
    }

    /// Whether an object with these labels is selected.
    pub fn matches(&self, labels: Option<&Map<String, Value>>) -> bool {
        self.matches_with(|key| labels.and_then(|labels| labels.get(key)).and_then(Value::as_str))
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values = || self.values.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        let key = &self.key;
        match self.operator {
            Operator::Exists => write!(out, "{key}"),
            Operator::DoesNotExist => write!(out, "!{key}"),
            Operator::Equals => write!(out, "{key}={}", values()),
            Operator::DoubleEquals => write!(out, "{key}=={}", values()),
            Operator::NotEquals => write!(out, "{key}!={}", values()),
            Operator::GreaterThan => write!(out, "{key}>{}", values()),
            Operator::LessThan => write!(out, "{key}<{}", values()),
            Operator::In => write!(out, "{key} in ({})", values()),
            Operator::NotIn => write!(out, "{key} notin ({})", values()),
        }
    }
}

/// The string form. Upstream prints a selector of nothing as the empty string too; so does this.
impl fmt::Display for LabelSelector {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, requirement) in self.requirements.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            write!(out, "{comma}{requirement}")?;
        }
        Ok(())
    }
}

/// Validates the object form, like upstream's `ValidateLabelSelector`.
pub fn validate_label_selector(selector: &Value, path: &Path<'_>, errors: &mut Errors) {
    if let Some(labels) = selector.get("matchLabels").and_then(Value::as_object) {
        crate::meta::validate_labels(labels, &path.child("matchLabels"), errors);
    }

    let list = path.child("matchExpressions");
    for (index, expression) in selector.array_field("matchExpressions").iter().enumerate() {
        validate_expression(expression, &list.index(index), errors);
    }
}

fn validate_expression(expression: &Value, path: &Path<'_>, errors: &mut Errors) {
    let values = expression.array_field("values");
    match expression.str_field("operator") {
        "In" | "NotIn" => {
            if values.is_empty() {
                let detail = "must be specified when `operator` is 'In' or 'NotIn'";
                errors.required(&path.child("values"), detail);
            }
        }
        "Exists" | "DoesNotExist" => {
            if !values.is_empty() {
                let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                errors.forbidden(&path.child("values"), detail);
            }
        }
        other => errors.invalid(&path.child("operator"), other, "not a valid selector operator"),
    }

    let key = expression.str_field("key");
    for message in names::is_qualified_name(key) {
        errors.invalid(&path.child("key"), key, message);
    }
    for (index, value) in values.iter().enumerate() {
        let value = value.str_or_empty();
        for message in names::is_valid_label_value(value) {
            errors.invalid(&path.child("values").index(index), value, message);
        }
    }
}

/// An identifier or a symbol. `in` and `notin` are identifiers except where an operator is expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token<'a> {
    Identifier(&'a str),
    Symbol(&'a str),
    Bad(&'a str),
    End,
}

impl<'a> Token<'a> {
    fn unexpected(self, expected: &str) -> SelectorError {
        SelectorError(format!("found '{}', expected: {expected}", self.text()))
    }

    /// The token as it is written.
    fn text(self) -> &'a str {
        match self {
            Token::Identifier(text) | Token::Symbol(text) | Token::Bad(text) => text,
            Token::End => "",
        }
    }
}

const SYMBOLS: [&str; 9] = ["==", "!=", "=", "!", "(", ")", ",", ">", "<"];

fn is_symbol(character: char) -> bool {
    matches!(character, '=' | '!' | '(' | ')' | ',' | '>' | '<')
}

fn is_space(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\r' | '\n')
}

fn tokenize(text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start_matches(is_space);
    while !rest.is_empty() {
        let token = first_token(rest);
        rest = rest[token.text().len()..].trim_start_matches(is_space);
        tokens.push(token);
    }
    tokens
}

fn first_token(text: &str) -> Token<'_> {
    if let Some(symbol) = SYMBOLS.iter().find(|symbol| text.starts_with(**symbol)) {
        return Token::Symbol(symbol);
    }

    let end = text.find(|c| is_symbol(c) || is_space(c)).unwrap_or(text.len());
    let identifier = &text[..end];
    if identifier.contains('\0') { Token::Bad(identifier) } else { Token::Identifier(identifier) }
}

struct Parser<'a> {
    tokens: Vec<Token<'a>>,
    at: usize,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> Token<'a> {
        self.tokens.get(self.at).copied().unwrap_or(Token::End)
    }

    fn next(&mut self) -> Token<'a> {
        let token = self.peek();
        self.at += 1;
        token
    }

    fn parse_selector(&mut self) -> Result<Vec<Requirement>, SelectorError> {
        let mut requirements = Vec::new();
        loop {
            match self.peek() {
                Token::End => return Ok(requirements),
                Token::Identifier(_) | Token::Symbol("!") => {}
                other => return Err(other.unexpected("!, identifier, or 'end of string'")),
            }

            let requirement = self
                .parse_requirement()
                .map_err(|error| SelectorError(format!("unable to parse requirement: {error}")))?;
            requirements.push(requirement);

            match self.next() {
                Token::End => return Ok(requirements),
                Token::Symbol(",") => match self.peek() {
                    Token::Identifier(_) | Token::Symbol("!") => {}
                    other => return Err(other.unexpected("identifier after ','")),
                },
                other => {
                    return Err(other.unexpected("',' or 'end of string'"));
                }
            }
        }
    }

    fn parse_requirement(&mut self) -> Result<Requirement, SelectorError> {
        let negated = self.peek() == Token::Symbol("!");
        if negated {
            self.next();
        }
        let key = match self.next() {
            Token::Identifier(key) => key,
            other => return Err(other.unexpected("identifier")),
        };

        let mut errors = Errors::new();
        // Upstream has no path here and prints it as Go prints a nil.
        check_key(key, &Path::new("<nil>"), &mut errors);
        if let Some(error) = errors.iter().next() {
            return Err(SelectorError(error.to_string()));
        }

        if negated || matches!(self.peek(), Token::End | Token::Symbol(",")) {
            let operator = if negated { Operator::DoesNotExist } else { Operator::Exists };
            return Requirement::new(key, operator, []);
        }

        let operator = self.parse_operator()?;
        let values = match operator {
            Operator::In | Operator::NotIn => self.parse_values()?,
            _ => vec![self.parse_value()?],
        };
        Requirement::new(key, operator, values.into_iter().map(str::to_owned))
    }

    fn parse_operator(&mut self) -> Result<Operator, SelectorError> {
        let token = self.next();
        Ok(match token.text() {
            "in" => Operator::In,
            "notin" => Operator::NotIn,
            "=" => Operator::Equals,
            "==" => Operator::DoubleEquals,
            "!=" => Operator::NotEquals,
            ">" => Operator::GreaterThan,
            "<" => Operator::LessThan,
            _ => return Err(token.unexpected("in, notin, =, ==, !=, gt, lt")),
        })
    }

    /// The value after an operator such as `=`, which may be empty.
    fn parse_value(&mut self) -> Result<&'a str, SelectorError> {
        match self.peek() {
            Token::End | Token::Symbol(",") => Ok(""),
            Token::Identifier(value) => {
                self.next();
                Ok(value)
            }
            other => Err(other.unexpected("identifier")),
        }
    }

    /// `(a,b)`; empty values may be left out.
    fn parse_values(&mut self) -> Result<Vec<&'a str>, SelectorError> {
        match self.next() {
            Token::Symbol("(") => {}
            // Upstream has no comma in this message.
            other => return Err(SelectorError(format!("found '{}' expected: '('", other.text()))),
        }

        let mut values = Vec::new();
        loop {
            match self.peek() {
                Token::Identifier(value) => {
                    self.next();
                    values.push(value);
                }
                Token::Symbol("," | ")") => values.push(""),
                other if values.is_empty() => {
                    return Err(other.unexpected("',', ')' or identifier"));
                }
                other => return Err(other.unexpected("',', or identifier")),
            }

            match self.next() {
                Token::Symbol(",") => {}
                Token::Symbol(")") => return Ok(values),
                other => return Err(other.unexpected("',' or ')'")),
            }
        }
    }
}

#[cfg(test)]
mod tests;
