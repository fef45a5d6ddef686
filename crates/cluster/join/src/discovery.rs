//! Token-based discovery: reads `cluster-info` from an unverified server, and trusts it only if its CA has the pinned
//! hash. No secret is sent before that.

use anyhow::{Context as _, Result, bail};
use api_machinery::{decode, untrusted_json};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use controllers::bootstrap_tokens::cluster_info::signature;
use http_body_util::BodyExt as _;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

use crate::token::{CaPin, JoinToken, PinMismatch};

const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
/// The join endpoint of a server, up to the operation.
pub const JOIN_PATH: &str = "/v1-skiff/join/";
/// The operation that needs no proof, and returns the CA of a server that has a server token.
pub const CLUSTER_INFO_OPERATION: &str = "cluster-info";
/// Certificates are backdated by five minutes, so a larger clock skew makes them unusable.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(4);
const RETRY: Backoff = Backoff::from_millis(50, 3_000);
const MAX_CLUSTER_INFO_BYTES: usize = 1 << 20;

pub struct DiscoveredCluster {
    /// The cluster's CA in PEM.
    pub authority: String,
    pub token: TokenState,
}

/// The state of a token's signature in `cluster-info`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenState {
    /// Its signature is present and valid.
    Known,
    /// A token with this id has another secret.
    OtherSecret,
    /// There is none with this id: expired, deleted, or not published yet.
    Unknown,
}

#[expect(clippy::large_enum_variant, reason = "only one exists at a time")]
enum Attempt {
    /// The server is unreachable or not ready: retry.
    NotYet(String),
    Responded {
        kubeconfig: String,
        info: ConfigMap,
    },
}

/// Retries until the server responds. `None` if shutdown comes first.
pub async fn discover(
    server: &str,
    token: &JoinToken,
    now: impl Fn() -> Timestamp,
    shutdown: &CancellationToken,
) -> Result<Option<DiscoveredCluster>> {
    let Some((kubeconfig, info)) = cluster_info(server, now, shutdown).await? else { return Ok(None) };
    verify_cluster_info(server, token, &kubeconfig, &info).map(Some)
}

/// The unverified kubeconfig and its ConfigMap. Retries until the server responds. `None` if shutdown comes first.
pub async fn cluster_info(
    server: &str,
    now: impl Fn() -> Timestamp,
    shutdown: &CancellationToken,
) -> Result<Option<(String, ConfigMap)>> {
    let client = api_client::connect::unverified(server).context("--server")?;
    let mut backoff = RETRY;
    let mut reported = String::new();

    loop {
        let Some(attempt) = shutdown.run_until_cancelled(try_fetch_cluster_info(&client, server, &now)).await
        else {
            return Ok(None);
        };
        match attempt? {
            Attempt::Responded { kubeconfig, info } => return Ok(Some((kubeconfig, info))),
            Attempt::NotYet(why) => {
                if why != reported {
                    tracing::info!(server, why, "cannot read cluster-info yet; retrying");
                    reported = why;
                }
            }
        }

        if shutdown.run_until_cancelled(backoff.wait()).await.is_none() {
            return Ok(None);
        }
    }
}

async fn try_fetch_cluster_info(
    client: &kube::Client,
    server: &str,
    now: &impl Fn() -> Timestamp,
) -> Result<Attempt> {
    let request = http::Request::get(CLUSTER_INFO).header("accept", "application/json");
    let request = request.body(kube::client::Body::empty()).context("invalid request")?;
    let mut sent = client.send(request).await;
    if sent.as_ref().is_ok_and(|response| response.status() == http::StatusCode::UNAUTHORIZED) {
        // Anonymous requests are disabled.
        let request = http::Request::post(format!("{JOIN_PATH}{CLUSTER_INFO_OPERATION}"));
        sent = client.send(request.body(kube::client::Body::empty()).context("invalid request")?).await;
    }
    let response = match sent {
        Ok(response) => response,
        Err(error) => return Ok(Attempt::NotYet(format_error_chain(&error))),
    };

    if let Some(header) = response.headers().get(http::header::DATE)
        && let Ok(date) = header.to_str()
        && let Some(server_time) = parse_http_date(date)
    {
        compare_clocks(server, now(), server_time)?;
    }

    let status = response.status();
    if status.is_server_error() || matches!(status.as_u16(), 404 | 429) {
        return Ok(Attempt::NotYet(format!("cluster-info: HTTP {status}")));
    }
    if !status.is_success() {
        bail!("cannot read cluster-info from {server}: HTTP {status}");
    }

    let body = http_body_util::Limited::new(response.into_body(), MAX_CLUSTER_INFO_BYTES).collect().await;
    let body = match body {
        Ok(body) => body.to_bytes(),
        Err(error) => return Ok(Attempt::NotYet(error.to_string())),
    };

    let info: ConfigMap = untrusted_json::from_slice(&body).context("cluster-info is not a ConfigMap")?;
    let kubeconfig = info.data.as_ref().and_then(|data| data.get("kubeconfig")).cloned();
    Ok(match kubeconfig {
        Some(kubeconfig) => Attempt::Responded { kubeconfig, info },
        None => Attempt::NotYet("cluster-info holds no kubeconfig".to_owned()),
    })
}

/// `Wed, 25 Nov 2026 15:00:00 GMT`
fn parse_http_date(text: &str) -> Option<Timestamp> {
    jiff::fmt::rfc2822::parse(text).ok().map(|zoned| zoned.timestamp())
}

/// Reports clock skew, which would otherwise appear as an obscure certificate error.
fn compare_clocks(server: &str, node_time: Timestamp, server_time: Timestamp) -> Result<()> {
    let skew = node_time.duration_since(server_time);
    if skew.abs() <= MAX_CLOCK_SKEW {
        return Ok(());
    }

    let seconds = skew.abs().as_secs();
    let direction = if skew.is_negative() { "behind" } else { "ahead of" };
    bail!(
        "the clocks differ: this node has {} and {server} has {}, so this node is {seconds} s {direction} the server; \
         certificates cannot be verified until both are correct (is NTP running?)",
        api_machinery::clock::rfc3339(node_time),
        api_machinery::clock::rfc3339(server_time),
    )
}

/// The CA in the kubeconfig of `cluster-info`, which must match the pin if there is one.
pub fn extract_ca(server: &str, pin: Option<&CaPin>, kubeconfig: &str) -> Result<String> {
    // The server is not verified yet, so its YAML is read with the limits for untrusted input.
    let parsed =
        decode::yaml(kubeconfig.as_bytes(), None).context("cannot parse the kubeconfig in cluster-info")?;
    let data = parsed.value["clusters"][0]["cluster"]["certificate-authority-data"].as_str();
    let data = data.context("the kubeconfig in cluster-info has no cluster CA")?;
    let authority =
        decode_base64_text(data.trim()).context("the CA in cluster-info is not base64-encoded PEM")?;

    let Some(pin) = pin else { return Ok(authority) };
    match pin.find_pinned_ca(&authority) {
        Ok(authority) => Ok(authority),
        Err(PinMismatch { found }) => bail!(
            "the CA of {server} does not match the token: its hash is {found}, expected {pin}; this is a different \
             cluster, or the connection is being intercepted"
        ),
    }
}

pub fn decode_base64_text(data: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(data).ok()?).ok()
}

fn verify_cluster_info(
    server: &str,
    token: &JoinToken,
    kubeconfig: &str,
    info: &ConfigMap,
) -> Result<DiscoveredCluster> {
    let authority = extract_ca(server, Some(&token.pin), kubeconfig)?;

    // The bootstrap signer publishes a signature of the kubeconfig for each token (upstream's `ComputeDetachedSignature`).
    let key = format!("jws-kubeconfig-{}", token.id);
    let signed = info.data.as_ref().and_then(|data| data.get(&key));
    let state = match signed {
        None => TokenState::Unknown,
        Some(signed) if *signed == signature(kubeconfig, &token.id, &token.secret) => TokenState::Known,
        Some(_) => TokenState::OtherSecret,
    };
    Ok(DiscoveredCluster { authority, token: state })
}

/// Explains a 401 for the token, based on its signature in `cluster-info`.
pub fn token_rejected_error(id: &str, state: TokenState) -> anyhow::Error {
    match state {
        TokenState::OtherSecret => {
            anyhow::anyhow!("the server rejected token {id}: wrong secret; check for typos")
        }
        _ => anyhow::anyhow!(
            "the server rejected token {id}: it has expired or does not exist; run `skiff token create` on a server"
        ),
    }
}

/// An error with those of its causes that it does not quote already.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut inner = error.source();
    while let Some(cause) = inner {
        let message = cause.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        inner = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::sha256;

    #[test]
    fn clocks() {
        let server_time = parse_http_date("Wed, 25 Nov 2026 15:00:00 GMT").expect("a date");
        assert_eq!(server_time, "2026-11-25T15:00:00Z".parse().expect("a time"));
        for (seconds, good) in [(0, true), (239, true), (-239, true), (3600, false), (-3600, false)] {
            let node_time = server_time + SignedDuration::from_secs(seconds);
            let result = compare_clocks("https://a:6443", node_time, server_time);
            assert_eq!(result.is_ok(), good, "{seconds}");
            if let Err(error) = result {
                let message = error.to_string();
                assert!(message.contains("2026-11-25T15:00:00Z") && message.contains("3600 s"), "{message}");
            }
        }
    }

    #[test]
    fn only_the_pinned_ca_is_trusted() {
        let pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let kubeconfig = controllers::bootstrap_tokens::cluster_info::kubeconfig("https://a:6443", pem);
        let mut info = ConfigMap::default();
        info.data
            .get_or_insert_default()
            .insert("jws-kubeconfig-abcdef".to_owned(), signature(&kubeconfig, "abcdef", "right"));
        let token = |id: &str, secret: &str, pin: &str| JoinToken {
            id: id.to_owned(),
            secret: secret.to_owned(),
            pin: CaPin::Pem(pin.to_owned()),
        };
        let hash = sha256(pem.as_bytes());
        let state = |id: &str, secret: &str| {
            verify_cluster_info("s", &token(id, secret, &hash), &kubeconfig, &info)
                .expect("the right one")
                .token
        };
        assert_eq!(state("abcdef", "right"), TokenState::Known);
        assert_eq!(state("abcdef", "wrong"), TokenState::OtherSecret);
        assert_eq!(state("uvwxyz", "right"), TokenState::Unknown);
        let error = verify_cluster_info("s", &token("abcdef", "right", "00"), &kubeconfig, &info)
            .err()
            .expect("another");
        assert!(error.to_string().contains(&hash), "{error}");
        let bomb = (1..30).fold("a0: &a0 [x]\n".to_owned(), |text, at| {
            format!("{text}a{at}: &a{at} [{}]\n", vec![format!("*a{}", at - 1); 9].join(", "))
        });
        for text in [&*bomb, "{", "clusters: []", "clusters: 1"] {
            let error =
                verify_cluster_info("s", &token("abcdef", "right", &hash), text, &info).err().expect(text);
            assert!(error.to_string().contains("the kubeconfig in cluster-info"), "{error}");
        }
    }
}
