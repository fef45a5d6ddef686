//! Runs the components of a process until shutdown, with or without leader election.

use anyhow::{Context as _, Result, anyhow};
use api_client::Context;
use api_client::options::Embedded;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Waits for all components. One that exits before `shutdown` stops the others, so that the process restarts as a
/// whole.
pub async fn supervise(mut components: JoinSet<Result<()>>, shutdown: &CancellationToken) -> Result<()> {
    // Every component has been started by now.
    installer::notify::set_ready();

    let mut outcome = Ok(());
    while let Some(joined) = components.join_next().await {
        let mut result = joined.context("a component panicked").and_then(|result| result);
        if result.is_ok() && !shutdown.is_cancelled() {
            result = Err(anyhow!("a component exited unexpectedly"));
        }
        shutdown.cancel();
        // The first error is kept, since it caused the shutdown.
        outcome = outcome.and(result);
    }
    outcome
}

pub async fn drain(context: &Context) {
    context.tasks.close();
    context.tasks.wait().await;
}

/// A holder identity for leader election, unique to this call.
pub fn holder_identity(context: &Context) -> Result<String> {
    let hostname = host::system::machine().context("cannot read the hostname")?.hostname;
    Ok(format!("{hostname}_{}", context.entropy.uuid()))
}

/// Runs a component of `skiff server` until shutdown. With `leader_elect` it runs whenever this server holds the Lease `name`:
/// losing the Lease stops the component, not the server.
pub async fn run_in_server<F: Future<Output = ()>>(
    context: Context,
    name: &'static str,
    leader_elect: bool,
    component: impl Fn(Context) -> F,
) -> Result<()> {
    let identity = election_identity(&context, leader_elect)?;
    Embedded::default().run(context, name, identity, component).await
}

/// A holder identity, if there is an election.
pub fn election_identity(context: &Context, leader_elect: bool) -> Result<Option<String>> {
    if leader_elect { holder_identity(context).map(Some) } else { Ok(None) }
}
