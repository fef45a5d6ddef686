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

pub mod access;
mod admission;
mod admission_chain;
mod aggregation;
mod allocation;
mod authn;
mod authz;
mod body;
pub mod bootstrap;
mod call;
pub mod catalog;
pub mod cluster_upgrade;
mod computed;
pub mod config;
mod controllers;
mod conversion;
mod crd;
mod decode;
mod discovery;
mod dns_egress;
mod dns_service;
pub mod dump;
pub mod egress;
mod endpoint;
mod error;
mod foreign;
pub mod gate;
pub mod guesses;
mod handshakes;
pub mod history;
pub mod join;
pub mod kubelets;
mod last_day;
mod lifecycle;
pub mod limits;
pub mod loopback;
mod memory;
mod metrics;
mod name_index;
mod non_resource;
pub mod options;
pub mod proxy;
mod references;
mod registry;
mod request;
mod response;
mod reviews;
pub mod serve;
mod server;
mod server_leases;
mod storage;
pub mod storage_keys;
mod telemetry;
pub mod tls;
pub mod tokens;
mod turns;
pub mod types;
mod unread_body;
pub mod watch;
pub mod webhook_stand_in;
mod webhooks;

pub use admission::PLUGINS as ADMISSION_PLUGINS;
pub use aggregation::ProxyClient;
pub use authn::front_proxy::RequestHeader;
pub use authn::{ClientCertificate, PeerCertificate};
pub use authz::rules::lost_permissions;
pub use computed::{Computed, Explain};
pub use config::Config;
pub use error::StartError;
pub use foreign::Foreign;
pub use http_client::exchange;
pub use server::{ApiServer, Dependencies};

/// Decodes the JSON of a static pod as this server decodes a request. An error names the field.
pub fn normalize_pod(json: &str) -> Result<serde_json::Value, String> {
    let pods = pod_resource();
    let decoded = api_machinery::decode::json(json.as_bytes(), Some(pods.schema.view()))
        .map_err(|error| error.to_string())?;
    let (pod, _) = decode::unmarshal_typed(pods, decoded.value, None).map_err(|error| error.to_string())?;
    Ok(pod)
}

/// Gives a pod the defaults that it would get from this server, for the kubelet's static pods.
pub fn default_pod(pod: &mut serde_json::Value) {
    decode::apply_defaults(pod_resource(), pod);
    api_catalog::default_pod_level_resources(pod);
}

/// Validates a static pod as this server would validate its creation.
pub fn validate_pod(mut pod: serde_json::Value) -> Result<(), String> {
    use api_machinery::{field::Errors, meta, status::ApiError};

    let pods = pod_resource();
    decode::apply_defaults(pods, &mut pod);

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
