//! The GCP provider: Compute Engine's instances, routes, persistent disks and passthrough network load balancers.
//!
//! A resource belongs to the cluster if its description is the cluster's mark. Few kinds have labels, and all have a
//! description from the moment that they exist.

mod addresses;
mod backends;
mod compute;
mod config;
mod disks;
mod exposure;
mod identity;
mod instances;
mod load_balancers;
mod routes;

use crate::environment::{Environment, SettingError};
use crate::provider::{Instances, LoadBalancers, Provider, Routes, Volumes};
use crate::rest::client::RestClient;
use config::{Config, Location};

/// The provisioner name for persistent disks, and their CSI driver name.
pub const PROVISIONER: &str = "pd.gce.skiff.dev";

/// The GCP provider.
pub struct Gce {
    client: RestClient,
    location: Location,
    cluster: String,
}

impl Gce {
    /// A provider for the text of a `gce.conf`. What that leaves out is read from the metadata server.
    pub async fn new(file: &str, cluster: &str, environment: &Environment) -> Result<Self, SettingError> {
        let Config { http, endpoint, identity, location } = Config::read(file, environment).await?;
        let client = RestClient::new(http, endpoint, Box::new(identity), environment);
        Ok(Self { client, location, cluster: cluster.to_owned() })
    }
}

impl Provider for Gce {
    fn name(&self) -> &'static str {
        "gce"
    }

    fn instances(&self) -> Option<&dyn Instances> {
        Some(self)
    }

    fn load_balancers(&self) -> Option<&dyn LoadBalancers> {
        Some(self)
    }

    fn routes(&self) -> Option<&dyn Routes> {
        Some(self)
    }

    fn volumes(&self) -> Option<&dyn Volumes> {
        Some(self)
    }
}
