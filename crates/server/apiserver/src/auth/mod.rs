//! Who makes a request, and whether they may: credentials, authorizers and the review APIs.
//!
//! It reads objects only through the traits in `types`, and knows no store.

pub(crate) mod authn;
pub(crate) mod authz;
pub mod guesses;
pub(crate) mod reviews;
pub mod tls;
pub mod tokens;
