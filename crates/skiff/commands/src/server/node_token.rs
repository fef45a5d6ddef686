//! Creates the token with which agents join.

use std::path::PathBuf;

use anyhow::Result;
use api_client::Context;
use join::token_command::{create_node_token, generate_token};
use transport::retry::Backoff;

const RETRY: Backoff = Backoff::from_millis(1000, 30_000);

/// Makes the first attempt at once, because scripts read the token as soon as the server is ready.
///
/// Returns the component that retries: a policy or a quota may refuse the Secret, and changing that takes a running server.
pub async fn create(
    context: Context,
    data_dir: PathBuf,
    authority: String,
) -> impl Future<Output = Result<()>> {
    let token = generate_token(&context.entropy);
    let mut outcome = create_node_token(&context.client, &data_dir, &authority, &token).await;

    async move {
        let retry = async {
            let mut backoff = RETRY;
            while let Err(error) = outcome {
                tracing::error!(error = format!("{error:#}"), "agents cannot join yet; retrying");
                backoff.wait().await;
                outcome = create_node_token(&context.client, &data_dir, &authority, &token).await;
            }
        };
        context.shutdown.run_until_cancelled(retry).await;
        context.shutdown.cancelled().await;
        Ok(())
    }
}
