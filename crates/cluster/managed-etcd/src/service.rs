//! Serves the requests of machines that have the server token: agents get a bootstrap token, and servers an etcd learner and
//! the cluster's keys. No other credential is accepted here.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Result, bail};
use api_client::Api;
use api_machinery::VERSION;
use api_machinery::names::is_dns1123_subdomain;
use api_machinery::status::{ApiError, Reason};
use api_machinery::untrusted_json;
use apiserver::guesses::{GuessLimit, Source};
use apiserver::join::JoinHandler;
use futures::future::BoxFuture;
use join::authority::AUTHORITIES;
use join::server_token::{Prover, TokenKey};
use join::session::{AGENT_TOKEN, CLUSTER_INFO};
use k8s_openapi::api::core::v1::Node;
use offload::RwLock;
use serde::Deserialize;
use serde_json::{Value, json};
use store::EtcdMember;
use tokio::net::TcpStream;

use crate::files::{self, MemberFiles};
use crate::membership::{ChangeError, Membership};
use crate::protocol::{
    ADD_SERVER, Admission, CLIENT_PORT, Candidate, ClusterDescription, DESCRIBE, LocalServer, PEER_PORT,
    SHARED_FILES, peer_url,
};
use crate::version::{Minor, Requirement, V3_5};
use crate::{program, readiness};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct Request {
    nonce: String,
    proof: String,
    body: Value,
}

/// The server's CAs, and the keys of its token.
#[derive(Debug, Default)]
pub struct Trust {
    /// In PEM. Empty until the server has started.
    pub bundle: String,
    /// One for each form in which a client may know the CA. Empty without a token.
    pub keys: Vec<TokenKey>,
}

/// The join endpoint of one server.
#[derive(Debug)]
pub struct JoinService {
    pub files: MemberFiles,
    pub local: LocalServer,
    pub trust: RwLock<Arc<Trust>>,
    pub guesses: GuessLimit,
    /// Set if the server has an etcd member.
    pub membership: OnceLock<Membership>,
}

impl JoinHandler for JoinService {
    fn handle<'a>(
        &'a self,
        client: kube::Client,
        source: Source,
        operation: &'a str,
        body: &'a [u8],
    ) -> BoxFuture<'a, Result<Value, ApiError>> {
        Box::pin(async move {
            let trust = self.trust();
            match operation {
                AUTHORITIES => return Ok(json!({"bundle": trust.bundle})),
                CLUSTER_INFO if !trust.keys.is_empty() => {
                    return Ok(join::session::cluster_info(&trust.bundle));
                }
                _ => {}
            }

            let (key, request) = self.authenticate(source, body)?;
            let body = match operation {
                AGENT_TOKEN => {
                    let enabled = join::token_command::enable_agent_token(&client, &key).await;
                    enabled.map_err(|error| ApiError::service_unavailable(format!("{error:#}")))?;
                    Value::Null
                }
                DESCRIBE => {
                    let is_ready_for_3_6 =
                        self.requirement(self.membership()?).await == Requirement::Cluster(V3_5);
                    let version = VERSION.to_owned();
                    let settings = self.local.settings.clone();
                    let passphrase = self.describe_passphrase().await;
                    let passphrase = passphrase.map_err(|error| conflict(format!("{error:#}")))?;
                    json!(ClusterDescription {
                        version,
                        etcd: self.etcd_version(),
                        is_ready_for_3_6,
                        settings,
                        passphrase
                    })
                }
                ADD_SERVER => {
                    let candidate = serde_json::from_value(request.body);
                    let candidate = candidate.map_err(|error| ApiError::bad_request(error.to_string()))?;
                    json!(self.add_server(client, candidate).await?)
                }
                _ => return Err(ApiError::no_such_path()),
            };

            Ok(json!({"proof": key.prove(Prover::Server, &request.nonce), "body": body}))
        })
    }
}

impl JoinService {
    fn trust(&self) -> Arc<Trust> {
        self.trust.read().clone()
    }

    fn authenticate(&self, source: Source, body: &[u8]) -> Result<(TokenKey, Request), ApiError> {
        let trust = self.trust();
        let request = untrusted_json::from_slice::<Request>(body).ok();
        let verify = || {
            let request = request?;
            let key =
                trust.keys.iter().find(|key| key.verify(Prover::Client, &request.nonce, &request.proof))?;
            Some((key.clone(), request))
        };

        self.guesses.attempt(source, "server", verify)?.ok_or_else(|| {
            tracing::info!(?source, "rejected a request to join without the server token");
            ApiError::unauthorized()
        })
    }

    fn membership(&self) -> Result<&Membership, ApiError> {
        self.membership.get().ok_or_else(|| {
            conflict("that server runs no etcd member; restart it with --cluster-init, or give all servers the same \
                      --datastore-endpoint".to_owned())
        })
    }

    async fn describe_passphrase(&self) -> Result<Option<String>> {
        let Some(passphrase) = self.local.passphrase.clone() else { return Ok(None) };
        small_code::spawn_blocking(move || passphrase.describe()).await?
    }

    fn etcd_version(&self) -> Option<Minor> {
        program::read_database(&self.files.member_path("data")).version
    }

    /// The versions of etcd with which a server may join.
    async fn requirement(&self, cluster: &Membership) -> Requirement {
        match self.etcd_version() {
            Some(V3_5) => readiness::requirement_of_3_5(cluster).await,
            Some(version) => Requirement::Cluster(version),
            None => Requirement::Any,
        }
    }

    async fn add_server(&self, client: kube::Client, candidate: Candidate) -> Result<Admission, ApiError> {
        let membership = self.membership()?;
        check_candidate(&candidate, &self.local).map_err(|error| conflict(error.to_string()))?;
        check_versions(&candidate, self.requirement(membership).await)
            .map_err(|error| conflict(error.to_string()))?;
        check_node_name(client, &candidate).await?;
        for port in [PEER_PORT, CLIENT_PORT] {
            check_reachable(SocketAddr::new(candidate.address, port)).await?;
        }
        let files = self.read_shared_files().map_err(|error| conflict(format!("{error:#}")))?;

        let members = membership.add_learner(&candidate).await.map_err(|error| match error {
            ChangeError::Retry(why) => ApiError::service_unavailable(why),
            refused => conflict(format!("this server cannot be added: {refused}")),
        })?;
        tracing::info!(name = candidate.name, address = %candidate.address, "added a server as an etcd learner");
        build_admission(&candidate, &members, files)
            .ok_or_else(|| ApiError::internal("etcd does not list the new member"))
    }

    fn read_shared_files(&self) -> Result<BTreeMap<String, String>> {
        let mut contents = BTreeMap::new();
        for name in SHARED_FILES {
            if let Some(text) = files::read_if_exists(&self.files.data_dir.join(name))? {
                contents.insert(name.to_owned(), text);
            }
        }
        Ok(contents)
    }
}

/// The message is worded for the joining server, which prints it.
async fn check_reachable(address: SocketAddr) -> Result<(), ApiError> {
    let error = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error,
        Err(_) => std::io::ErrorKind::TimedOut.into(),
    };

    Err(conflict(format!(
        "it cannot connect to this server at {address} ({error}); allow TCP ports {CLIENT_PORT} and \
         {PEER_PORT} between servers, and check --node-ip"
    )))
}

fn conflict(message: String) -> ApiError {
    ApiError::new(Reason::Conflict, message)
}

fn check_candidate(candidate: &Candidate, local: &LocalServer) -> Result<()> {
    let address = candidate.address;
    let own = local.address;
    if let Some(why) = is_dns1123_subdomain(&candidate.name).first() {
        bail!("--node-name: {why}");
    }
    if address.is_unspecified()
        || address.is_loopback() != own.is_loopback()
        || address.is_ipv4() != own.is_ipv4()
    {
        bail!("etcd members at {address} and {own} cannot reach each other; set --node-ip");
    }
    Ok(())
}

/// The candidate checks the versions too, but an older release knows less of what fits.
fn check_versions(candidate: &Candidate, requirement: Requirement) -> Result<()> {
    let Some(etcd) = candidate.etcd else {
        bail!("this server is too old for {VERSION}; upgrade to 0.5 first");
    };
    if let Some(version) = &candidate.version {
        join::skew::check_servers(version, VERSION)?;
    }

    if !requirement.allows(etcd) {
        bail!("this server has etcd {etcd}, but {requirement}");
    }
    Ok(())
}

/// A server issues its own node certificate, so it could take over another machine's Node.
async fn check_node_name(client: kube::Client, candidate: &Candidate) -> Result<(), ApiError> {
    let node = Api::<Node>::all(client).get_opt(&candidate.name).await;
    let node = node.map_err(|error| ApiError::service_unavailable(error.to_string()))?;
    let Some(status) = node.and_then(|node| node.status) else { return Ok(()) };

    let is_ready =
        status.conditions.iter().flatten().any(|found| found.type_ == "Ready" && found.status == "True");
    let is_same =
        status.addresses.iter().flatten().any(|found| found.address.parse() == Ok(candidate.address));
    if is_ready && !is_same {
        let name = &candidate.name;
        return Err(conflict(format!(
            "the name {name:?} is taken by a Ready node; choose another with --node-name"
        )));
    }
    Ok(())
}

fn build_admission(
    candidate: &Candidate,
    members: &[EtcdMember],
    files: BTreeMap<String, String>,
) -> Option<Admission> {
    let own = peer_url(candidate.address);
    let id = members.iter().find(|member| member.peer_urls.contains(&own))?.id;

    let mut peers = Vec::new();
    let mut voters = Vec::new();
    for member in members {
        // etcd matches the other members by their URLs, so their names do not matter.
        let name = if member.id == id { candidate.name.clone() } else { format!("id_{:x}", member.id) };
        peers.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
        if !member.is_learner {
            voters.extend_from_slice(&member.client_urls);
        }
    }

    Some(Admission { id, initial_cluster: peers.join(","), voters, files })
}

#[cfg(test)]
mod tests {
    use join::server_token::ServerToken;

    use super::*;
    use crate::version::V3_4;

    fn local() -> LocalServer {
        let address = [192, 0, 2, 1].into();
        LocalServer {
            name: "one".to_owned(),
            address,
            has_node: true,
            settings: BTreeMap::new(),
            passphrase: None,
        }
    }

    #[test]
    fn only_a_proof_of_the_server_token_is_accepted() {
        let key = |secret: &str| {
            ServerToken::parse(secret, None).expect("valid").expect("a server token").derive_key("CA")
        };
        let files = MemberFiles::new("/nowhere".as_ref());
        let service = JoinService {
            files,
            local: local(),
            trust: RwLock::default(),
            guesses: GuessLimit::default(),
            membership: OnceLock::new(),
        };
        let accepts_from = |host: u8, proof: &str| {
            let body = json!({"nonce": "n", "proof": proof, "body": null}).to_string();
            service.authenticate(Source::Network([192, 0, 2, host].into()), body.as_bytes()).is_ok()
        };
        let accepts = |proof: &str| accepts_from(2, proof);
        let right = key("right");
        assert!(!accepts(&right.prove(Prover::Client, "n")), "a server without a token accepts nothing");
        let trust = Trust { bundle: "CA".to_owned(), keys: vec![right.clone()] };
        *service.trust.write() = Arc::new(trust);
        assert!(accepts(&right.prove(Prover::Client, "n")));
        for proof in ["", "right", &right.agent_token(), &key("wrong").prove(Prover::Client, "n")] {
            assert!(!accepts(proof), "{proof}");
        }

        for _ in 0..20 {
            assert!(!accepts("wrong"));
        }
        assert!(!accepts(&right.prove(Prover::Client, "n")), "a guesser learns nothing more");
        assert!(accepts_from(3, &right.prove(Prover::Client, "n")));
    }

    #[test]
    fn a_candidate_needs_a_release_and_an_etcd_that_fit() {
        let check = |version: Option<&str>, etcd: Option<&str>| {
            let candidate = json!({"name": "two", "address": "192.0.2.2", "version": version, "etcd": etcd});
            check_versions(
                &serde_json::from_value(candidate).expect("a candidate"),
                Requirement::Cluster(V3_4),
            )
        };

        check(Some(VERSION), Some("3.5")).expect("the next version of etcd");
        check(None, Some("3.4")).expect("the previous release");
        for (version, etcd, expected) in [
            (Some(VERSION), Some("3.6"), "has etcd 3.6, but the cluster has etcd 3.4"),
            (None, None, "upgrade to 0.5 first"),
            (Some("v1.37.1+skiff-0.99.0"), Some("3.4"), "upgrade to 0.98 first"),
        ] {
            let refusal = check(version, etcd).expect_err(expected).to_string();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }

    #[test]
    fn a_candidate_needs_a_valid_name_and_a_usable_address() {
        let check = |name: &str, address: &str| {
            let candidate = Candidate {
                name: name.to_owned(),
                address: address.parse().expect("an address"),
                version: None,
                etcd: None,
            };
            check_candidate(&candidate, &local()).is_ok()
        };
        assert!(check("two", "192.0.2.2"));
        for (name, address) in
            [("a=b,c", "192.0.2.2"), ("two", "127.0.0.1"), ("two", "0.0.0.0"), ("two", "2001:db8::2")]
        {
            assert!(!check(name, address), "{name} {address}");
        }
    }
}
