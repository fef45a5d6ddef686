//! Joins an agent to a cluster: discovers the cluster with a bootstrap token, then requests the node's certificates.
//! They are kept in `DATA_DIR/agent/pki`, so a restart needs no token.
//!
//! kube-proxy, DNS and the pod network read objects that a kubelet may not, so they get a second client certificate
//! (docs/adr/0009).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::Api;
use api_client::identity::Identity;
use api_client::kubeconfig::Endpoint;
use api_client::options::{BaseContext, refuse_url_credentials};
use api_client::subject::Subject;
use api_machinery::shell::ShellCommand;
use clap::{Args, ValueEnum};
use instrumentation::Component;
use k8s_openapi::api::core::v1::Node;
use offload::PathExt;
use pod_rules::node_status::is_ready;
use small_code::SpawnBoxed;

use crate::authority::AuthorityFollower;
use crate::certificates::{self, CertificatePair, CertificateRotator, Purpose, Validity};
use crate::discovery;
use crate::failover::KnownServers;
use crate::local_address::Servers;
use crate::revocation::{self, NodeDeleted, Response};
use crate::server_token::ServerToken;
use crate::session::{AGENT_TOKEN, Session};
use crate::skew::{self, Skew};
use crate::token::JoinToken;

/// The directory of a joined node's certificates, below the data directory.
pub const PKI_DIR: &str = "agent/pki";
/// The kubelet's client certificate and key.
const CLIENT: &str = "kubelet-client.pem";
const NETWORK: &str = "network.pem";
const SERVING: &str = "kubelet-serving.pem";
const AUTHORITY: &str = "ca.crt";

/// Flags for joining a cluster.
#[derive(Args, Clone, Debug, Default)]
pub struct JoinFlags {
    /// URL of the server to join, such as https://192.0.2.1:6443
    #[arg(long, short = 's', env = "SKIFF_URL", hide_env_values = true)]
    pub server: Option<String>,
    /// Join token: the server's --token, its DATA_DIR/server/node-token, or one from `skiff token create`; not needed once the node has joined
    #[arg(long, short = 't', env = "SKIFF_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// File that contains the join token
    #[arg(long, env = "SKIFF_TOKEN_FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Hash of the cluster CA's public key, as sha256:HEX; required for a token of the form ID.SECRET
    #[arg(long)]
    pub ca_cert_hash: Option<String>,
    /// Traffic that servers may send through this node's tunnels
    #[arg(long, value_enum, default_value_t)]
    pub egress_selector_mode: EgressSelectorMode,
}

impl JoinFlags {
    /// A client with the join token, if there still is one. A node that has joined runs without it.
    fn bootstrap_client(&self, server: &str, authority: &str) -> Option<kube::Client> {
        self.connect_with_token(server, authority).unwrap_or_else(|error| {
            tracing::info!(
                error = format!("{error:#}"),
                "no usable join token to replace an expired certificate"
            );
            None
        })
    }

    fn connect_with_token(&self, server: &str, authority: &str) -> Result<Option<kube::Client>> {
        let bearer = match self.token()? {
            Some(AgentToken::Bootstrap(token)) => token.bearer(),
            Some(AgentToken::Server(token)) => token.derive_key(authority).agent_token(),
            None => return Ok(None),
        };
        Ok(Some(api_client::connect::with_token(server, authority.as_bytes(), &bearer)?))
    }

    fn token(&self) -> Result<Option<AgentToken>> {
        let text = match (&self.token, &self.token_file) {
            (Some(token), _) => token.clone(),
            (None, Some(path)) => offload::fs::read_to_string(path)
                .with_context(|| format!("--token-file: {}", path.display()))?,
            (None, None) => return Ok(None),
        };

        let hash = self.ca_cert_hash.as_deref();
        Ok(Some(match ServerToken::parse(&text, hash).context("--token")? {
            Some(token) => AgentToken::Server(token),
            None => AgentToken::Bootstrap(JoinToken::parse(&text, hash).context("--token")?),
        }))
    }
}

/// The kinds of token that an agent can join with.
enum AgentToken {
    Bootstrap(JoinToken),
    Server(ServerToken),
}

impl AgentToken {
    /// The bootstrap token. A server token is exchanged for one, which verifies the server. `None` if shutdown comes first.
    async fn resolve(self, server: &str, base: &BaseContext) -> Result<Option<JoinToken>> {
        let token = match self {
            AgentToken::Bootstrap(token) => return Ok(Some(token)),
            AgentToken::Server(token) => token,
        };

        let Some(session) = Session::open(server, &token, base).await? else { return Ok(None) };
        let enabling = session.call(AGENT_TOKEN, &serde_json::Value::Null);
        let Some(enabled) = base.shutdown.run_until_cancelled(enabling).await else { return Ok(None) };
        enabled?;

        let pinned = JoinToken::with_ca_hash(&session.key.agent_token(), &session.authority);
        JoinToken::parse(&pinned, None).map(Some)
    }
}

/// The node that joins.
pub struct LocalNode {
    /// Its name.
    pub name: String,
    /// Its address, for the kubelet's serving certificate.
    pub address: std::net::IpAddr,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Whether it has work to do without a server, which a wrong clock must not hold up.
    pub has_offline_pods: bool,
}

/// The clients and certificates of a node that has joined.
pub struct JoinedNode {
    /// The server that it joined.
    pub server: String,
    /// The kubelet's client certificate.
    pub identity: Arc<Identity>,
    /// The kubelet's client.
    pub client: kube::Client,
    /// The client of kube-proxy, DNS and the pod network.
    pub network: kube::Client,
    /// The kubelet's serving certificate, which is issued once the node is registered.
    pub serving: Arc<Identity>,
    /// The cluster's CA, in PEM.
    pub authority: String,
    /// The file of that CA, which follows a rotation.
    pub authority_path: PathBuf,
    /// The servers that are running.
    pub servers: tokio::sync::watch::Receiver<Vec<std::net::SocketAddr>>,
    /// The servers that its clients use.
    pub used_servers: Servers,
}

/// Joins, or resumes with the stored certificates, and starts their rotation. `None` if shutdown comes first.
pub async fn join(
    server: &str,
    flags: &JoinFlags,
    node: &LocalNode,
    base: &BaseContext,
) -> Result<Option<JoinedNode>> {
    refuse_url_credentials([server]).context("--server")?;
    let name = node.name.clone();
    let directory = node.data_dir.join(PKI_DIR);
    let path = directory.join(CLIENT);
    let authority_path = directory.join(AUTHORITY);

    let Some((pair, authority)) = load_or_bootstrap_credentials(server, flags, node, base).await? else {
        return Ok(None);
    };
    let identity = pair.identity()?;
    let known_servers = KnownServers::load(&node.data_dir);
    let connect_as =
        |identity, component| connect(server, authority.as_bytes(), &known_servers, identity, component);
    let client = connect_as(identity.clone(), Component::Kubelet)?;

    let network_path = directory.join(NETWORK);
    let Some(network_pair) = network_certificate(&client, node, &network_path, base).await? else {
        return Ok(None);
    };
    let network_identity = network_pair.identity()?;
    let network = connect_as(network_identity.clone(), Component::KubeProxy)?;
    let used_servers = Servers::new(server, known_servers.failover.clone())?;
    let servers = known_servers.start(base.context(network.clone()));

    let serving_path = directory.join(SERVING);
    let serving = serving_identity(&serving_path)?;
    let context = base.context(client.clone());
    let follower = AuthorityFollower {
        node: name.clone(),
        client: client.clone(),
        path: authority_path.clone(),
        bundle: authority.clone(),
        identities: [identity.clone(), network_identity.clone()],
        certificates: vec![path.clone(), network_path.clone(), serving_path.clone()],
        renewals: Arc::default(),
    };

    let serving_purpose = Purpose::Serving { names: vec![name.clone()], addresses: vec![node.address] };
    let has_server_address = literal_address(server) == Some(node.address);
    let bootstrap = flags.bootstrap_client(server, &authority);
    for (purpose, path, identity) in [
        (Purpose::Client, path, identity.clone()),
        (Purpose::Network, network_path, network_identity),
        (serving_purpose, serving_path, serving.clone()),
    ] {
        let rotator = CertificateRotator {
            node: name.clone(),
            purpose,
            path,
            identity,
            bootstrap: bootstrap.clone(),
            has_server_address,
            wake: follower.renewals.clone(),
        };
        context.tasks.spawn_boxed(rotator.rotate(context.clone()));
    }
    context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(follower.run()));

    let server = server.to_owned();
    Ok(Some(JoinedNode {
        server,
        identity,
        client,
        network,
        serving,
        authority,
        authority_path,
        servers,
        used_servers,
    }))
}

/// kube-proxy's stored certificate, or a new one that the kubelet's `client` requests. `None` if shutdown comes first.
async fn network_certificate(
    client: &kube::Client,
    node: &LocalNode,
    path: &Path,
    base: &BaseContext,
) -> Result<Option<CertificatePair>> {
    if let Some(pair) = CertificatePair::read(path)?
        && (is_valid(&pair, base) || starts_alone(client, node).await)
    {
        return Ok(Some(pair));
    }

    let requesting = certificates::request(client, &node.name, &Purpose::Network);
    let Some(pair) = base.shutdown.run_until_cancelled(requesting).await else { return Ok(None) };
    let pair = pair.context("cannot obtain kube-proxy's client certificate")?;
    pair.write(path)?;
    Ok(Some(pair))
}

/// The kubelet's serving certificate, which a node that has not registered yet lacks.
fn serving_identity(path: &Path) -> Result<Arc<Identity>> {
    match CertificatePair::read(path)? {
        Some(pair) => pair.identity().context("cannot load the kubelet's serving certificate"),
        None => Ok(Arc::default()),
    }
}

/// The node's client certificate and the CA: the stored ones, or else new ones. `None` if shutdown comes first.
async fn load_or_bootstrap_credentials(
    server: &str,
    flags: &JoinFlags,
    node: &LocalNode,
    base: &BaseContext,
) -> Result<Option<(CertificatePair, String)>> {
    let directory = node.data_dir.join(PKI_DIR);
    let path = directory.join(CLIENT);
    let authority_path = directory.join(AUTHORITY);

    let stored = CertificatePair::read(&path)?.zip(offload::fs::read_to_string(&authority_path).ok());
    let problem = match &stored {
        Some((pair, _)) => certificate_problem(pair, &node.name, base),
        None => Some(NOT_JOINED.to_owned()),
    };
    let Some(problem) = problem else {
        if !is_revoked(server, node, base).await? {
            return Ok(stored);
        }
        let token = flags.token().context(NodeDeleted)?.ok_or(NodeDeleted)?;
        tracing::warn!(
            "this machine's Node was deleted, which revoked its certificates; joining again with the token"
        );
        return join_with_token(server, token, node, false, base).await.context(NodeDeleted);
    };

    let is_own = stored.as_ref().is_some_and(|(pair, _)| is_for_node(pair, &node.name));
    if is_own && starts_alone(&node_client(server, &node.data_dir)?, node).await {
        tracing::warn!("{problem}. No server responds, so the node starts with that certificate");
        return Ok(stored);
    }

    // Without a token, the reason for needing one is the error.
    let token = flags.token()?.context(problem)?;
    let has_joined_before = match stored {
        Some((pair, _)) => !is_valid(&pair, base),
        // The start has set one of the two aside as damaged.
        None => path.is_present() || authority_path.is_present(),
    };
    join_with_token(server, token, node, has_joined_before, base).await
}

/// Whether the node keeps a certificate that its clock calls invalid. A machine without a battery gets the time through the
/// same link as a new certificate, and only servers validate this one.
async fn starts_alone(client: &kube::Client, node: &LocalNode) -> bool {
    node.has_offline_pods && revocation::probe(client).await == Response::Missing
}

/// Whether a server says so of the stored certificate. A node must be able to start while no server responds.
async fn is_revoked(server: &str, node: &LocalNode, base: &BaseContext) -> Result<bool> {
    let client = node_client(server, &node.data_dir)?;
    Ok(base.shutdown.run_until_cancelled(revocation::probe(&client)).await == Some(Response::Revoked))
}

/// Obtains and stores a new client certificate and the CA. `None` if shutdown comes first.
async fn join_with_token(
    server: &str,
    token: AgentToken,
    node: &LocalNode,
    has_joined_before: bool,
    base: &BaseContext,
) -> Result<Option<(CertificatePair, String)>> {
    let Some(token) = token.resolve(server, base).await? else { return Ok(None) };
    let Some((pair, authority)) = bootstrap(server, &token, &node.name, has_joined_before, base).await?
    else {
        return Ok(None);
    };

    // It may be revoked too, and nothing would show that once the client certificate is replaced.
    let directory = node.data_dir.join(PKI_DIR);
    let network = directory.join(NETWORK);
    if network.is_present() {
        offload::fs::remove_file(&network).with_context(|| format!("cannot remove {}", network.display()))?;
    }

    pki::write_if_changed(&directory.join(AUTHORITY), &authority)?;
    pair.write(&directory.join(CLIENT))?;
    Ok(Some((pair, authority)))
}

/// The host of a URL, if it is an IP address.
fn literal_address(url: &str) -> Option<std::net::IpAddr> {
    url.parse::<http::Uri>().ok()?.host()?.trim_matches(['[', ']']).parse().ok()
}

/// A client that fails over from `server` to the known ones.
fn connect(
    server: &str,
    authority: &[u8],
    known_servers: &KnownServers,
    identity: Arc<Identity>,
    component: Component,
) -> Result<kube::Client> {
    let endpoint = Endpoint {
        failover: Some(known_servers.failover.clone()),
        component: Some(component),
        ..Endpoint::new(server, authority)
    };
    api_client::connect::endpoint_with_identity(&endpoint, identity).context("--server")
}

/// A client with the node certificate in this data directory.
pub fn node_client(server: &str, data_dir: &Path) -> Result<kube::Client> {
    let path = data_dir.join(PKI_DIR).join(CLIENT);
    let authority = data_dir.join(PKI_DIR).join(AUTHORITY);
    let pair = CertificatePair::read(&path)?.with_context(|| format!("{} does not exist", path.display()))?;
    let authority =
        offload::fs::read(&authority).with_context(|| format!("cannot read {}", authority.display()))?;

    connect(server, &authority, &KnownServers::load(data_dir), pair.identity()?, Component::Kubelet)
}

/// The error of a node that has neither a certificate nor a token.
const NOT_JOINED: &str = "this node has not joined yet; pass --token";

/// Why a stored certificate cannot be used, if it cannot.
pub(crate) fn certificate_problem(pair: &CertificatePair, name: &str, base: &BaseContext) -> Option<String> {
    if !is_for_node(pair, name) {
        return Some(format!("this node has not joined as {name:?} yet; pass --token"));
    }

    let Ok(Validity { not_before, not_after }) = pair.validity() else {
        return Some("this node's certificate is invalid; pass --token to join again".to_owned());
    };
    let now = base.clock.now();
    if not_before <= now && now < not_after {
        return None;
    }

    Some(format!(
        "this node's certificate is valid from {} to {}, but its clock says {}; set the clock \
         (is NTP running?), or pass --token to join again",
        api_machinery::clock::rfc3339(not_before),
        api_machinery::clock::rfc3339(not_after),
        api_machinery::clock::rfc3339(now),
    ))
}

fn is_for_node(pair: &CertificatePair, name: &str) -> bool {
    common_name(pair) == Some(format!("system:node:{name}"))
}

fn common_name(pair: &CertificatePair) -> Option<String> {
    let block = pem::parse(&pair.certificate).ok()?;
    Some(Subject::of_certificate(block.contents())?.common_name)
}

fn is_valid(pair: &CertificatePair, base: &BaseContext) -> bool {
    let now = base.clock.now();
    pair.validity().is_ok_and(|Validity { not_before, not_after }| not_before <= now && now < not_after)
}

/// If the whole cluster was off, this node's own Node is still Ready until the servers miss its heartbeats.
async fn wait_until_not_ready(nodes: &Api<Node>, name: &str) -> Result<()> {
    const POLL_INTERVAL: Duration = Duration::from_secs(2);
    const POLLS: usize = 90;

    for poll in 0..POLLS {
        if !nodes.get_opt(name).await?.is_some_and(|node| is_ready(&node)) {
            break;
        }
        if poll == 0 {
            tracing::info!(
                "this node's certificate has expired or is lost; it joins again with its token once its Node is NotReady, in about a minute"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Uses the token to obtain the client certificate and the CA.
async fn bootstrap(
    server: &str,
    token: &JoinToken,
    name: &str,
    has_joined_before: bool,
    base: &BaseContext,
) -> Result<Option<(CertificatePair, String)>> {
    let found = discovery::discover(server, token, || base.clock.now(), &base.shutdown).await?;
    let Some(found) = found else { return Ok(None) };
    let client = api_client::connect::with_token(server, found.authority.as_bytes(), &token.bearer());
    let client = client.context("--server")?;

    let requesting = async {
        let nodes: Api<Node> = Api::all(client.clone());
        if has_joined_before {
            wait_until_not_ready(&nodes, name).await?;
        }
        if let Some(node) = nodes.get_opt(name).await?
            && is_ready(&node)
        {
            bail!(
                "the name {name:?} is taken by a Ready node; choose another with --node-name, or stop that node \
                 and delete it ({})",
                ShellCommand::new("kubectl delete node").operand(name)
            );
        }

        let version = client.request_text(http::Request::get("/version").body(Vec::new())?).await?;
        check_skew(api_client::version::real_version(&serde_json::from_str(&version)?))?;
        certificates::request(&client, name, &Purpose::Client).await
    };

    let Some(result) = base.shutdown.run_until_cancelled(requesting).await else { return Ok(None) };
    let pair = result.map_err(|error| match error.downcast_ref::<kube::Error>() {
        Some(kube::Error::Api(status)) if status.code == 401 => {
            discovery::token_rejected_error(&token.id, found.token)
        }
        Some(other) => anyhow::anyhow!("cannot join {server}: {}", discovery::format_error_chain(other)),
        None => error,
    })?;

    tracing::info!(node = name, server, "joined");
    Ok(Some((pair, found.authority)))
}

/// Checks the version skew. Only done at the join, since a node must be able to restart while its server is down.
fn check_skew(server: &str) -> Result<()> {
    match skew::check_node(api_machinery::VERSION, server) {
        Skew::None => Ok(()),
        Skew::Warned(message) => {
            tracing::warn!("{message}");
            Ok(())
        }
        Skew::Refused(message) => bail!("{message}"),
    }
}

/// The traffic that goes through tunnels from servers to nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum EgressSelectorMode {
    /// No tunnels
    Disabled,
    /// Traffic to the kubelet
    Agent,
    /// Traffic to the kubelet and pods
    #[default]
    Pod,
    /// Traffic to the kubelet, pods and Services
    Cluster,
}

#[cfg(test)]
mod tests {
    use api_machinery::clock::Clock;
    use api_machinery::entropy::Entropy;
    use jiff::SignedDuration;
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn pair(name: &str) -> CertificatePair {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, format!("system:node:{name}"));
        params.not_before = rcgen::date_time_ymd(2026, 3, 1);
        params.not_after = rcgen::date_time_ymd(2026, 4, 1);
        let certificate = params.self_signed(&key).expect("a certificate").pem();
        CertificatePair { certificate, key: key.serialize_pem() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_clock_does_not_stop_a_node_with_offline_pods_while_no_server_responds() {
        let data_dir = tempfile::tempdir().expect("a directory");
        let directory = data_dir.path().join(PKI_DIR);
        std::fs::create_dir_all(&directory).expect("created");
        let stored = pair("a");
        stored.write(&directory.join(CLIENT)).expect("written");
        std::fs::write(directory.join(AUTHORITY), &stored.certificate).expect("written");

        let silent = test_support::bind_tcp_blocking("127.0.0.1:0").expect("a port");
        let server = format!("https://{}", silent.local_addr().expect("an address"));
        let base = BaseContext {
            clock: Clock::simulated(jiff::Timestamp::UNIX_EPOCH),
            ..BaseContext::new(&tokio_util::sync::CancellationToken::new())
        };
        for (name, has_offline_pods, starts) in [("a", true, true), ("a", false, false), ("b", true, false)] {
            let node = LocalNode {
                name: name.to_owned(),
                address: [192, 0, 2, 2].into(),
                data_dir: data_dir.path().to_owned(),
                has_offline_pods,
            };
            let loaded = load_or_bootstrap_credentials(&server, &JoinFlags::default(), &node, &base).await;
            assert_eq!(matches!(loaded, Ok(Some(_))), starts, "{name} {has_offline_pods}");
        }
    }

    #[test]
    fn a_wrong_clock_is_reported() {
        let not_before: jiff::Timestamp = "2026-03-01T00:00:00Z".parse().expect("a time");
        let why = |name: &str, at: SignedDuration| {
            let base = BaseContext {
                clock: Clock::simulated(not_before + at),
                entropy: Entropy::seeded(1),
                tasks: tokio_util::task::TaskTracker::new(),
                shutdown: tokio_util::sync::CancellationToken::new(),
            };
            certificate_problem(&pair("a"), name, &base).unwrap_or_default()
        };
        assert_eq!(why("a", SignedDuration::from_mins(5)), "");
        let behind = why("a", SignedDuration::from_mins(-55));
        for message in
            ["its clock says 2026-02-28T23:05:00Z", "valid from 2026-03-01T00:00:00Z", "set the clock"]
        {
            assert!(behind.contains(message), "{behind}");
        }
        assert!(
            why("a", SignedDuration::from_hours(31 * 24 + 1)).contains("its clock says 2026-04-01T01:00:00Z")
        );
        assert!(why("b", SignedDuration::from_mins(5)).contains("has not joined as \"b\" yet"));
    }
}
