//! The aggregation layer: group versions that an APIService delegates to another server behind a Service.
//!
//! An APIService takes effect as soon as the watch cache sees it. Requests are forwarded unchanged, with the user in
//! front proxy headers, and the backend authorizes them itself. Its objects are not cached, admitted or converted here.

mod availability;
mod client;
mod controller;
mod discovery;
mod documents;
mod index;
pub mod local;
mod openapi_v3;
mod pass;
mod remote;

pub use availability::is_available;
pub use client::{BackendClient, ProxyClient};
pub use controller::run as run_controller;
pub use documents::merge_openapi_v2;
pub use index::ApiServiceIndex;
pub use openapi_v3::convert_openapi_v2;
pub use pass::{AggregatedRequest, forward};
pub use remote::RemoteApiService;
