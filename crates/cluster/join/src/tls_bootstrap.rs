//! TLS bootstrapping for `skiff kubelet --bootstrap-kubeconfig`: requests a node certificate, stores it in
//! `--cert-dir`, writes `--kubeconfig` and rotates the certificate. The files are upstream's, so either kubelet can
//! take over from the other.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_client::identity::Identity;
use api_client::kubeconfig::{Endpoint, Kubeconfig};
use api_client::options::BaseContext;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use offload::PathExt;
use small_code::SpawnBoxed;

use crate::agent::certificate_problem;
use crate::certificates::{self, CertificatePair, CertificateRotator, Purpose};

/// The current client and serving certificates, each with its key.
const CLIENT: &str = "kubelet-client-current.pem";
const SERVING: &str = "kubelet-server-current.pem";

/// A kubelet that has its client certificate.
pub struct Bootstrapped {
    /// The kubelet's client.
    pub client: kube::Client,
    client_identity: Arc<Identity>,
    directory: PathBuf,
    node: String,
}

/// A kubeconfig of the node, as upstream's kubelet writes it.
fn render_kubeconfig(endpoint: &Endpoint, pair: &Path) -> String {
    let data = STANDARD.encode(&endpoint.authority);
    let pair = pair.display();

    let mut optional = String::new();
    for (field, value) in [("tls-server-name", &endpoint.tls_server_name), ("proxy-url", &endpoint.proxy_url)]
    {
        if let Some(value) = value {
            optional += &format!("    {field}: {}\n", serde_json::json!(value));
        }
    }

    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: default-cluster\n  cluster:\n    certificate-authority-data: {data}\n    \
         server: {}\n{optional}contexts:\n- name: default-context\n  context:\n    cluster: default-cluster\n    namespace: default\n    \
         user: default-auth\ncurrent-context: default-context\nusers:\n- name: default-auth\n  user:\n    \
         client-certificate: {pair}\n    client-key: {pair}\n",
        endpoint.server
    )
}

/// The kubeconfig's endpoint if the node has a valid certificate: the rotated one, or else the kubeconfig's own, as
/// kubeadm provides it.
fn resume_endpoint(
    kubeconfig_path: &Path,
    path: &Path,
    node: &str,
    base: &BaseContext,
) -> Result<Option<Endpoint>> {
    if !kubeconfig_path.is_present() {
        return Ok(None);
    }

    let config = Kubeconfig::read(kubeconfig_path).context("--kubeconfig")?;
    let is_usable = |pair: &CertificatePair| certificate_problem(pair, node, base).is_none();
    if CertificatePair::read(path)?.as_ref().is_some_and(is_usable) {
        return Ok(Some(config.endpoint));
    }

    let Ok((certificate, key)) = config.certificate() else { return Ok(None) };
    let text = |bytes| String::from_utf8(bytes).context("--kubeconfig: a certificate or key is not PEM");
    let pair = CertificatePair { certificate: text(certificate)?, key: text(key)? };
    if !is_usable(&pair) {
        return Ok(None);
    }

    pair.write(path)?;
    Ok(Some(config.endpoint))
}

/// Obtains a client certificate unless the stored one is still valid, like upstream's `LoadClientCert`. `None` if shutdown
/// comes first.
pub async fn bootstrap(
    bootstrap_kubeconfig: &Path,
    kubeconfig_path: &Path,
    directory: &Path,
    node: &str,
    base: &BaseContext,
) -> Result<Option<Bootstrapped>> {
    let path = directory.join(CLIENT);
    let endpoint = match resume_endpoint(kubeconfig_path, &path, node, base)? {
        Some(stored) => stored,
        None => {
            let endpoint = Kubeconfig::read(bootstrap_kubeconfig).context("--bootstrap-kubeconfig")?.endpoint;
            let bootstrap_client = api_client::connect::from_kubeconfig(bootstrap_kubeconfig)
                .context("--bootstrap-kubeconfig")?;
            let requesting = certificates::request(&bootstrap_client, node, &Purpose::Client);
            let Some(pair) = base.shutdown.run_until_cancelled(requesting).await else { return Ok(None) };
            let pair = pair.context("cannot obtain the kubelet's client certificate")?;

            pair.write(&path)?;
            pki::write_if_changed(kubeconfig_path, &render_kubeconfig(&endpoint, &path))?;
            tracing::info!(node, server = endpoint.server, "obtained the kubelet's client certificate");
            endpoint
        }
    };

    let client_identity =
        Identity::from_files(&path, &path).context("cannot load the kubelet's client certificate")?;
    let endpoint = Endpoint { component: Some(instrumentation::Component::Kubelet), ..endpoint };
    let client = api_client::connect::endpoint_with_identity(&endpoint, client_identity.clone())
        .context("--kubeconfig")?;

    let directory = directory.to_owned();
    let node = node.to_owned();
    Ok(Some(Bootstrapped { client, client_identity, directory, node }))
}

impl Bootstrapped {
    /// Rotates the client certificate until shutdown.
    pub fn start_client_rotation(&self, base: &BaseContext) {
        self.rotate(Purpose::Client, CLIENT, self.client_identity.clone(), base);
    }

    /// Requests and rotates a serving certificate, which is issued once the node is registered.
    pub fn start_serving_rotation(
        &self,
        addresses: Vec<std::net::IpAddr>,
        base: &BaseContext,
    ) -> Result<Arc<Identity>> {
        let identity = Arc::new(Identity::default());
        if let Some(pair) = CertificatePair::read(&self.directory.join(SERVING))? {
            let replaced = identity.replace(pair.certificate.as_bytes(), pair.key.as_bytes());
            replaced.context("cannot load the kubelet's serving certificate")?;
        }

        let purpose = Purpose::Serving { names: vec![self.node.clone()], addresses };
        self.rotate(purpose, SERVING, identity.clone(), base);
        Ok(identity)
    }

    fn rotate(&self, purpose: Purpose, file: &str, identity: Arc<Identity>, base: &BaseContext) {
        let rotator = CertificateRotator {
            has_server_address: false,
            node: self.node.clone(),
            purpose,
            path: self.directory.join(file),
            identity,
            bootstrap: None,
            wake: Default::default(),
        };
        base.tasks.spawn_boxed(rotator.rotate(base.context(self.client.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_written_kubeconfig_round_trips() {
        let bootstrap = "
apiVersion: v1
kind: Config
clusters: [{name: c, cluster: {server: 'https://192.0.2.1:6443', certificate-authority-data: UEVN,
  tls-server-name: api, proxy-url: 'http://proxy'}}]
contexts: [{name: x, context: {cluster: c, user: u}}]
current-context: x
users: [{name: u, user: {token: abcdef.0123456789abcdef}}]
";
        let config = Kubeconfig::parse(bootstrap, Path::new("/k")).expect("a kubeconfig");
        assert_eq!(
            (config.endpoint.server.as_str(), config.endpoint.authority.as_slice()),
            ("https://192.0.2.1:6443", &b"PEM"[..])
        );
        assert_eq!(config.token(), Some("abcdef.0123456789abcdef"));
        let kubeconfig_path = render_kubeconfig(&config.endpoint, Path::new("/p/current.pem"));
        let again = Kubeconfig::parse(&kubeconfig_path, Path::new("/k")).expect("a kubeconfig");
        assert!(again.endpoint == config.endpoint && again.endpoint.proxy_url.is_some(), "{kubeconfig_path}");
        assert_eq!(again.token(), None, "the token is for the beginning only");
        assert!(kubeconfig_path.contains("client-key: /p/current.pem"), "{kubeconfig_path}");
        for bad in ["clusters: []\nusers: []", "clusters: [{cluster: {server: s}}]\nusers: []", "x"] {
            assert!(Kubeconfig::parse(bad, Path::new("/k")).is_err(), "{bad}");
        }
    }
}
