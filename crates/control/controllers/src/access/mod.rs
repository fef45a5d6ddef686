//! The controllers of service accounts, tokens, certificates and roles.
//!
//! They know `framework`, and no controller of another part.

pub mod bootstrap_tokens;
pub mod certificates;
pub mod cluster_role_aggregation;
pub mod legacy_token_cleaner;
pub mod root_ca;
pub mod service_account;
pub mod service_account_token;
