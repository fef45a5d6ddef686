//! `skiff kubelet --bootstrap-kubeconfig`: a kubelet that is nobody yet asks, as the user of that file, for a certificate as
//! its node. It keeps what it gets in `--cert-dir`, writes a `--kubeconfig` that names it, and has it renewed while it runs,
//! all as upstream does it: either's kubelet goes on where the other's stopped.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use component::identity::Identity;
use component::kubeconfig::Endpoint;

use crate::certificates::{self};

/// The certificate and the key of the moment, as a client and as a server.
const CLIENT: &str = "kubelet-client-current.pem";
const SERVING: &str = "kubelet-server-current.pem";

/// What a kubelet is that began as nobody.
pub struct Bootstrapped {
    /// The API as the node.
    pub client: kube::Client,
    client_identity: Arc<Identity>,
    folder: PathBuf,
    node: String,
}

/// A kubeconfig of the node, as upstream's kubelet writes it.
fn kubeconfig(way: &Endpoint, pair: &Path) -> String {
    let (data, pair) = (STANDARD.encode(&way.authority), pair.display());
    let optional = [("tls-server-name", &way.tls_server_name), ("proxy-url", &way.proxy_url)];
    let line = |(field, value): (&str, &Option<String>)| {
        Some(format!("    {field}: {}\n", serde_json::json!(value.as_ref()?)))
    };
    let optional: String = optional.into_iter().filter_map(line).collect();
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: default-cluster\n  cluster:\n    certificate-authority-data: {data}\n    \
         server: {}\n{optional}contexts:\n- name: default-context\n  context:\n    cluster: default-cluster\n    namespace: default\n    \
         user: default-auth\ncurrent-context: default-context\nusers:\n- name: default-auth\n  user:\n    \
         client-certificate: {pair}\n    client-key: {pair}\n",
        way.server
    )
}

/// What the node was before: by the certificate that was renewed last, or else by that of the kubeconfig, where whoever made
/// the cluster may have put it.
fn before(written: &Path, path: &Path, node: &str, base: &Base) -> Result<Option<Endpoint>> {
    if !written.exists() {
        return Ok(None);
    }
    let way = Kubeconfig::read(written).context("--kubeconfig")?;
    let is_good = |pair: &Pair| unusable(pair, node, base).is_none();
    if Pair::read(path)?.as_ref().is_some_and(is_good) {
        return Ok(Some(way.endpoint));
    }
    let Ok((certificate, key)) = way.certificate() else { return Ok(None) };
    let text = |bytes| String::from_utf8(bytes).context("--kubeconfig: a certificate or key is not PEM");
    let pair = Pair { certificate: text(certificate)?, key: text(key)? };
    if !is_good(&pair) {
        return Ok(None);
    }
    pair.write(path)?;
    Ok(Some(way.endpoint))
}

/// Becomes the node, or goes on as the node that it became before; `None` when told to end first.
pub async fn bootstrap(
    from: &Path,
    written: &Path,
    folder: &Path,
    node: &str,
    base: &Base,
) -> Result<Option<Bootstrapped>> {
    let path = folder.join(CLIENT);
    let way = match before(written, &path, node, base)? {
        Some(before) => before,
        None => {
            let way = Kubeconfig::read(from).context("--bootstrap-kubeconfig")?.endpoint;
            let first = component::connect::from_kubeconfig(from).context("--bootstrap-kubeconfig")?;
            let asking = certificates::request(&first, node, &Purpose::Client);
            let Some(pair) = base.shutdown.run_until_cancelled(asking).await else { return Ok(None) };
            let pair = pair.context("no certificate for the kubelet")?;
            pair.write(&path)?;
            pki::write_if_changed(written, &kubeconfig(&way, &path))?;
            tracing::info!(node, server = way.server, "the kubelet has its certificate");
            way
        }
    };
    let client_identity = Identity::from_files(&path, &path).context("the client certificate")?;
    let client =
        component::connect::endpoint_with_identity(&way, client_identity.clone()).context("--kubeconfig")?;
    let (folder, node) = (folder.to_owned(), node.to_owned());
    Ok(Some(Bootstrapped { client, client_identity, folder, node }))
}

impl Bootstrapped {
    /// Has the client's certificate renewed, until shutdown.
    pub fn renew(&self, base: &Base) {
        self.keep(Purpose::Client, CLIENT, self.client_identity.clone(), base);
    }

    /// A certificate to serve with, by request as well. It comes once the node is registered.
    pub fn serving(&self, addresses: Vec<std::net::IpAddr>, base: &Base) -> Result<Arc<Identity>> {
        let identity = Arc::new(Identity::default());
        if let Some(pair) = Pair::read(&self.folder.join(SERVING))? {
            let replaced = identity.replace(pair.certificate.as_bytes(), pair.key.as_bytes());
            replaced.context("the serving certificate")?;
        }
        self.keep(Purpose::Serving(vec![self.node.clone()], addresses), SERVING, identity.clone(), base);
        Ok(identity)
    }

    fn keep(&self, purpose: Purpose, file: &str, identity: Arc<Identity>, base: &Base) {
        let kept = Kept {
            node: self.node.clone(),
            purpose,
            path: self.folder.join(file),
            identity,
            bootstrap: None,
        };
        base.tasks.spawn(kept.keep(base.context(self.client.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_what_is_read() {
        let bootstrap = "
apiVersion: v1
kind: Config
clusters: [{name: c, cluster: {server: 'https://192.0.2.1:6443', certificate-authority-data: UEVN,
  tls-server-name: api, proxy-url: 'http://proxy'}}]
contexts: [{name: x, context: {cluster: c, user: u}}]
current-context: x
users: [{name: u, user: {token: abcdef.0123456789abcdef}}]
";
        let way = Kubeconfig::parse(bootstrap, Path::new("/k")).expect("a kubeconfig");
        assert_eq!(
            (way.endpoint.server.as_str(), way.endpoint.authority.as_slice()),
            ("https://192.0.2.1:6443", &b"PEM"[..])
        );
        assert_eq!(way.token(), Some("abcdef.0123456789abcdef"));
        let written = kubeconfig(&way.endpoint, Path::new("/p/current.pem"));
        let again = Kubeconfig::parse(&written, Path::new("/k")).expect("a kubeconfig");
        assert!(again.endpoint == way.endpoint && again.endpoint.proxy_url.is_some(), "{written}");
        assert_eq!(again.token(), None, "the token is for the beginning only");
        assert!(written.contains("client-key: /p/current.pem"), "{written}");
        for bad in ["clusters: []\nusers: []", "clusters: [{cluster: {server: s}}]\nusers: []", "x"] {
            assert!(Kubeconfig::parse(bad, Path::new("/k")).is_err(), "{bad}");
        }
    }
}
