//! `why.skiff.dev`: the hook through which the embedding program explains objects. It reads as the requesting user, so
//! it reveals nothing that the user may not read.

use std::fmt::Debug;

use api_machinery::status::ApiError;
use futures::future::BoxFuture;
use serde_json::Value;

/// Explains objects.
pub trait Explain: Debug + Send + Sync {
    /// The explanation with this name, or those of all unhealthy objects. An empty namespace means all namespaces.
    fn explain<'a>(
        &'a self,
        client: kube::Client,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Value>, ApiError>>;
}
