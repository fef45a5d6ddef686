//! The API server: one request path for every resource, and the only user of the store. It names no kind where the catalog
//! can describe it.
//!
//! Each part says what it owns and what it must not know. It imports only from those before it: `types`, `auth`, `limits`, `storage`,
//! `call`, `egress`, `conversion`, `admission`, `registry`, `response`, `proxy`, `request`, `server`, `options`. A stage receives only what it
//! uses, and only `server` knows [`ApiServer`].

mod admission;
mod auth;
mod call;
mod conversion;
pub mod egress;
pub mod limits;
pub mod options;
pub mod proxy;
mod registry;
mod request;
mod response;
mod server;
mod storage;
pub mod types;

pub use admission::gate;
pub use admission::plugins::PLUGINS as ADMISSION_PLUGINS;
pub use auth::authn::front_proxy::RequestHeader;
pub use auth::authn::{ClientCertificate, PeerCertificate};
pub use auth::authz::rules::lost_permissions;
pub use auth::{guesses, tls, tokens};
pub use call::foreign::Foreign;
pub use http_client::exchange;
pub use proxy::aggregation::ProxyClient;
pub use registry::access;
pub use request::computed::{Computed, Explain};
pub use request::{cluster_upgrade, dump, join};
pub use server::config::Config;
pub use server::{ApiServer, Dependencies};
pub use server::{bootstrap, config, serve};
pub use storage::{catalog, keys as storage_keys, loopback, watch};
pub use types::error::StartError;

/// Decodes the JSON of a static pod as this server decodes a request. An error names the field.
pub fn normalize_pod(json: &str) -> Result<serde_json::Value, String> {
    let pods = pod_resource();
    let decoded = api_machinery::decode::json(json.as_bytes(), Some(pods.schema.view()))
        .map_err(|error| error.to_string())?;
    let (pod, _) =
        call::decode::unmarshal_typed(pods, decoded.value, None).map_err(|error| error.to_string())?;
    Ok(pod)
}

/// Gives a pod the defaults that it would get from this server, for the kubelet's static pods.
pub fn default_pod(pod: &mut serde_json::Value) {
    call::decode::apply_defaults(pod_resource(), pod);
    api_catalog::default_pod_level_resources(pod);
}

/// Validates a static pod as this server would validate its creation.
pub fn validate_pod(mut pod: serde_json::Value) -> Result<(), String> {
    use api_machinery::{field::Errors, meta, status::ApiError};

    let pods = pod_resource();
    call::decode::apply_defaults(pods, &mut pod);

    let mut errors = Errors::new();
    meta::validate_meta(&pod, true, pods.rules.name, &mut errors);
    (pods.rules.validate)(&pod, &mut errors);
    (pods.rules.validate_create)(&pod, &mut errors);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid("", "Pod", meta::name(&pod), errors).to_string())
    }
}

fn pod_resource() -> &'static api_machinery::resource::Resource {
    api_catalog::catalog().get("", "v1", "pods").expect("pods are built in")
}
