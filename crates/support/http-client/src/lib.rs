//! The HTTP/1.1 client for webhooks, identity providers and proxied requests.
//!
//! [`exchange`] streams one request over a given connection. [`Client`] dials, keeps connections alive and bounds each call
//! in time and size. [`Webhook`] configures a client from a kubeconfig. Redirects are never followed, and errors are worded
//! as upstream's client words them.

mod client;
mod dial;
mod download;
mod error;
pub mod exchange;
pub mod keep_alive;
mod kubeconfig;
mod tls;
mod webhook;

pub use client::Client;
pub use download::{NOT_A_TLS_SERVER, start_download};
pub use error::{CallError, status_message};
pub use tls::{TlsConfigError, describe_tls_error, system_ca_file, tls_config, unverified_config};
pub use webhook::Webhook;
