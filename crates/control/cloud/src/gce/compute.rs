//! Compute Engine's conventions: lists, operations, and the resources that the cluster owns.

use api_machinery::value_ext::ValueExt;
use http::{HeaderMap, Method, StatusCode};
use serde_json::Value;

use super::Gce;
use crate::provider::{ProviderError, ProviderResult};
use crate::request::encode_form;
use crate::rest::client::{Call, MAX_PAGES, foreign_resource_error, too_many_pages};
use crate::rest::errors::parse_failure;
use crate::rest::json::{Fields, satisfies};
use crate::rest::last_segment;

/// The path of a resource's URL, from `projects/` on.
pub(super) fn path_of(link: &str) -> &str {
    link.find("/projects/").map_or(link, |index| &link[index + 1..])
}

/// A list filter. The expression must match the whole field.
pub(super) fn list_filter(field: &str, expression: &str) -> String {
    format!("{field} eq \"{expression}\"")
}

impl Gce {
    /// The description of a resource that the cluster creates for `purpose`.
    pub(super) fn ownership_description(&self, purpose: &str) -> String {
        format!("Skiff cluster {:?}: {purpose}", self.cluster)
    }

    pub(super) fn owns(&self, resource: &Value) -> bool {
        resource.str_at("/description").starts_with(&self.ownership_description(""))
    }

    /// All items of a list, which may be aggregated over zones. `filter` may be empty.
    pub(super) async fn list_all(&self, path: &str, filter: &str) -> ProviderResult<Vec<Value>> {
        let kind = last_segment(path);
        let method = if kind == "listNetworkEndpoints" { Method::POST } else { Method::GET };

        let mut items = Vec::new();
        let mut token = String::new();
        for _ in 0..MAX_PAGES {
            let mut query = vec![("maxResults", "500"), ("filter", filter), ("pageToken", token.as_str())];
            query.retain(|(_, value)| !value.is_empty());
            let url = format!("{path}?{}", encode_form(&query));
            let page = self.client.send(&Call::new(method.clone(), &url, None)).await?.into_body();

            let is_in_region = |scope: &Value| scope.str_or_empty().contains(&self.location.region);
            if page.is_null() || page.array_at("/unreachables").iter().any(is_in_region) {
                return Err(ProviderError::Transient(format!("{path}: the list is incomplete")));
            }

            // `items` is an array, or in an aggregated list an object with an entry for each zone.
            items.extend_from_slice(page.array_at("/items"));
            if let Some(scopes) = page["items"].as_object() {
                for scope in scopes.values() {
                    items.extend_from_slice(scope[kind].array_or_empty());
                }
            }

            token = page.str_at("/nextPageToken").to_owned();
            if token.is_empty() {
                return Ok(items);
            }
        }
        Err(too_many_pages(path))
    }

    /// The cluster's resources in a list whose names begin with `prefix`.
    pub(super) async fn list_own(&self, path: &str, prefix: &str) -> ProviderResult<Vec<Value>> {
        let mut found = self.list_all(path, &list_filter("name", &format!("{prefix}.*"))).await?;
        found.retain(|resource| resource.str_at("/name").starts_with(prefix) && self.owns(resource));
        Ok(found)
    }

    /// Sends a write, and waits for its operation.
    pub(super) async fn write(&self, method: Method, path: &str, body: Option<&Value>) -> ProviderResult<()> {
        let call = Call::new(method, path, body);
        let mut operation = self.client.send(&call).await?.into_body();
        if operation["status"] != "DONE" {
            operation = self.wait_for_operation(&operation).await?;
        }
        if operation["error"].is_null() {
            return Ok(());
        }

        let code = u16::try_from(operation.i64_at("/httpErrorStatusCode")).unwrap_or(0);
        let status = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Err(parse_failure(&call.describe(), status, &HeaderMap::new(), &operation).error)
    }

    async fn wait_for_operation(&self, operation: &Value) -> ProviderResult<Value> {
        let path = path_of(operation.str_at("/selfLink"));
        if !path.starts_with("projects/") {
            return Err(ProviderError::Transient("the response to a write is not an operation".to_owned()));
        }
        self.client.poll_operation(path, |response| response.body()["status"] == "DONE").await
    }

    /// Waits for the operations in `project` on resources whose names begin with `prefix`. A resource that was requested
    /// before a crash may not be visible until then.
    pub(super) async fn finish_operations(&self, project: &str, prefix: &str) -> ProviderResult<()> {
        let path = format!("projects/{project}/aggregated/operations");
        for operation in self.list_all(&path, "status != DONE").await? {
            if last_segment(operation.str_at("/targetLink")).starts_with(prefix) {
                self.wait_for_operation(&operation).await?;
            }
        }
        Ok(())
    }

    /// Reads a resource that the cluster is about to change.
    pub(super) async fn get_own(&self, path: &str) -> ProviderResult<Option<Value>> {
        match self.client.get(path).await? {
            Some(resource) if !self.owns(&resource) => Err(foreign_resource_error(path)),
            resource => Ok(resource),
        }
    }

    /// Creates a resource, or patches it if it differs. Fields that others have set are kept.
    pub(super) async fn apply(&self, collection: &str, mut wanted: Value) -> ProviderResult<()> {
        let path = format!("{collection}/{}", wanted.str_at("/name"));
        match self.get_own(&path).await? {
            None => self.write(Method::POST, collection, Some(&wanted)).await,
            Some(resource) if satisfies(&resource, &wanted) => Ok(()),
            Some(resource) => {
                if let Some(fingerprint) = resource.get("fingerprint") {
                    wanted["fingerprint"] = fingerprint.clone();
                }
                self.write(Method::PATCH, &path, Some(&wanted)).await
            }
        }
    }

    /// Deletes the resource at `path`, if there is one and the cluster owns it.
    pub(super) async fn remove(&self, path: &str) -> ProviderResult<()> {
        match self.client.get(path).await? {
            Some(resource) => self.remove_found(&resource).await,
            None => Ok(()),
        }
    }

    /// Deletes a resource if the cluster owns it. Every deletion goes through here.
    pub(super) async fn remove_found(&self, resource: &Value) -> ProviderResult<()> {
        if !self.owns(resource) {
            return Ok(());
        }

        match self.write(Method::DELETE, path_of(resource.str_at("/selfLink")), None).await {
            Err(ProviderError::NotFound(_)) => Ok(()),
            result => result,
        }
    }
}
