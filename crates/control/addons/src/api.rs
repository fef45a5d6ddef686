//! Requests for objects of any kind. Most responses are decoded only as far as their metadata.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_client::path;
use api_machinery::value_ext::ValueExt;
use http::header::{ACCEPT, CONTENT_TYPE};
use http_body_util::{BodyExt as _, Limited};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::object::ObjectRef;

/// The annotation that names the add-on of an object, and the label of records.
pub(crate) const ADDON_KEY: &str = "skiff.dev/addon";
pub(crate) const FIELD_MANAGER: &str = "skiff-addons";
pub(crate) const ONLY_METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
const ONLY_METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
/// Few, because each object may have over 1 MiB.
const PAGE_SIZE: usize = 20;
const MAX_LIST_BYTES: usize = 4 << 20;
const LOG_LINES: usize = 80;
const MAX_LOG_BYTES: usize = 256 << 10;
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub name: String,
    pub uid: String,
    pub deletion_timestamp: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub resource_version: String,
    pub annotations: BTreeMap<String, String>,
    pub managed_fields: Vec<ManagedFields>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ManagedFields {
    pub manager: String,
    pub operation: String,
    pub subresource: String,
    pub fields_v1: Value,
}

#[derive(Deserialize)]
struct Envelope {
    #[serde(default)]
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
struct ResourceList {
    #[serde(default)]
    resources: Vec<Resource>,
}

#[derive(Deserialize)]
struct Resource {
    name: String,
    kind: String,
    namespaced: bool,
}

/// The API resource that serves an object.
pub(crate) struct Location {
    pub path: String,
    pub namespaced: bool,
}

/// A client that caches discovery. So one that locates objects is used for only one pass over the files.
pub(crate) struct ObjectClient {
    client: kube::Client,
    field_manager: &'static str,
    discovered: BTreeMap<String, ResourceList>,
}

impl ObjectClient {
    pub fn new(client: kube::Client) -> Self {
        Self::with_manager(client, FIELD_MANAGER)
    }

    pub fn with_manager(client: kube::Client, field_manager: &'static str) -> Self {
        Self { client, field_manager, discovered: BTreeMap::new() }
    }

    /// Sends a request, and returns the response or the API server's error.
    async fn send(
        &self,
        request: http::request::Builder,
        body: Option<&Value>,
    ) -> Result<kube::Result<String>> {
        let request = request.body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default())?;
        Ok(self.client.request_text(request).await)
    }

    /// Reads a path; `None` if it does not exist.
    pub async fn get<T: DeserializeOwned>(&self, path: &str, accept: &str) -> Result<Option<T>> {
        let Some(text) = self.get_text(path, accept).await? else { return Ok(None) };
        Ok(Some(serde_json::from_str(&text)?))
    }

    async fn get_text(&self, path: &str, accept: &str) -> Result<Option<String>> {
        match self.send(http::Request::get(path).header(ACCEPT, accept), None).await? {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
            response => Ok(Some(response.map_err(describe_api_error)?)),
        }
    }

    pub async fn get_metadata(&self, path: &str) -> Result<Option<Metadata>> {
        Ok(self.get::<Envelope>(path, ONLY_METADATA).await?.map(|object| object.metadata))
    }

    pub async fn get_object(&self, path: &str) -> Result<Option<Value>> {
        self.get(path, "application/json").await
    }

    /// The objects with these labels. Anyone can copy a label, so more than [`MAX_LIST_BYTES`] are an error.
    pub async fn list(&self, collection: &str, labels: &str) -> Result<Vec<Value>> {
        self.pages(collection, labels).collect().await
    }

    /// Like [`Self::list`], with only the metadata.
    pub async fn list_metadata(&self, collection: &str, labels: &str) -> Result<Vec<Value>> {
        self.pages(collection, labels).only_metadata().collect().await
    }

    /// For any number of objects, of which the caller keeps little.
    pub fn pages(&self, collection: &str, labels: &str) -> Pages<'_> {
        Pages {
            client: self,
            collection: collection.to_owned(),
            labels: labels.to_owned(),
            accept: "application/json",
            continue_token: Some(String::new()),
            remaining_bytes: usize::MAX,
        }
    }

    /// The last lines of a pod's log.
    pub async fn log_tail(&self, pod_path: &str) -> Result<String> {
        let uri = format!("{pod_path}/log?tailLines={LOG_LINES}&limitBytes={MAX_LOG_BYTES}");
        let request = http::Request::get(uri).body(kube::client::Body::empty())?;
        let reading = async {
            let (response, body) = self.client.send(request).await?.into_parts();
            // The kubelet is not trusted to keep to the limit.
            let body = Limited::new(body, MAX_LOG_BYTES).collect().await.map_err(|error| anyhow!(error))?;
            let text = String::from_utf8_lossy(&body.to_bytes()).into_owned();

            if !response.status.is_success() {
                let status: Value = serde_json::from_str(&text).unwrap_or_default();
                bail!("{}: {}", response.status, status.str_field("message"));
            }
            Ok(text)
        };
        tokio::time::timeout(LOG_TIMEOUT, reading).await.context("the kubelet did not respond")?
    }

    /// Creates an object, and returns its name. Unknown fields are errors.
    pub async fn create(&self, collection: &str, object: &Value) -> Result<String> {
        let uri = format!("{collection}?fieldManager={}&fieldValidation=Strict", self.field_manager);
        let created = self.write("POST", &uri, object).await?;
        Ok(created.ok_or_else(|| anyhow!("{} already exists", object["metadata"]["name"]))?.name)
    }

    /// Creates or replaces an object; `None` if another client has written it first.
    pub async fn write(&self, method: &str, path: &str, object: &Value) -> Result<Option<Metadata>> {
        let request =
            http::Request::builder().method(method).uri(path).header(CONTENT_TYPE, "application/json");
        match self.send(request, Some(object)).await? {
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(None),
            response => {
                Ok(Some(serde_json::from_str::<Envelope>(&response.map_err(describe_api_error)?)?.metadata))
            }
        }
    }

    /// Applies an object, taking its fields over from other managers. Unknown fields are errors.
    pub async fn apply(&self, path: &str, object: &Value) -> Result<Metadata> {
        let uri = format!("{path}?fieldManager={}&force=true&fieldValidation=Strict", self.field_manager);
        let request = http::Request::patch(uri).header(CONTENT_TYPE, "application/apply-patch+yaml");
        let response = self.send(request, Some(object)).await?.map_err(describe_api_error)?;
        Ok(serde_json::from_str::<Envelope>(&response)?.metadata)
    }

    /// Returns the patched object.
    pub async fn merge_patch(&self, path: &str, patch: &Value) -> Result<Value> {
        let request = http::Request::patch(format!("{path}?fieldManager={}", self.field_manager))
            .header(CONTENT_TYPE, "application/merge-patch+json");
        Ok(serde_json::from_str(&self.send(request, Some(patch)).await?.map_err(describe_api_error)?)?)
    }

    /// Deletes the object with this UID, and its dependents.
    pub async fn delete(&self, path: &str, uid: &str) -> Result<()> {
        let options = json!({
            "apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background", "preconditions": {"uid": uid},
        });
        let request = http::Request::delete(path).header(CONTENT_TYPE, "application/json");
        match self.send(request, Some(&options)).await? {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            response => response.map(drop).map_err(describe_api_error),
        }
    }

    /// Finds an object's path; `None` if its kind is not served in its version.
    pub async fn locate(&mut self, object: &ObjectRef) -> Result<Option<Location>> {
        let root = path::group_version(&object.api_version)?;
        let is_wanted = |resource: &&Resource| resource.kind == object.kind && !resource.name.contains('/');
        if self.discovered.get(&root).is_none_or(|list| !list.resources.iter().any(|one| is_wanted(&one))) {
            let list = self.get(&root, "application/json").await?.unwrap_or_default();
            self.discovered.insert(root.clone(), list);
        }

        let Some(resource) = self.discovered[&root].resources.iter().find(is_wanted) else { return Ok(None) };
        let namespace = resource.namespaced.then_some(object.namespace.as_str());
        let path = path::object(&object.api_version, namespace, &resource.name, &object.name)?;
        Ok(Some(Location { path, namespaced: resource.namespaced }))
    }
}

/// A list that is read a few objects at a time.
pub(crate) struct Pages<'a> {
    client: &'a ObjectClient,
    collection: String,
    labels: String,
    accept: &'static str,
    /// Empty before the first page, and `None` after the last.
    continue_token: Option<String>,
    remaining_bytes: usize,
}

impl Pages<'_> {
    pub fn only_metadata(self) -> Self {
        Self { accept: ONLY_METADATA_LIST, ..self }
    }

    pub async fn next(&mut self) -> Result<Option<Vec<Value>>> {
        let Some(token) = self.continue_token.take() else { return Ok(None) };
        let Self { collection, labels, .. } = &*self;
        let uri = format!(
            "{collection}?labelSelector={}&limit={PAGE_SIZE}&continue={}",
            path::escape(labels),
            path::escape(&token)
        );
        let text = self.client.get_text(&uri, self.accept).await?;
        let text = text.with_context(|| format!("{collection} is not served"))?;

        // Before decoding, which takes several times the memory.
        let Some(remaining_bytes) = self.remaining_bytes.checked_sub(text.len()) else {
            bail!("the objects in {collection} with the labels {labels} exceed {} MiB", MAX_LIST_BYTES >> 20);
        };
        self.remaining_bytes = remaining_bytes;

        let mut page: Value = serde_json::from_str(&text)?;
        let token = page.str_at("/metadata/continue");
        if !token.is_empty() {
            self.continue_token = Some(token.to_owned());
        }
        Ok(Some(page["items"].as_array_mut().map(std::mem::take).unwrap_or_default()))
    }

    async fn collect(mut self) -> Result<Vec<Value>> {
        self.remaining_bytes = MAX_LIST_BYTES;
        let mut objects = Vec::new();
        while let Some(page) = self.next().await? {
            objects.extend(page);
        }
        Ok(objects)
    }
}

fn describe_api_error(error: kube::Error) -> anyhow::Error {
    match error {
        kube::Error::Api(status) => anyhow!("{}", status.message),
        other => other.into(),
    }
}
