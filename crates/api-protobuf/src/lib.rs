//! The Kubernetes protobuf encoding (`application/vnd.kubernetes.protobuf`), converted from and to JSON values.
//!
//! The schema of a kind and a table of field numbers drive the conversion: there is no generated code. A field without a
//! number is an error, because dropping it could lose data.

mod decode;
mod encode;
pub mod list;
mod tags;
mod unions;
mod wire;

pub use decode::{any, api_version, object};
pub use encode::{answer, events};

#[cfg(test)]
mod tests;
