//! Routes to pod CIDRs, in the configured route table.

use async_trait::async_trait;

use super::Aws;
use super::client::{Pagination, Parameters};
use super::instances::instance_id;
use super::xml::{items, text};
use crate::provider::{ProviderError, ProviderResult, Route, Routes};

/// The routes of a page of route tables that lead to instances.
fn parse_routes(page: roxmltree::Node<'_, '_>) -> Vec<Route> {
    let mut routes = Vec::new();
    for table in items(page, &["routeTableSet"]) {
        for route in items(table, &["routeSet"]) {
            let instance = text(route, &["instanceId"]);
            if !instance.starts_with("i-") {
                continue;
            }

            routes.push(Route {
                // The zone is left out: only the instance is compared.
                provider_id: format!("aws:///{instance}"),
                cidr: text(route, &["destinationCidrBlock"]).to_owned(),
                blackhole: text(route, &["state"]) == "blackhole",
            });
        }
    }
    routes
}

impl Aws {
    fn route_table_id(&self) -> ProviderResult<&str> {
        const MISSING: &str =
            "--cloud-config has no routeTable; set one, or pass --configure-cloud-routes=false";
        self.config.route_table.as_deref().ok_or_else(|| ProviderError::Permanent(MISSING.to_owned()))
    }

    /// Disables the source/destination check, so that the instance can forward pod traffic.
    async fn disable_source_dest_check(&self, instance: &str) -> ProviderResult<()> {
        let parameters =
            Parameters::default().with("InstanceId", instance).with("SourceDestCheck.Value", "false");
        self.client.call(&self.ec2, "ModifyInstanceAttribute", &parameters).await?;
        Ok(())
    }
}

#[async_trait]
impl Routes for Aws {
    async fn list(&self) -> ProviderResult<Vec<Route>> {
        let parameters = Parameters::default().with("RouteTableId.1", self.route_table_id()?);
        let action = "DescribeRouteTables";
        Ok(self.client.list_pages(&self.ec2, action, parameters, Pagination::EC2, parse_routes).await?)
    }

    async fn create(&self, route: &Route) -> ProviderResult<()> {
        let instance = instance_id(&route.provider_id)?;
        self.disable_source_dest_check(instance).await?;

        let parameters = Parameters::default()
            .with("RouteTableId", self.route_table_id()?)
            .with("DestinationCidrBlock", &route.cidr)
            .with("InstanceId", instance);
        match self.client.call(&self.ec2, "CreateRoute", &parameters).await {
            Ok(_) => Ok(()),
            Err(failure) if failure.code == "RouteAlreadyExists" => {
                self.client.call(&self.ec2, "ReplaceRoute", &parameters).await?;
                Ok(())
            }
            Err(failure) => Err(failure.into()),
        }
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
