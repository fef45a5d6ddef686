//! The Azure provider: virtual machines and scale sets, a route table, managed disks and Standard load balancers.
//!
//! A resource belongs to the cluster if it has the cluster's tag. Parts of shared resources (rules, frontends, routes)
//! have no tags, and belong to it if their name has its digest.

mod config;
mod disks;
mod exposure;
mod identity;
mod instances;
mod load_balancer_parts;
mod load_balancers;
mod public_ips;
mod resource_manager;
mod routes;
mod security_rules;

use tokio::sync::Mutex;

use crate::environment::{Environment, SettingError};
use crate::provider::{Instances, LoadBalancers, Provider, Routes, Volumes};
use crate::rest::client::RestClient;
use config::{Config, Layout};

/// The provisioner name for managed disks, and their CSI driver name.
pub const PROVISIONER: &str = "disk.azure.skiff.dev";

/// The Azure provider.
pub struct Azure {
    client: RestClient,
    layout: Layout,
    cluster: String,
    // Azure runs one operation at a time on a resource, so workers take turns instead of failing.
    load_balancer_lock: Mutex<()>,
    security_group_lock: Mutex<()>,
    route_table_lock: Mutex<()>,
}

impl Azure {
    /// A provider for the text of an `azure.json`. What that leaves out is read from the instance metadata service.
    pub async fn new(file: &str, cluster: &str, environment: &Environment) -> Result<Self, SettingError> {
        let Config { http, endpoint, identity, layout } = Config::read(file, cluster, environment).await?;
        Ok(Self {
            client: RestClient::new(http, endpoint, Box::new(identity), environment),
            layout,
            cluster: cluster.to_owned(),
            load_balancer_lock: Mutex::default(),
            security_group_lock: Mutex::default(),
            route_table_lock: Mutex::default(),
        })
    }
}

impl Provider for Azure {
    fn name(&self) -> &'static str {
        "azure"
    }

    fn instances(&self) -> Option<&dyn Instances> {
        Some(self)
    }

    fn load_balancers(&self) -> Option<&dyn LoadBalancers> {
        Some(self)
    }

    fn routes(&self) -> Option<&dyn Routes> {
        if self.layout.route_table.is_some() { Some(self) } else { None }
    }

    fn volumes(&self) -> Option<&dyn Volumes> {
        Some(self)
    }
}
