//! Tests of the catalog: fixtures, invariants of every entry, and fuzzing of the rules.

mod custom;
mod defaults;
mod discovery;
mod fixture;
mod invalid;
mod published;
mod strategies;
mod survive;
mod tables;
mod walk;

/// Measures heap use.
#[global_allocator]
static HEAP: peak_alloc::PeakAlloc = peak_alloc::PeakAlloc;
