//! [API Priority and Fairness](https://kubernetes.io/docs/concepts/cluster-administration/flow-control/), and the sharing of
//! CPU time between the requests that it admits.
//!
//! Imports point from later layers to earlier ones.
//!
//! 1. Pure rules: `attributes`, `spec`, `defaults`, `ensure`, `estimate`, `queues`, `allocation`, `statistics`.
//! 2. The state of one priority level, which is given the time: `level`.
//! 3. Locks, timers and tasks: `seat`, `dispatcher`, `watches`, `pacer`.
//! 4. Reports: `metrics`, `dump`.

mod allocation;
mod attributes;
mod defaults;
mod dispatcher;
pub mod dump;
pub mod ensure;
pub mod estimate;
mod level;
mod metrics;
mod pacer;
mod queues;
mod seat;
mod spec;
mod statistics;
mod watches;

pub use attributes::Attributes;
pub use dispatcher::Dispatcher;
pub use level::{Demand, Rejected};
pub use pacer::{Paced, Pacer, Traffic};
pub use seat::{Class, Seat};
pub use watches::{WatchRegistration, WatchTracker};
