//! The controllers of service accounts, tokens, certificates and roles.

pub mod service_account_token;
pub mod service_account;
pub mod root_ca;
pub mod legacy_token_cleaner;
pub mod cluster_role_aggregation;
pub mod certificates;
pub mod bootstrap_tokens;

