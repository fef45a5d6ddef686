//! The Kubernetes protobuf encoding (`application/vnd.kubernetes.protobuf`), converted from and to JSON.
//!
//! The schema of a kind and a table of field numbers drive the conversion: there is no generated code. A field without a
//! number is an error, because dropping it could lose data.

mod decode;
mod encode;
pub mod list;
mod plan;
mod tags;
mod transcode;
mod unions;
mod wire;

pub use decode::{DecodedRequest, api_version, decode_any, decode_object, decode_request};
pub use encode::{ENVELOPE_END, encode_response, encode_watch_events};
pub use transcode::Transcoder;

#[cfg(test)]
mod tests;
