//! The client-side runtime that all components share: informers, workqueues, the controller loop, events, leader
//! election, API server connections, and the health and metrics server.
//!
//! It knows how to decode kinds (see `api`) but not what they mean, and reaches the cluster only through the API.

pub mod api;
pub mod connect;
mod context;
pub mod controller;
pub mod deadline;
pub mod discovery;
pub mod error_text;
pub mod errors;
pub mod events;
pub mod failover;
pub mod freshness;
pub mod identity;
pub mod informer;
mod key;
pub mod kubeconfig;
pub mod lease;
pub mod metadata_api;
mod objects;
pub mod options;
pub mod path;
pub mod problem;
pub mod rate_limit;
pub mod reload;
pub mod selector;
pub mod service_account;
mod serving;
pub mod session;
mod throttling;
mod time_slice;
mod token_file;
pub mod tunnel;
pub mod version;
pub mod workqueue;

pub use api::Api;
pub use context::Context;
pub use key::ObjectKey;
pub use serving::{clients, health, reviews, subject};
