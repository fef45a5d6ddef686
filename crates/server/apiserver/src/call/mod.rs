//! The parsed request that all later stages work on: query options, content negotiation, the resource and its subresource.
//!
//! This part also decodes bodies. It stores nothing.

mod admission;
pub(crate) mod decode;
pub(crate) mod foreign;
mod lens;
pub mod negotiate;
pub mod query;
mod resource;

pub use admission::AdmissionAttributes;
pub use lens::Lens;
pub use resource::{Call, ResourceCall};
