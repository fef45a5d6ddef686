//! The HTTPS server for health checks and metrics of the scheduler and the controller managers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use instrumentation::{Component, Kind, Page};
use transport::tls::TlsOptions;

use super::values::read;
use crate::Context;
use crate::reload::Reloading;
use crate::serving::clients::ClientAuthenticator;
use crate::serving::health::{HEALTH_PATHS, Metrics, Server, ServingTls, Tls};

/// The secure serving flags, except `--secure-port`, whose default differs by component.
#[derive(Args, Clone, Debug)]
pub struct SecureServing {
    /// IP address for health checks and metrics
    #[arg(long, default_value_t = IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    pub bind_address: IpAddr,
    /// Serving certificate file; by default a self-signed certificate is generated in memory
    #[arg(long, requires = "tls_private_key_file")]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key file for --tls-cert-file
    #[arg(long, requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    /// Minimum TLS version: VersionTLS12 (the default) or VersionTLS13
    #[arg(long)]
    pub tls_min_version: Option<String>,
    /// Allowed TLS 1.2 cipher suites, by Go's names
    #[arg(long, value_delimiter = ',')]
    pub tls_cipher_suites: Vec<String>,
    /// Serve only HTTP/1.1
    #[arg(long)]
    pub disable_http2_serving: bool,
    /// Paths that need no authorization; one that ends in * is a prefix
    #[arg(long, value_delimiter = ',', default_value = "/healthz,/readyz,/livez")]
    pub authorization_always_allow_paths: Vec<String>,
    /// CA bundle for verifying the client certificates of metrics requests
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// CA bundle for verifying front proxies that send metrics requests
    #[arg(long)]
    pub requestheader_client_ca_file: Option<PathBuf>,
    /// Allowed common names of front proxy certificates; any by default
    #[arg(long, value_delimiter = ',')]
    pub requestheader_allowed_names: Vec<String>,
    /// Kubeconfig for TokenReviews of metrics requests; defaults to --kubeconfig
    #[arg(long, requires = "authorization_kubeconfig")]
    pub authentication_kubeconfig: Option<PathBuf>,
    /// Kubeconfig for SubjectAccessReviews of metrics requests; must equal --authentication-kubeconfig
    #[arg(long, requires = "authentication_kubeconfig")]
    pub authorization_kubeconfig: Option<PathBuf>,
}

impl SecureServing {
    /// The defaults inside `skiff server`, which serves only on loopback.
    pub(super) fn on_loopback() -> Self {
        Self {
            bind_address: Ipv4Addr::LOCALHOST.into(),
            tls_cert_file: None,
            tls_private_key_file: None,
            tls_min_version: None,
            tls_cipher_suites: Vec::new(),
            disable_http2_serving: false,
            authorization_always_allow_paths: HEALTH_PATHS.map(str::to_owned).into(),
            client_ca_file: None,
            requestheader_client_ca_file: None,
            requestheader_allowed_names: Vec::new(),
            authentication_kubeconfig: None,
            authorization_kubeconfig: None,
        }
    }

    /// Serves on `port` until shutdown; on port 0 nothing is served.
    pub async fn start(
        &self,
        port: u16,
        context: &Context,
        name: &'static str,
        leading: Arc<AtomicBool>,
    ) -> Result<()> {
        if port == 0 {
            return Ok(());
        }

        let files = [
            &self.tls_cert_file,
            &self.tls_private_key_file,
            &self.client_ca_file,
            &self.requestheader_client_ca_file,
        ];
        let flags = self.clone();
        let tls = Reloading::from_files(files.into_iter().flatten().cloned(), move || flags.tls(name))?;
        let server = Server::bind(SocketAddr::new(self.bind_address, port), Some(tls)).await?;

        let component = match name {
            "kube-scheduler" => Component::Scheduler,
            "cloud-controller-manager" => Component::CloudControllerManager,
            _ => Component::ControllerManager,
        };
        let server =
            server.with_public_paths(self.authorization_always_allow_paths.clone()).with_component(component);
        let metrics: Metrics = Arc::new(move || {
            component.page(api_machinery::VERSION).text()
                + &leader_metrics(name, leading.load(Ordering::Relaxed))
        });
        server.start(&self.review_context(context)?, Some(metrics));
        Ok(())
    }

    pub(super) fn tls(&self, name: &str) -> Result<ServingTls> {
        let (chain, key) = match (&self.tls_cert_file, &self.tls_private_key_file) {
            (Some(chain), Some(key)) => {
                (read("--tls-cert-file", chain)?, read("--tls-private-key-file", key)?)
            }
            _ => self_signed_certificate(name)?,
        };

        let min_version = self.tls_min_version.as_deref().unwrap_or_default();
        let options = TlsOptions::new(min_version, &self.tls_cipher_suites)
            .map_err(|problem| anyhow!("--tls-min-version, --tls-cipher-suites: {problem}"))?;
        let clients = self.client_authenticator()?.with_proxy_names(self.requestheader_allowed_names.clone());

        let tls = Tls { chain: &chain, key: &key, clients: &clients };
        Ok(tls.build_with(&options, self.disable_http2_serving)?)
    }

    fn client_authenticator(&self) -> Result<ClientAuthenticator> {
        let read =
            |flag: &str, path: &Option<PathBuf>| path.as_deref().map(|path| read(flag, path)).transpose();
        let users = read("--client-ca-file", &self.client_ca_file)?;
        let front_proxies = read("--requestheader-client-ca-file", &self.requestheader_client_ca_file)?;
        let clients = ClientAuthenticator::new(users.as_deref(), front_proxies.as_deref());
        clients.context("--client-ca-file, --requestheader-client-ca-file")
    }

    /// The context for TokenReviews and SubjectAccessReviews.
    fn review_context(&self, context: &Context) -> Result<Context> {
        let Some(file) = &self.authentication_kubeconfig else { return Ok(context.clone()) };
        if self.authorization_kubeconfig.as_ref() != Some(file) {
            bail!("--authentication-kubeconfig and --authorization-kubeconfig must be the same file");
        }
        let client = crate::connect::from_kubeconfig(file).context("--authentication-kubeconfig")?;
        Ok(Context { client, ..context.clone() })
    }
}

/// A self-signed certificate and its key, in PEM.
fn self_signed_certificate(name: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .context("cannot generate a private key")?;
    let certificate = rcgen::CertificateParams::new([name.to_owned(), "localhost".to_owned()])
        .and_then(|parameters| parameters.self_signed(&key))
        .context("cannot generate a self-signed serving certificate")?;
    Ok((certificate.pem().into_bytes(), key.serialize_pem().into_bytes()))
}

fn leader_metrics(name: &'static str, is_leader: bool) -> String {
    let help = "[ALPHA] 1 on the leader and 0 on a standby; `name` is used to identify the lease.";
    let mut page = Page::default();
    let family = page.family("leader_election_master_status", Kind::Gauge, help);
    family.add(&[("name", name)], f64::from(u8::from(is_leader)), None);
    page.text()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_leader_gauge_has_upstreams_form() {
        let expected = "identify the lease.\n# TYPE leader_election_master_status gauge\n\
            leader_election_master_status{name=\"a\"} 1\n";
        let text = super::leader_metrics("a", true);
        assert!(text.ends_with(expected), "{text}");
    }
}
