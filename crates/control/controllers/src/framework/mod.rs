//! What controllers share: informers, queues, expectations and the rules of ownership.
//!
//! It knows no controller.

pub mod any_kind;
pub(crate) mod api_errors;
pub(crate) mod batching;
pub(crate) mod controller_ref;
pub(crate) mod expectations;
pub(crate) mod finalizers;
pub(crate) mod go_format;
pub(crate) mod indices;
pub(crate) mod informers;
pub(crate) mod live;
pub(crate) mod pod_control;
pub(crate) mod resources;
pub(crate) mod scale;
pub(crate) mod selection;
pub(crate) mod tuning;
pub(crate) mod wiring;
