//! Flags of `skiff cloud-controller-manager`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use api_client::options::{LeaderElection, SecureServing, parse_interval, read_yaml};
use api_machinery::range::Range;
use clap::{ArgAction, Args};
use field_support::flags::Program;

use crate::environment::Environment;

/// The name of the component and of its Lease.
pub const NAME: &str = "cloud-controller-manager";

/// The default port for health checks and metrics.
pub const PORT: u16 = 10258;

/// The program, and upstream's flags that it does not honour.
pub static PROGRAM: Program =
    Program { name: NAME, table: include_str!("flags.txt"), log_targets: &["cloud", "component"] };

/// Flags of `skiff cloud-controller-manager`. Credentials come from the cloud's usual sources.
#[derive(Args, Clone, Debug)]
#[command(after_help = PROGRAM.help())]
pub struct CloudControllerManagerFlags {
    /// Kubeconfig for the API server
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Cloud provider: aws, azure, gce or bare-metal
    #[arg(long)]
    pub cloud_provider: String,
    /// Configuration file of the cloud provider
    #[arg(long)]
    pub cloud_config: Option<PathBuf>,
    /// Name that identifies this cluster's cloud resources; by default a unique one, which is recorded in the cluster
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub cluster_name: Option<String>,
    /// Create cloud routes to the pod CIDR of each node
    #[arg(long, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub configure_cloud_routes: bool,
    /// CIDR of pod IPs; routes outside it are not touched
    #[arg(long)]
    pub cluster_cidr: Option<String>,
    /// Interval for checking whether the instance of a NotReady node still exists
    #[arg(long, default_value = "5s", value_parser = parse_interval)]
    pub node_monitor_period: Duration,
    /// Interval for updating node addresses from the cloud provider
    #[arg(long, default_value = "5m", value_parser = parse_interval)]
    pub node_status_update_frequency: Duration,
    /// Interval for comparing the cloud's routes with the nodes, besides whenever a node changes
    #[arg(long, default_value = "5m", value_parser = parse_interval)]
    pub route_reconciliation_period: Duration,
    /// The flags that `skiff server` takes too.
    #[command(flatten)]
    pub settings: CloudSettings,
    /// HTTPS port for health checks and metrics; 0 disables it
    #[arg(long, default_value_t = PORT)]
    pub secure_port: u16,
    /// Health and metrics serving.
    #[command(flatten)]
    pub serving: SecureServing,
    /// Leader election.
    #[command(flatten)]
    pub election: LeaderElection,
}

/// The flags that do not depend on the provider.
#[derive(Args, Clone, Debug)]
pub struct CloudSettings {
    /// Controllers to run: `*` enables all, `NAME` enables one, `-NAME` disables one
    #[arg(long, value_delimiter = ',', default_value = "*", allow_hyphen_values = true)]
    pub controllers: Vec<String>,
}

impl CloudSettings {
    /// The controllers to run.
    pub fn selection(&self) -> Result<crate::Selection> {
        crate::Selection::new(&self.controllers).context("--controllers")
    }
}

impl CloudControllerManagerFlags {
    /// Validates the flags and creates the cloud provider.
    pub async fn config(&self, context: &Context) -> Result<crate::Config> {
        if let Some(range) = &self.cluster_cidr {
            range.parse::<Range>().context("--cluster-cidr")?;
        }

        let file = match &self.cloud_config {
            Some(path) => read_yaml("--cloud-config", path)?,
            None => String::new(),
        };
        let cluster_name = match self.cloud_provider.as_str() {
            "aws" | "azure" | "gce" => {
                crate::cluster_name::resolve(context, self.cluster_name.as_deref()).await?
            }
            // No other provider marks anything.
            _ => String::new(),
        };

        let environment = Environment::of_process(context.clock.clone(), context.entropy.clone());
        let provider =
            crate::config::provider(&self.cloud_provider, &file, &cluster_name, &environment).await?;

        Ok(crate::Config {
            configure_cloud_routes: self.configure_cloud_routes,
            cluster_cidr: self.cluster_cidr.clone(),
            node_monitor_period: self.node_monitor_period,
            node_status_update_frequency: self.node_status_update_frequency,
            route_reconciliation_period: self.route_reconciliation_period,
            controllers: self.settings.selection()?,
            ..crate::Config::new(provider)
        })
    }
}
