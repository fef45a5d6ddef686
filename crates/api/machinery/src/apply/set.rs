//! Sets of field paths, as in structured-merge-diff's `fieldpath.Set`.
//!
//! A set is a tree in the shape of the object. It borrows names and keys from that object, so building one costs little
//! more than the traversal. [`super::typed`] derives sets and [`super::fields_v1`] encodes them.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;

use serde_json::{Number, Value};
use small_code::StableSort;

use crate::field::go_quote;

/// One element of a field path.
#[derive(Clone, Debug)]
pub enum PathElement<'a> {
    Field(Cow<'a, str>),
    /// The item of a list that has these values in its key fields; in order of the fields' names.
    Key(Vec<(Cow<'a, str>, Cow<'a, Value>)>),
    Value(Cow<'a, Value>),
    Index(i64),
}

impl PathElement<'_> {
    fn rank(&self) -> u8 {
        match self {
            PathElement::Field(_) => 0,
            PathElement::Key(_) => 1,
            PathElement::Value(_) => 2,
            PathElement::Index(_) => 3,
        }
    }
}

impl Ord for PathElement<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (PathElement::Field(a), PathElement::Field(b)) => a.cmp(b),
            (PathElement::Key(a), PathElement::Key(b)) => {
                let pairs = a.iter().zip(b).map(|((name, value), (other, theirs))| {
                    name.cmp(other).then_with(|| compare_values(value, theirs))
                });
                pairs.fold(Ordering::Equal, Ordering::then).then(a.len().cmp(&b.len()))
            }
            (PathElement::Value(a), PathElement::Value(b)) => compare_values(a, b),
            (PathElement::Index(a), PathElement::Index(b)) => a.cmp(b),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl PartialOrd for PathElement<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PathElement<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for PathElement<'_> {}

/// As conflicts name it: `.spec`, `[name="a"]`, `[=1]`, `[0]`.
impl fmt::Display for PathElement<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |value: &Value| match value {
            Value::String(text) => go_quote(text),
            other => other.to_string(),
        };

        match self {
            PathElement::Field(name) => write!(out, ".{name}"),
            PathElement::Key(fields) => {
                let pairs: Vec<String> =
                    fields.iter().map(|(name, value)| format!("{name}={}", shown(value))).collect();
                write!(out, "[{}]", pairs.join(","))
            }
            PathElement::Value(value) => write!(out, "[={}]", shown(value)),
            PathElement::Index(index) => write!(out, "[{index}]"),
        }
    }
}

/// A total order of JSON values, in which `1` equals `1.0`.
pub(super) fn compare_values(a: &Value, b: &Value) -> Ordering {
    let rank = |value: &Value| match value {
        Value::Null => 0,
        Value::Bool(_) => 1,
        Value::Number(_) => 2,
        Value::String(_) => 3,
        Value::Array(_) => 4,
        Value::Object(_) => 5,
    };

    match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (Value::Number(a), Value::Number(b)) => compare_numbers(a, b),
        (Value::String(a), Value::String(b)) => a.cmp(b),
        (Value::Array(a), Value::Array(b)) => {
            let pairs = a.iter().zip(b).map(|(a, b)| compare_values(a, b));
            pairs.fold(Ordering::Equal, Ordering::then).then(a.len().cmp(&b.len()))
        }
        (Value::Object(a), Value::Object(b)) => {
            let pairs = a.iter().zip(b).map(|((key, value), (other, theirs))| {
                key.cmp(other).then_with(|| compare_values(value, theirs))
            });
            pairs.fold(Ordering::Equal, Ordering::then).then(a.len().cmp(&b.len()))
        }
        _ => rank(a).cmp(&rank(b)),
    }
}

fn compare_numbers(a: &Number, b: &Number) -> Ordering {
    match (exact_number(a), exact_number(b)) {
        (ExactNumber::Integer(a), ExactNumber::Integer(b)) => a.cmp(&b),
        (ExactNumber::Integer(a), ExactNumber::Float(b)) => compare_integer_with_float(a, b),
        (ExactNumber::Float(a), ExactNumber::Integer(b)) => compare_integer_with_float(b, a).reverse(),
        (ExactNumber::Float(a), ExactNumber::Float(b)) => a.total_cmp(&b),
    }
}

/// A number by its value and not its notation: `1.0` is an integer.
enum ExactNumber {
    Integer(i128),
    Float(f64),
}

fn exact_number(number: &Number) -> ExactNumber {
    if let Some(value) = number.as_i64() {
        return ExactNumber::Integer(value.into());
    }
    if let Some(value) = number.as_u64() {
        return ExactNumber::Integer(value.into());
    }

    let value = number.as_f64().unwrap_or(0.0);
    #[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
    if value.fract() == 0.0 && value.abs() < 1e30 {
        ExactNumber::Integer(value as i128)
    } else {
        ExactNumber::Float(value)
    }
}

fn compare_integer_with_float(integer: i128, float: f64) -> Ordering {
    if float.abs() >= 1e30 {
        return if float > 0.0 { Ordering::Less } else { Ordering::Greater };
    }
    #[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
    let floor = float.floor() as i128;
    if integer <= floor { Ordering::Less } else { Ordering::Greater }
}

/// Sorts children and merges duplicates.
pub(super) fn sort_and_merge<'a>(
    mut children: Vec<(PathElement<'a>, FieldSet<'a>)>,
) -> Vec<(PathElement<'a>, FieldSet<'a>)> {
    children.retain(|(_, inner)| !inner.is_empty());
    if children.is_sorted_by(|(a, _), (b, _)| a < b) {
        return children;
    }

    children.stable_sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut kept: Vec<(PathElement<'a>, FieldSet<'a>)> = Vec::with_capacity(children.len());
    for (element, inner) in children {
        if let Some((last, merged)) = kept.last_mut()
            && *last == element
        {
            merged.add(inner);
        } else {
            kept.push((element, inner));
        }
    }
    kept
}

/// A set of field paths at and below one field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet<'a> {
    /// Whether this path itself is in the set.
    pub(super) is_member: bool,
    /// The non-empty children, in order.
    pub(super) children: Vec<(PathElement<'a>, FieldSet<'a>)>,
}

impl<'a> FieldSet<'a> {
    pub fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }

    pub(super) fn get(&self, element: &PathElement<'_>) -> Option<&FieldSet<'a>> {
        let at = self.children.binary_search_by(|(known, _)| known.cmp(element)).ok()?;
        let (_, child) = &self.children[at];
        Some(child)
    }

    /// A lookup of fields that needs no search, because their names must come in ascending order.
    pub(super) fn fields_in_order<'s>(&'s self) -> impl FnMut(&str) -> Option<&'s FieldSet<'a>> {
        let mut rest = self.children.as_slice();
        move |name| {
            while let [(PathElement::Field(field), inner), later @ ..] = rest {
                let order = (**field).cmp(name);
                if order == Ordering::Greater {
                    break;
                }
                rest = later;
                if order == Ordering::Equal {
                    return Some(inner);
                }
            }
            None
        }
    }

    /// Appends a child; children must come in order.
    pub(super) fn push(&mut self, element: PathElement<'a>, inner: FieldSet<'a>) {
        if !inner.is_empty() {
            debug_assert!(self.children.last().is_none_or(|(last, _)| *last < element));
            self.children.push((element, inner));
        }
    }

    /// Adds another set and returns whether this one changed.
    pub fn add(&mut self, other: FieldSet<'a>) -> bool {
        let mut grew = other.is_member && !self.is_member;
        self.is_member |= other.is_member;
        if other.children.is_empty() {
            return grew;
        }

        let mine = std::mem::take(&mut self.children);
        self.children.reserve(mine.len().max(other.children.len()));
        let mut mine = mine.into_iter().peekable();
        let mut theirs = other.children.into_iter().peekable();
        loop {
            let order = match (mine.peek(), theirs.peek()) {
                (Some((mine, _)), Some((theirs, _))) => mine.cmp(theirs),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => return grew,
            };
            match order {
                Ordering::Less => self.children.extend(mine.next()),
                Ordering::Greater => {
                    grew = true;
                    self.children.extend(theirs.next());
                }
                Ordering::Equal => {
                    if let (Some((element, mut inner)), Some((_, other))) = (mine.next(), theirs.next()) {
                        grew |= inner.add(other);
                        self.children.push((element, inner));
                    }
                }
            }
        }
    }

    /// Removes another set's members and returns whether this one changed.
    pub fn subtract(&mut self, other: &FieldSet<'_>) -> bool {
        let mut shrank = self.is_member && other.is_member;
        self.is_member &= !other.is_member;
        if other.children.is_empty() {
            return shrank;
        }

        self.children.retain_mut(|(element, inner)| {
            if let Some(gone) = other.get(element) {
                shrank |= inner.subtract(gone);
            }
            !inner.is_empty()
        });
        shrank
    }

    /// The intersection.
    #[must_use]
    pub fn intersection(&self, other: &FieldSet<'_>) -> FieldSet<'a> {
        let mut both = FieldSet { is_member: self.is_member && other.is_member, children: Vec::new() };
        for (element, inner) in &self.children {
            if let Some(other) = other.get(element) {
                let common = inner.intersection(other);
                if !common.is_empty() {
                    both.children.push((element.clone(), common));
                }
            }
        }
        both
    }

    /// All members as paths, such as `.spec.containers[name="a"].image`: at each depth, members before their children.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect_paths(&mut String::new(), &mut paths);
        paths
    }

    fn collect_paths(&self, path: &mut String, out: &mut Vec<String>) {
        let parent_len = path.len();
        for (element, _) in self.children.iter().filter(|(_, inner)| inner.is_member) {
            out.push(format!("{path}{element}"));
        }
        for (element, inner) in self.children.iter().filter(|(_, inner)| !inner.children.is_empty()) {
            path.push_str(&element.to_string());
            inner.collect_paths(path, out);
            path.truncate(parent_len);
        }
    }
}
