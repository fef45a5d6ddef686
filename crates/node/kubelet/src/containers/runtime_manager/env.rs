//! Resolves the environment variables of containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::informer::Informer;
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, Secret, Service};
use node_files::paths::Paths;

use super::StartRequest;
use crate::rules::node_info::NodeInfo;
use crate::rules::pod::{is_mirror, namespace, uid};
use crate::rules::podspec::{ConfigError, EnvSources, environment};
use crate::shared::object_cache::{CACHE_SYNC_TIMEOUT, Cached, ObjectCache, ObjectRef, referenced_objects};
use crate::shared::runtime::Runtime;
use crate::volumes;

pub(crate) struct EnvResolver {
    pub objects: Arc<ObjectCache>,
    pub services: Informer<Service>,
    pub node: Arc<NodeInfo>,
    pub paths: Paths,
    pub runtime: Arc<dyn Runtime>,
}

enum EnvError {
    Config(ConfigError),
    Unread(String),
}

impl EnvResolver {
    pub(super) async fn container_env(
        &self,
        pod: &Pod,
        container: &Container,
        start: &StartRequest,
    ) -> Result<Vec<(String, String)>, ConfigError> {
        match self.fresh_env(pod, container, &start.pod_ips).await {
            Ok(env) => Ok(env),
            Err(EnvError::Config(error)) => Err(error),
            Err(EnvError::Unread(what)) => {
                // The API server is unreachable: reuse the environment of the previous instance.
                let previous = match &start.previous {
                    Some(id) => self.previous_env(id).await,
                    None => None,
                };
                previous.ok_or_else(|| ConfigError::new(format!("{what} could not be read yet")))
            }
        }
    }

    async fn fresh_env(
        &self,
        pod: &Pod,
        container: &Container,
        pod_ips: &[String],
    ) -> Result<Vec<(String, String)>, EnvError> {
        let pod_namespace = namespace(pod);
        let mut config_maps: BTreeMap<String, Arc<ConfigMap>> = BTreeMap::new();
        let mut secrets: BTreeMap<String, Arc<Secret>> = BTreeMap::new();
        for reference in objects_in_environment(pod, container) {
            match &reference {
                ObjectRef::ConfigMap(name) => match self.objects.config_map(pod_namespace, name).await {
                    Cached::Found(object) => {
                        config_maps.insert(name.clone(), object);
                    }
                    Cached::Missing => {}
                    Cached::Unread => return Err(EnvError::Unread(format!("configmap {name:?}"))),
                },
                ObjectRef::Secret(name) => match self.objects.secret(pod_namespace, name).await {
                    Cached::Found(object) => {
                        secrets.insert(name.clone(), object);
                    }
                    Cached::Missing => {}
                    Cached::Unread => return Err(EnvError::Unread(format!("secret {name:?}"))),
                },
            }
        }

        // A static pod does not wait for Services: it may be the API server.
        if !is_mirror(pod) && tokio::time::timeout(CACHE_SYNC_TIMEOUT, self.services.synced()).await.is_err()
        {
            return Err(EnvError::Unread("services".to_owned()));
        }
        let services: Vec<Arc<Service>> = self.services.list();

        let downward = self.node.downward(pod, pod_ips);
        let files =
            volumes::env_files(&self.paths.pod_dir(uid(pod)), pod, container).map_err(EnvError::Config)?;
        let sources = EnvSources {
            downward,
            config_maps: &config_maps,
            secrets: &secrets,
            services: &services,
            files: &files,
        };
        environment(&sources, container).map_err(EnvError::Config)
    }

    /// The environment of an existing container, from the runtime's records.
    async fn previous_env(&self, id: &str) -> Option<Vec<(String, String)>> {
        let response = self.runtime.container(id, true).await.ok()?;
        let info: serde_json::Value = serde_json::from_str(response.info.get("info")?).ok()?;

        let mut variables = Vec::new();
        for entry in info["config"]["envs"].as_array()? {
            let name = entry["key"].as_str()?;
            let value = entry["value"].as_str().unwrap_or_default();
            variables.push((name.to_owned(), value.to_owned()));
        }
        Some(variables)
    }
}

fn objects_in_environment(pod: &Pod, container: &Container) -> std::collections::BTreeSet<ObjectRef> {
    let single_container =
        k8s_openapi::api::core::v1::PodSpec { containers: vec![container.clone()], ..Default::default() };
    referenced_objects(&Pod { metadata: pod.metadata.clone(), spec: Some(single_container), status: None })
}
