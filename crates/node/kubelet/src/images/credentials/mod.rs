//! Registry credentials, from image pull secrets, the node's Docker configuration and credential provider plugins.

mod account;
mod docker_config;
mod keyring;
mod provider;

use cri::messages::AuthConfig;

pub(crate) use docker_config::{NodeDockerConfig, credentials_in_secret};
pub(crate) use provider::CredentialProviders;

#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    pub auth: AuthConfig,
    /// Identifies the pull secret or service account that they came from. `None` if all pods of the node have them.
    pub holder: Option<String>,
}

#[cfg(test)]
mod testing {
    //! Fixtures on a fake API server.

    use api_client::Context;
    use api_machinery::clock::Clock;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use crate::fake_api::FakeApi;

    pub fn context(api: &FakeApi) -> Context {
        api.context(Clock::simulated("2026-01-01T00:00:00Z".parse().expect("a time")))
    }

    pub fn make_account(api: &FakeApi, name: &str, uid: &str) {
        let metadata = json!({"uid": uid, "annotations": {"a": "1", "b": "2", "c": "3"}});
        api.put(&format!("namespaces/n/serviceaccounts/{name}"), json!({"metadata": metadata}));
    }

    pub fn pod(uid: &str, account: Option<&str>) -> Pod {
        let metadata = json!({"name": uid, "namespace": "n", "uid": uid});
        let pod = json!({"metadata": metadata, "spec": {"containers": [], "serviceAccountName": account}});
        serde_json::from_value(pod).expect("a pod")
    }
}
