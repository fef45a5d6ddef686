//! The cluster's CAs, a certificate for each component, and the service account signing key.
//!
//! All are created at the first start and kept in `DIR/server/tls`. A leaf certificate is reissued when it expires soon
//! or its names change; the CAs and the signing key change only by a rotation. A damaged CA or key is an error, since a new one would
//! lock out every client of the old one. Loading and saving are separate, so that a refused start writes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::names::is_dns1123_subdomain;
use rcgen::KeyPair;
use rustls_pki_types::CertificateDer;
use small_code::CollectBTree;

use crate::error::PkiError;
use crate::files::{self, write_if_changed};
use crate::issue::{
    self, Authority, CertificateIssuer, CertificateSpec, Credential, DEFAULT_LIFETIME, UnsavedFiles, Usage,
};
use crate::key_file::{KeyFile, Stage};
use crate::kubeconfig;
use crate::rotation::{Trust, certificates};
use crate::users::ClusterAuthority;

/// The user of the admin kubeconfig.
pub(crate) const ADMIN: &str = "kubernetes-admin";
/// The API server's user name towards kubelets. It is in no group and has no permissions on the API.
pub const KUBELET_CLIENT: &str = "kube-apiserver-kubelet-client";
/// The common name of the API server's front proxy client certificate.
pub const FRONT_PROXY: &str = "front-proxy-client";
/// The trusted certificates of `ca.pem`, without its key. Skiff only writes this file.
const PUBLIC_CA: &str = "ca.crt";
const SIGNING_KEY: &str = "service-account.key";
/// File names of the leaf certificates that are not a [`Client`]'s.
const SERVER_FILE: &str = "server";
const KUBELET_SERVING_FILE: &str = "kubelet-serving";
const KUBELET_CLIENT_FILE: &str = "kubelet-client";
const FRONT_PROXY_FILE: &str = "front-proxy-client";
const CLUSTER: &str = "skiff";

/// The names that certificates are for.
#[derive(Clone, Debug, Default)]
pub struct Names {
    /// The name of the node that the server shares its machine with.
    pub node_name: String,
    /// The machine's host name, or empty.
    pub hostname: String,
    /// The addresses of the machine; loopback is always among them.
    pub addresses: Vec<IpAddr>,
    /// The cluster address of the Service `kubernetes`.
    pub service_address: Option<IpAddr>,
    /// Such as `cluster.local`.
    pub cluster_domain: String,
    /// Further names and addresses of the API server.
    pub extra: Vec<String>,
}

/// A component that gets a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Client {
    /// `kubernetes-admin` in `system:masters`.
    Admin,
    /// `system:kube-scheduler`.
    Scheduler,
    /// `system:kube-controller-manager`.
    ControllerManager,
    /// `system:cloud-controller-manager`, for an external cloud controller manager.
    CloudControllerManager,
    /// `system:kube-proxy`.
    KubeProxy,
    /// `system:node:NAME` in `system:nodes`.
    Node,
}

impl Client {
    /// All clients.
    pub const ALL: [Client; 6] = [
        Client::Admin,
        Client::Scheduler,
        Client::ControllerManager,
        Client::CloudControllerManager,
        Client::KubeProxy,
        Client::Node,
    ];

    /// The name of its files.
    pub fn file(self) -> &'static str {
        match self {
            Client::Admin => "admin",
            Client::Scheduler => "scheduler",
            Client::ControllerManager => "controller-manager",
            Client::CloudControllerManager => "cloud-controller-manager",
            Client::KubeProxy => "kube-proxy",
            Client::Node => "kubelet",
        }
    }

    fn spec(self, node: &str) -> CertificateSpec {
        let (name, group) = match self {
            Client::Admin => (ADMIN.to_owned(), Some("system:masters")),
            Client::Scheduler => ("system:kube-scheduler".to_owned(), None),
            Client::ControllerManager => ("system:kube-controller-manager".to_owned(), None),
            Client::CloudControllerManager => ("system:cloud-controller-manager".to_owned(), None),
            Client::KubeProxy => ("system:kube-proxy".to_owned(), None),
            Client::Node => (format!("system:node:{node}"), Some("system:nodes")),
        };

        let groups = group.into_iter().map(str::to_owned).collect();
        CertificateSpec { name, groups, usage: Usage::Client, subject_alt_names: BTreeSet::new() }
    }
}

impl Names {
    /// The names and addresses of the API server.
    pub fn of_server(&self) -> BTreeSet<String> {
        let domain = &self.cluster_domain;
        let mut names: BTreeSet<String> =
            ["kubernetes", "kubernetes.default", "kubernetes.default.svc", "localhost", "127.0.0.1", "::1"]
                .map(str::to_owned)
                .into();

        if !domain.is_empty() {
            names.insert(format!("kubernetes.default.svc.{domain}"));
        }
        if let Some(address) = self.service_address {
            names.insert(address.to_string());
        }
        names.extend(self.extra.iter().cloned());
        names.extend(self.of_machine());
        names
    }

    /// The names and addresses of the machine.
    fn of_machine(&self) -> BTreeSet<String> {
        let names = [&self.hostname, &self.node_name]
            .into_iter()
            .filter(|name| is_dns1123_subdomain(name).is_empty());
        names.cloned().chain(self.addresses.iter().map(IpAddr::to_string)).collect_btree()
    }

    /// The names and addresses of the kubelet. The node name is included even if it is not a DNS name.
    fn of_kubelet(&self) -> BTreeSet<String> {
        let mut names = self.of_machine();
        if !self.node_name.is_empty() {
            names.insert(self.node_name.clone());
        }
        names
    }

    fn leaves(&self) -> Vec<(&'static str, CertificateSpec)> {
        let mut leaves = vec![
            (SERVER_FILE, serving_spec(client_spec("kube-apiserver"), self.of_server())),
            (KUBELET_SERVING_FILE, serving_spec(Client::Node.spec(&self.node_name), self.of_kubelet())),
            (KUBELET_CLIENT_FILE, client_spec(KUBELET_CLIENT)),
            (FRONT_PROXY_FILE, client_spec(FRONT_PROXY)),
        ];
        leaves.extend(Client::ALL.map(|client| (client.file(), client.spec(&self.node_name))));
        leaves
    }
}

fn client_spec(name: &str) -> CertificateSpec {
    CertificateSpec {
        name: name.to_owned(),
        groups: Vec::new(),
        usage: Usage::Client,
        subject_alt_names: BTreeSet::new(),
    }
}

fn serving_spec(subject: CertificateSpec, subject_alt_names: BTreeSet<String>) -> CertificateSpec {
    CertificateSpec { usage: Usage::Server, subject_alt_names, ..subject }
}

/// A leaf certificate, and the spec from which it is renewed.
struct Leaf {
    spec: CertificateSpec,
    credential: Credential,
}

/// All certificates and keys.
pub struct Pki {
    directory: PathBuf,
    authority: Authority,
    /// Signs front proxy certificates only, whose holders may act as any user.
    front_authority: Authority,
    leaves: BTreeMap<&'static str, Leaf>,
    trust: Trust,
    front_trust: Trust,
    signing: Vec<u8>,
    /// The next or the previous signing key during a rotation, in PEM.
    other_signing: Option<String>,
    lifetime: Duration,
    unsaved: UnsavedFiles,
}

impl std::fmt::Debug for Pki {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Pki").field("folder", &self.directory).finish_non_exhaustive()
    }
}

impl Pki {
    /// Reads `DIR/server/tls` and creates what is missing.
    pub fn load_or_create(
        dir: &Path,
        names: &Names,
        clock: &Clock,
        entropy: &Entropy,
    ) -> Result<Pki, PkiError> {
        let mut pki = Pki::load(dir, names, DEFAULT_LIFETIME, clock, entropy)?;
        pki.save()?;
        Ok(pki)
    }

    /// Reads `DIR/server/tls` and creates in memory what is missing or due. Writes nothing.
    pub fn load(
        dir: &Path,
        names: &Names,
        lifetime: Duration,
        clock: &Clock,
        entropy: &Entropy,
    ) -> Result<Pki, PkiError> {
        let directory = dir.join("server");
        let tls = directory.join("tls");
        let mut unsaved = UnsavedFiles::default();
        let signing = load_or_generate_signing_key(&tls, &mut unsaved)?;

        let mut certificates =
            CertificateIssuer { directory: &tls, now: clock.now(), entropy, lifetime, unsaved: &mut unsaved };
        let authority = certificates.load_or_create_authority("ca", "skiff-ca")?;
        let front_authority =
            certificates.load_or_create_authority("front-proxy-ca", "skiff-front-proxy-ca")?;

        let mut leaves = BTreeMap::new();
        for (file, spec) in names.leaves() {
            let issuer = if file == FRONT_PROXY_FILE { &front_authority } else { &authority };
            let credential = certificates.load_or_issue(file, &spec, issuer)?;
            leaves.insert(file, Leaf { spec, credential });
        }

        Ok(Pki {
            trust: Trust::read(&tls.join("ca.pem"), authority.certificate_pem())?,
            front_trust: Trust::read(&tls.join("front-proxy-ca.pem"), front_authority.certificate_pem())?,
            other_signing: other_signing_key(&tls)?,
            directory,
            authority,
            front_authority,
            leaves,
            signing,
            lifetime,
            unsaved,
        })
    }

    /// Writes the CA and the service account key if they are new. They must be durable before any data is stored.
    pub fn save_cluster_keys(&mut self) -> Result<(), PkiError> {
        let tls = self.directory.join("tls");
        self.unsaved.save(&tls.join("ca.pem"))?;
        self.unsaved.save(&tls.join(SIGNING_KEY))
    }

    /// Writes everything that is new or renewed, each CA before what it signed.
    pub fn save(&mut self) -> Result<(), PkiError> {
        self.save_cluster_keys()?;
        self.unsaved.save(&self.directory.join("tls/front-proxy-ca.pem"))?;
        self.unsaved.save_all()?;
        write_if_changed(&self.directory.join("tls").join(PUBLIC_CA), self.ca_certificate())
    }

    /// Renews in memory the certificates that are due, and returns whether there were any.
    pub fn renew(&mut self, clock: &Clock, entropy: &Entropy) -> Result<bool, PkiError> {
        // With a clock this wrong, no peer would accept new certificates, whereas peers still accept the present ones.
        if self.authority.days_left(clock.now()).is_none() {
            let why = "the CA certificate is not valid yet; check the system clock";
            return Err(PkiError::Validity { path: self.directory.join("tls/ca.pem"), why });
        }

        let tls = self.directory.join("tls");
        let mut certificates = CertificateIssuer {
            directory: &tls,
            now: clock.now(),
            entropy,
            lifetime: self.lifetime,
            unsaved: &mut self.unsaved,
        };

        let mut renewed = false;
        for (file, Leaf { spec, credential }) in &mut self.leaves {
            if certificates.needs_renewal(credential) {
                let issuer = if *file == FRONT_PROXY_FILE { &self.front_authority } else { &self.authority };
                *credential = certificates.issue(file, spec, issuer)?;
                renewed = true;
            }
        }
        Ok(renewed)
    }

    /// Whole days until the first of the two CAs expires.
    pub fn ca_days_left(&self, clock: &Clock) -> Option<i64> {
        self.authority.days_left(clock.now()).min(self.front_authority.days_left(clock.now()))
    }

    /// The certificate that the API server presents to kubelets.
    pub fn kubelet_client(&self) -> &Credential {
        &self.leaves[KUBELET_CLIENT_FILE].credential
    }

    /// The certificate that the API server presents to aggregated API servers.
    pub fn front_proxy_client(&self) -> &Credential {
        &self.leaves[FRONT_PROXY_FILE].credential
    }

    /// The trust bundle, as PEM: the active CA, and during a rotation also the next or the previous one.
    pub fn ca_certificate(&self) -> &str {
        &self.trust.bundle
    }

    /// The active CA, as PEM.
    pub fn signing_ca(&self) -> &str {
        self.authority.certificate_pem()
    }

    /// The cluster's first CA as PEM, which no rotation changes.
    pub fn original_ca(&self) -> &str {
        &self.trust.original
    }

    /// The present and all former CAs, as PEM. Each identifies the cluster.
    pub fn ca_lineage(&self) -> String {
        [&*self.trust.bundle, &self.trust.retired].concat()
    }

    /// The former CAs and front proxy CAs, as PEM.
    pub fn retired_cas(&self) -> String {
        [&*self.trust.retired, &self.front_trust.retired].concat()
    }

    /// The intermediate certificates, as PEM, with which a peer that trusts only a former CA verifies the present one.
    pub fn ca_bridges(&self) -> &str {
        &self.trust.bridges
    }

    /// Like [`Pki::ca_bridges`], for the front proxy CA.
    pub fn front_proxy_ca_bridges(&self) -> &str {
        &self.front_trust.bridges
    }

    /// A certificate of the cluster's CA, followed by [`Pki::ca_bridges`].
    pub fn chain(&self, credential: &Credential) -> Vec<CertificateDer<'static>> {
        [vec![credential.certificate().clone()], certificates(self.ca_bridges())].concat()
    }

    /// The CA's key as PEM, for the CSR signing controller.
    pub fn ca_key(&self) -> String {
        self.authority.key_pem()
    }

    /// The certificates of [`Pki::ca_certificate`], which sign servers and clients alike.
    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        certificates(self.ca_certificate())
    }

    /// The API server's certificate.
    pub fn server(&self) -> &Credential {
        &self.leaves[SERVER_FILE].credential
    }

    /// The certificate of the kubelet's own server.
    pub fn kubelet_serving(&self) -> &Credential {
        &self.leaves[KUBELET_SERVING_FILE].credential
    }

    /// The certificate of one client.
    pub fn client(&self, client: Client) -> &Credential {
        &self.leaves[client.file()].credential
    }

    /// The trusted front proxy CAs, as PEM.
    pub fn front_proxy_ca_certificate(&self) -> &str {
        &self.front_trust.bundle
    }

    /// The key that signs service account tokens, in PKCS #8 (DER).
    pub fn service_account_key(&self) -> &[u8] {
        &self.signing
    }

    /// The key that also verifies tokens during a rotation, as PEM.
    pub fn other_service_account_key(&self) -> Option<&str> {
        self.other_signing.as_deref()
    }

    /// A kubeconfig with everything inside. `server` is such as `https://127.0.0.1:6443`.
    pub fn kubeconfig(&self, client: Client, server: &str) -> String {
        kubeconfig::render(CLUSTER, server, self.ca_certificate(), self.client(client))
    }

    /// The path of a client's kubeconfig.
    pub fn kubeconfig_path(&self, client: Client) -> PathBuf {
        self.directory.join("cred").join(format!("{}.kubeconfig", client.file()))
    }

    /// Writes all kubeconfigs to `DIR/server/cred`.
    pub fn write_kubeconfigs(&self, server: &str) -> Result<(), PkiError> {
        for client in Client::ALL {
            write_if_changed(&self.kubeconfig_path(client), &self.kubeconfig(client, server))?;
        }
        Ok(())
    }
}

/// Brings `ca.crt` in a stopped server's `tls` directory up to date, after a change of `ca.pem`.
pub fn write_public_ca(tls: &Path) -> Result<(), PkiError> {
    write_if_changed(&tls.join(PUBLIC_CA), ClusterAuthority::read(tls)?.bundle())
}

/// The signing key in PKCS #8, generated if there is none.
fn load_or_generate_signing_key(tls: &Path, unsaved: &mut UnsavedFiles) -> Result<Vec<u8>, PkiError> {
    let path = tls.join(SIGNING_KEY);
    let key = match files::read(&path)? {
        Some(text) => issue::parse_private_key(&text, &path)?,
        None => {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            unsaved.insert(path, key.serialize_pem());
            key
        }
    };
    Ok(key.serialize_der())
}

fn other_signing_key(tls: &Path) -> Result<Option<String>, PkiError> {
    let path = tls.join(SIGNING_KEY);
    let Some(file) = KeyFile::read(&path)?.filter(|file| file.stage != Stage::Stable) else {
        return Ok(None);
    };
    let key = issue::parse_private_key(&file.other, &path)?;
    Ok(Some(key.serialize_pem()))
}

#[cfg(test)]
mod tests;
