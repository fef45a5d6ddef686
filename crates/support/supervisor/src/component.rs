//! Restarts a component within this process, so that its failure does not end the others.

use std::pin::pin;

use anyhow::Result;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::reports::{RECOVERY_TIME, Reports, Streak};
use crate::supervisor::RESTART_BACKOFF;

/// Runs a component until `shutdown`, again after each failure. Each run gets a token that is cancelled when it has ended, for the
/// tasks that it leaves behind.
pub async fn keep_component_running<F: Future<Output = Result<()>>>(
    name: &'static str,
    reports: &Reports,
    shutdown: &CancellationToken,
    run: impl Fn(CancellationToken) -> F,
) -> Result<()> {
    let mut streak = Streak::new(name, reports);
    let mut backoff = RESTART_BACKOFF;
    loop {
        let token = shutdown.child_token();
        let mut running = pin!(run(token.clone()));
        let outcome = match timeout(RECOVERY_TIME, &mut running).await {
            Ok(outcome) => outcome,
            Err(_) => {
                streak.end();
                running.await
            }
        };
        token.cancel();
        if shutdown.is_cancelled() {
            return outcome;
        }

        let message = match outcome {
            Ok(()) => format!("{name} has stopped"),
            Err(error) => format!("{name} has failed: {error:#}"),
        };
        tracing::error!(error = message, "restarting {name}");
        streak.add_failure(message);
        if shutdown.run_until_cancelled(backoff.wait()).await.is_none() {
            return Ok(());
        }
    }
}
