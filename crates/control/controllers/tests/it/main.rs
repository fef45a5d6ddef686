//! The controllers against a small in-memory API, on paused time: their wiring, and that they never act on stale
//! caches.

mod api;
mod legacy_tokens;
mod machines;
mod node_ranges;
mod resource_claims;
mod stale_caches;
mod taint_eviction;
mod workloads;
