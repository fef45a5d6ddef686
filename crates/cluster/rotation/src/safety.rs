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

/// Kubelets replace a pod's token at the latest after this time.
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
    let (shown, rest) = names.split_at(names.len().min(MAX_NAMES));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    let message = format!("{problem}: {}{more}", shown.join(", "));
    (!names.is_empty()).then_some(Blocker { message, is_transient })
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
        Ok([self.lagging_servers(kind).await?].into_iter().chain(further).flatten().collect())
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
        // A server of an older version, or a standalone one, does not report.
        let path = "/api/v1/namespaces/default/endpoints?fieldSelector=metadata.name%3Dkubernetes";
        let endpoints = self.get(path, "application/json").await?;
        let subsets =
            endpoints.array_field("items").iter().flat_map(|endpoints| endpoints.array_field("subsets"));
        for address in subsets
            .flat_map(|subset| subset.array_field("addresses"))
            .map(|address| address["ip"].str_or_empty())
        {
            if !self.servers.iter().any(|state| address.parse() == Ok(state.server.address.ip())) {
                names.push(address.to_owned());
            }
        }
        Ok(blocker_naming(names, "servers that have not applied the last step (start or upgrade them)", true))
    }

    fn constrained_ca(&self) -> Option<Blocker> {
        let current = certificates(self.certificates.pki.signing_ca());
        let info = CertificateInfo::of(current.first()?).filter(|info| !info.signs_authorities)?;
        blocker_naming(
            vec![info.subject],
            "the old CA may not sign another CA, so clients must load the new one first",
            false,
        )
    }

    async fn unconfirmed_nodes(&self) -> Result<Option<Blocker>> {
        let accept = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
        let nodes = self.get("/api/v1/nodes", accept).await?;
        let wanted = fingerprint(self.certificates.pki.signing_ca());
        let is_server = |name: &str| {
            let mut servers = self.servers.iter().map(|state| &state.server).chain([self.own]);
            servers.any(|server| server.has_node && server.name == name)
        };
        let waiting = nodes.array_field("items").iter().map(|node| &node["metadata"]).filter(|node| {
            node["annotations"][ISSUER_ANNOTATION].str_or_empty() != wanted
                && !is_server(node["name"].str_or_empty())
        });
        let names = waiting.map(|node| node["name"].str_or_empty().to_owned()).collect();
        Ok(blocker_naming(names, "nodes that have not confirmed certificates of the new CA", true))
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
        Ok(blocker_naming(
            users,
            "users connected with a certificate of the old CA (give them a new kubeconfig)",
            true,
        ))
    }

    fn pod_tokens(&self) -> Option<Blocker> {
        let switched = KeyKind::ServiceAccount.main_file(self.files).since;
        let safe = Timestamp::from_second(switched.saturating_add(TOKEN_REFRESH_SECONDS)).ok()?;
        let message = format!("pods may hold tokens of the old key until {}", rfc3339(safe));
        (self.now < safe).then_some(Blocker { message, is_transient: false })
    }

    async fn token_secrets(&self) -> Result<Option<Blocker>> {
        let path = "/api/v1/secrets?fieldSelector=type%3Dkubernetes.io%2Fservice-account-token";
        let secrets = self.get(path, "application/json").await?;
        let has_old_token = |secret: &&Value| {
            let token = STANDARD.decode(secret["data"]["token"].str_or_empty()).unwrap_or_default();
            self.certificates.token_keys.is_of_other_key(&String::from_utf8_lossy(&token))
        };
        let names = secrets.array_field("items").iter().filter(has_old_token).map(|secret| {
            format!(
                "{}/{}",
                secret["metadata"]["namespace"].str_or_empty(),
                secret["metadata"]["name"].str_or_empty()
            )
        });
        Ok(blocker_naming(
            names.collect(),
            "Secrets with a token of the old key (remove data.token to get a new one)",
            false,
        ))
    }
}
