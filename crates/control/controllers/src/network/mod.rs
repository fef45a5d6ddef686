//! The controllers of Services' endpoints and address ranges.
//!
//! They know `framework`, and no controller of another part.

pub mod endpoint_slice;
pub mod endpoint_slice_mirroring;
pub mod endpoints;
pub mod service_cidr;
pub(crate) mod services;
pub(crate) mod slices;
pub(crate) mod subsets;
