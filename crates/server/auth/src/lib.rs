//! The authenticators and authorizers that flags and configuration files add to the built-in ones: OIDC, token files, ABAC
//! and webhooks.
//!
//! [`AuthFlags::load`] validates all settings without connecting anywhere. Files are checked for changes, and providers'
//! keys for their age, when a request needs them, so an idle server does nothing. Tokens are kept only as digests, and appear
//! in no error.

pub mod authn;
pub mod authz;
mod cache;
mod expression;
mod file;
mod log_limit;
mod options;
mod review_client;
#[cfg(test)]
mod test_server;
mod user;

pub use options::{AuthConfig, AuthFlags};
pub use user::User;
