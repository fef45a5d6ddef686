//! External and internal passthrough network load balancers. A Service has an address, a health check and two firewall
//! rules, and for each protocol a backend service and a forwarding rule.
//!
//! Packets and health checks arrive with the load balancer's address as their destination, so node ports are not used.

use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use http::Method;
use serde_json::{Value, json};

use super::Gce;
use super::compute::path_of;
use super::exposure::{self, Exposure, scheme};
use crate::provider::{Ingress, LoadBalancerSpec, LoadBalancers, ProviderResult, ServiceId};
use crate::rest::json::satisfies;
use crate::rest::service::{
    HEALTH_PATH, PROTOCOLS, health_port, ingress, port_ranges, ports, resource_prefix, valid_ranges,
};

/// Where Google's health checks come from.
const HEALTH_CHECK_SOURCES: [&str; 4] =
    ["35.191.0.0/16", "130.211.0.0/22", "209.85.152.0/22", "209.85.204.0/22"];
/// The most ports that a forwarding rule can list.
const MAX_LISTED_PORTS: usize = 5;

/// The load balancer of one Service.
struct Balancer<'a> {
    gce: &'a Gce,
    prefix: String,
    /// The description that marks its resources as the cluster's.
    mark: String,
}

impl<'a> Balancer<'a> {
    fn of(gce: &'a Gce, service: &ServiceId) -> Self {
        let mark = gce.ownership_description(&format!("Service {}", service.key));
        Self { gce, prefix: resource_prefix(&gce.cluster, service), mark }
    }

    fn name(&self, suffix: &str) -> String {
        format!("{}-{}", self.prefix, suffix.to_ascii_lowercase())
    }

    fn regional_path(&self, kind: &str, suffix: &str) -> String {
        self.gce.location.in_region(&format!("{kind}/{}", self.name(suffix)))
    }

    fn firewall_path(&self, suffix: &str) -> String {
        self.gce.location.in_network_project(&format!("firewalls/{}", self.name(suffix)))
    }

    async fn ensure(&self, spec: &LoadBalancerSpec) -> ProviderResult<Vec<Ingress>> {
        let gce = self.gce;
        // This comes before validation, so that a Service that has become internal does not stay public.
        for protocol in PROTOCOLS {
            if let Some(service) = gce.get_own(&self.regional_path("backendServices", protocol)).await?
                && (service["loadBalancingScheme"] != scheme(spec) || ports(spec, protocol).is_empty())
            {
                self.remove_protocol(protocol).await?;
            }
        }
        self.restrict_current_address(spec).await?;

        let exposure = Exposure::of(spec)?;
        let backends = gce.backends(spec).await?;
        let subnetworks: Vec<&str> = backends.keys().map(|(_, subnetwork)| subnetwork.as_str()).collect();
        let own_addresses = gce.own_addresses(&self.prefix).await?;
        let address =
            gce.ensure_address(&self.prefix, &self.mark, &exposure, &own_addresses, &subnetworks).await?;
        let status = ingress(address.str_at("/address"))?;

        self.ensure_firewalls(spec, address.str_at("/address")).await?;
        gce.apply(&gce.location.in_region("healthChecks"), self.health_check(spec)).await?;

        let groups = gce.ensure_groups(&self.prefix, &self.mark, &backends).await?;
        for protocol in PROTOCOLS.into_iter().filter(|protocol| !ports(spec, protocol).is_empty()) {
            self.ensure_backend_service(spec, protocol, &groups).await?;
            self.ensure_forwarding_rule(spec, protocol, &exposure, &address).await?;
        }

        gce.remove_groups(&self.prefix, &groups).await?;
        for unused in own_addresses.iter().filter(|own| own["name"] != address["name"]) {
            gce.remove_found(unused).await?;
        }
        Ok(status)
    }

    fn health_check(&self, spec: &LoadBalancerSpec) -> Value {
        json!({
            "name": self.name("health"), "description": self.mark, "type": "HTTP",
            "httpHealthCheck": {"port": health_port(spec), "requestPath": HEALTH_PATH},
            "checkIntervalSec": 3, "timeoutSec": 2, "healthyThreshold": 1, "unhealthyThreshold": 2,
        })
    }

    /// Applies the source ranges to the address that the Service already has, so that they hold even if a later step fails.
    async fn restrict_current_address(&self, spec: &LoadBalancerSpec) -> ProviderResult<()> {
        if spec.source_ranges.is_empty() {
            return Ok(());
        }

        let Some(rule) = self.gce.get_own(&self.firewall_path("clients")).await? else { return Ok(()) };
        self.ensure_firewalls(spec, rule.str_at("/destinationRanges/0")).await
    }

    async fn ensure_firewalls(&self, spec: &LoadBalancerSpec, address: &str) -> ProviderResult<()> {
        let mut allowed = Vec::new();
        for protocol in PROTOCOLS {
            let ranges = port_ranges(&ports(spec, protocol));
            if !ranges.is_empty() {
                allowed.push(json!({"IPProtocol": protocol.to_ascii_lowercase(), "ports": ranges}));
            }
        }
        let clients = match spec.source_ranges.as_slice() {
            [] => json!(["0.0.0.0/0"]),
            ranges => json!(valid_ranges(ranges)),
        };
        self.ensure_firewall("clients", clients, address, allowed).await?;

        let probes = vec![json!({"IPProtocol": "tcp", "ports": [health_port(spec).to_string()]})];
        self.ensure_firewall("health", json!(HEALTH_CHECK_SOURCES), address, probes).await
    }

    async fn ensure_firewall(
        &self,
        suffix: &str,
        sources: Value,
        address: &str,
        allowed: Vec<Value>,
    ) -> ProviderResult<()> {
        // A rule without sources would admit every client.
        if sources.array_or_empty().is_empty() {
            return self.gce.remove(&self.firewall_path(suffix)).await;
        }

        let location = &self.gce.location;
        let rule = json!({
            "name": self.name(suffix), "description": self.mark, "network": location.network(),
            "direction": "INGRESS", "sourceRanges": sources, "destinationRanges": [address],
            "targetTags": location.node_tags, "allowed": allowed,
        });
        self.gce.apply(&location.in_network_project("firewalls"), rule).await
    }

    async fn ensure_backend_service(
        &self,
        spec: &LoadBalancerSpec,
        protocol: &str,
        groups: &[String],
    ) -> ProviderResult<()> {
        let backends: Vec<Value> =
            groups.iter().map(|group| json!({"group": group, "balancingMode": "CONNECTION"})).collect();
        let mut service = json!({
            "name": self.name(protocol), "description": self.mark, "protocol": protocol,
            "loadBalancingScheme": scheme(spec), "healthChecks": [self.regional_path("healthChecks", "health")],
            "sessionAffinity": if spec.client_affinity { "CLIENT_IP" } else { "NONE" }, "backends": backends,
        });
        if scheme(spec) == "INTERNAL" {
            service["network"] = self.gce.location.network().into();
        }

        self.gce.apply(&self.gce.location.in_region("backendServices"), service).await
    }

    async fn ensure_forwarding_rule(
        &self,
        spec: &LoadBalancerSpec,
        protocol: &str,
        exposure: &Exposure<'_>,
        address: &Value,
    ) -> ProviderResult<()> {
        let gce = self.gce;
        let is_internal = exposure.is_internal;
        let mut rule = json!({
            "name": self.name(protocol), "description": self.mark, "loadBalancingScheme": scheme(spec),
            "IPAddress": address["address"], "IPProtocol": protocol,
            "backendService": self.regional_path("backendServices", protocol),
        });
        if is_internal {
            rule["network"] = gce.location.network().into();
            rule["subnetwork"] = path_of(address.str_at("/subnetwork")).into();
            rule["allowGlobalAccess"] = exposure.global_access.into();
        } else {
            rule["networkTier"] = address["networkTier"].as_str().unwrap_or("PREMIUM").into();
        }

        // With more ports than can be listed, the firewall rule selects them.
        let ports = ports(spec, protocol);
        match ports[..] {
            [first, .., last] if ports.len() > MAX_LISTED_PORTS && !is_internal => {
                rule["portRange"] = format!("{first}-{last}").into();
            }
            _ if ports.len() > MAX_LISTED_PORTS => rule["allPorts"] = true.into(),
            _ => rule["ports"] = ports.iter().map(u16::to_string).collect(),
        }

        match gce.get_own(&self.regional_path("forwardingRules", protocol)).await? {
            Some(existing) if satisfies(&existing, &rule) => return Ok(()),
            Some(existing) => gce.remove_found(&existing).await?,
            None => {}
        }
        gce.write(Method::POST, &gce.location.in_region("forwardingRules"), Some(&rule)).await
    }

    async fn remove_protocol(&self, protocol: &str) -> ProviderResult<()> {
        for kind in ["forwardingRules", "backendServices"] {
            self.gce.remove(&self.regional_path(kind, protocol)).await?;
        }
        Ok(())
    }

    async fn delete(&self) -> ProviderResult<()> {
        let gce = self.gce;
        let location = &self.gce.location;
        gce.finish_operations(&location.project, &self.prefix).await?;
        if location.network_project != location.project {
            gce.finish_operations(&location.network_project, &self.prefix).await?;
        }

        for protocol in PROTOCOLS {
            self.remove_protocol(protocol).await?;
        }
        gce.remove_groups(&self.prefix, &[]).await?;
        for path in [
            self.regional_path("healthChecks", "health"),
            self.firewall_path("clients"),
            self.firewall_path("health"),
        ] {
            gce.remove(&path).await?;
        }

        for address in gce.own_addresses(&self.prefix).await? {
            gce.remove_found(&address).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl LoadBalancers for Gce {
    fn restore(&self, _held: &[(ServiceId, Vec<Ingress>)]) {}

    fn warnings(&self, spec: &LoadBalancerSpec) -> Vec<String> {
        exposure::warnings(spec)
    }

    async fn ensure(&self, spec: &LoadBalancerSpec) -> ProviderResult<Vec<Ingress>> {
        Balancer::of(self, &spec.service).ensure(spec).await
    }

    async fn update(&self, spec: &LoadBalancerSpec) -> ProviderResult<()> {
        self.ensure(spec).await.map(drop)
    }

    async fn delete(&self, service: &ServiceId) -> ProviderResult<()> {
        Balancer::of(self, service).delete().await
    }
}
