//! The sizes that upstream's `EstimateSize` finds by looking up an expression's field path in the schema of `self`.
//!
//! Published CRDs are tuned to pass that estimator, so its two quirks matter wherever they give a smaller size:
//!
//! - The first step of a path is taken to be `self`, whatever it is. The items of `a + b` get the size of `self`.
//! - Paths are Go slices, and paths that extend one prefix share its spare capacity. In `x.a.all(i, x.b)`, the range
//!   can end up with the size of `x.b`.

use std::cell::RefCell;
use std::rc::Rc;

use crate::types::{Schema, Type};

/// One step of a path.
#[derive(Clone, Copy)]
pub(super) enum Step<'e> {
    Field(&'e str),
    /// Items of a list, or values of a map.
    Items,
    Keys,
    Indices,
}

/// The path of an expression; empty for computed values.
#[derive(Clone, Default)]
pub(super) struct FieldPath<'e> {
    shared: Rc<RefCell<Vec<Step<'e>>>>,
    length: usize,
}

impl<'e> FieldPath<'e> {
    /// Appends as Go does: in place, unless the capacity, a power of two, is used up.
    pub fn then(&self, step: Step<'e>) -> FieldPath<'e> {
        let shared = if self.length == 0 || self.length.is_power_of_two() {
            Rc::new(RefCell::new(self.shared.borrow()[..self.length].to_vec()))
        } else {
            Rc::clone(&self.shared)
        };

        let mut steps = shared.borrow_mut();
        match steps.get_mut(self.length) {
            Some(slot) => *slot = step,
            None => steps.push(step),
        }
        drop(steps);

        FieldPath { shared, length: self.length + 1 }
    }

    /// The largest size of what the path leads to, after the `extra` step if there is one.
    pub fn size(&self, root: Option<&Schema>, extra: Option<Step<'e>>) -> Option<u64> {
        let steps = self.shared.borrow();
        let mut steps = steps.get(1..self.length)?.iter().copied().chain(extra);

        let mut at = root?;
        while let Some(step) = steps.next() {
            at = match step {
                Step::Field(name) => &at.field(name)?.schema,
                Step::Items => at.inner.as_deref()?,
                Step::Keys if matches!(at.ty, Type::Map(..)) => return steps.next().is_none().then_some(0),
                Step::Keys | Step::Indices => return None,
            };
        }
        Some(at.max_elements)
    }
}
