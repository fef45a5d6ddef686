//! The backends of a load balancer: a network endpoint group for each zone and subnet that has nodes. Unlike instance
//! groups, these can overlap, so Services share nothing and nodes may be in managed instance groups.

use std::collections::BTreeMap;

use api_machinery::value_ext::ValueExt;
use http::Method;
use serde_json::{Value, json};
use small_code::CollectBTree;

use super::Gce;
use super::compute::path_of;
use super::config::region_of;
use super::exposure::MAX_BACKENDS;
use crate::provider::{LoadBalancerSpec, NodeRef, ProviderResult};
use crate::rest::{digest, last_segment};

/// The names of instances, by zone and subnetwork path.
pub(super) type Backends = BTreeMap<(String, String), Vec<String>>;

impl Gce {
    /// Nodes without an instance in the cluster's region and network cannot be backends, and are left out.
    pub(super) async fn backends(&self, spec: &LoadBalancerSpec) -> ProviderResult<Backends> {
        // Each Service takes another stable subset of a large cluster.
        let ranked: BTreeMap<String, &NodeRef> = spec
            .nodes
            .iter()
            .map(|node| (digest(&[&spec.service.uid, &node.name], 32), node))
            .collect_btree();
        let nodes: Vec<&NodeRef> = ranked.into_values().take(MAX_BACKENDS).collect();

        let mut backends = Backends::new();
        for instance in self.instances_of(&nodes).await? {
            let zone = last_segment(instance.str_at("/zone"));
            if region_of(zone) == self.location.region
                && let Some(interface) = self.cluster_interface(&instance)
            {
                let group = (zone.to_owned(), path_of(interface.str_at("/subnetwork")).to_owned());
                backends.entry(group).or_default().push(instance.str_at("/name").to_owned());
            }
        }
        Ok(backends)
    }

    /// Creates and fills the groups, and returns their paths.
    pub(super) async fn ensure_groups(
        &self,
        prefix: &str,
        mark: &str,
        backends: &Backends,
    ) -> ProviderResult<Vec<String>> {
        let mut paths = Vec::new();
        for ((zone, subnetwork), instances) in backends {
            let collection = format!("projects/{}/zones/{zone}/networkEndpointGroups", self.location.project);
            let name = format!("{prefix}-{}", digest(&[subnetwork], 8));
            let path = format!("{collection}/{name}");
            if self.get_own(&path).await?.is_none() {
                let group = json!({
                    "name": name, "description": mark, "networkEndpointType": "GCE_VM_IP",
                    "network": self.location.network(), "subnetwork": subnetwork,
                });
                self.write(Method::POST, &collection, Some(&group)).await?;
            }

            self.set_endpoints(&path, instances).await?;
            paths.push(path);
        }
        Ok(paths)
    }

    async fn set_endpoints(&self, group: &str, instances: &[String]) -> ProviderResult<()> {
        let listed = self.list_all(&format!("{group}/listNetworkEndpoints"), "").await?;
        let mut missing = instances.to_vec();
        let mut stale = Vec::new();
        for endpoint in listed.iter().map(|item| &item["networkEndpoint"]) {
            let name = last_segment(endpoint.str_at("/instance"));
            missing.retain(|instance| instance != name);
            if !instances.iter().any(|instance| instance == name) {
                stale.push(endpoint.clone());
            }
        }
        let missing: Vec<Value> = missing.iter().map(|instance| json!({"instance": instance})).collect();

        // Detaching first keeps a full backend service within its limit.
        for (action, endpoints) in [("detach", stale), ("attach", missing)] {
            if !endpoints.is_empty() {
                let body = json!({"networkEndpoints": endpoints});
                self.write(Method::POST, &format!("{group}/{action}NetworkEndpoints"), Some(&body)).await?;
            }
        }
        Ok(())
    }

    /// Deletes the Service's groups, except those in `keep`.
    pub(super) async fn remove_groups(&self, prefix: &str, keep: &[String]) -> ProviderResult<()> {
        for group in self.list_own(&self.location.aggregated("networkEndpointGroups"), prefix).await? {
            if !keep.iter().any(|path| path == path_of(group.str_at("/selfLink"))) {
                self.remove_found(&group).await?;
            }
        }
        Ok(())
    }
}
