//! The AWS provider: EC2 instances, routes, EBS volumes and network load balancers (ELBv2), through the query APIs
//! without the SDK.
//!
//! Resources are tagged `kubernetes.io/cluster/NAME = owned`. The nodes' security groups are not changed, and must
//! admit node ports and health checks. Classic and application load balancers and IPv6 are not supported.

mod annotations;
mod attributes;
pub mod checksum;
pub mod client;
mod credential_source;
pub mod credentials;
mod exposure;
mod instances;
mod listeners;
mod load_balancers;
pub mod profile;
mod query;
mod refusals;
mod routes;
mod security_groups;
pub mod session;
pub mod sign;
mod subnets;
mod targets;
mod volumes;
pub mod xml;

use std::path::PathBuf;

use serde::Deserialize;

use crate::environment::{Environment, SettingError};
use crate::provider::{Instances, LoadBalancers, Provider, Routes, Volumes};
use client::{Client, Endpoint, Parameters};
use refusals::{ClientTokens, RefusedDevices};
use session::Session;

/// The provisioner name for EBS volumes. It is also their CSI driver name, so it has no slash.
pub const PROVISIONER: &str = "ebs.aws.skiff.dev";

/// The `aws` section of `--cloud-config`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AwsConfig {
    /// As `eu-central-1`. If empty, that of the environment, the profile or the instance.
    pub region: String,
    /// The VPC of the nodes. If empty, that of the instance.
    pub vpc: String,
    /// Where load balancers have their addresses; those tagged `kubernetes.io/role/elb` (or `internal-elb`) if empty.
    pub subnets: Vec<String>,
    /// The route table for pod CIDRs. Without one, no routes are created.
    pub route_table: Option<String>,
    /// The zone of volumes for which neither pod nor StorageClass gives one. Defaults to the first zone that has a
    /// node.
    pub default_zone: Option<String>,
    /// Overrides the EC2 endpoint.
    pub ec2_endpoint: Option<String>,
    /// Overrides the ELB endpoint.
    pub elb_endpoint: Option<String>,
    /// Overrides the STS endpoint.
    pub sts_endpoint: Option<String>,
    /// Overrides the endpoint of the instance metadata service.
    pub metadata_endpoint: Option<String>,
    /// PEM file of certificate authorities, in place of the system's.
    pub ca_bundle: Option<PathBuf>,
}

/// The AWS provider.
pub struct Aws {
    client: Client,
    ec2: Endpoint,
    elb: Endpoint,
    cluster: String,
    config: AwsConfig,
    clock: api_machinery::clock::Clock,
    /// Held while a device name is chosen and taken.
    attaching: tokio::sync::Mutex<RefusedDevices>,
    client_tokens: offload::Mutex<ClientTokens>,
}

impl Aws {
    /// Validates the settings. Asks the metadata service only for a region or VPC that they lack.
    pub async fn new(
        mut config: AwsConfig,
        cluster: &str,
        environment: &Environment,
    ) -> Result<Self, SettingError> {
        let mut session = Session::new(&config, environment)?;
        session.discover_region().await?;
        config.region = session.region.clone();

        let ec2 = session.ec2(config.ec2_endpoint.as_deref())?;
        let elb = session.elb(config.elb_endpoint.as_deref())?;
        if config.vpc.is_empty() {
            config.vpc = session.discover_vpc().await?;
        }

        let client = Client::new(session)?;
        let clock = environment.clock.clone();
        Ok(Self {
            client,
            ec2,
            elb,
            cluster: cluster.to_owned(),
            config,
            clock,
            attaching: tokio::sync::Mutex::default(),
            client_tokens: offload::Mutex::default(),
        })
    }

    /// The tag that marks this cluster's resources.
    fn cluster_tag(&self) -> String {
        format!("kubernetes.io/cluster/{}", self.cluster)
    }

    fn ec2_tags(&self, parameters: Parameters, kind: &str, tags: &[(&str, &str)]) -> Parameters {
        let cluster_tag = self.cluster_tag();
        let all_tags = tags.iter().copied().chain([(cluster_tag.as_str(), "owned")]);

        let mut parameters = parameters.with("TagSpecification.1.ResourceType", kind);
        for (index, (key, value)) in all_tags.enumerate() {
            let tag = format!("TagSpecification.1.Tag.{}", index + 1);
            parameters = parameters.with(format!("{tag}.Key"), key).with(format!("{tag}.Value"), value);
        }
        parameters
    }
}

impl Provider for Aws {
    fn name(&self) -> &'static str {
        "aws"
    }

    fn instances(&self) -> Option<&dyn Instances> {
        Some(self)
    }

    fn load_balancers(&self) -> Option<&dyn LoadBalancers> {
        Some(self)
    }

    fn routes(&self) -> Option<&dyn Routes> {
        if self.config.route_table.is_some() { Some(self) } else { None }
    }

    fn volumes(&self) -> Option<&dyn Volumes> {
        Some(self)
    }
}
