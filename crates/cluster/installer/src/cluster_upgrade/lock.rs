//! The Lease that admits one `skiff upgrade --cluster` at a time. No machine reads it, so writing it starts nothing.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_client::Context;
use api_client::lease::{Attempt, Candidate};
use api_machinery::terminal::escape;
use api_machinery::value_ext::ValueExt;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use tracing::instrument::WithSubscriber as _;

use crate::machines::client::{CallError, Client, retry};
use crate::machines::plan::Machine;

const PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/skiff-upgrade";
/// Names the machine that is being restarted, which the next command would otherwise skip as offline.
const MACHINE_ANNOTATION: &str = "skiff.dev/upgrading";
const INTERVAL: Duration = Duration::from_secs(1);
/// Enough for a Lease to expire.
const MAX_ATTEMPTS: usize = 30;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct ClusterLock {
    context: Context,
    client: Client,
    identity: String,
}

impl ClusterLock {
    /// Waits for the Lease of a command that was killed to expire, and fails if its holder renews it.
    pub async fn acquire(context: Context) -> Result<ClusterLock> {
        let hostname = host::system::machine().context("cannot read the hostname")?.hostname;
        let identity = format!("{hostname}_{}", context.entropy.uuid());
        let lock = ClusterLock { client: Client(context.client.clone()), context, identity };

        let mut candidate = lock.candidate();
        let mut first_expiry = None;
        for _ in 0..MAX_ATTEMPTS {
            match candidate.attempt().await {
                Attempt::Held => return Ok(lock),
                Attempt::Others(expiry) if first_expiry.is_none() => {
                    println!("checking whether an earlier upgrade is still running");
                    first_expiry = Some(expiry);
                }
                Attempt::Others(expiry) if first_expiry != Some(expiry) => {
                    let holder = escape(lock.client.get(PATH).await?.str_at("/spec/holderIdentity"));
                    bail!("another upgrade of this cluster is running, from {holder}");
                }
                Attempt::Others(_) | Attempt::Unknown => {}
            }
            tokio::time::sleep(INTERVAL).await;
        }
        bail!("cannot acquire the Lease kube-system/skiff-upgrade")
    }

    fn candidate(&self) -> Candidate {
        Candidate::new(self.context.clone(), "kube-system", "skiff-upgrade", self.identity.clone())
    }

    /// Renews the Lease until another command has it. Failures are expected while a server restarts, and are not logged.
    pub async fn renew_until_lost(&self) -> anyhow::Error {
        let mut candidate = self.candidate();
        loop {
            tokio::time::sleep(INTERVAL).await;
            if let Attempt::Others(_) = candidate.attempt().with_subscriber(tracing::Dispatch::none()).await {
                return anyhow!("another upgrade of this cluster has taken over");
            }
        }
    }

    /// The machine at which an earlier command ended, as it is displayed, or an empty text.
    pub async fn read_current_machine(&self) -> Result<String> {
        let lease = retry(&|| self.client.get(PATH)).await?;
        Ok(lease["metadata"]["annotations"].str_field(MACHINE_ANNOTATION).to_owned())
    }

    /// Fails unless the Lease is still held, so a command that was suspended restarts no machine.
    pub async fn set_current_machine(&self, machine: Option<&Machine>) -> Result<()> {
        let name = machine.map(Machine::to_string).unwrap_or_default();
        let change =
            json!({"op": "add", "path": "/metadata/annotations", "value": {MACHINE_ANNOTATION: name}});
        retry(&|| self.patch_if_held(&change))
            .await
            .context("cannot confirm that no other upgrade is running")?;
        Ok(())
    }

    pub async fn release(&self) {
        let releasing = self.patch_if_held(&json!({"op": "remove", "path": "/spec/holderIdentity"}));
        if !matches!(tokio::time::timeout(RELEASE_TIMEOUT, releasing).await, Ok(Ok(_))) {
            tracing::warn!("failed to release the Lease kube-system/skiff-upgrade; it will expire");
        }
    }

    fn patch_if_held(&self, change: &Value) -> BoxFuture<'_, Result<Value, CallError>> {
        let patch = json!([{"op": "test", "path": "/spec/holderIdentity", "value": self.identity}, change]);
        let request = http::Request::patch(PATH).header("content-type", "application/json-patch+json");
        self.client.send(request, patch.to_string().as_bytes())
    }
}
