//! Fuzz targets for every parser that untrusted input reaches.
//!
//! `make fuzz` runs them under cargo-fuzz (libFuzzer). `tests/it` replays `corpus/`, which holds seed inputs and every input
//! that once caused a failure.

pub mod limits;
mod targets;

pub use targets::{TARGETS, Target};
