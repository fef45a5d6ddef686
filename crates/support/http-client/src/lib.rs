//! The HTTP client for all outgoing requests: image pulls, webhooks, aggregated API servers, identity providers, S3 and clouds.
//!
//! [`Client`] is hyper-util's pool over a [`Connector`] that behaves like Go's: it tries all addresses, follows the proxy variables,
//! and verifies with `trust`. The API client has a pool of its own over the same connector. [`retry`] decides what is repeated, and
//! [`redirect`] where a redirect leads; only callers follow one. [`kubeconfig`] reads those files, and [`Webhook`] configures a client
//! from one. [`exchange`] streams one request over a connection that is never shared, as for upgrades. Errors are worded as
//! upstream's client words them.

mod client;
mod connector;
mod credentials;
pub mod dial;
mod error;
pub mod exchange;
pub mod kubeconfig;
mod proxy;
mod proxy_url;
pub mod redirect;
mod reloaded;
pub mod retry;
mod tls;
mod webhook;

pub use client::{Client, LongRunning};
pub use connector::{ClientOptions, Connector, Opened, Protocols};
pub use credentials::{Credentials, CredentialsFile, impersonation_headers};
pub use error::{CallError, status_message};
pub use proxy::{Proxies, exempt_from_proxies, proxy_from_variables};
pub use proxy_url::InvalidProxy;
pub use tls::{
    HandshakeError, TlsConfigError, add_pem_roots, has_system_bundle, system_roots, system_roots_version,
    tls_config,
};
pub use webhook::Webhook;
