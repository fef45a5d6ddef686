//! The API server: one request path for every resource, and the only user of the store. It names no kind where the catalog
//! can describe it.
//!
//! The modules form layers. Imports point from later layers to earlier ones, and a stage receives only the parts that it uses.
//!
//! 1. Shared types and formats: `types`, `body`, `references`, `endpoint`, `discovery`, `lifecycle`, `metrics`, `error`, `history`,
//!    `server_leases`, `telemetry`, `webhook_stand_in`, the byte budgets in `memory`, and the crates `api-protobuf`, `streaming` and `pki`.
//! 2. Storage: `storage_keys`, `storage`, `crd`, `catalog`, the watch cache in `watch`; then the parsed request in `call`, `decode`,
//!    `foreign`, and `loopback`.
//! 3. Authentication, authorization and admission: `tokens`, `authz`, `authn`, `tls`, `limits`, `turns`, `reviews` and the plugins in
//!    `admission`, combined in `gate`; `exchange`, `egress`, `conversion`, `webhooks`, `dns_egress`, `admission_chain`.
//! 4. The registry: `access`, `allocation`, `registry`.
//! 5. The request pipeline: `response`, `proxy`, `kubelets`, `computed`, `last_day`, `aggregation`, `non_resource`, called in order by `request`.
//! 6. Assembly: `config`, `bootstrap`, `controllers`, `server`, `handshakes`, `serve`, `options`. Only this layer knows [`ApiServer`].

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

pub use admission::PLUGINS as ADMISSION_PLUGINS;
pub use admission::gate;
pub use auth::authn::front_proxy::RequestHeader;
pub use auth::authn::{ClientCertificate, PeerCertificate};
pub use auth::authz::rules::lost_permissions;
pub use auth::guesses;
pub use auth::tls;
pub use auth::tokens;
pub use call::foreign::Foreign;
pub use http_client::exchange;
pub use proxy::aggregation::ProxyClient;
pub use registry::access;
pub use request::cluster_upgrade;
pub use request::computed::{Computed, Explain};
pub use request::dump;
pub use request::join;
pub use server::bootstrap;
pub use server::config;
pub use server::config::Config;
pub use server::serve;
pub use server::{ApiServer, Dependencies};
pub use storage::catalog;
pub use storage::keys as storage_keys;
pub use storage::loopback;
pub use storage::watch;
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
