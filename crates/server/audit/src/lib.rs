//! Kubernetes auditing: the policy, `audit.k8s.io/v1` events, and the log and webhook backends.
//!
//! The API server opens a [`Record`] for each request and tells it what happens. The record turns that into one event for
//! each stage that the policy selects, and queues the events for the backends. This crate knows no resource.

mod auditor;
mod backend;
mod event;
mod flags;
mod log_file;
mod metrics;
mod policy;
mod record;
mod sink;

pub use auditor::{AuditConfig, Auditor};
pub use event::User;
pub use flags::AuditFlags;
pub use policy::{Attributes, Level, Policy};
pub use record::{MAX_OBJECT_BYTES, Record};
