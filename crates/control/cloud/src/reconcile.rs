//! Error handling and backoff that the cloud controllers share.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use api_client::api::Object;
use api_client::controller::Next;
use api_client::{Api, Context};
use kube::api::{Patch, PatchParams};
use offload::Mutex;
use serde_json::Value;
use small_code::SpawnBoxed;

use crate::provider::ProviderError;

pub(crate) fn is_not_found(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

/// The name is taken. A resourceVersion conflict has the same status code.
pub(crate) fn is_already_exists(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.reason == "AlreadyExists")
}

/// Whether a patch goes to an object or to its `status` subresource.
#[derive(Clone, Copy)]
pub(crate) enum PatchTarget {
    Object,
    Status,
}

pub(crate) async fn merge_patch<K: Object>(
    api: &Api<K>,
    name: &str,
    change: &Value,
    target: PatchTarget,
) -> kube::Result<K> {
    let parameters = PatchParams::default();
    let patch = Patch::Merge(change);
    match target {
        PatchTarget::Object => api.patch(name, &parameters, &patch).await,
        PatchTarget::Status => api.patch_status(name, &parameters, &patch).await,
    }
}

/// Calls `start` once `synced` completes, unless the component shuts down first.
pub(crate) fn start_when_synced<S>(context: &Context, synced: S, start: impl FnOnce() + Send + 'static)
where
    S: Future<Output = ()> + Send + 'static,
{
    let shutdown = context.shutdown.clone();
    context.tasks.spawn_boxed(async move {
        if shutdown.run_until_cancelled(synced).await.is_some() {
            start();
        }
    });
}

/// A failed reconciliation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    /// An API error. The workqueue retries soon.
    #[error(transparent)]
    Api(#[from] kube::Error),
    /// A provider error, which is retried with a longer backoff.
    #[error(transparent)]
    Cloud(#[from] ProviderError),
}

/// Per-key backoff after provider errors. It doubles up to 5 minutes, the `maxRetryDelay` of upstream's service controller.
#[derive(Debug)]
pub(crate) struct ProviderBackoff {
    initial: Duration,
    failures: Mutex<BTreeMap<String, u32>>,
}

const MAX_BACKOFF: Duration = Duration::from_secs(300);

impl ProviderBackoff {
    pub(crate) fn new(initial: Duration) -> Self {
        Self { initial, failures: Mutex::default() }
    }

    /// Converts a reconciler's result to the workqueue's next step.
    pub(crate) fn next_step(&self, key: &str, result: Result<Next, ReconcileError>) -> kube::Result<Next> {
        let mut failures = self.failures.lock();
        match result {
            Ok(next) => {
                failures.remove(key);
                Ok(next)
            }
            Err(ReconcileError::Api(error)) => Err(error),
            Err(ReconcileError::Cloud(error)) => {
                let count = failures.entry(key.to_owned()).or_default();
                let backoff = transport::retry::Backoff::new(self.initial, MAX_BACKOFF).delay(*count);
                *count += 1;

                let delay = match error {
                    ProviderError::Throttled { retry_after, .. } => retry_after.max(self.initial),
                    ProviderError::Permanent(_) => MAX_BACKOFF,
                    ProviderError::NotFound(_)
                    | ProviderError::Transient(_)
                    | ProviderError::Unauthenticated(_)
                    | ProviderError::Forbidden(_)
                    | ProviderError::QuotaExceeded(_) => backoff,
                };
                tracing::warn!(key, %error, seconds = delay.as_secs(), "cloud provider request failed; retrying");
                Ok(Next::After(delay))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provider_errors_back_off_and_honour_throttling() {
        let retries = ProviderBackoff::new(Duration::from_secs(5));
        let wait = |error: ProviderError| match retries.next_step("k", Err(error.into())) {
            Ok(Next::After(delay)) => delay.as_secs(),
            other => panic!("{other:?}"),
        };
        let broken = || ProviderError::Transient("x".to_owned());
        assert_eq!([wait(broken()), wait(broken()), wait(broken())], [5, 10, 20]);
        let throttled = |seconds| ProviderError::Throttled {
            retry_after: Duration::from_secs(seconds),
            message: String::new(),
        };
        assert_eq!([wait(throttled(42)), wait(throttled(1))], [42, 5]);
        assert_eq!(wait(ProviderError::Permanent("x".to_owned())), 300);
        assert!(matches!(retries.next_step("k", Ok(Next::Done)), Ok(Next::Done)));
        let refusals =
            [ProviderError::Unauthenticated, ProviderError::Forbidden, ProviderError::QuotaExceeded];
        assert_eq!(refusals.map(|refusal| wait(refusal("x".to_owned()))), [5, 10, 20]);
    }
}
