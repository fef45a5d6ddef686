//! RuntimeClass lookup.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use api_client::Api;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::Client;
use offload::Mutex;

use crate::rules::pod::spec;
use crate::shared::api::{RequestError, with_request_timeout};

/// How long a known class may delay a container while the API server does not respond.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct RuntimeClassManager {
    pub client: Client,
    pub handlers: Mutex<BTreeMap<String, String>>,
}

impl RuntimeClassManager {
    /// The runtime handler of the pod's RuntimeClass. A class can be created again with a stricter handler, so the last
    /// known one is used only if the class cannot be read.
    pub async fn handler(&self, pod: &Pod) -> anyhow::Result<String> {
        let Some(class) = spec(pod).runtime_class_name.as_deref().filter(|class| !class.is_empty()) else {
            return Ok(String::new());
        };
        let known = self.handlers.lock().get(class).cloned();

        let api = Api::<RuntimeClass>::all(self.client.clone());
        let request = with_request_timeout(api.get_opt(class));
        let response = if known.is_some() {
            tokio::time::timeout(REFRESH_TIMEOUT, request).await.unwrap_or(Err(RequestError::TimedOut))
        } else {
            request.await
        };

        let handler = match (response, known) {
            (Ok(Some(runtime_class)), _) => runtime_class.handler,
            (_, Some(known)) => known,
            (Ok(None), None) => bail!("failed to get runtime handler: RuntimeClass {class:?} not found"),
            (Err(error), None) => bail!("failed to get runtime handler: {error}"),
        };

        self.handlers.lock().insert(class.to_owned(), handler.clone());
        Ok(handler)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_class_that_was_created_again_gives_its_new_handler() {
        let mut responses = [(200, "runc"), (200, "runsc"), (503, "")].into_iter();
        let service = tower::service_fn(move |_: http::Request<kube::client::Body>| {
            let (code, handler) = responses.next().expect("a response");
            let body = json!({"metadata": {}, "handler": handler}).to_string().into_bytes();
            std::future::ready(http::Response::builder().status(code).body(kube::client::Body::from(body)))
        });
        let classes =
            RuntimeClassManager { client: Client::new(service, "default"), handlers: Mutex::default() };
        let pod =
            serde_json::from_value(json!({"spec": {"runtimeClassName": "sandboxed", "containers": []}}))
                .expect("a pod");

        for expected in ["runc", "runsc", "runsc"] {
            assert_eq!(classes.handler(&pod).await.expect("a handler"), expected);
        }
    }
}
