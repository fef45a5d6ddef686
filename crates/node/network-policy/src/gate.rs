//! Delays the start of containers until the kernel has the rules for their pod at its current address.

use std::time::Duration;

use api_client::Api;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::policy::Policy;
use crate::script::{AddressOwners, TABLE};
use crate::{kernel, pod};

/// After this time without a response, the cached policies count as current for a pod that has run.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a kubelet without a controller in its process reads the table.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What the controller has applied.
#[derive(Clone, Debug)]
pub(crate) struct EnforcementStatus {
    /// The rules reflect all policies up to this resourceVersion.
    pub policy_revision: u64,
    /// The pods that have rules; `None` if the cluster has no policy.
    pub owners: Option<AddressOwners>,
    pub error: Option<String>,
}

/// A pod's containers may not start yet.
#[derive(Debug, thiserror::Error)]
#[error("NetworkPolicy rules for the pod are not in force yet: {0}")]
pub struct RulesPending(PendingCause);

#[derive(Debug, thiserror::Error)]
enum PendingCause {
    #[error("{0}")]
    TableUnreadable(kernel::Error),
    #[error("skiff pod-network has not updated the nftables table {TABLE}")]
    TableOutdated,
    #[error("skiff pod-network may not read the cluster's policies or pods")]
    ControllerForbidden,
    #[error("failed to list NetworkPolicies: {0}")]
    Unlisted(Box<kube::Error>),
    #[error("the API server did not list NetworkPolicies in time")]
    ListTimeout,
    #[error("{message}")]
    ControllerFailed { message: String },
    #[error("waiting for policies and the pod's address from the API server")]
    ControllerBehind,
}

/// Tells the kubelet when a pod's containers may start.
#[derive(Clone)]
pub struct StartGate {
    pub(crate) controller: Option<(kube::Client, watch::Receiver<EnforcementStatus>)>,
}

impl std::fmt::Debug for StartGate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("StartGate").finish_non_exhaustive()
    }
}

impl StartGate {
    /// For a kubelet whose node may run the controller in another process. It is open while that has no table.
    pub fn standalone() -> Self {
        Self { controller: None }
    }

    /// Returns when the pod's rules are in force for the addresses of its sandbox.
    ///
    /// # Errors
    /// They are not within `limit`. The message is meant for the container's status.
    pub async fn wait(&self, pod: &Pod, addresses: &[String], limit: Duration) -> Result<(), RulesPending> {
        if pod::is_host_network(pod) {
            return Ok(());
        }

        let identity = pod::identity(pod);
        let addresses = pod::one_per_family(addresses);
        let covers = |owners: &Option<AddressOwners>| match owners {
            Some(owners) => addresses.iter().all(|address| owners.get(address) == Some(&identity)),
            None => true,
        };

        let Some((client, mut status)) = self.controller.clone() else {
            let deadline = Instant::now() + limit;
            let unreadable = |error| RulesPending(PendingCause::TableUnreadable(error));
            loop {
                let cause = if is_new(pod) && kernel::has_forbidden_marker().await.map_err(unreadable)? {
                    PendingCause::ControllerForbidden
                } else if !covers(&kernel::read_owners().await.map_err(unreadable)?) {
                    PendingCause::TableOutdated
                } else {
                    return Ok(());
                };
                if Instant::now() >= deadline {
                    return Err(RulesPending(cause));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let list_timeout = if is_new(pod) { limit } else { LIST_TIMEOUT };
        let revision = match newest_policy_revision(client, namespace, list_timeout).await {
            Ok(revision) => revision,
            Err(cause) if is_new(pod) => return Err(RulesPending(cause)),
            Err(error) => {
                tracing::debug!(namespace, %error, "relying on the last known NetworkPolicy rules");
                0
            }
        };
        let ready = status.wait_for(|status| status.policy_revision >= revision && covers(&status.owners));
        if timeout(limit, ready).await.is_ok_and(|ready| ready.is_ok()) {
            return Ok(());
        }

        let cause = match status.borrow().error.clone() {
            Some(message) => PendingCause::ControllerFailed { message },
            None => PendingCause::ControllerBehind,
        };
        Err(RulesPending(cause))
    }
}

/// Whether a pod must wait while policies cannot be read. Containers must be able to restart while the API server is unreachable,
/// and static pods to start, so those rely on the last known rules.
fn is_new(pod: &Pod) -> bool {
    !pod::has_started(pod) && !pod::is_static(pod)
}

/// The resourceVersion that the controller must reach: its watch may lag behind the one that delivered the pod.
async fn newest_policy_revision(
    client: kube::Client,
    namespace: &str,
    limit: Duration,
) -> Result<u64, PendingCause> {
    let api = Api::<Policy>::namespaced(client, namespace);
    let listed =
        timeout(limit, api.list(&ListParams::default())).await.map_err(|_| PendingCause::ListTimeout)?;
    let list = listed.map_err(|error| PendingCause::Unlisted(Box::new(error)))?;

    let versions = list.items.iter().filter_map(|policy| policy.metadata.resource_version.as_ref());
    Ok(versions.filter_map(|version| version.parse().ok()).max().unwrap_or(0))
}
