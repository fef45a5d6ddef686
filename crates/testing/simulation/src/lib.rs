//! A whole cluster in one thread on virtual time: the real API server on a simulated disk, the real scheduler and
//! controllers, and hollow nodes. A seed always gives the same trace.
//!
//! Scenarios are text files (`scenarios/`). Their checks read the store's raw bytes and share no code with the
//! components. This crate is for tests only.

pub mod cluster;
pub mod faults;
pub mod interception;
mod invariants;
mod loads;
pub mod observer;
pub mod run;
pub mod sabotage;
pub mod scenario;
mod volume_invariants;
