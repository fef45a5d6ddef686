//! What every control loop shares: a cache that follows the API (informer), a queue of keys, the loop itself, events,
//! leader election, the connection to an API server, and the small server that says how a component is.
//!
//! Deliberately absent: what a kind means (which ones there are to decode is listed in `api`), and any way around the API.

pub mod api;
mod busy;
mod cache;
pub mod clients;
pub mod connect;
mod context;
pub mod controller;
pub mod discovery;
pub mod events;
pub mod freshness;
pub mod health;
pub mod identity;
pub mod informer;
mod key;
pub mod kubeconfig;
pub mod lease;
pub mod metadata_api;
pub mod options;
mod packing;
mod pool;
pub mod queue;
pub mod reload;
pub mod reviews;
pub mod service_account;
mod token_file;
pub mod tunnel;
mod undecodable;

pub use api::Api;
pub use context::Context;
pub use key::ObjectKey;
