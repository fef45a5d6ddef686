//! The controller manager: its configuration, and the table that starts each enabled controller.

use api_client::Context;
use api_client::service_account::ServiceAccountClients;

use crate::access::{
    bootstrap_tokens, certificates, cluster_role_aggregation, legacy_token_cleaner, root_ca, service_account,
    service_account_token,
};
use crate::all_kinds::{garbage_collector, namespace, resource_quota, storage_migration};
use crate::framework::informers::Informers;
use crate::framework::resources::Resources;
use crate::framework::selection;
use crate::framework::selection::Selection;
use crate::framework::tuning::Tuning;
use crate::network::{endpoint_slice, endpoint_slice_mirroring, endpoints, service_cidr};
use crate::nodes::{device_taint_eviction, node_ipam, node_lifecycle, pod_gc, resource_claim};
use crate::storage::{attach_detach, ephemeral_volume, local_path, persistent_volume, volume_protection};
use crate::workloads::{
    cron_job, daemon_set, deployment, disruption, horizontal_pod_autoscaler, job, replica_set, stateful_set,
    ttl_after_finished,
};

/// The configuration of all controllers.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The cluster's certificate authority in PEM, published into every namespace.
    pub root_ca: String,
    /// The cluster CIDRs from which nodes get pod CIDRs; `None` disables node IPAM.
    pub node_ranges: Option<node_ipam::Allocations>,
    /// The CA that signs approved CSRs; `None` disables the signer.
    pub signer: Option<api_client::reload::Reloading<std::sync::Arc<certificates::Authority>>>,
    /// CAs for single signers, in place of `signer`.
    pub signers: certificates::signer::Authorities,
    /// The API servers, whose names are never approved for a node.
    pub api_servers: certificates::ApiServers,
    /// The key for service account tokens in Secrets; without it they are requested from the API server.
    pub token_signer: Option<std::sync::Arc<service_account_token::Signer>>,
    /// The server's address for joining nodes, such as `https://192.0.2.1:6443`; without it, `cluster-info` is not
    /// created.
    pub server: Option<String>,
    /// Which controllers run.
    pub controllers: Selection,
    /// The node grace periods and eviction rates.
    pub node_lifecycle: node_lifecycle::Policy,
    /// The HPA settings.
    pub autoscaling: horizontal_pod_autoscaler::Settings,
    /// Thresholds and periods.
    pub tuning: Tuning,
    /// Whether the local-path provisioner runs.
    pub local_path: bool,
    /// Gives each controller its own service account; without it all use the informers' client.
    pub accounts: Option<ServiceAccountClients>,
}

impl Config {
    /// The context for the named controller, if it is enabled.
    fn context_for(&self, context: &Context, name: &str) -> Option<Context> {
        // For joining nodes these two do more than upstream's roles allow: create `cluster-info`, and approve further signers.
        let join_controllers =
            ["bootstrap-signer-controller", "certificatesigningrequest-approving-controller"];
        let needs_shared_client = self.server.is_some() && join_controllers.contains(&name);

        let mut own = context.clone();
        if !needs_shared_client && let Some(accounts) = &self.accounts {
            own.client = accounts.client(selection::service_account_of(name));
        }
        self.controllers.is_enabled(name).then_some(own)
    }
}

/// Starts the controllers on one shared cache per kind, and runs until `context.shutdown`.
pub async fn run(context: Context, config: Config) {
    let informers = Informers::start(&context);
    let context_if_enabled = |name: &str| config.context_for(&context, name);

    type Start = fn(&Context, &Informers);
    let simple: [(&str, Start); 22] = [
        ("replicaset-controller", replica_set::start),
        ("replicationcontroller-controller", replica_set::start_replication),
        ("daemonset-controller", daemon_set::start),
        ("job-controller", job::start),
        ("cronjob-controller", cron_job::start),
        ("ttl-after-finished-controller", ttl_after_finished::start),
        ("deployment-controller", deployment::start),
        ("statefulset-controller", stateful_set::start),
        ("disruption-controller", disruption::start),
        ("endpoints-controller", endpoints::start),
        ("clusterrole-aggregation-controller", cluster_role_aggregation::start),
        ("serviceaccount-controller", service_account::start),
        ("certificatesigningrequest-cleaner-controller", certificates::cleaner::start),
        ("podcertificaterequest-cleaner-controller", certificates::cleaner::start_for_pods),
        ("token-cleaner-controller", bootstrap_tokens::cleaner::start),
        ("persistentvolume-binder-controller", persistent_volume::start),
        ("ephemeral-volume-controller", ephemeral_volume::start),
        ("device-taint-eviction-controller", device_taint_eviction::start),
        ("resourceclaim-controller", resource_claim::start),
        ("persistentvolumeclaim-protection-controller", volume_protection::claims::start),
        ("persistentvolume-protection-controller", volume_protection::volumes::start),
        ("volumeattributesclass-protection-controller", volume_protection::classes::start),
    ];
    for (name, start) in simple {
        if let Some(context) = context_if_enabled(name) {
            start(&context, &informers);
        }
    }

    start_tuned(&context, &informers, &config);
    start_for_all_kinds(&context, &informers, &config);
    start_for_nodes(&context, &informers, &config);
    if config.local_path {
        local_path::start(&context, &informers);
    }

    if let Some(context) = context_if_enabled("root-ca-certificate-publisher-controller") {
        root_ca::start(&context, &informers, &config.root_ca);
    }
    // As upstream, this one uses the shared client: no controller's service account may request these tokens.
    if config.controllers.is_enabled("serviceaccount-token-controller") {
        service_account_token::start(&context, &informers, &config.root_ca, config.token_signer.clone());
    }

    start_certificates(&context, &informers, &config);
    if let Some(context) = context_if_enabled("bootstrap-signer-controller") {
        let server = config.server.as_deref();
        let kubeconfig =
            server.map(|server| bootstrap_tokens::cluster_info::kubeconfig(server, &config.root_ca));
        bootstrap_tokens::cluster_info::start(&context, &informers, kubeconfig);
    }

    context.shutdown.cancelled().await;
}

/// Starts the controllers of nodes.
fn start_for_nodes(context: &Context, informers: &Informers, config: &Config) {
    if let Some(allocations) = &config.node_ranges
        && let Some(context) = config.context_for(context, "node-ipam-controller")
    {
        node_ipam::start(&context, informers, allocations.clone());
    }

    if let Some(context) = config.context_for(context, "node-lifecycle-controller") {
        node_lifecycle::start(&context, informers, &config.node_lifecycle);
    }

    // Taint eviction comes with the node lifecycle controller unless it is disabled by name, and also runs without it.
    if !config.node_lifecycle.evicts {
        return;
    }
    let of_lifecycle = config.context_for(context, "node-lifecycle-controller");
    if let Some(context) = of_lifecycle.or_else(|| config.context_for(context, "taint-eviction-controller")) {
        node_lifecycle::start_taint_eviction(&context, informers);
    }
}

/// Starts the controllers that read [`Tuning`].
fn start_tuned(context: &Context, informers: &Informers, config: &Config) {
    type Start = fn(&Context, &Informers, &Tuning);
    let all: [(&str, Start); 5] = [
        ("endpointslice-controller", endpoint_slice::start),
        ("endpointslice-mirroring-controller", endpoint_slice_mirroring::start),
        ("legacy-serviceaccount-token-cleaner-controller", legacy_token_cleaner::start),
        ("pod-garbage-collector-controller", pod_gc::start),
        ("persistentvolume-attach-detach-controller", attach_detach::start),
    ];

    for (name, start) in all {
        if let Some(context) = config.context_for(context, name) {
            start(&context, informers, &config.tuning);
        }
    }
}

/// Starts the approver and the signer of CSRs.
fn start_certificates(context: &Context, informers: &Informers, config: &Config) {
    let mut authorities = config.signers.clone();
    if let Some(authority) = &config.signer {
        let names = [certificates::API_CLIENT, certificates::KUBELET_CLIENT, certificates::KUBELET_SERVING];
        authorities.extend(names.map(|name| (name, authority.clone())));
    }

    if let Some(context) = config.context_for(context, "certificatesigningrequest-approving-controller") {
        certificates::approver::start(&context, informers, config.api_servers.clone());
    }
    if let Some(context) = config.context_for(context, "certificatesigningrequest-signing-controller")
        && !authorities.is_empty()
    {
        certificates::signer::start(&context, informers, authorities);
    }
}

/// Starts the controllers that need discovery, sharing one [`Resources`].
fn start_for_all_kinds(context: &Context, informers: &Informers, config: &Config) {
    type Start = fn(&Context, &Informers, &Resources, &Config);
    let all: [(&str, Start); 6] = [
        ("garbage-collector-controller", |context, _, resources, _| {
            garbage_collector::start(context, resources);
        }),
        ("horizontal-pod-autoscaler-controller", |context, informers, resources, config| {
            horizontal_pod_autoscaler::start(context, informers, resources, config.autoscaling.clone());
        }),
        ("namespace-controller", |context, informers, resources, _| {
            namespace::start(context, informers, resources);
        }),
        ("resourcequota-controller", |context, informers, resources, config| {
            resource_quota::start(context, informers, resources, &config.tuning);
        }),
        ("service-cidr-controller", |context, informers, resources, _| {
            service_cidr::start(context, informers, resources);
        }),
        ("storage-version-migrator-controller", |context, _, resources, _| {
            storage_migration::start(context, resources);
        }),
    ];

    let wanted: Vec<(Context, Start)> = all
        .into_iter()
        .filter_map(|(name, start)| Some((config.context_for(context, name)?, start)))
        .collect();
    if wanted.is_empty() {
        return;
    }

    let resources = Resources::start(context, informers);
    for (context, start) in wanted {
        start(&context, informers, &resources, config);
    }
}
