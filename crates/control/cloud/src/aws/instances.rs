//! EC2 instances, found by provider ID (`aws:///ZONE/INSTANCE`), or, while a node has none, by private DNS name with or
//! without its domain.

use async_trait::async_trait;
use jiff::{SignedDuration, Timestamp};
use roxmltree::Node;

use super::Aws;
use super::client::{Pagination, Parameters};
use super::xml::{items, text};
use crate::provider::{InstanceMetadata, InstanceState, Instances, NodeRef, ProviderError, ProviderResult};

/// How long after a Node's creation its instance may still be missing from EC2's eventually consistent responses.
const VISIBILITY_DELAY: SignedDuration = SignedDuration::from_mins(5);

/// An instance, as EC2 describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Instance {
    pub id: String,
    pub state: String,
    pub zone: String,
    pub kind: String,
    /// The device names in use.
    pub devices: Vec<String>,
    addresses: Vec<(String, String)>,
}

pub(super) fn instance_id(provider_id: &str) -> ProviderResult<&str> {
    if let Some(path) = provider_id.strip_prefix("aws://")
        && let Some(id) = path.rsplit('/').next()
        && id.starts_with("i-")
    {
        return Ok(id);
    }
    Err(ProviderError::Permanent(format!("{provider_id:?} is not the provider ID of an AWS instance")))
}

/// The type and the value of each of an instance's node addresses.
fn parse_addresses(node: Node<'_, '_>) -> Vec<(String, String)> {
    let mut addresses = Vec::new();
    let mut add = |kind: &str, address: &str| {
        let new = (kind.to_owned(), address.to_owned());
        if !address.is_empty() && !addresses.contains(&new) {
            addresses.push(new);
        }
    };

    add("InternalIP", text(node, &["privateIpAddress"]));
    for interface in items(node, &["networkInterfaceSet"]) {
        for address in items(interface, &["privateIpAddressesSet"]) {
            add("InternalIP", text(address, &["privateIpAddress"]));
        }
    }
    add("ExternalIP", text(node, &["ipAddress"]));
    add("InternalDNS", text(node, &["privateDnsName"]));
    add("Hostname", text(node, &["privateDnsName"]));
    add("ExternalDNS", text(node, &["dnsName"]));
    addresses
}

fn parse_instance(node: Node<'_, '_>) -> Instance {
    let devices = items(node, &["blockDeviceMapping"]);
    Instance {
        id: text(node, &["instanceId"]).to_owned(),
        state: text(node, &["instanceState", "name"]).to_owned(),
        zone: text(node, &["placement", "availabilityZone"]).to_owned(),
        kind: text(node, &["instanceType"]).to_owned(),
        devices: devices.into_iter().map(|device| text(device, &["deviceName"]).to_owned()).collect(),
        addresses: parse_addresses(node),
    }
}

fn parse_instances(page: Node<'_, '_>) -> Vec<Instance> {
    let mut instances = Vec::new();
    for reservation in items(page, &["reservationSet"]) {
        instances.extend(items(reservation, &["instancesSet"]).into_iter().map(parse_instance));
    }
    instances
}

impl Aws {
    fn is_recent(&self, created: Timestamp) -> bool {
        self.clock.now().duration_since(created) < VISIBILITY_DELAY
    }

    /// The instance of a node; `None` only if it certainly has none.
    pub(super) async fn find_instance(&self, node: &NodeRef) -> ProviderResult<Option<Instance>> {
        let parameters = match &node.provider_id {
            Some(provider_id) => Parameters::default().with("InstanceId.1", instance_id(provider_id)?),
            None => Parameters::default()
                .filter(1, "private-dns-name", &[&node.name, &format!("{}.*", node.name)])
                .filter(2, "vpc-id", &[&self.config.vpc])
                .filter(
                    3,
                    "instance-state-name",
                    &["pending", "running", "stopping", "stopped", "shutting-down"],
                ),
        };

        let listing = self.client.list_pages(
            &self.ec2,
            "DescribeInstances",
            parameters,
            Pagination::EC2,
            parse_instances,
        );
        let found = match listing.await {
            Ok(found) => found,
            // EC2 also says this about an instance that was launched moments ago.
            Err(failure) if failure.code == "InvalidInstanceID.NotFound" => Vec::new(),
            Err(failure) => return Err(failure.into()),
        };

        match (found.len(), &node.provider_id) {
            (0 | 1, None) | (1, Some(_)) => Ok(found.into_iter().next()),
            (0, Some(id)) if node.created.is_some_and(|created| self.is_recent(created)) => {
                Err(ProviderError::Transient(format!("instance {id} is not visible in EC2 yet")))
            }
            // EC2 describes a terminated instance for about an hour, and then returns an empty list.
            (0, Some(_)) => Ok(None),
            (several, _) => {
                let message =
                    format!("{several} instances are named {}: set the node's provider ID", node.name);
                Err(ProviderError::Permanent(message))
            }
        }
    }
}

#[async_trait]
impl Instances for Aws {
    async fn state(&self, node: &NodeRef) -> ProviderResult<InstanceState> {
        let state = self.find_instance(node).await?.map(|instance| instance.state);
        Ok(match state.as_deref() {
            None | Some("terminated") => InstanceState::Gone,
            Some("stopped") => InstanceState::Off,
            Some(_) => InstanceState::On,
        })
    }

    async fn metadata(&self, node: &NodeRef) -> ProviderResult<InstanceMetadata> {
        let instance = self.find_instance(node).await?.filter(|instance| instance.state != "terminated");
        let Some(instance) = instance else {
            return Err(ProviderError::NotFound(format!("no EC2 instance for node {}", node.name)));
        };

        Ok(InstanceMetadata {
            provider_id: format!("aws:///{}/{}", instance.zone, instance.id),
            addresses: instance.addresses,
            instance_type: instance.kind,
            zone: instance.zone,
            region: self.config.region.clone(),
        })
    }
}
