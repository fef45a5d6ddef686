//! Verifies certificates by the rules of Go's `crypto/x509`, so that those of an upstream cluster work here, and no others.
//!
//! rustls' own verifier is for the public web, and differs in both directions (ADR 43). This crate holds rules only:
//! x509-parser decodes, and ring and RustCrypto do all cryptography. It reads no file and no clock. [`pem`] reads and
//! writes certificates and keys in the forms that Go does.

mod certificate;
mod chain;
mod cipher_suites;
mod encoding;
mod identity;
mod key_exchange;
mod names;
mod peer;
pub mod pem;
mod policies;
mod private_key;
mod signature;
mod syntax;
mod verifier;

pub use chain::Roots;
pub use cipher_suites::{crypto_provider, prefers_chacha20};
pub use identity::{certified_key, single_certificate};
pub use peer::ClientChain;
pub use private_key::to_pkcs8;
pub use signature::{SignatureError, verify_request_signature};
pub use verifier::{client_config, unverified_client_config};
