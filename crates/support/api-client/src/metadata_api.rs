//! Requests for objects of any kind that decode only their metadata, without `managedFields`.
//!
//! `kube::Api` decodes whole responses: it fails on one deeply nested object, and then logs the response.

use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams};
use kube::core::{DynamicObject, PartialObjectMeta, Request};
use kube::{Client, Error, Result};
use serde_json::Value;

use crate::api::{Decode, List, map_build_error};

type Metadata = PartialObjectMeta<DynamicObject>;

/// A client for one resource. Its methods fail as those of [`crate::Api`] do.
pub struct MetadataApi {
    client: Client,
    request: Request,
}

impl From<kube::Api<DynamicObject>> for MetadataApi {
    fn from(api: kube::Api<DynamicObject>) -> Self {
        Self { request: Request::new(api.resource_url()), client: api.into_client() }
    }
}

impl MetadataApi {
    async fn send<T: Decode>(&self, request: http::Request<Vec<u8>>) -> Result<T> {
        T::decode(&self.client.request_text(request).await?).map_err(Error::SerdeError)
    }

    /// Gets the metadata of an object.
    pub async fn get_metadata(&self, name: &str) -> Result<Metadata> {
        self.send(map_build_error(self.request.get_metadata(name, &GetParams::default()))?).await
    }

    /// Gets the metadata of an object; `None` if it does not exist.
    pub async fn get_metadata_opt(&self, name: &str) -> Result<Option<Metadata>> {
        match self.get_metadata(name).await {
            Err(Error::Api(status)) if status.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Lists the metadata of one page of objects.
    pub async fn list_metadata(&self, parameters: &ListParams) -> Result<List<Metadata>> {
        self.send(map_build_error(self.request.list_metadata(parameters))?).await
    }

    /// Patches an object and returns its metadata.
    pub async fn patch_metadata(
        &self,
        name: &str,
        parameters: &PatchParams,
        patch: &Patch<Value>,
    ) -> Result<Metadata> {
        self.send(map_build_error(self.request.patch_metadata(name, parameters, patch))?).await
    }

    /// Deletes an object.
    pub async fn delete(&self, name: &str, parameters: &DeleteParams) -> Result<()> {
        self.send(map_build_error(self.request.delete(name, parameters))?).await
    }

    /// Deletes the selected objects. The response, which lists them all, is discarded as it arrives.
    pub async fn delete_collection(&self, parameters: &DeleteParams, selection: &ListParams) -> Result<()> {
        let request = map_build_error(self.request.delete_collection(parameters, selection))?;
        let response = self.client.request_stream(request).await?;
        futures::io::copy_buf(response, &mut futures::io::sink()).await.map(drop).map_err(Error::ReadEvents)
    }
}
