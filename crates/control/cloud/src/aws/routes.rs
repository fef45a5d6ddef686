//! Routes to pod CIDRs, in the configured route table.

use async_trait::async_trait;

use super::Aws;
use super::client::{Pagination, Parameters};
use super::instances::instance_id;
use super::xml::{items, text};
use crate::provider::{InstanceState, Instances, NodeRef, ProviderError, ProviderResult, Route, Routes};

/// The elements that name a route's target. A route to an instance also has the instance's interface.
const TARGETS: [&str; 9] = [
    "instanceId",
    "networkInterfaceId",
    "vpcPeeringConnectionId",
    "transitGatewayId",
    "natGatewayId",
    "gatewayId",
    "localGatewayId",
    "carrierGatewayId",
    "coreNetworkArn",
];

/// A route of the table, to any kind of target.
struct TableEntry {
    cidr: String,
    /// Empty for a kind that is not in [`TARGETS`].
    target: String,
    is_blackhole: bool,
}

impl TableEntry {
    /// The zone is left out: only the instance is compared.
    fn provider_id(&self) -> Option<String> {
        self.target.starts_with("i-").then(|| format!("aws:///{}", self.target))
    }
}

fn parse_entries(page: roxmltree::Node<'_, '_>) -> Vec<TableEntry> {
    let mut entries = Vec::new();
    for table in items(page, &["routeTableSet"]) {
        for route in items(table, &["routeSet"]) {
            let target = TARGETS.into_iter().map(|element| text(route, &[element])).find(|id| !id.is_empty());
            entries.push(TableEntry {
                cidr: text(route, &["destinationCidrBlock"]).to_owned(),
                target: target.unwrap_or_default().to_owned(),
                is_blackhole: text(route, &["state"]) == "blackhole",
            });
        }
    }
    entries
}

impl Aws {
    fn route_table_id(&self) -> ProviderResult<&str> {
        const MISSING: &str =
            "--cloud-config has no routeTable; set one, or pass --configure-cloud-routes=false";
        self.config.route_table.as_deref().ok_or_else(|| ProviderError::Permanent(MISSING.to_owned()))
    }

    async fn table_entries(&self) -> ProviderResult<Vec<TableEntry>> {
        let parameters = Parameters::default().with("RouteTableId.1", self.route_table_id()?);
        let action = "DescribeRouteTables";
        Ok(self.client.list_pages(&self.ec2, action, parameters, Pagination::EC2, parse_entries).await?)
    }

    /// Whether the route's instance no longer exists. The route of one that is only stopped is a blackhole too.
    async fn is_abandoned(&self, entry: &TableEntry) -> ProviderResult<bool> {
        if !entry.is_blackhole {
            return Ok(false);
        }
        let Some(provider_id) = entry.provider_id() else {
            // A terminated instance leaves only the ID of its interface in the route.
            return Ok(entry.target.starts_with("eni-"));
        };

        let node = NodeRef { provider_id: Some(provider_id), ..NodeRef::default() };
        Ok(self.state(&node).await? == InstanceState::Gone)
    }

    /// Lets the route's instance forward pod traffic, and returns the parameters that create or replace the route.
    async fn prepare_route(&self, route: &Route) -> ProviderResult<Parameters> {
        let instance = instance_id(&route.provider_id)?;
        let forwarding =
            Parameters::default().with("InstanceId", instance).with("SourceDestCheck.Value", "false");
        self.client.call(&self.ec2, "ModifyInstanceAttribute", &forwarding).await?;

        Ok(Parameters::default()
            .with("RouteTableId", self.route_table_id()?)
            .with("DestinationCidrBlock", &route.cidr)
            .with("InstanceId", instance))
    }
}

#[async_trait]
impl Routes for Aws {
    async fn list(&self) -> ProviderResult<Vec<Route>> {
        let mut routes = Vec::new();
        for entry in self.table_entries().await? {
            if let Some(provider_id) = entry.provider_id() {
                let blackhole = self.is_abandoned(&entry).await?;
                routes.push(Route { provider_id, cidr: entry.cidr, blackhole });
            }
        }
        Ok(routes)
    }

    async fn create(&self, route: &Route) -> ProviderResult<()> {
        let parameters = self.prepare_route(route).await?;
        match self.client.call(&self.ec2, "CreateRoute", &parameters).await {
            Ok(_) => return Ok(()),
            Err(failure) if failure.code == "RouteAlreadyExists" => {}
            Err(failure) => return Err(failure.into()),
        }

        let Some(existing) = self.table_entries().await?.into_iter().find(|entry| entry.cidr == route.cidr)
        else {
            return Err(ProviderError::Transient(
                "the range has a route that EC2 does not list yet".to_owned(),
            ));
        };
        if existing.target == instance_id(&route.provider_id)? {
            return Ok(());
        }
        if self.is_abandoned(&existing).await? {
            return self.replace(route).await;
        }

        let target = if existing.target.is_empty() { "another target" } else { &existing.target };
        Err(ProviderError::Permanent(format!(
            "it already leads to {target}, which is not a node of this cluster. Give the cluster a pod CIDR that nothing else \
             uses, or delete that route if it is left over"
        )))
    }

    async fn replace(&self, route: &Route) -> ProviderResult<()> {
        let parameters = self.prepare_route(route).await?;
        self.client.call(&self.ec2, "ReplaceRoute", &parameters).await?;
        Ok(())
    }

    async fn delete(&self, route: &Route) -> ProviderResult<()> {
        let parameters = Parameters::default()
            .with("RouteTableId", self.route_table_id()?)
            .with("DestinationCidrBlock", &route.cidr);
        self.client.delete(&self.ec2, "DeleteRoute", &parameters, "InvalidRoute.NotFound").await
    }

    fn has_owners(&self) -> bool {
        false
    }
}
