//! Label and field selectors: parsing, validation, matching and formatting.
//!
//! Requirements are public so that lists can use an index. The catalog defines each kind's selectable fields.

mod field;
mod label;

pub use field::{FieldSelector, FieldTerm};
pub use label::{LabelSelector, Operator, Requirement, validate_label_selector};

/// An invalid selector, with upstream's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(pub String);
