//! Gets a person's certificate through a CSR, and prints their kubeconfig once it works.

use std::io::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::Api;
use api_client::kubeconfig::Endpoint;
use api_machinery::clock::{Clock, rfc3339};
use api_machinery::terminal::escape;
use clap::Args;
use controllers::certificates::API_CLIENT;
use http::Method;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition, CertificateSigningRequestSpec,
};
use kube::api::PostParams;
use pki::users::UserRequest;
use serde_json::json;
use tokio::time::Instant;

use super::{Administrator, server};
use crate::certificates::{CertificatePair, wait_for_certificate};
use crate::user_kubeconfig::{UserKubeconfig, parse_host, parse_lifetime, parse_name, wait_for_cluster_info};

/// The API's minimum for a CSR.
const MIN_LIFETIME: Duration = Duration::from_mins(10);
const SIGNING_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags for a new kubeconfig.
#[derive(Args, Clone, Debug)]
pub struct CredentialFlags {
    /// Lifetime of the certificate, such as 8h or 90d
    #[arg(long, default_value = "30d", value_parser = parse_csr_lifetime)]
    lifetime: Duration,
    /// URL at which the person reaches the API server; by default yours, or if that is on loopback, the one that nodes join with
    #[arg(long, short = 's', value_name = "URL")]
    server: Option<String>,
    /// Name of the cluster in the kubeconfig
    #[arg(long, default_value = "skiff", value_parser = parse_name)]
    cluster_name: String,
}

fn parse_csr_lifetime(text: &str) -> Result<Duration> {
    let lifetime = parse_lifetime(text)?;
    ensure!(lifetime >= MIN_LIFETIME, "must be at least 10m");
    Ok(lifetime)
}

/// The server and the CA for a person's kubeconfig.
pub(super) struct Cluster {
    server: String,
    authority: String,
}

impl Cluster {
    pub async fn find(administrator: &Administrator, flags: &CredentialFlags) -> Result<Cluster> {
        let (advertised, authority) = wait_for_cluster_info(&administrator.client).await?;
        let server = match &flags.server {
            Some(server) => server.clone(),
            None if is_shareable(&administrator.endpoint) => administrator.endpoint.server.clone(),
            None if is_direct(&administrator.endpoint) && !responds(&advertised, &authority).await => {
                eprintln!(
                    "warning: the cluster does not respond at {}, so the kubeconfig has your URL, which works only on this \
                     machine; for another, pass --server",
                    escape(&advertised)
                );
                administrator.endpoint.server.clone()
            }
            None => advertised,
        };

        // The URL is not repeated, since it may hold a password.
        parse_host(&server).context("--server must be of the form https://HOST[:PORT]")?;
        Ok(Cluster { server, authority })
    }
}

/// Whether this machine reaches the cluster there. The address of a local cluster's server exists only in that cluster's network.
async fn responds(server: &str, authority: &str) -> bool {
    let Ok(client) = api_client::connect::anonymous(&Endpoint::new(server, authority.as_bytes())) else {
        return false;
    };
    matches!(tokio::time::timeout(PROBE_TIMEOUT, server::get(&client, "/version")).await, Ok(Ok(_)))
}

/// Whether a client needs nothing but the URL.
fn is_direct(endpoint: &Endpoint) -> bool {
    endpoint.tls_server_name.is_none() && endpoint.proxy_url.is_none() && endpoint.path_prefix.is_empty()
}

/// Whether another machine gets to the API server with nothing but this URL.
fn is_shareable(endpoint: &Endpoint) -> bool {
    let is_local = |host: String| {
        host == "localhost"
            || host.parse().is_ok_and(|address: IpAddr| address.is_loopback() || address.is_unspecified())
    };
    is_direct(endpoint) && parse_host(&endpoint.server).is_some_and(|host| !is_local(host))
}

pub(super) async fn issue(
    client: &kube::Client,
    user: &str,
    groups: &[String],
    flags: &CredentialFlags,
) -> Result<CertificatePair> {
    let UserRequest { key, request } = UserRequest::generate(user, groups)?;
    let mut csr = CertificateSigningRequest {
        spec: CertificateSigningRequestSpec {
            request: ByteString(request.into_bytes()),
            signer_name: API_CLIENT.to_owned(),
            usages: Some(vec!["digital signature".to_owned(), "client auth".to_owned()]),
            expiration_seconds: Some(i32::try_from(flags.lifetime.as_secs()).unwrap_or(i32::MAX)),
            ..CertificateSigningRequestSpec::default()
        },
        ..CertificateSigningRequest::default()
    };
    csr.metadata.generate_name = Some("user-".to_owned());

    let api: Api<CertificateSigningRequest> = Api::all(client.clone());
    let mut csr = api.create(&PostParams::default(), &csr).await.context("cannot create a CSR")?;
    let name = csr.metadata.name.clone().unwrap_or_default();
    csr.status.get_or_insert_default().conditions = Some(vec![CertificateSigningRequestCondition {
        type_: "Approved".to_owned(),
        status: "True".to_owned(),
        reason: Some("SkiffUser".to_owned()),
        message: Some("Approved by `skiff user`.".to_owned()),
        ..CertificateSigningRequestCondition::default()
    }]);
    let approving = api.replace_subresource("approval", &name, &PostParams::default(), &csr).await;
    let approved = approving.with_context(|| format!("cannot approve the CSR {name}"))?;

    let signing = tokio::time::timeout(SIGNING_TIMEOUT, wait_for_certificate(&api, approved)).await;
    let certificate = signing.with_context(|| format!("no signer has signed the CSR {name}"))??;
    // A signer beside a server of 0.5 stores it through that, which lists nothing.
    server::record_certificate(client, &certificate).await.context("cannot record the certificate")?;
    Ok(CertificatePair { certificate, key })
}

/// Waits until the server accepts the certificate as this user's.
pub(super) async fn try_out(administrator: &Administrator, user: &str, pair: &CertificatePair) -> Result<()> {
    let endpoint = Endpoint { headers: http::HeaderMap::new(), ..administrator.endpoint.clone() };
    let client = api_client::connect::endpoint_with_identity(&endpoint, pair.identity()?)?;
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}).to_string();
    let deadline = Instant::now() + TRIAL_TIMEOUT;

    loop {
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        match server::send(&client, Method::POST, path, review.clone()).await?.into_result() {
            Ok(review) if review["status"]["userInfo"]["username"] == user => return Ok(()),
            Ok(_) => bail!("a proxy before the server does not pass client certificates on"),
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(250)).await,
        }
    }
}

pub(super) fn print(
    cluster: &Cluster,
    user: &str,
    namespace: Option<&str>,
    pair: &CertificatePair,
    flags: &CredentialFlags,
) -> Result<()> {
    let kubeconfig = UserKubeconfig {
        user,
        cluster_name: &flags.cluster_name,
        server: &cluster.server,
        authority: &cluster.authority,
        namespace,
        credential: Some(pair),
    };
    std::io::stdout().write_all(kubeconfig.render().as_bytes()).context("cannot print the kubeconfig")?;

    let expires = pair.validity()?.not_after;
    let remaining = expires.duration_since(Clock::system().now()).unsigned_abs();
    if remaining + Duration::from_mins(5) < flags.lifetime {
        eprintln!(
            "warning: --lifetime is shortened to the servers' --cluster-signing-duration, or to the end of the CA"
        );
    }
    eprintln!("The certificate of {user:?} for {} expires at {}.", cluster.server, rfc3339(expires));
    Ok(())
}
