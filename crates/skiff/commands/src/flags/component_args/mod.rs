//! `--kube-apiserver-arg` and its siblings: upstream's flags for the control plane components inside `skiff server`.
//!
//! The arguments are parsed into the same structs as the standalone components' flags, and validated before anything starts.

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_client::options::{Embedded, parse_args};
use api_client::service_account::ServiceAccountClients;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::range::Range;
use apiserver::ApiServer;
use apiserver::gate::{self, AdmissionSettings, GateConfig, Methods};
use apiserver::limits::Limits;
use apiserver::options::ApiserverSettings;
use apiserver::tokens::{TokenKeys, TokenOptions, Tokens};
use apiserver::types::{Gate, Lookup};
use clap::Args;
use cloud::options::CloudSettings;
use controllers::options::ControllerSettings;
use scheduler::options::SchedulerSettings;
use settings::problems::Problems;

/// The issuer of service account tokens, unless `service-account-issuer` names another.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// The `--kube-*-arg` flags of `skiff server`.
#[derive(Args, Clone, Debug, Default)]
pub struct ComponentArgs {
    /// Flag for the API server, such as tls-min-version=VersionTLS13; can be repeated
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    pub kube_apiserver_arg: Vec<String>,
    /// Flag for the controller manager, such as terminated-pod-gc-threshold=100; can be repeated
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    pub kube_controller_manager_arg: Vec<String>,
    /// Flag for the scheduler, such as config=FILE; can be repeated
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    pub kube_scheduler_arg: Vec<String>,
    /// Flag for the cloud controller manager, which runs with --load-balancer-pool; can be repeated
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    pub kube_cloud_controller_manager_arg: Vec<String>,
}

/// The validated settings of the control plane components.
pub struct ComponentSettings {
    /// The API server's gate.
    pub gate: GateSettings,
    /// The scheduler.
    pub scheduler: (scheduler::Settings, Embedded),
    /// The cloud controllers.
    pub cloud: (cloud::Selection, Embedded),
    controllers: Controllers,
}

struct Controllers {
    config: controllers::Config,
    embedded: Embedded,
    has_service_account_credentials: bool,
}

/// What `--kube-controller-manager-arg` takes.
#[derive(Args)]
struct ControllerFlags {
    #[command(flatten)]
    settings: ControllerSettings,
    /// Unlike in the standalone program, it is on by default.
    #[arg(long)]
    allocate_node_cidrs: Option<bool>,
}

/// The settings of authentication, flow control and admission.
pub struct GateSettings {
    methods: Methods,
    limits: Limits,
    tokens: TokenOptions,
    admission: Arc<AdmissionSettings>,
}

impl ComponentArgs {
    /// Validates all arguments, and applies the API server's to `config`. `has_pool` says whether the cloud controllers run.
    pub fn parse(
        &self,
        config: &mut apiserver::Config,
        cluster_cidrs: &[Range],
        has_pool: bool,
    ) -> Result<ComponentSettings> {
        let leader_elect = config.shared_store;
        if !has_pool && !self.kube_cloud_controller_manager_arg.is_empty() {
            tracing::warn!("--kube-cloud-controller-manager-arg has no effect without --load-balancer-pool");
        }

        let mut problems = Problems::default();
        let gate = problems.check(self.apiserver(config).context("--kube-apiserver-arg"));
        let controllers = problems
            .check(self.controllers(leader_elect, cluster_cidrs).context("--kube-controller-manager-arg"));
        let scheduler = problems.check(self.scheduler(leader_elect).context("--kube-scheduler-arg"));
        let cloud = problems.check(self.cloud(leader_elect).context("--kube-cloud-controller-manager-arg"));

        match (gate, controllers, scheduler, cloud) {
            (Some(gate), Some(controllers), Some(scheduler), Some(cloud)) => {
                Ok(ComponentSettings { gate, scheduler, cloud, controllers })
            }
            _ => Err(problems.into_error()),
        }
    }

    /// Refuses half a configuration of auditing. Reads no file.
    pub fn check_audit_is_complete(&self) -> Result<()> {
        let flags = parse_args::<ApiserverSettings>(&apiserver::options::PROGRAM, &self.kube_apiserver_arg);
        flags.and_then(|flags| flags.audit.check_is_complete()).context("--kube-apiserver-arg")
    }

    /// The valid addresses that the controllers and the scheduler are told to listen on, each with its flag.
    pub fn bind_addresses(&self) -> Vec<(&'static str, IpAddr)> {
        let mut addresses = Vec::new();
        for (flag, args) in [
            ("--kube-controller-manager-arg", &self.kube_controller_manager_arg),
            ("--kube-scheduler-arg", &self.kube_scheduler_arg),
            ("--kube-cloud-controller-manager-arg", &self.kube_cloud_controller_manager_arg),
        ] {
            let last =
                args.iter().rev().find_map(|arg| arg.trim_start_matches('-').strip_prefix("bind-address="));
            addresses.extend(last.and_then(|text| Some((flag, text.parse().ok()?))));
        }
        addresses
    }

    /// The audit log. `None` also if the arguments are invalid, which [`Self::parse`] reports.
    pub fn audit_log_file(&self) -> Option<PathBuf> {
        let flags = apiserver::options::PROGRAM.parse_args::<ApiserverSettings>(&self.kube_apiserver_arg);
        flags.ok()?.0.audit.log_file().map(Path::to_owned)
    }

    /// The kubeconfigs with which the components' listeners review requests.
    pub fn review_kubeconfigs(&self) -> impl Iterator<Item = &Path> {
        let lists = [
            &self.kube_controller_manager_arg,
            &self.kube_scheduler_arg,
            &self.kube_cloud_controller_manager_arg,
        ];
        lists.into_iter().filter_map(|args| {
            let mut given = args.iter().filter_map(|arg| arg.trim_start_matches('-').split_once('='));
            let (_, path) = given.rfind(|(name, _)| name.replace('_', "-") == "authentication-kubeconfig")?;
            Some(Path::new(path))
        })
    }

    fn apiserver(&self, config: &mut apiserver::Config) -> Result<GateSettings> {
        let mut args = self.kube_apiserver_arg.clone();
        if !args.iter().any(|arg| arg.replace('_', "-").contains("kubelet-preferred-address-types=")) {
            args.push(format!("kubelet-preferred-address-types={}", config.kubelet_address_types.join(",")));
        }

        let mut flags: ApiserverSettings = parse_args(&apiserver::options::PROGRAM, &args)?;
        if flags.cert_dir.is_some() {
            tracing::warn!("kube-apiserver: --cert-dir has no effect: the server issues its certificate");
        }
        // Always accepted, so that the tokens of running pods stay valid when another issuer is set.
        if !flags.service_account_issuer.iter().any(|issuer| issuer == ISSUER) {
            flags.service_account_issuer.push(ISSUER.to_owned());
        }

        let methods = flags.methods(true)?;
        warn_about_nodes(&methods);
        *config = flags.apply(config.clone())?;
        Ok(GateSettings {
            methods,
            limits: flags.limits(),
            tokens: flags.token_options()?,
            admission: flags.admission(settings::time_zone::other_than_utc())?,
        })
    }

    fn controllers(&self, leader_elect: bool, cluster_cidrs: &[Range]) -> Result<Controllers> {
        use controllers::options::{PORT, PROGRAM};
        let (ControllerFlags { settings, allocate_node_cidrs }, embedded) =
            Embedded::parse(&PROGRAM, &self.kube_controller_manager_arg, PORT, leader_elect)?;

        let node_ranges = if allocate_node_cidrs == Some(false) {
            None
        } else {
            Some(settings.node_ranges(cluster_cidrs)?)
        };
        Ok(Controllers {
            config: controllers::Config { node_ranges, ..settings.config()? },
            embedded,
            has_service_account_credentials: settings.use_service_account_credentials,
        })
    }

    fn scheduler(&self, leader_elect: bool) -> Result<(scheduler::Settings, Embedded)> {
        use scheduler::options::{PORT, PROGRAM};
        let (flags, embedded) =
            Embedded::parse::<SchedulerSettings>(&PROGRAM, &self.kube_scheduler_arg, PORT, leader_elect)?;
        Ok((flags.apply(flags.read_config_file()?.settings_inside()?), embedded))
    }

    fn cloud(&self, leader_elect: bool) -> Result<(cloud::Selection, Embedded)> {
        use cloud::options::{PORT, PROGRAM};
        let (flags, embedded) = Embedded::parse::<CloudSettings>(
            &PROGRAM,
            &self.kube_cloud_controller_manager_arg,
            PORT,
            leader_elect,
        )?;
        Ok((flags.selection()?, embedded))
    }
}

/// Warns of settings that keep nodes or the built-in components from working.
fn warn_about_nodes(methods: &Methods) {
    if !methods.allows_discovery() {
        tracing::warn!(
            "--kube-apiserver-arg: with anonymous-auth=false new nodes cannot join unless the server has a token (--token or --cluster-init)"
        );
    }

    let authorizers = &methods.sign_in.authorizers;
    for (kind, users) in [("Node", "nodes"), ("RBAC", "the scheduler, the controllers and joining nodes")] {
        if !authorizers.has(kind) && !authorizers.has("AlwaysAllow") {
            tracing::warn!(
                "--kube-apiserver-arg: without the {kind} authorizer, {users} work only if another authorizer allows them"
            );
        }
    }
}

impl ComponentSettings {
    /// The controllers' configuration, without the server's certificates and addresses.
    pub fn controllers(&self, server: &Arc<ApiServer>) -> (controllers::Config, Embedded) {
        let Controllers { config, embedded, has_service_account_credentials } = &self.controllers;
        let server = server.clone();
        let write_gate = embedded.write_gate();
        let accounts = ServiceAccountClients::in_process(move |name| {
            write_gate.guard(server.client(gate::controller(name)))
        });

        let accounts = if *has_service_account_credentials { Some(accounts) } else { None };
        (controllers::Config { accounts, ..config.clone() }, embedded.clone())
    }

    /// Clients that act as the controllers do, whether or not those have service accounts of their own.
    pub fn controller_identities(&self, server: &Arc<ApiServer>) -> ServiceAccountClients {
        let (server, has_accounts) = (server.clone(), self.controllers.has_service_account_credentials);
        ServiceAccountClients::in_process(move |name| {
            server.client(if has_accounts { gate::controller(name) } else { gate::controller_manager() })
        })
    }
}

impl GateSettings {
    /// The gate constructor for `ApiServer::start`. `keys` sign service account tokens.
    pub fn build(
        &self,
        keys: Arc<TokenKeys>,
        clock: Clock,
        entropy: Entropy,
    ) -> Result<impl FnOnce(Arc<dyn Lookup>) -> Arc<dyn Gate> + use<>> {
        let tokens = Tokens::with_keys(keys, ISSUER, entropy.clone()).with_options(&self.tokens);
        let tokens = Arc::new(tokens.context("invalid service account signing key")?);
        let config = GateConfig { clock, entropy, tokens, limits: self.limits };
        Ok(gate::gate_with(config, self.methods.clone(), self.admission.clone()))
    }
}
