//! The kind-independent parts of the Kubernetes API: object metadata, schemas, patches, selectors and errors.
//!
//! Nothing here knows a kind, does I/O, reads a clock or blocks. Objects are `serde_json::Value` with a [`schema`];
//! `api-catalog` describes each kind in a [`resource::Resource`].

pub mod apply;
pub mod clock;
pub mod correlate;
pub mod decode;
pub mod empty_fields;
pub mod entropy;
pub mod field;
mod go;
mod json;
pub mod last_known;
pub mod meta;
pub mod names;
pub mod negotiate;
pub mod normalize;
pub mod openapi;
pub mod patch;
pub mod quantity;
pub mod range;
pub mod release;
pub mod resource;
pub mod schema;
pub mod selector;
pub mod status;
pub mod structural;
pub mod table;
mod text;
pub mod timestamp;
pub mod tunnel;
pub mod unmarshal;
pub mod unreadable;
pub mod value_ext;
mod zero_value;

/// The Kubernetes version that Skiff serves, as `/version` and nodes report it.
pub const VERSION: &str = concat!("v1.37.1+skiff-", env!("CARGO_PKG_VERSION"));

/// Key in the user's `extra` of a CSR that a bootstrap token submitted from the API server's own machine.
pub const LOCAL_CONNECTION_EXTRA: &str = "authentication.skiff.dev/local-connection";

pub use go::{cron, duration, go_regexp, go_text, go_time};
pub use json::{encode, literal_json, outline, partial, reprint, scan, untrusted_json};
pub use text::{image_name, query, shell, terminal, yaml_writer};
