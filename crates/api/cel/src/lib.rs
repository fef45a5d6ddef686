//! The Common Expression Language as Kubernetes uses it: CRD validation rules, admission policies, webhook match
//! conditions and device selectors.
//!
//! [`Environment::compile`] parses, checks and estimates an expression; [`Program::evaluate`] runs it over borrowed
//! data. Both are pure. Cost is bounded both before an expression is stored and while it runs.
//!
//! Protocol buffers, enums and containers are left out, since Kubernetes does not use them. Object construction is
//! available only in mutating policies.

mod ast;
pub mod authorizer;
mod check;
pub mod conditions;
mod cost;
mod estimate;
mod eval;
pub mod field_path;
pub mod library;
mod meter;
pub mod mutation;
pub mod opaque;
mod parse;
mod pattern;
pub mod policy;
mod program;
pub mod rules;
pub mod schema;
mod source;
pub mod time;
pub mod type_check;
pub mod types;
pub mod value;

pub use cost::{Charge, Estimate, PER_CALL_LIMIT, PER_OBJECT_BUDGET, Range};
pub use eval::{Activation, Variables};
pub use pattern::{Pattern, PatternError};
pub use program::{Environment, Evaluation, Program, fatal_error};
pub use source::{CompileError, Issue};
