//! Routes of the VPC network to the nodes' pod CIDRs.

use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use http::Method;
use serde_json::{Value, json};

use super::Gce;
use super::compute::{list_filter, path_of};
use super::instances::{instance_path, provider_id};
use crate::provider::{ProviderError, ProviderResult, Route, Routes};
use crate::rest::client::missing_resource_error;
use crate::rest::digest;
use crate::rest::json::Fields;

const PRIORITY: i64 = 1000;

fn is_blackhole(route: &Value) -> bool {
    route.array_at("/warnings").iter().any(|warning| warning["code"] == "NEXT_HOP_INSTANCE_NOT_FOUND")
}

impl Gce {
    fn route_name(&self, cidr: &str) -> String {
        format!("skiff-{}", digest(&[&self.cluster, &self.location.network_name, cidr], 24))
    }

    /// The routes of the cluster's network that pass `filter`.
    async fn network_routes(&self, filter: &str) -> ProviderResult<Vec<Value>> {
        let network = self.location.network();
        let mut routes = self.list_all(&self.location.in_network_project("routes"), filter).await?;
        routes.retain(|route| path_of(route.str_at("/network")) == network);
        Ok(routes)
    }
}

#[async_trait]
impl Routes for Gce {
    async fn list(&self) -> ProviderResult<Vec<Route>> {
        let mut routes = Vec::new();
        for route in self.network_routes("").await? {
            let instance = route.str_at("/nextHopInstance");
            if !instance.is_empty() {
                routes.push(Route {
                    provider_id: provider_id(instance),
                    cidr: route.str_at("/destRange").to_owned(),
                    blackhole: is_blackhole(&route),
                });
            }
        }
        Ok(routes)
    }

    async fn create(&self, route: &Route) -> ProviderResult<()> {
        let next_hop = instance_path(&route.provider_id)?;
        let instance = self.client.get(&next_hop).await?.ok_or_else(|| missing_resource_error(&next_hop))?;
        if !instance.is_true_at("/canIpForward") {
            return Err(ProviderError::Permanent(format!(
                "{next_hop} drops the packets of pods: enable its IP forwarding, or use --configure-cloud-routes=false"
            )));
        }

        let mut exists = false;
        for found in self.network_routes(&list_filter("destRange", &route.cidr)).await? {
            if found.str_at("/destRange") != route.cidr {
                continue;
            }

            if path_of(found.str_at("/nextHopInstance")) == next_hop {
                exists = true;
            } else if self.owns(&found) {
                // Routes cannot be changed.
                self.remove_found(&found).await?;
            } else if found.i64_at("/priority") <= PRIORITY && !is_blackhole(&found) {
                let name = found.str_at("/name");
                let cidr = &route.cidr;
                return Err(ProviderError::Permanent(format!(
                    "the route {name} already leads {cidr} elsewhere"
                )));
            }
        }
        if exists {
            return Ok(());
        }

        let wanted = json!({
            "name": self.route_name(&route.cidr),
            "description": self.ownership_description("pod CIDR"),
            "priority": PRIORITY,
            "network": self.location.network(),
            "destRange": route.cidr,
            "nextHopInstance": next_hop,
        });
        self.write(Method::POST, &self.location.in_network_project("routes"), Some(&wanted)).await
    }

    async fn delete(&self, route: &Route) -> ProviderResult<()> {
        let name = self.route_name(&route.cidr);
        self.remove(&self.location.in_network_project(&format!("routes/{name}"))).await
    }
}
