//! `/v1-skiff/users`: the requests of `skiff user` and `skiff kubeconfig`. The user's name is in the query, so that the audit log
//! has it.

use std::net::SocketAddr;
use std::time::Duration;

use api_machinery::status::ApiError;
use http::request::Parts;
use http::{Method, Response};
use pki::access::{Report, USERS_PATH, is_person};
use serde_json::{Value, json};
use store::Revision;
use tokio::time::Instant;

use crate::admission::plugins::pod_security::find_workloads_above_baseline;
use crate::auth::authn::ClientCertificate;
use crate::auth::authz;
use crate::call::decode;
use crate::call::negotiate::Accept;
use crate::call::query::Query;
use crate::registry::Registry;
use crate::response::encode;
use crate::storage::store_error;
use crate::types::server_leases;
use crate::types::{Body, RequestBody, UserInfo};

const MAX_CERTIFICATE_BYTES: usize = 128 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a removal waits for the other servers. The Lease of one that is down expires within this.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn serve(
    registry: &Registry,
    user: &UserInfo,
    query: &Query,
    parts: Parts,
    body: RequestBody,
) -> Result<Response<Body>, ApiError> {
    authz::require_administrator(&*registry.gate, user).await?;
    if query.get("dryRun").is_some() {
        return Err(ApiError::bad_request("this endpoint does not support dryRun"));
    }

    let operation = parts.uri.path().strip_prefix(USERS_PATH).unwrap_or_default();
    let result = match (&parts.method, operation) {
        (&Method::GET, "") => report(registry).await?,
        (&Method::GET, "/above-baseline") => {
            let namespace = query.get("namespace").filter(|namespace| !namespace.is_empty());
            let namespace = namespace.ok_or_else(|| ApiError::bad_request("the query needs a namespace"))?;
            json!({"workloads": find_workloads_above_baseline(&*registry.cache, namespace).await?})
        }
        (&Method::POST, "/remove") => remove(registry, user, parse_name(query)?).await?,
        (&Method::POST, "/resume") => {
            registry.access.resume(parse_name(query)?).await.map_err(store_error)?;
            json!({})
        }
        (&Method::POST, "/certificates") => {
            let reading = decode::read(&parts.headers, body, MAX_CERTIFICATE_BYTES);
            let body = tokio::time::timeout(BODY_TIMEOUT, reading).await;
            let body = body.map_err(|_| ApiError::timeout("timed out reading the request body", 1))??;
            record(registry, &body.bytes).await?
        }
        (_, "" | "/above-baseline" | "/remove" | "/resume" | "/certificates") => {
            return Err(ApiError::method_not_allowed());
        }
        _ => return Err(ApiError::no_such_path()),
    };
    encode::value_response(&result, Accept::PLAIN)
}

fn parse_name(query: &Query) -> Result<&str, ApiError> {
    let name = query.get("name").unwrap_or_default();
    if is_person(name) {
        return Ok(name);
    }
    Err(ApiError::bad_request(format!(
        "{name:?} is not the name of a person. Delete a Node to end its certificates; those of the servers, their components \
         and their admin kubeconfig end only with `skiff certificate rotate-ca`"
    )))
}

async fn sync(registry: &Registry) -> Result<(), ApiError> {
    registry.access.sync().await.map_err(|error| ApiError::internal(format_args!("{error:#}")))
}

async fn report(registry: &Registry) -> Result<Value, ApiError> {
    registry.access.read_all().await.map_err(store_error)?;
    let (users, suspension) = registry.access.people();
    let report = Report { users, suspension, pod_security: registry.gate.pod_security_defaults() };
    serde_json::to_value(report).map_err(ApiError::internal)
}

async fn record(registry: &Registry, pem: &[u8]) -> Result<Value, ApiError> {
    let der = trust::pem::certificates(pem).into_iter().next();
    let certificate = der.as_ref().and_then(ClientCertificate::read);
    let certificate =
        certificate.ok_or_else(|| ApiError::bad_request("the body must be a certificate in PEM"))?;

    registry.access.record_issued(&certificate).await.map_err(store_error)?;
    Ok(json!({}))
}

/// Responds with the servers that have confirmed the removal, and those that have not. One that is cut off is in neither list.
async fn remove(registry: &Registry, user: &UserInfo, name: &str) -> Result<Value, ApiError> {
    if user.name == name {
        return Err(ApiError::bad_request(
            "you cannot remove yourself; use another administrator's kubeconfig",
        ));
    }

    let revision = registry.access.remove(name).await.map_err(store_error)?;
    tracing::info!(user = name, by = user.name, "revoked a user's certificates");
    sync(registry).await?;

    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    loop {
        let servers = read_confirmations(registry, revision).await?;
        if servers.unconfirmed.is_empty() || Instant::now() >= deadline {
            return Ok(json!({"confirmed": servers.confirmed, "unconfirmed": servers.unconfirmed}));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Default)]
struct Confirmations {
    confirmed: Vec<SocketAddr>,
    unconfirmed: Vec<SocketAddr>,
}

async fn read_confirmations(registry: &Registry, revision: Revision) -> Result<Confirmations, ApiError> {
    let mut servers = Confirmations::default();
    // The Leases in an embedded store are left from a snapshot.
    let Some(own) = registry.access.shared_as() else { return Ok(servers) };

    for server in server_leases::announced(&*registry.cache, own.port()).await? {
        if registry.access.has_applied(server, revision).await.map_err(store_error)? {
            servers.confirmed.push(server);
        } else {
            servers.unconfirmed.push(server);
        }
    }
    Ok(servers)
}
