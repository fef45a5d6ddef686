//! Routes to pod CIDRs, in the configured route table.

use async_trait::async_trait;

use super::Aws;
use super::client::{Pagination, Parameters};
use super::instances::instance_id;
use super::xml::{items, text};
use crate::provider::{ProviderError, ProviderResult, Route, Routes};

impl Aws {
    fn route_table_id(&self) -> ProviderResult<&str> {
        let table = self.config.route_table.as_deref();
        table.ok_or_else(|| {
            ProviderError::Permanent(
                "--cloud-config has no routeTable; set one, or pass --configure-cloud-routes=false"
                    .to_owned(),
            )
        })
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
        let tables =
            self.client.list_pages(&self.ec2, "DescribeRouteTables", parameters, Pagination::EC2, |page| {
                let tables = items(page, &["routeTableSet"]);
                let routes = tables.into_iter().flat_map(|table| items(table, &["routeSet"]));
                let to_machines = routes.filter(|route| text(*route, &["instanceId"]).starts_with("i-"));
                to_machines
                    .map(|route| Route {
                        // The zone is left out: only the machine counts.
                        provider_id: format!("aws:///{}", text(route, &["instanceId"])),
                        cidr: text(route, &["destinationCidrBlock"]).to_owned(),
                        blackhole: text(route, &["state"]) == "blackhole",
                    })
                    .collect()
            });
        Ok(tables.await?)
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
        match self.client.call(&self.ec2, "DeleteRoute", &parameters).await {
            Ok(_) => Ok(()),
            Err(failure) if failure.code == "InvalidRoute.NotFound" => Ok(()),
            Err(failure) => Err(failure.into()),
        }
    }
}
