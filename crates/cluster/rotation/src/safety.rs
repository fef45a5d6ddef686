//! Finds what a step of a rotation would break: servers that lag, and nodes, clients and tokens that need the old key.

use anyhow::{Context as _, Result};
use api_machinery::clock::rfc3339;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use controllers::certificates::NODE_NETWORK;
use jiff::Timestamp;
use join::authority::{ISSUER_ANNOTATION, fingerprint};
use pki::rotation::{CertificateInfo, certificates};
use serde_json::Value;

use crate::certificates::ServerCertificates;
use crate::peers::{ServerIdentity, ServerState};
use crate::request::Blocker;
use crate::steps::{KeyFiles, KeyKind, Step};

/// Kubelets replace a pod's token at the latest after this time (`maxTTL` in upstream's `requiresRefresh`).
const TOKEN_REFRESH_SECONDS: i64 = 24 * 3600;
/// The most names in one message.
const MAX_NAMES: usize = 20;

/// The cluster as one server sees it.
pub struct Cluster<'a> {
    pub client: &'a kube::Client,
    pub certificates: &'a ServerCertificates,
    pub files: &'a KeyFiles,
    pub own: &'a ServerIdentity,
    /// The servers of a shared etcd, this one included. Empty on the embedded store.
    pub servers: Vec<ServerState>,
    pub now: Timestamp,
}

/// A blocker about some objects, if there are any.
fn blocker_naming(names: Vec<String>, problem: &str, is_transient: bool) -> Option<Blocker> {
    if names.is_empty() {
        return None;
    }

    let (shown, rest) = names.split_at(names.len().min(MAX_NAMES));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    let message = format!("{problem}: {}{more}", shown.join(", "));
    Some(Blocker { message, is_transient })
}

impl Cluster<'_> {
    /// The reasons not to take a step now.
    pub async fn blockers(&self, kind: KeyKind, step: Step) -> Result<Vec<Blocker>> {
        if step == Step::Prepare {
            return Ok(Vec::new());
        }

        let further = match (kind, step) {
            (KeyKind::Authority, Step::Switch) => [self.constrained_ca(), None],
            (KeyKind::Authority, _) => [self.unconfirmed_nodes().await?, self.old_ca_connections()?],
            (KeyKind::ServiceAccount, Step::Finish) => [self.pod_tokens(), self.token_secrets().await?],
            _ => [None, None],
        };

        let mut blockers = Vec::from_iter(self.lagging_servers(kind).await?);
        blockers.extend(further.into_iter().flatten());
        Ok(blockers)
    }

    async fn get(&self, path: &str, accept: &str) -> Result<Value> {
        let request = http::Request::get(path).header("accept", accept).body(Vec::new())?;
        self.client.request(request).await.with_context(|| format!("cannot read {path}"))
    }

    async fn lagging_servers(&self, kind: KeyKind) -> Result<Option<Blocker>> {
        if self.servers.is_empty() {
            return Ok(None);
        }

        let lagging = self.servers.iter().filter(|state| !state.has_applied(kind, self.files));
        let mut names: Vec<String> =
            lagging.map(|state| format!("{} ({})", state.server.name, state.server.address)).collect();

        // A standalone API server does not report.
        for address in self.read_api_server_addresses().await? {
            if !self.servers.iter().any(|state| address.parse() == Ok(state.server.address.ip())) {
                names.push(address);
            }
        }

        Ok(blocker_naming(names, "servers that have not applied the last step (start them)", true))
    }

    async fn read_api_server_addresses(&self) -> Result<Vec<String>> {
        let path = "/api/v1/namespaces/default/endpoints?fieldSelector=metadata.name%3Dkubernetes";
        let list = self.get(path, "application/json").await?;

        let mut addresses = Vec::new();
        for subset in list.array_field("items").iter().flat_map(|endpoints| endpoints.array_field("subsets"))
        {
            for address in subset.array_field("addresses") {
                addresses.push(address.str_field("ip").to_owned());
            }
        }
        Ok(addresses)
    }

    fn constrained_ca(&self) -> Option<Blocker> {
        let current = certificates(self.certificates.pki.signing_ca());
        let info = CertificateInfo::of(current.first()?)?;
        if info.signs_authorities {
            return None;
        }

        let problem = "the old CA may not sign another CA, so clients must load the new one first";
        blocker_naming(vec![info.subject], problem, false)
    }

    async fn unconfirmed_nodes(&self) -> Result<Option<Blocker>> {
        let accept = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
        let nodes = self.get("/api/v1/nodes", accept).await?;
        let wanted = fingerprint(self.certificates.pki.signing_ca());

        let mut names = Vec::new();
        for node in nodes.array_field("items") {
            let name = node.str_at("/metadata/name");
            let issuer = node["metadata"]["annotations"][ISSUER_ANNOTATION].str_or_empty();
            if issuer != wanted && !self.is_node_of_server(name) {
                names.push(name.to_owned());
            }
        }
        Ok(blocker_naming(names, "nodes that have not confirmed certificates of the new CA", true))
    }

    fn is_node_of_server(&self, name: &str) -> bool {
        let mut servers = self.servers.iter().map(|state| &state.server).chain([self.own]);
        servers.any(|server| server.has_node && server.name == name)
    }

    fn old_ca_connections(&self) -> Result<Option<Blocker>> {
        // Agents send new requests with their new certificates, while their watches finish on the old connections.
        let is_relevant = |user: &str| {
            !user.starts_with("system:node:")
                && !user.starts_with(NODE_NETWORK)
                && user != "system:kube-proxy"
        };

        let tls = self.certificates.serving.borrow().clone();
        let users = tls.users_of_other_cas(&is_relevant)?.into_iter().collect();
        let problem = "users connected with a certificate of the old CA (give them a new kubeconfig)";
        Ok(blocker_naming(users, problem, true))
    }

    fn pod_tokens(&self) -> Option<Blocker> {
        let switched = KeyKind::ServiceAccount.main_file(self.files).since;
        let safe = Timestamp::from_second(switched.saturating_add(TOKEN_REFRESH_SECONDS)).ok()?;
        if self.now >= safe {
            return None;
        }

        let message = format!("pods may hold tokens of the old key until {}", rfc3339(safe));
        Some(Blocker { message, is_transient: false })
    }

    async fn token_secrets(&self) -> Result<Option<Blocker>> {
        let path = "/api/v1/secrets?fieldSelector=type%3Dkubernetes.io%2Fservice-account-token";
        let secrets = self.get(path, "application/json").await?;

        let mut names = Vec::new();
        for secret in secrets.array_field("items") {
            let token = STANDARD.decode(secret.str_at("/data/token")).unwrap_or_default();
            if self.certificates.token_keys.is_of_other_key(&String::from_utf8_lossy(&token)) {
                let metadata = &secret["metadata"];
                names.push(format!("{}/{}", metadata.str_field("namespace"), metadata.str_field("name")));
            }
        }

        let problem = "Secrets with a token of the old key (remove data.token to get a new one)";
        Ok(blocker_naming(names, problem, false))
    }
}
