//! Reads objects past the caches, within the permissions that upstream's roles give each controller.

use component::Api;
use component::api::Object;
use kube::api::ListParams;

/// Reads one object. Several roles allow `list` but not `get`, so a 403 is followed by a list of that name.
pub(crate) async fn get<K: Object>(api: &Api<K>, name: &str) -> kube::Result<Option<K>> {
    match api.get_opt(name).await {
        Err(kube::Error::Api(status)) if status.code == 403 => {
            let named = ListParams::default().fields(&format!("metadata.name={name}"));
            Ok(api.list(&named).await?.items.into_iter().next())
        }
        found => found,
    }
}
