//! Requests to the API server with a deadline.

use std::time::Duration;

use api_client::Api;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{DeleteParams, Preconditions};

use crate::rules::pod::{name, namespace};

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const TIMED_OUT: &str = "the request to the API server timed out";

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("{TIMED_OUT}")]
    TimedOut,
    #[error(transparent)]
    Client(#[from] kube::Error),
}

/// Sends a request with the deadline.
pub(crate) async fn with_request_timeout<T>(
    call: impl Future<Output = kube::Result<T>>,
) -> Result<T, RequestError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
        Ok(response) => Ok(response?),
        Err(_) => Err(RequestError::TimedOut),
    }
}

/// Deletes a pod without a grace period, provided that it still has this UID.
pub(crate) async fn delete_pod(client: &Client, pod: &Pod, uid: Option<String>) -> Result<(), RequestError> {
    let api = Api::<Pod>::namespaced(client.clone(), namespace(pod));
    let parameters = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(Preconditions { uid, resource_version: None }),
        ..DeleteParams::default()
    };

    with_request_timeout(async {
        match api.delete(name(pod), &parameters).await {
            // The pod is gone, or another pod has its name.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            result => result,
        }
    })
    .await
}
