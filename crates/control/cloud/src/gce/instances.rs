//! Finds the instances of nodes, by provider ID or else by name.

use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use serde_json::Value;

use super::Gce;
use super::compute::{list_filter, path_of};
use super::config::region_of;
use crate::provider::{InstanceMetadata, InstanceState, Instances, NodeRef, ProviderError, ProviderResult};
use crate::rest::client::missing_resource_error;
use crate::rest::{is_name, last_segment};

/// How many instances one request looks up. Each can have 512 kB of metadata.
const NAMES_PER_REQUEST: usize = 15;

/// The instance's path, for `gce://PROJECT/ZONE/NAME`.
pub(super) fn instance_path(provider_id: &str) -> ProviderResult<String> {
    let parts: Vec<&str> = provider_id.strip_prefix("gce://").unwrap_or_default().split('/').collect();
    match parts[..] {
        [project, zone, name] if parts.iter().all(|part| is_name(part)) => {
            Ok(format!("projects/{project}/zones/{zone}/instances/{}", first_label(name)))
        }
        _ => Err(ProviderError::Permanent(format!(
            "provider ID {provider_id:?} is not gce://PROJECT/ZONE/NAME"
        ))),
    }
}

/// The provider ID for an instance's URL.
pub(super) fn provider_id(link: &str) -> String {
    // The path is `projects/PROJECT/zones/ZONE/instances/NAME`.
    let parts: Vec<&str> = path_of(link).split('/').skip(1).step_by(2).collect();
    format!("gce://{}", parts.join("/"))
}

/// Host names on GCP are the instance's name and an internal domain.
fn first_label(name: &str) -> &str {
    name.split('.').next().unwrap_or(name)
}

pub(super) fn instance_name(node: &NodeRef) -> &str {
    first_label(node.provider_id.as_deref().map_or(node.name.as_str(), last_segment))
}

/// The type and the value of each of an instance's node addresses.
fn node_addresses(instance: &Value) -> Vec<(String, String)> {
    let mut addresses = Vec::new();
    for interface in instance.array_at("/networkInterfaces") {
        for field in ["/networkIP", "/ipv6Address"] {
            addresses.push(("InternalIP".to_owned(), interface.str_at(field).to_owned()));
        }
        for access in interface.array_at("/accessConfigs") {
            addresses.push(("ExternalIP".to_owned(), access.str_at("/natIP").to_owned()));
        }
    }

    addresses.retain(|(_, address)| !address.is_empty());
    addresses
}

impl Gce {
    /// The instance's interface in the cluster's network.
    pub(super) fn cluster_interface<'a>(&self, instance: &'a Value) -> Option<&'a Value> {
        let network = self.location.network();
        instance
            .array_at("/networkInterfaces")
            .iter()
            .find(|interface| path_of(interface.str_at("/network")) == network)
    }

    pub(super) async fn find_instance(&self, node: &NodeRef) -> ProviderResult<Option<Value>> {
        if let Some(id) = &node.provider_id {
            return self.client.get(&instance_path(id)?).await;
        }

        let mut found = self.instances_of(&[node]).await?;
        if found.len() > 1 {
            let name = instance_name(node);
            return Err(ProviderError::Permanent(format!(
                "several zones have an instance {name}: set --provider-id"
            )));
        }
        Ok(found.pop())
    }

    /// The instances of these nodes in the cluster's project. Without a provider ID, a node's instance must be in the
    /// cluster's network.
    pub(super) async fn instances_of(&self, nodes: &[&NodeRef]) -> ProviderResult<Vec<Value>> {
        let mut instances = Vec::new();
        for nodes in nodes.chunks(NAMES_PER_REQUEST) {
            let mut names: Vec<&str> = nodes.iter().map(|node| instance_name(node)).collect();
            // The names become a regular expression.
            names.retain(|name| {
                !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            });
            if names.is_empty() {
                continue;
            }

            let filter = list_filter("name", &names.join("|"));
            for instance in self.list_all(&self.location.aggregated("instances"), &filter).await? {
                if nodes.iter().any(|node| self.is_instance_of(&instance, node)) {
                    instances.push(instance);
                }
            }
        }
        Ok(instances)
    }

    fn is_instance_of(&self, instance: &Value, node: &NodeRef) -> bool {
        match &node.provider_id {
            Some(id) => instance_path(id).is_ok_and(|path| path == path_of(instance.str_at("/selfLink"))),
            None => {
                instance.str_at("/name") == instance_name(node) && self.cluster_interface(instance).is_some()
            }
        }
    }
}

#[async_trait]
impl Instances for Gce {
    async fn state(&self, node: &NodeRef) -> ProviderResult<InstanceState> {
        let instance = self.find_instance(node).await?;
        Ok(match instance.as_ref().map(|instance| instance.str_at("/status")) {
            None => InstanceState::Gone,
            Some("STOPPED" | "SUSPENDED" | "TERMINATED") => InstanceState::Off,
            Some(_) => InstanceState::On,
        })
    }

    async fn metadata(&self, node: &NodeRef) -> ProviderResult<InstanceMetadata> {
        let Some(instance) = self.find_instance(node).await? else {
            return Err(missing_resource_error(&format!("instance {}", instance_name(node))));
        };

        let zone = last_segment(instance.str_at("/zone"));
        Ok(InstanceMetadata {
            provider_id: provider_id(instance.str_at("/selfLink")),
            addresses: node_addresses(&instance),
            instance_type: last_segment(instance.str_at("/machineType")).to_owned(),
            zone: zone.to_owned(),
            region: region_of(zone).to_owned(),
        })
    }
}
