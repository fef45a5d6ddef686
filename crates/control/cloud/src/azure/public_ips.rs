//! The public IP address of a load balancer: one that the user has created, or else one that is created for the Service.

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::Azure;
use super::config::group_id;
use super::exposure::Exposure;
use super::resource_manager::{Edit, has_failed};
use crate::provider::{ProviderError, ProviderResult, ServiceId};
use crate::rest::client::{foreign_resource_error, missing_resource_error};

fn public_ips_path(group: &str) -> String {
    format!("{group}/providers/Microsoft.Network/publicIPAddresses")
}

fn dns_label(address: &Value) -> Option<&str> {
    address["properties"]["dnsSettings"]["domainNameLabel"].as_str()
}

fn set_dns_label(address: &mut Value, label: Option<&str>) {
    let Some(properties) = address["properties"].as_object_mut() else { return };
    properties.remove("dnsSettings");
    if let Some(label) = label {
        properties.insert("dnsSettings".to_owned(), json!({"domainNameLabel": label}));
    }
}

impl Azure {
    /// Finds or creates the address. `name` is that of the Service's own.
    pub(super) async fn ensure_public_ip(
        &self,
        service: &ServiceId,
        name: &str,
        exposure: &Exposure<'_>,
    ) -> ProviderResult<Value> {
        if exposure.address.or(exposure.address_name).is_some() {
            return self.find_public_ip(name, exposure).await;
        }

        let id = format!("{}/{name}", public_ips_path(&self.layout.group));
        let editor = |current: Option<&Value>| {
            let mut address = match current {
                Some(current) if !self.owns(current) => return Err(foreign_resource_error(&id)),
                Some(current) if dns_label(current) == exposure.dns_label && !has_failed(current) => {
                    return Ok(Edit::Keep);
                }
                Some(current) => current.clone(),
                None => json!({
                    "location": self.layout.location, "sku": {"name": "Standard"},
                    "tags": self.tags(&format!("Service {}", service.key)),
                    "properties": {"publicIPAllocationMethod": "Static", "publicIPAddressVersion": "IPv4"},
                }),
            };

            set_dns_label(&mut address, exposure.dns_label);
            Ok(Edit::Put(address))
        };
        self.modify(&id, &editor).await
    }

    /// The existing address that the Service requests. It is never changed.
    async fn find_public_ip(&self, own_name: &str, exposure: &Exposure<'_>) -> ProviderResult<Value> {
        let group = exposure.address_group.map(|group| group_id(&self.layout.subscription, group));
        let collection = public_ips_path(group.as_ref().unwrap_or(&self.layout.group));
        let mut candidates = match exposure.address_name {
            Some(name) => Vec::from_iter(self.get(&format!("{collection}/{name}")).await?),
            None => self.list_all(&collection).await?,
        };
        if let Some(address) = exposure.address {
            candidates.retain(|found| found["properties"]["ipAddress"] == address);
        }

        let wanted = exposure.address.or(exposure.address_name).unwrap_or_default();
        let found =
            candidates.pop().ok_or_else(|| missing_resource_error(&format!("{wanted} in {collection}")))?;
        if self.owns(&found) && found.str_at("/name") != own_name {
            return Err(ProviderError::Permanent(format!(
                "the address {wanted} is deleted with the Service that it was created for: create an address yourself"
            )));
        }
        Ok(found)
    }

    pub(super) async fn delete_public_ip(&self, name: &str) -> ProviderResult<()> {
        let id = format!("{}/{name}", public_ips_path(&self.layout.group));
        let editor = |current: Option<&Value>| match current {
            Some(address) if self.owns(address) => Ok(Edit::Delete),
            _ => Ok(Edit::Keep),
        };
        self.modify(&id, &editor).await.map(drop)
    }
}
