//! Azure Resource Manager's conventions: API versions, lists, long-running operations, ETags and tags.

use api_machinery::value_ext::ValueExt;
use http::{HeaderMap, Method, Response, StatusCode};
use serde_json::Value;

use super::Azure;
use crate::provider::{ProviderError, ProviderResult};
use crate::request::RequestError;
use crate::rest::client::{Call, MAX_PAGES, foreign_resource_error, too_many_pages};
use crate::rest::errors::parse_failure;
use crate::rest::json::satisfies;

/// The tag whose value is the name of the cluster that created a resource.
const CLUSTER_TAG: &str = "skiff-cluster";
/// How often a change is tried while others change the same resource.
const MAX_CONFLICTS: usize = 5;
/// The segments of `/subscriptions/S/resourceGroups/G/providers/P/KIND/NAME`, the empty first one included.
const TOP_LEVEL_SEGMENTS: usize = 9;

/// What to do with a resource.
pub(super) enum Edit {
    Keep,
    Put(Value),
    Delete,
}

#[derive(PartialEq, Eq)]
pub(super) enum WriteOutcome {
    Written,
    /// The precondition failed, and nothing was changed.
    Conflict,
}

/// Decides on an edit, given the resource if it exists.
pub(super) type Editor<'a> = &'a (dyn Fn(Option<&Value>) -> ProviderResult<Edit> + Sync);

/// Appends the API version of a resource's type.
pub(super) fn with_api_version(id: &str) -> String {
    let lower = id.to_ascii_lowercase();
    let kind: Vec<&str> = lower.split('/').skip(6).collect();
    let version = match kind[..] {
        ["microsoft.network", ..] => "2024-07-01",
        [_, "disks", ..] => "2025-01-02",
        // The network resources of scale sets have no later version.
        [_, _, _, "networkinterfaces"] | [_, _, _, _, _, "networkinterfaces", ..] => "2018-10-01",
        _ => "2024-11-01",
    };
    format!("{id}?api-version={version}")
}

/// The path and query of a link in a response. Its host is dropped: requests go only to the configured endpoint.
fn path_of(link: &str) -> ProviderResult<&str> {
    match link.to_ascii_lowercase().find("/subscriptions/") {
        Some(start) => Ok(&link[start..]),
        None => {
            Err(ProviderError::Transient("a link in a response does not lead to a subscription".to_owned()))
        }
    }
}

fn provisioning_state(resource: &Value) -> &str {
    resource.str_at("/properties/provisioningState")
}

/// Whether an operation on the resource is in progress. The resource already shows the state that the operation aims at.
pub(super) fn is_busy(resource: &Value) -> bool {
    matches!(provisioning_state(resource), "Creating" | "Updating" | "Deleting" | "Migrating")
}

/// Whether the last operation failed. The resource then reads as requested, but has to be written again.
pub(super) fn has_failed(resource: &Value) -> bool {
    matches!(provisioning_state(resource), "Failed" | "Canceled")
}

impl Azure {
    /// The tags of a new resource, which is created for `purpose`.
    pub(super) fn tags(&self, purpose: &str) -> Value {
        let mut tags = Value::Object(self.layout.tags.clone());
        tags[CLUSTER_TAG] = self.cluster.as_str().into();
        tags["skiff-created-for"] = purpose.chars().take(256).collect::<String>().into();
        tags
    }

    pub(super) fn owns(&self, resource: &Value) -> bool {
        resource["tags"][CLUSTER_TAG] == self.cluster.as_str()
    }

    pub(super) async fn get(&self, id: &str) -> ProviderResult<Option<Value>> {
        self.client.get(&with_api_version(id)).await
    }

    /// Reads a resource that the cluster is about to change.
    pub(super) async fn get_own(&self, id: &str) -> ProviderResult<Option<Value>> {
        match self.get(id).await? {
            Some(resource) if !self.owns(&resource) => Err(foreign_resource_error(id)),
            resource => Ok(resource),
        }
    }

    pub(super) async fn list_all(&self, collection: &str) -> ProviderResult<Vec<Value>> {
        let mut items = Vec::new();
        let mut path = with_api_version(collection);
        for _ in 0..MAX_PAGES {
            let page = self.client.send(&Call::new(Method::GET, &path, None)).await?.into_body();
            if !page["value"].is_array() {
                return Err(ProviderError::Transient(format!("{collection}: the response is not a list")));
            }

            items.extend_from_slice(page.array_at("/value"));
            path = match page.str_at("/nextLink") {
                "" => return Ok(items),
                link => path_of(link)?.to_owned(),
            };
        }
        Err(too_many_pages(collection))
    }

    /// Sends a write, and waits for its operation.
    pub(super) async fn write(
        &self,
        method: Method,
        id: &str,
        body: Option<&Value>,
        precondition: Option<(&str, &str)>,
    ) -> ProviderResult<WriteOutcome> {
        let path = with_api_version(id);
        let call = Call { method, path: &path, body, precondition };
        let response = match self.client.send(&call).await {
            Err(RequestError { status: 412, .. }) if precondition.is_some() => {
                return Ok(WriteOutcome::Conflict);
            }
            result => result?,
        };

        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        if let Some(link) = header("azure-asyncoperation") {
            let is_done = |response: &Response<Value>| {
                matches!(response.body().str_at("/status"), "Succeeded" | "Failed" | "Canceled")
            };
            let operation = self.client.poll_operation(path_of(link)?, is_done).await?;
            if operation["status"] != "Succeeded" {
                // An operation's error has no HTTP status; this one leads to a retry.
                let failure =
                    parse_failure(&call.describe(), StatusCode::CONFLICT, &HeaderMap::new(), &operation);
                return Err(failure.error);
            }
        } else if response.status() == StatusCode::ACCEPTED
            && let Some(link) = header("location")
        {
            let is_done = |response: &Response<Value>| response.status() != StatusCode::ACCEPTED;
            self.client.poll_operation(path_of(link)?, is_done).await?;
        }
        Ok(WriteOutcome::Written)
    }

    /// Reads a network resource, and writes the edit unless someone else has changed the resource meanwhile, in which case it
    /// starts over. Returns the resource as it is afterwards, or null.
    pub(super) async fn modify(&self, id: &str, editor: Editor<'_>) -> ProviderResult<Value> {
        for _ in 0..MAX_CONFLICTS {
            let current = self.get(id).await?;
            if current.as_ref().is_some_and(is_busy) {
                return Err(ProviderError::Transient(format!("{id}: another operation is in progress")));
            }

            let precondition = match &current {
                Some(current) => current["etag"].as_str().map(|etag| ("If-Match", etag)),
                None if id.split('/').count() == TOP_LEVEL_SEGMENTS => Some(("If-None-Match", "*")),
                // A part's ETag is that of its parent, which exists.
                None => None,
            };
            let (method, body) = match editor(current.as_ref())? {
                Edit::Put(body) => (Method::PUT, Some(body)),
                Edit::Delete if current.is_some() => (Method::DELETE, None),
                Edit::Keep | Edit::Delete => return Ok(current.unwrap_or_default()),
            };

            match self.write(method, id, body.as_ref(), precondition).await? {
                WriteOutcome::Written if body.is_some() => {
                    return Ok(self.get(id).await?.unwrap_or_default());
                }
                WriteOutcome::Written => return Ok(Value::Null),
                WriteOutcome::Conflict => {}
            }
        }
        Err(ProviderError::Transient(format!("{id}: others keep changing it")))
    }

    /// Creates, replaces or, without `wanted`, deletes a part of a shared resource. Its name must show that it is the cluster's.
    pub(super) async fn set_part(&self, id: &str, wanted: Option<&Value>) -> ProviderResult<()> {
        let editor = |current: Option<&Value>| {
            let Some(wanted) = wanted else { return Ok(Edit::Delete) };
            match current {
                Some(current) if satisfies(current, wanted) && !has_failed(current) => Ok(Edit::Keep),
                _ => Ok(Edit::Put(wanted.clone())),
            }
        };
        self.modify(id, &editor).await.map(drop)
    }
}
