//! `skiff volume take-over`.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::Context;
use pod_rules::volume_status::Outcome;
use pod_rules::volumes::annotation;
use serde_json::json;
use tokio::time::Instant;

use super::REQUEST_ID_LENGTH;
use super::request::{POLL_INTERVAL, conclude};
use crate::repository::{SECRET, TAKE_OVER, TAKE_OVER_OUTCOME, secrets};

/// That includes the election of a controller, and a snapshot of the cluster.
const TIMEOUT: Duration = Duration::from_mins(3);

pub async fn run(context: &Context) -> Result<()> {
    let set_request = async |id: Option<&str>| {
        secrets(context).merge(SECRET, json!({"metadata": {"annotations": {TAKE_OVER: id}}})).await
    };

    let deadline = Instant::now() + TIMEOUT;
    let mut request: Option<String> = None;
    while Instant::now() < deadline && !context.shutdown.is_cancelled() {
        let secret = secrets(context).get_opt(SECRET).await.context("only an administrator can take over")?;
        let secret = secret.context("this cluster has no --volume-backup-repository")?;

        let outcome = annotation(&secret.metadata, TAKE_OVER_OUTCOME).map(serde_json::from_str::<Outcome>);
        if let Some(Ok(outcome)) = outcome
            && request.as_ref() == Some(&outcome.request)
        {
            return conclude(outcome);
        }

        // A controller that starts drops the request that it finds.
        if request.is_none() || annotation(&secret.metadata, TAKE_OVER).is_none() {
            set_request(Some(request.insert(context.entropy.suffix(REQUEST_ID_LENGTH)))).await?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    set_request(None).await?;
    bail!(
        "no server has confirmed it; check that the servers have --volume-backup-repository, and see their logs"
    )
}
