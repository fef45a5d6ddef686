//! Routes to the nodes' pod CIDRs in the user's route table. Each is written on its own, so the rest of the table stays.

use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use serde_json::{Value, json};

use super::Azure;
use super::resource_manager::has_failed;
use crate::provider::{NodeRef, ProviderError, ProviderResult, Route, Routes};
use crate::rest::client::missing_resource_error;
use crate::rest::digest;
use crate::rest::json::{Fields, satisfies};

impl Azure {
    fn route_table(&self) -> ProviderResult<&str> {
        self.layout
            .route_table
            .as_deref()
            .ok_or_else(|| ProviderError::Permanent("routeTableName is not set".to_owned()))
    }

    fn route_name(&self, cidr: &str) -> String {
        let suffix = cidr.replace(|letter: char| !letter.is_ascii_digit(), "-");
        format!("skiff-{}-{suffix}", digest(&[&self.cluster], 12))
    }

    async fn table_routes(&self) -> ProviderResult<Vec<Value>> {
        self.list_all(&format!("{}/routes", self.route_table()?)).await
    }

    async fn edit_route(&self, cidr: &str, wanted: Option<&Value>) -> ProviderResult<()> {
        let id = format!("{}/routes/{}", self.route_table()?, self.route_name(cidr));
        let _turn = self.route_table_lock.lock().await;
        self.set_part(&id, wanted).await
    }
}

#[async_trait]
impl Routes for Azure {
    async fn list(&self) -> ProviderResult<Vec<Route>> {
        let table = self.table_routes().await?;
        let machines = self.machines_by_address().await?;

        let mut routes = Vec::new();
        for route in table.iter().filter(|route| route["properties"]["nextHopType"] == "VirtualAppliance") {
            let machine = machines.get(route.str_at("/properties/nextHopIpAddress"));
            routes.push(Route {
                provider_id: machine.cloned().unwrap_or_default(),
                cidr: route.str_at("/properties/addressPrefix").to_owned(),
                blackhole: machine.is_none() || has_failed(route),
            });
        }
        Ok(routes)
    }

    async fn create(&self, route: &Route) -> ProviderResult<()> {
        let node = NodeRef { provider_id: Some(route.provider_id.clone()), ..NodeRef::default() };
        let machine =
            self.find_machine(&node).await?.ok_or_else(|| missing_resource_error(&route.provider_id))?;
        let interface = self.primary_interface(&machine).await?;

        let refuse = |what: &str| {
            ProviderError::Permanent(format!("the interface {} {what}", interface.str_at("/name")))
        };
        let Some(address) = self.private_address(&interface) else {
            return Err(refuse("is not in the cluster's virtual network"));
        };
        if !interface.is_true_at("/properties/enableIPForwarding") {
            return Err(refuse(
                "drops the packets of pods: enable its IP forwarding, or use --configure-cloud-routes=false",
            ));
        }

        let wanted = json!({"properties": {
            "addressPrefix": route.cidr, "nextHopType": "VirtualAppliance", "nextHopIpAddress": address,
        }});

        let routes = self.table_routes().await?;
        let name = self.route_name(&route.cidr);
        let is_other = |found: &&Value| {
            found.str_at("/properties/addressPrefix") == route.cidr && found.str_at("/name") != name
        };
        match routes.iter().find(is_other) {
            None => self.edit_route(&route.cidr, Some(&wanted)).await,
            Some(other) if satisfies(other, &wanted) => Ok(()),
            Some(other) => Err(ProviderError::Permanent(format!(
                "the route {} already leads {} elsewhere",
                other.str_at("/name"),
                route.cidr
            ))),
        }
    }

    async fn delete(&self, route: &Route) -> ProviderResult<()> {
        self.edit_route(&route.cidr, None).await
    }
}
