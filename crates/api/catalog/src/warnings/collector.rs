//! A bounded list of warnings, and a walk over the fields that they are about.

use std::fmt::Display;

use api_machinery::field::go_quote;
use api_machinery::quantity::Quantity;
use serde_json::Value;

use crate::at::At;

/// More than fit in a response.
const MAX_WARNINGS: usize = 100;

/// The warnings about one object.
pub(super) struct Warnings(Vec<String>);

impl Warnings {
    pub(super) fn collect(object: &Value, check: impl FnOnce(&At, &mut Warnings)) -> Vec<String> {
        let mut warnings = Warnings(Vec::new());
        check(&At::root(object), &mut warnings);
        warnings.0
    }

    pub(super) fn add(&mut self, text: impl Display) {
        if self.0.len() < MAX_WARNINGS {
            self.0.push(text.to_string());
        }
    }

    /// Adds `path: text`.
    pub(super) fn add_at(&mut self, at: &At, text: impl Display) {
        if self.0.len() < MAX_WARNINGS {
            self.0.push(format!("{}: {text}", at.path()));
        }
    }

    /// Adds `path: text` if there is a value at the path.
    pub(super) fn add_if_set(&mut self, at: &At, text: impl Display) {
        if at.is_set() {
            self.add_at(at, text);
        }
    }

    /// Warns of a number of bytes that is not whole, such as `128m`.
    pub(super) fn fractional_bytes(&mut self, at: &At) {
        let Some(quantity) = at.value().and_then(Quantity::from_json) else { return };
        if quantity.nanos().unsigned_abs().div_ceil(1_000_000).is_multiple_of(1000) {
            return;
        }

        let shown = go_quote(&quantity.to_string());
        self.add_at(at, format_args!("fractional byte value {shown} is invalid, must be an integer"));
    }
}

/// Visits the values at a path such as `spec.ingress.*.from`, where `*` stands for each element of a list.
pub(super) fn visit<'v>(at: &At<'_, 'v>, path: &str, visitor: &mut dyn FnMut(&At<'_, 'v>)) {
    if !at.is_set() {
        return;
    }

    // Faster than `split_once` for such short steps.
    let (step, rest) = match path.bytes().position(|byte| byte == b'.') {
        Some(dot) => (&path[..dot], &path[dot + 1..]),
        None => (path, ""),
    };

    match step {
        "" => visitor(at),
        "*" => {
            for item in at.items() {
                visit(&item, rest, visitor);
            }
        }
        field => visit(&at.get(field), rest, visitor),
    }
}
