//! Storage object in use protection: finalizers keep a deleted object while it is in use.
//!
//! - [`claims`]: a PVC, while scheduled pods use it.
//! - [`volumes`]: a PV, while it is bound.
//! - [`classes`]: a VolumeAttributesClass, while a PV or PVC refers to it.
//!
//! Admission adds the finalizers to new objects, and these controllers to objects that lack them. The one for PVCs also
//! maintains their `Unused` condition.

pub mod claims;
pub mod classes;
mod plan;
#[cfg(test)]
mod tests;
mod unused;
pub mod volumes;

/// The number of concurrent reconciles.
const WORKERS: usize = 2;
