//! Standard load balancers. A VM can be behind only one public and one internal load balancer, so Services share those
//! two. The backend pool lists the nodes' addresses, so their network interfaces and scale sets are never written.

use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use serde_json::{Value, json};

use super::Azure;
use super::exposure::{self, Clients, Exposure, SUBNET, is_internal};
use super::load_balancer_parts::{FRONTENDS, POOLS, Parts, Target, is_empty};
use super::resource_manager::{Edit, has_failed};
use super::security_rules::wanted_rules;
use crate::provider::{Ingress, LoadBalancerSpec, LoadBalancers, ProviderError, ProviderResult, ServiceId};
use crate::rest::client::foreign_resource_error;
use crate::rest::digest;
use crate::rest::json::without_nulls;
use crate::rest::service::{ingress, resource_prefix};

impl Azure {
    fn target<'a>(&self, prefix: &'a str, is_internal: bool) -> Target<'a> {
        let id = format!("{}{}", self.layout.load_balancer, if is_internal { "-internal" } else { "" });
        Target { id, prefix, pool: format!("skiff-{}-nodes", digest(&[&self.cluster], 12)) }
    }

    fn new_load_balancer(&self) -> Value {
        json!({"location": self.layout.location, "sku": {"name": "Standard"}, "tags": self.tags("Services")})
    }

    /// Puts the Service's parts on the load balancer, which is created for the first Service and deleted after the last.
    /// The caller holds the lock.
    async fn set_parts(&self, target: &Target<'_>, parts: &Parts) -> ProviderResult<Value> {
        let editor = |current: Option<&Value>| {
            let mut balancer = current.cloned().unwrap_or_else(|| self.new_load_balancer());
            let is_changed = target.set_parts(&mut balancer, parts);

            if self.owns(&balancer) && is_empty(&balancer) {
                Ok(Edit::Delete)
            } else if self.owns(&balancer) || self.layout.is_load_balancer_named {
                Ok(if is_changed || has_failed(&balancer) { Edit::Put(balancer) } else { Edit::Keep })
            } else if is_changed {
                Err(foreign_resource_error(&target.id))
            } else {
                Ok(Edit::Keep)
            }
        };
        self.modify(&target.id, &editor).await
    }

    async fn leave_load_balancer(&self, prefix: &str, is_internal: bool) -> ProviderResult<()> {
        let _turn = self.load_balancer_lock.lock().await;
        self.set_parts(&self.target(prefix, is_internal), &Parts::default()).await.map(drop)
    }

    /// A frontend's subnet cannot change, so it is part of the name.
    fn internal_frontend(&self, prefix: &str, exposure: &Exposure<'_>) -> ProviderResult<Value> {
        let named = exposure.subnet.map(|name| format!("{}/subnets/{name}", self.layout.network));
        let Some(subnet) = named.as_ref().or(self.layout.subnet.as_ref()) else {
            return Err(ProviderError::Permanent(format!(
                "an internal load balancer needs subnetName or {SUBNET}"
            )));
        };

        Ok(without_nulls(json!({
            "name": format!("{prefix}-{}", digest(&[&subnet.to_lowercase()], 8)),
            "properties": {
                "subnet": {"id": subnet},
                "privateIPAddress": exposure.address,
                "privateIPAllocationMethod": if exposure.address.is_some() { "Static" } else { "Dynamic" },
            },
        })))
    }

    /// Writes the Service's parts and the pool's addresses, and returns the frontend as Azure has completed it.
    async fn join_load_balancer(
        &self,
        spec: &LoadBalancerSpec,
        prefix: &str,
        exposure: &Exposure<'_>,
        frontend: Value,
    ) -> ProviderResult<Value> {
        let target = self.target(prefix, exposure.is_internal);
        let parts = target.parts(spec, exposure, frontend, self.layout.disable_outbound_snat);

        let mut members = Vec::new();
        for address in self.node_addresses(&spec.nodes).await? {
            members.push(json!({"name": address, "properties": {"ipAddress": address}}));
        }
        let mut pool = json!({"properties": {"loadBalancerBackendAddresses": members}});
        if !members.is_empty() {
            pool["properties"]["virtualNetwork"] = json!({"id": self.layout.network});
        }

        let _turn = self.load_balancer_lock.lock().await;
        let balancer = self.set_parts(&target, &parts).await?;
        // Addresses can be set only through the pool's own resource.
        self.set_part(&target.part_id(POOLS, &target.pool), Some(&pool)).await?;

        let frontends = balancer["properties"][FRONTENDS].array_or_empty();
        let own = frontends.iter().find(|frontend| frontend.str_at("/name").starts_with(prefix));
        Ok(own.cloned().unwrap_or_default())
    }
}

#[async_trait]
impl LoadBalancers for Azure {
    fn restore(&self, _held: &[(ServiceId, Vec<Ingress>)]) {}

    fn warnings(&self, spec: &LoadBalancerSpec) -> Vec<String> {
        let mut warnings = exposure::warnings(spec);
        if self.layout.security_group.is_none() && !is_internal(spec) {
            warnings.push(
                "securityGroupName is not set: clients are admitted only by your own security rules"
                    .to_owned(),
            );
        }
        warnings
    }

    async fn ensure(&self, spec: &LoadBalancerSpec) -> ProviderResult<Vec<Ingress>> {
        let prefix = resource_prefix(&self.cluster, &spec.service);
        let mut published = spec.clone();
        published.ports.retain(|port| !exposure::is_port_omitted(spec, port.port));
        let omits_ports = published.ports.len() < spec.ports.len();
        let spec = &published;

        // These come before validation, so that a Service that has become more private does not stay open.
        self.leave_load_balancer(&prefix, !is_internal(spec)).await?;
        let clients = Clients::of(spec);
        if clients.needs_security_group && self.layout.security_group.is_none() {
            self.leave_load_balancer(&prefix, is_internal(spec)).await?;
            let what = "the Service's annotations restrict its clients, which needs securityGroupName";
            return Err(ProviderError::Permanent(what.to_owned()));
        }
        if clients.is_restricted || omits_ports {
            self.restrict_current_address(spec, &prefix).await?;
        }

        let exposure = Exposure::of(spec)?;
        let (frontend, public) = if exposure.is_internal {
            (self.internal_frontend(&prefix, &exposure)?, Value::Null)
        } else {
            let public = self.ensure_public_ip(&spec.service, &prefix, &exposure).await?;
            (json!({"name": prefix, "properties": {"publicIPAddress": {"id": public["id"]}}}), public)
        };
        let frontend = self.join_load_balancer(spec, &prefix, &exposure, frontend).await?;

        let address = public["properties"]["ipAddress"]
            .as_str()
            .unwrap_or(frontend.str_at("/properties/privateIPAddress"));
        let status = ingress(address)?;

        // Nodes serve a new address only once it is in the status, so it is never open without these rules.
        self.set_security_rules(&prefix, wanted_rules(spec, &prefix, address)).await?;
        if public.str_at("/name") != prefix {
            self.delete_public_ip(&prefix).await?;
        }
        Ok(status)
    }

    async fn update(&self, spec: &LoadBalancerSpec) -> ProviderResult<()> {
        self.ensure(spec).await.map(drop)
    }

    async fn delete(&self, service: &ServiceId) -> ProviderResult<()> {
        let prefix = resource_prefix(&self.cluster, service);
        for is_internal in [false, true] {
            self.leave_load_balancer(&prefix, is_internal).await?;
        }

        self.set_security_rules(&prefix, Vec::new()).await?;
        self.delete_public_ip(&prefix).await
    }
}
