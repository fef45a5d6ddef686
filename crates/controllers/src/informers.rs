//! The shared informers: one per kind, for all controllers.
//!
//! Only objects that some controller reads are watched, such as node Leases but not leader Leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use component::Api;
use component::Context;
use component::api::Object;
use component::informer::{Index, Informer, Selection};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, PodCertificateRequest};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, ReplicationController,
    ResourceQuota, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass, VolumeAttachment, VolumeAttributesClass};
use pod_rules::partial::PartialPod;

use crate::any_kind::AnyInformer;
use crate::indices::{self, ByLabel, ByOwner};

/// The namespace of node heartbeat Leases.
pub(crate) const NODE_LEASES: &str = "kube-node-lease";
/// The ConfigMap that holds the cluster's certificate authority in each namespace.
pub(crate) const ROOT_CA: &str = "kube-root-ca.crt";
/// The ConfigMap from which joining nodes discover the cluster.
pub(crate) const CLUSTER_INFO: &str = "cluster-info";
/// The type of bootstrap token Secrets.
pub const BOOTSTRAP_TOKEN_TYPE: &str = "bootstrap.kubernetes.io/token";
/// The namespace of bootstrap token Secrets.
pub const BOOTSTRAP_TOKEN_NAMESPACE: &str = "kube-system";
const SERVICE_ACCOUNT_TOKEN_TYPE: &str = "kubernetes.io/service-account-token";

/// The shared caches.
#[derive(Clone)]
#[expect(missing_docs, reason = "the names are the kinds' own")]
pub struct Informers {
    pub pods: Informer<PartialPod>,
    pub pods_by_node: Index<PartialPod>,
    pub pods_by_owner: ByOwner<PartialPod>,
    pub pods_by_label: ByLabel<PartialPod>,
    pub pods_by_claim: Index<PartialPod>,
    pub replica_sets: Informer<ReplicaSet>,
    pub replica_sets_by_owner: ByOwner<ReplicaSet>,
    pub replication_controllers: Informer<ReplicationController>,
    pub replication_controllers_by_owner: ByOwner<ReplicationController>,
    pub deployments: Informer<Deployment>,
    pub daemon_sets: Informer<DaemonSet>,
    pub stateful_sets: Informer<StatefulSet>,
    pub jobs: Informer<Job>,
    pub jobs_by_owner: ByOwner<Job>,
    pub cron_jobs: Informer<CronJob>,
    pub autoscalers: Informer<HorizontalPodAutoscaler>,
    pub controller_revisions: Informer<ControllerRevision>,
    pub controller_revisions_by_owner: ByOwner<ControllerRevision>,
    pub persistent_volumes: Informer<PersistentVolume>,
    pub persistent_volume_claims: Informer<PersistentVolumeClaim>,
    pub storage_classes: Informer<StorageClass>,
    pub volume_attributes_classes: Informer<VolumeAttributesClass>,
    pub csi_drivers: Informer<CSIDriver>,
    pub volume_attachments: Informer<VolumeAttachment>,
    pub pod_disruption_budgets: Informer<PodDisruptionBudget>,
    pub services: Informer<Service>,
    pub service_cidrs: Informer<ServiceCIDR>,
    pub endpoint_slices: Informer<EndpointSlice>,
    pub endpoints: Informer<Endpoints>,
    pub nodes: Informer<Node>,
    /// Node Leases only.
    pub node_leases: Informer<Lease>,
    pub namespaces: Informer<Namespace>,
    pub service_accounts: Informer<ServiceAccount>,
    pub cluster_roles: Informer<ClusterRole>,
    pub resource_claims: Informer<ResourceClaim>,
    pub resource_claim_templates: Informer<ResourceClaimTemplate>,
    pub resource_quotas: Informer<ResourceQuota>,
    /// Those named `kube-root-ca.crt`.
    pub root_ca_config_maps: Informer<ConfigMap>,
    pub certificate_requests: Informer<CertificateSigningRequest>,
    pub pod_certificate_requests: Informer<PodCertificateRequest>,
    /// Secrets of that type in `kube-system`.
    pub bootstrap_tokens: Informer<Secret>,
    /// Secrets for tokens of service accounts.
    pub account_tokens: Informer<Secret>,
    /// The one in `kube-public`.
    pub cluster_info: Informer<ConfigMap>,
}

impl Informers {
    /// Starts all informers with the context's client.
    pub fn start(context: &Context) -> Self {
        let leases = Api::<Lease>::namespaced(context.client.clone(), NODE_LEASES);
        let root_ca = Selection { fields: Some(format!("metadata.name={ROOT_CA}")), labels: None };
        let info = Selection { fields: Some(format!("metadata.name={CLUSTER_INFO}")), labels: None };
        let tokens = Selection { fields: Some(format!("type={BOOTSTRAP_TOKEN_TYPE}")), labels: None };
        let of_accounts = format!("type={SERVICE_ACCOUNT_TOKEN_TYPE}");
        let account_tokens = Selection { fields: Some(of_accounts), labels: None };
        let secrets = Api::namespaced(context.client.clone(), BOOTSTRAP_TOKEN_NAMESPACE);
        let pods = everywhere(context, Selection::default());
        let replica_sets = everywhere(context, Selection::default());
        let replication_controllers = everywhere(context, Selection::default());
        let jobs = everywhere(context, Selection::default());
        let controller_revisions = everywhere(context, Selection::default());
        Self {
            pods_by_node: indices::by_node(&pods),
            pods_by_owner: ByOwner::of(&pods),
            pods_by_label: ByLabel::of(&pods),
            pods_by_claim: indices::by_pvc(&pods),
            pods,
            replica_sets_by_owner: ByOwner::of(&replica_sets),
            replica_sets,
            replication_controllers_by_owner: ByOwner::of(&replication_controllers),
            replication_controllers,
            deployments: everywhere(context, Selection::default()),
            daemon_sets: everywhere(context, Selection::default()),
            stateful_sets: everywhere(context, Selection::default()),
            jobs_by_owner: ByOwner::of(&jobs),
            jobs,
            cron_jobs: everywhere(context, Selection::default()),
            autoscalers: everywhere(context, Selection::default()),
            controller_revisions_by_owner: ByOwner::of(&controller_revisions),
            controller_revisions,
            persistent_volumes: follow(context, Api::all(context.client.clone()), Selection::default()),
            persistent_volume_claims: everywhere(context, Selection::default()),
            storage_classes: follow(context, Api::all(context.client.clone()), Selection::default()),
            volume_attributes_classes: follow(
                context,
                Api::all(context.client.clone()),
                Selection::default(),
            ),
            csi_drivers: follow(context, Api::all(context.client.clone()), Selection::default()),
            volume_attachments: follow(context, Api::all(context.client.clone()), Selection::default()),
            pod_disruption_budgets: everywhere(context, Selection::default()),
            services: everywhere(context, Selection::default()),
            service_cidrs: follow(context, Api::all(context.client.clone()), Selection::default()),
            endpoint_slices: everywhere(context, Selection::default()),
            endpoints: everywhere(context, Selection::default()),
            nodes: follow(context, Api::all(context.client.clone()), Selection::default()),
            node_leases: follow(context, leases, Selection::default()),
            namespaces: follow(context, Api::all(context.client.clone()), Selection::default()),
            service_accounts: everywhere(context, Selection::default()),
            cluster_roles: follow(context, Api::all(context.client.clone()), Selection::default()),
            resource_claims: everywhere(context, Selection::default()),
            resource_claim_templates: everywhere(context, Selection::default()),
            resource_quotas: everywhere(context, Selection::default()),
            root_ca_config_maps: everywhere(context, root_ca),
            certificate_requests: follow(context, Api::all(context.client.clone()), Selection::default()),
            pod_certificate_requests: everywhere(context, Selection::default()),
            bootstrap_tokens: follow(context, secrets, tokens),
            account_tokens: everywhere(context, account_tokens),
            cluster_info: follow(context, Api::namespaced(context.client.clone(), "kube-public"), info),
        }
    }

    /// The unfiltered informers of high-volume kinds, by their discovery name.
    pub(crate) fn numerous(&self) -> BTreeMap<&'static str, Arc<dyn AnyInformer>> {
        let all: [(_, Arc<dyn AnyInformer>); _] = [
            ("nodes", Arc::new(self.nodes.clone())),
            ("pods", Arc::new(self.pods.clone())),
            ("replicasets.apps", Arc::new(self.replica_sets.clone())),
        ];
        all.into()
    }
}

fn everywhere<K>(context: &Context, selection: Selection) -> Informer<K>
where
    K: Object + kube::Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    follow(context, Api::all(context.client.clone()), selection)
}

fn follow<K: Object>(context: &Context, api: Api<K>, selection: Selection) -> Informer<K> {
    Informer::start(&context.tasks, context.shutdown.clone(), api, selection)
}
