//! The address of a load balancer: one that the user has reserved, or else one that is reserved for the Service. Either
//! outlives the forwarding rules, which are recreated to change them.

use api_machinery::value_ext::ValueExt;
use http::Method;
use serde_json::{Value, json};

use super::Gce;
use super::compute::{list_filter, path_of};
use super::exposure::Exposure;
use crate::provider::{ProviderError, ProviderResult};
use crate::rest::client::missing_resource_error;
use crate::rest::digest;
use crate::rest::json::{satisfies, without_nulls};

/// The request for an address, without its name and subnet.
fn wanted_address(mark: &str, exposure: &Exposure<'_>) -> Value {
    let address_type = if exposure.is_internal { "INTERNAL" } else { "EXTERNAL" };
    let mut address =
        without_nulls(json!({"description": mark, "addressType": address_type, "address": exposure.address}));

    if exposure.is_internal {
        // The TCP and the UDP forwarding rule share it.
        address["purpose"] = "SHARED_LOADBALANCER_VIP".into();
    } else {
        address["networkTier"] = exposure.tier.unwrap_or("PREMIUM").into();
    }
    address
}

impl Gce {
    /// The addresses that were reserved for a Service.
    pub(super) async fn own_addresses(&self, prefix: &str) -> ProviderResult<Vec<Value>> {
        self.list_own(&self.location.in_region("addresses"), prefix).await
    }

    /// Finds or reserves the address. A new one gets a new name, so the old one stays in use if that fails.
    pub(super) async fn ensure_address(
        &self,
        prefix: &str,
        mark: &str,
        exposure: &Exposure<'_>,
        own: &[Value],
        node_subnetworks: &[&str],
    ) -> ProviderResult<Value> {
        let collection = self.location.in_region("addresses");
        if let Some(name) = exposure.address_name {
            let path = format!("{collection}/{name}");
            let found = self.client.get(&path).await?.ok_or_else(|| missing_resource_error(&path))?;
            return self.check_reserved(found, exposure);
        }

        let subnet = exposure.subnet.or(self.location.subnetwork_name.as_deref());
        let named = subnet.map(|name| self.location.subnetwork(name));
        let subnetworks = match &named {
            Some(named) => vec![named.as_str()],
            None => node_subnetworks.to_vec(),
        };
        let mut wanted = wanted_address(mark, exposure);

        let is_in_place = |address: &Value| {
            !exposure.is_internal
                || subnetworks.is_empty()
                || subnetworks.contains(&path_of(address.str_at("/subnetwork")))
        };
        if let Some(address) = own.iter().find(|address| satisfies(address, &wanted) && is_in_place(address))
        {
            return Ok(address.clone());
        }

        if let Some(requested) = exposure.address {
            let reserved = self.list_all(&collection, &list_filter("address", requested)).await?;
            if let Some(found) = reserved.into_iter().find(|found| found["address"] == requested) {
                return self.check_reserved(found, exposure);
            }
            if !exposure.is_internal {
                return Err(missing_resource_error(&format!(
                    "a static address {requested} in {}",
                    self.location.region
                )));
            }
        }

        if exposure.is_internal {
            let Some(&subnetwork) = subnetworks.first() else {
                return Err(ProviderError::Transient("there is no node to take the subnet from".to_owned()));
            };
            wanted["subnetwork"] = subnetwork.into();
        }
        self.reserve_address(&collection, prefix, wanted).await
    }

    async fn reserve_address(
        &self,
        collection: &str,
        prefix: &str,
        mut wanted: Value,
    ) -> ProviderResult<Value> {
        let settings =
            ["/addressType", "/address", "/networkTier", "/subnetwork"].map(|field| wanted.str_at(field));
        let name = format!("{prefix}-{}", digest(&settings, 8));
        let path = format!("{collection}/{name}");
        wanted["name"] = name.into();

        if self.get_own(&path).await?.is_none() {
            self.write(Method::POST, collection, Some(&wanted)).await?;
        }
        self.get_own(&path).await?.ok_or_else(|| missing_resource_error(&path))
    }

    /// Checks an address that the Service names.
    fn check_reserved(&self, address: Value, exposure: &Exposure<'_>) -> ProviderResult<Value> {
        let subnetwork = exposure.subnet.map(|name| self.location.subnetwork(name));
        let wanted =
            json!({"address": exposure.address, "networkTier": exposure.tier, "subnetwork": subnetwork});

        let what = if self.owns(&address) {
            "is released with the Service that it was reserved for: reserve an address yourself"
        } else if (address["addressType"] == "INTERNAL") != exposure.is_internal {
            "and the load balancer must both be internal or both be external"
        } else if !satisfies(&address, &without_nulls(wanted)) {
            "does not have the Service's loadBalancerIP, network tier or subnet"
        } else {
            return Ok(address);
        };
        Err(ProviderError::Permanent(format!("the address {} {what}", address.str_at("/name"))))
    }
}
