//! Whether the API server serves a resource, for kinds that older versions of Kubernetes lack.

use std::time::Duration;

use transport::retry::Backoff;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether `api_version` has a resource named `plural`. Retries until the server gives a definite response.
pub async fn is_served(client: &kube::Client, api_version: &str, plural: &str) -> bool {
    let mut backoff = Backoff::from_millis(250, 30_000);
    loop {
        match tokio::time::timeout(REQUEST_TIMEOUT, client.list_api_group_resources(api_version)).await {
            Ok(Ok(list)) => return list.resources.iter().any(|resource| resource.name == plural),
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => return false,
            Ok(Err(error)) => tracing::warn!(%error, api_version, "API discovery failed; retrying"),
            Err(_) => tracing::warn!(api_version, "API discovery timed out; retrying"),
        }
        backoff.wait().await;
    }
}
