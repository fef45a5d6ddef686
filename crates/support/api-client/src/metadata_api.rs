//! Requests for objects of any kind that decode only their metadata, without `managedFields`.
//!
//! `kube::Api` decodes whole responses: it fails on one deeply nested object, and then logs the response.

use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams};
use kube::core::{ApiResource, DynamicObject, PartialObjectMeta};
use kube::{Client, Error, Result};
use serde_json::Value;

use crate::api::{Decode, List, map_build_error};
use crate::path::{Collection, validate};

type Metadata = PartialObjectMeta<DynamicObject>;

/// A client for one resource. Its methods fail as those of [`crate::Api`] do.
pub struct MetadataApi {
    pub(crate) client: Client,
    pub(crate) collection: Collection,
}

impl MetadataApi {
    /// A client for the objects of one namespace, or for all.
    pub fn new(client: Client, namespace: Option<&str>, resource: &ApiResource) -> Self {
        Self { client, collection: Collection::new(&resource.api_version, namespace, &resource.plural) }
    }

    async fn send<T: Decode>(&self, request: http::Request<Vec<u8>>) -> Result<T> {
        T::decode(&crate::api::request_text(&self.client, request).await?).map_err(Error::SerdeError)
    }

    /// Gets the metadata of an object.
    pub async fn get_metadata(&self, name: &str) -> Result<Metadata> {
        let request = self.collection.requests()?.get_metadata(validate(name)?, &GetParams::default());
        self.send(map_build_error(request)?).await
    }

    /// Lists the metadata of one page of objects.
    pub async fn list_metadata(&self, parameters: &ListParams) -> Result<List<Metadata>> {
        let request = self.collection.requests()?.list_metadata(parameters);
        self.send(map_build_error(request)?).await
    }

    /// Patches an object and returns its metadata.
    pub async fn patch_metadata(
        &self,
        name: &str,
        parameters: &PatchParams,
        patch: &Patch<Value>,
    ) -> Result<Metadata> {
        let request = self.collection.requests()?.patch_metadata(validate(name)?, parameters, patch);
        self.send(map_build_error(request)?).await
    }

    /// Deletes an object.
    pub async fn delete(&self, name: &str, parameters: &DeleteParams) -> Result<()> {
        let request = self.collection.requests()?.delete(validate(name)?, parameters);
        self.send(map_build_error(request)?).await
    }

    /// Deletes the selected objects. The response, which lists them all, is discarded as it arrives.
    pub async fn delete_collection(&self, parameters: &DeleteParams, selection: &ListParams) -> Result<()> {
        let request = map_build_error(self.collection.requests()?.delete_collection(parameters, selection))?;
        let response = self.client.request_stream(request).await?;
        futures::io::copy_buf(response, &mut futures::io::sink()).await.map(drop).map_err(Error::ReadEvents)
    }
}
