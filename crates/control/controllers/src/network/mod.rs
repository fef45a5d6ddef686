//! The controllers of Services' endpoints and address ranges.

pub(crate) mod subsets;
pub(crate) mod slices;
pub(crate) mod services;
pub mod service_cidr;
pub mod endpoints;
pub mod endpoint_slice_mirroring;
pub mod endpoint_slice;

