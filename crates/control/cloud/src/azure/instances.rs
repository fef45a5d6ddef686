//! Finds the virtual machines of nodes, standalone or in scale sets, and their addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use serde_json::Value;
use small_code::StableSort;

use super::Azure;
use super::resource_manager::with_api_version;
use crate::provider::{InstanceMetadata, InstanceState, Instances, NodeRef, ProviderError, ProviderResult};
use crate::rest::client::missing_resource_error;
use crate::rest::is_name;
use crate::rest::json::Fields;

/// The VM's resource ID, for a provider ID.
pub(super) fn machine_id(provider_id: &str) -> ProviderResult<&str> {
    let id = provider_id.strip_prefix("azure://").unwrap_or_default();
    let lower = id.to_ascii_lowercase();
    let is_machine = match lower.split('/').collect::<Vec<_>>()[..] {
        ["", "subscriptions", _, "resourcegroups", _, "providers", "microsoft.compute", ref rest @ ..] => {
            matches!(rest, ["virtualmachines", _] | ["virtualmachinescalesets", _, "virtualmachines", _])
        }
        _ => false,
    };

    if !is_machine || !id.split('/').skip(1).all(is_name) {
        return Err(ProviderError::Permanent(format!(
            "provider ID {provider_id:?} is not azure:// and a VM's resource ID"
        )));
    }
    Ok(id)
}

/// The provider ID for a VM's resource ID. Azure reports the resource group in varying case.
pub(super) fn provider_id(id: &str) -> String {
    const RESOURCE_GROUP_INDEX: usize = 4;

    let mut segments: Vec<String> = id.split('/').map(str::to_owned).collect();
    if let Some(group) = segments.get_mut(RESOURCE_GROUP_INDEX) {
        *group = group.to_lowercase();
    }
    format!("azure://{}", segments.join("/"))
}

/// The primary entry of a VM's interfaces or of an interface's IP configurations. A single entry need not be marked.
fn primary_entry(items: &[Value]) -> &Value {
    let marked = items.iter().find(|item| item.is_true_at("/properties/primary"));
    marked.or(items.first()).unwrap_or(&Value::Null)
}

fn primary_configuration(interface: &Value) -> &Value {
    &primary_entry(interface.array_at("/properties/ipConfigurations"))["properties"]
}

/// Whether a VM's name or host name is the node's, with or without its domain.
fn has_node_name(machine: &Value, node_name: &str) -> bool {
    let short_name = node_name.split('.').next().unwrap_or_default();
    let names = [machine.str_at("/name"), machine.str_at("/properties/osProfile/computerName")];
    names.iter().any(|name| name.eq_ignore_ascii_case(node_name) || name.eq_ignore_ascii_case(short_name))
}

impl Azure {
    fn compute_collection(&self, kind: &str) -> String {
        format!("{}/providers/Microsoft.Compute/{kind}", self.layout.group)
    }

    /// Lists `kind` in the resource group and in its Uniform scale sets. The members of Flexible ones are ordinary resources.
    async fn list_with_scale_sets(&self, collection: &str, kind: &str) -> ProviderResult<Vec<Value>> {
        let mut found = self.list_all(collection).await?;
        if self.layout.has_scale_sets {
            for set in self.list_all(&self.compute_collection("virtualMachineScaleSets")).await? {
                if set["properties"]["orchestrationMode"] != "Flexible" {
                    found.extend(self.list_all(&format!("{}/{kind}", set.str_at("/id"))).await?);
                }
            }
        }
        Ok(found)
    }

    /// The VMs of the cluster's resource group.
    pub(super) async fn list_machines(&self) -> ProviderResult<Vec<Value>> {
        self.list_with_scale_sets(&self.compute_collection("virtualMachines"), "virtualMachines").await
    }

    /// A node's VM, with its instance view: by provider ID, or else by name or host name.
    pub(super) async fn find_machine(&self, node: &NodeRef) -> ProviderResult<Option<Value>> {
        let id = match &node.provider_id {
            Some(provider_id) => machine_id(provider_id)?.to_owned(),
            None => {
                let mut found = self.list_machines().await?;
                found.retain(|machine| has_node_name(machine, &node.name));
                match &found[..] {
                    [] => return Ok(None),
                    [machine] => machine.str_at("/id").to_owned(),
                    _ => {
                        return Err(ProviderError::Permanent(format!(
                            "several VMs are named {}: set --provider-id",
                            node.name
                        )));
                    }
                }
            }
        };

        self.client.get(&format!("{}&$expand=instanceView", with_api_version(&id))).await
    }

    pub(super) async fn require_machine(&self, node: &NodeRef) -> ProviderResult<Value> {
        let machine = self.find_machine(node).await?;
        machine.ok_or_else(|| missing_resource_error(&format!("the VM of {}", node.name)))
    }

    pub(super) async fn primary_interface(&self, machine: &Value) -> ProviderResult<Value> {
        let id =
            primary_entry(machine.array_at("/properties/networkProfile/networkInterfaces")).str_at("/id");
        let interface = if id.is_empty() { None } else { self.get(id).await? };
        interface.ok_or_else(|| {
            missing_resource_error(&format!("the network interface of {}", machine.str_at("/name")))
        })
    }

    /// An interface's primary address, if it is in the cluster's virtual network.
    pub(super) fn private_address<'a>(&self, interface: &'a Value) -> Option<&'a str> {
        let configuration = primary_configuration(interface);
        let (network, _) = configuration.str_at("/subnet/id").rsplit_once("/subnets/")?;
        if !network.eq_ignore_ascii_case(&self.layout.network) {
            return None;
        }
        configuration["privateIPAddress"].as_str()
    }

    /// The provider IDs of the resource group's VMs, by primary address. It costs no request per VM.
    pub(super) async fn machines_by_address(&self) -> ProviderResult<BTreeMap<String, String>> {
        let collection = format!("{}/providers/Microsoft.Network/networkInterfaces", self.layout.group);
        let mut machines = BTreeMap::new();
        for interface in self.list_with_scale_sets(&collection, "networkInterfaces").await? {
            let machine = interface.str_at("/properties/virtualMachine/id");
            let is_primary = !machine.is_empty() && interface["properties"]["primary"] != false;
            if is_primary && let Some(address) = self.private_address(&interface) {
                machines.insert(address.to_owned(), provider_id(machine));
            }
        }
        Ok(machines)
    }

    /// The primary addresses of nodes. Those without a VM in the cluster's virtual network are left out.
    pub(super) async fn node_addresses(&self, nodes: &[NodeRef]) -> ProviderResult<Vec<String>> {
        let mut known = BTreeMap::new();
        for (address, provider_id) in self.machines_by_address().await? {
            known.insert(provider_id.to_lowercase(), address);
        }

        let mut addresses = Vec::new();
        for node in nodes {
            if node.provider_id.as_deref().is_some_and(|id| machine_id(id).is_err()) {
                continue;
            }

            if let Some(address) = node.provider_id.as_ref().and_then(|id| known.get(&id.to_lowercase())) {
                addresses.push(address.clone());
            } else if let Some(machine) = self.find_machine(node).await? {
                match self.primary_interface(&machine).await {
                    // The VM is being deleted.
                    Err(ProviderError::NotFound(_)) => {}
                    interface => addresses.extend(self.private_address(&interface?).map(str::to_owned)),
                }
            }
        }

        addresses.stable_sort();
        addresses.dedup();
        Ok(addresses)
    }

    /// The type and the value of each node address that an interface has.
    async fn interface_addresses(&self, interface: &Value) -> ProviderResult<Vec<(String, String)>> {
        let primary = primary_configuration(interface);
        let mut addresses = vec![("InternalIP".to_owned(), primary.str_at("/privateIPAddress").to_owned())];
        for configuration in interface.array_at("/properties/ipConfigurations") {
            let properties = &configuration["properties"];
            // Further IPv4 addresses usually belong to pods.
            if properties["privateIPAddressVersion"] == "IPv6" {
                addresses.push(("InternalIP".to_owned(), properties.str_at("/privateIPAddress").to_owned()));
            }
        }

        if let Some(id) = primary["publicIPAddress"]["id"].as_str() {
            let public = self.get(id).await?.unwrap_or_default();
            addresses.push(("ExternalIP".to_owned(), public.str_at("/properties/ipAddress").to_owned()));
        }

        addresses.retain(|(_, address)| !address.is_empty());
        Ok(addresses)
    }
}

#[async_trait]
impl Instances for Azure {
    /// Azure refills a VM's quota by 12 reads a minute. The node lifecycle controller and each disk that waits for the VM
    /// take four of them.
    fn min_poll_interval(&self) -> Duration {
        Duration::from_secs(15)
    }

    async fn state(&self, node: &NodeRef) -> ProviderResult<InstanceState> {
        let Some(machine) = self.find_machine(node).await? else { return Ok(InstanceState::Gone) };

        let is_off = |status: &Value| {
            matches!(
                status.str_at("/code"),
                "PowerState/stopped" | "PowerState/deallocating" | "PowerState/deallocated"
            )
        };
        let statuses = machine.array_at("/properties/instanceView/statuses");
        Ok(if statuses.iter().any(is_off) { InstanceState::Off } else { InstanceState::On })
    }

    async fn metadata(&self, node: &NodeRef) -> ProviderResult<InstanceMetadata> {
        let machine = self.require_machine(node).await?;
        let interface = self.primary_interface(&machine).await?;
        let addresses = self.interface_addresses(&interface).await?;

        let region = machine.str_at("/location").to_ascii_lowercase();
        let zone = match machine.str_at("/zones/0") {
            "" => machine.i64_at("/properties/instanceView/platformFaultDomain").to_string(),
            zone => format!("{region}-{zone}"),
        };
        let size =
            machine["sku"]["name"].as_str().unwrap_or(machine.str_at("/properties/hardwareProfile/vmSize"));

        Ok(InstanceMetadata {
            provider_id: provider_id(machine.str_at("/id")),
            addresses,
            instance_type: size.to_owned(),
            zone,
            region,
        })
    }
}
