//! Reads objects past the caches, within the permissions that upstream's roles give each controller.

use api_client::Api;
use api_client::api::Object;
use api_client::metadata_api::MetadataApi;
use api_client::selector;
use kube::api::ListParams;
use kube::core::ObjectMeta;

use crate::framework::api_errors::{is_not_found, is_object_not_found};

const PAGE_SIZE: u32 = 500;

/// Reads one object. Several roles allow `list` but not `get`, so a 403 is followed by a list of that name.
pub(crate) async fn get<K: Object>(api: &Api<K>, name: &str) -> kube::Result<Option<K>> {
    match api.get_opt(name).await {
        Err(kube::Error::Api(status)) if status.code == 403 => {
            let named = selector::list_params(&selector::named(name));
            Ok(api.list(&named).await?.items.into_iter().next())
        }
        found => found,
    }
}

/// Reads the metadata of one object of a discovered kind. `None` proves that the object does not exist: a resource that is
/// no longer served is a 404 error.
pub(crate) async fn get_metadata(api: &MetadataApi, name: &str) -> kube::Result<Option<ObjectMeta>> {
    match api.get_metadata(name).await {
        Ok(object) => Ok(Some(object.metadata)),
        Err(error) if is_object_not_found(&error) => Ok(None),
        // Some aggregated API servers send no details. A list fails too if the resource is not served.
        Err(error) if is_not_found(&error) => {
            let objects = list_metadata(api).await?;
            Ok(objects.into_iter().find(|object| object.name.as_deref() == Some(name)))
        }
        Err(error) => Err(error),
    }
}

/// Lists the metadata of all objects, page by page.
pub(crate) async fn list_metadata(api: &MetadataApi) -> kube::Result<Vec<ObjectMeta>> {
    let mut parameters = ListParams::default().limit(PAGE_SIZE);
    let mut objects = Vec::new();
    loop {
        let page = api.list_metadata(&parameters).await?;
        objects.extend(page.items.into_iter().map(|object| object.metadata));
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => parameters.continue_token = Some(token),
            None => return Ok(objects),
        }
    }
}
