//! Notices that the servers have revoked this node's certificates, as they do when its Node is deleted.

use std::time::Duration;

use pki::access::REVOKED_CAUSE;
use tokio::time::Instant;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// About as long as the control plane keeps a deleted Node's pods. An agent that joins again within it keeps them running.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The state of a node whose certificates are revoked.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "this machine's Node was deleted, which revoked its certificates. It joins again only with a token: restart the agent \
     with --token, from `skiff token create` on a server. A removed server joins again once DATA_DIR/server/etcd is \
     deleted. Or remove the machine with `skiff uninstall`"
)]
pub struct NodeDeleted;

/// What a server says about a client's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    Accepted,
    Revoked,
    /// A server has refused the request for another reason.
    Refused,
    /// No server has responded, or only with a failure of its own.
    Missing,
}

pub(crate) async fn probe(client: &kube::Client) -> Response {
    let mut request = http::Request::new(Vec::new());
    *request.uri_mut() = http::Uri::from_static("/version");

    match tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await {
        Ok(Ok(_)) => Response::Accepted,
        Ok(Err(kube::Error::Api(status)))
            if status
                .details
                .iter()
                .flat_map(|details| &details.causes)
                .any(|cause| cause.reason == REVOKED_CAUSE) =>
        {
            Response::Revoked
        }
        Ok(Err(kube::Error::Api(status))) if status.code < 500 => Response::Refused,
        _ => Response::Missing,
    }
}

/// When a node has learned of its revocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revoked {
    /// From the first server that it reached. Its start would have joined again, had a server responded then.
    BeforeStart,
    /// Later, and the grace period has passed. It does not join again by itself, which would undo the deletion.
    WhileRunning,
}

/// Returns once the kubelet's `client` is refused for good. Without `can_join`, it always waits for the grace period.
pub async fn wait_until_revoked(client: &kube::Client, can_join: bool) -> Revoked {
    let mut is_first_response = true;
    let mut revoked_since = None;
    loop {
        match probe(client).await {
            Response::Accepted => {
                is_first_response = false;
                revoked_since = None;
            }
            Response::Revoked if is_first_response && can_join => return Revoked::BeforeStart,
            Response::Revoked => {
                let since = revoked_since.get_or_insert_with(|| {
                    tracing::error!("{NodeDeleted}. Its pods stop in a minute");
                    Instant::now()
                });
                if since.elapsed() >= GRACE_PERIOD {
                    return Revoked::WhileRunning;
                }
            }
            Response::Refused | Response::Missing => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
