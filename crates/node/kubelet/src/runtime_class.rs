//! RuntimeClass lookup.

use std::collections::BTreeMap;

use anyhow::bail;
use api_client::Api;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::Client;
use offload::Mutex;

use crate::api::with_request_timeout;
use crate::pod::spec;

pub(crate) struct RuntimeClassManager {
    pub client: Client,
    pub handlers: Mutex<BTreeMap<String, String>>,
}

impl RuntimeClassManager {
    /// The runtime handler of the pod's RuntimeClass. Handlers are immutable, so the cache stays valid while the API
    /// server is down.
    pub async fn handler(&self, pod: &Pod) -> anyhow::Result<String> {
        let Some(class) = spec(pod).runtime_class_name.as_deref().filter(|class| !class.is_empty()) else {
            return Ok(String::new());
        };
        if let Some(handler) = self.handlers.lock().get(class).cloned() {
            return Ok(handler);
        }

        let api = Api::<RuntimeClass>::all(self.client.clone());
        let handler = match with_request_timeout(api.get_opt(class)).await {
            Ok(Some(runtime_class)) => runtime_class.handler,
            Ok(None) => bail!("failed to get runtime handler: RuntimeClass {class:?} not found"),
            Err(error) => bail!("failed to get runtime handler: {error}"),
        };

        self.handlers.lock().insert(class.to_owned(), handler.clone());
        Ok(handler)
    }
}
