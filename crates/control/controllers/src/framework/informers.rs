//! The shared informers: one per kind, for all controllers.
//!
//! Only objects that some controller reads are watched, such as node Leases but not leader Leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::api::{Object, Pack};
use api_client::informer::{Index, Informer, Selection};
use api_client::selector;
use api_client::{Api, Context};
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
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass, VolumeAttachment, VolumeAttributesClass};
use pod_rules::partial::PartialPod;
use small_code::CollectBTree;

use crate::framework::any_kind::AnyInformer;
use crate::framework::indices::{self, ByLabel, ByOwner, BySelector};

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
    /// The client that fills them.
    pub(crate) client: kube::Client,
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
    pub(crate) services_by_selector: BySelector<Service>,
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
    pub device_classes: Informer<DeviceClass>,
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
        let root_ca = Selection::from(selector::named(ROOT_CA));
        let info = Selection::from(selector::named(CLUSTER_INFO));
        let tokens = Selection::from(selector::equal("type", BOOTSTRAP_TOKEN_TYPE));
        let account_tokens = Selection::from(selector::equal("type", SERVICE_ACCOUNT_TOKEN_TYPE));
        let secrets = Api::namespaced(context.client.clone(), BOOTSTRAP_TOKEN_NAMESPACE);

        let pods = watch_packed(context);
        let replica_sets = watch_packed(context);
        let replication_controllers = watch_all(context);
        let services = watch_packed(context);
        let jobs = watch_all(context);
        let controller_revisions = watch_all(context);

        Self {
            client: context.client.clone(),
            pods_by_node: indices::by_node(&pods),
            pods_by_owner: ByOwner::add_to(&pods),
            pods_by_label: ByLabel::add_to(&pods),
            pods_by_claim: indices::by_pvc(&pods),
            pods,
            replica_sets_by_owner: ByOwner::add_to(&replica_sets),
            replica_sets,
            replication_controllers_by_owner: ByOwner::add_to(&replication_controllers),
            replication_controllers,
            deployments: watch_packed(context),
            daemon_sets: watch_all(context),
            stateful_sets: watch_all(context),
            jobs_by_owner: ByOwner::add_to(&jobs),
            jobs,
            cron_jobs: watch_all(context),
            autoscalers: watch_all(context),
            controller_revisions_by_owner: ByOwner::add_to(&controller_revisions),
            controller_revisions,
            persistent_volumes: watch_all(context),
            persistent_volume_claims: watch_all(context),
            storage_classes: watch_all(context),
            volume_attributes_classes: watch_all(context),
            csi_drivers: watch_all(context),
            volume_attachments: watch_all(context),
            pod_disruption_budgets: watch_packed(context),
            services_by_selector: indices::by_service_selector(&services),
            services,
            service_cidrs: watch_all(context),
            endpoint_slices: watch_packed(context),
            endpoints: watch_packed(context),
            nodes: watch_all(context),
            node_leases: watch(context, leases, Selection::default()),
            namespaces: watch_all(context),
            service_accounts: watch_all(context),
            cluster_roles: watch_all(context),
            resource_claims: watch_all(context),
            device_classes: watch_all(context),
            resource_claim_templates: watch_all(context),
            resource_quotas: watch_all(context),
            root_ca_config_maps: watch(context, Api::all(context.client.clone()), root_ca),
            certificate_requests: watch_all(context),
            pod_certificate_requests: watch_all(context),
            bootstrap_tokens: watch(context, secrets, tokens),
            account_tokens: watch(context, Api::all(context.client.clone()), account_tokens),
            cluster_info: watch(context, Api::namespaced(context.client.clone(), "kube-public"), info),
        }
    }

    /// The unfiltered informers of high-volume kinds, by their discovery name.
    pub(crate) fn high_volume_kinds(&self) -> BTreeMap<&'static str, Arc<dyn AnyInformer>> {
        let all: [(_, Arc<dyn AnyInformer>); _] = [
            ("deployments.apps", Arc::new(self.deployments.clone())),
            ("endpoints", Arc::new(self.endpoints.clone())),
            ("endpointslices.discovery.k8s.io", Arc::new(self.endpoint_slices.clone())),
            ("nodes", Arc::new(self.nodes.clone())),
            ("poddisruptionbudgets.policy", Arc::new(self.pod_disruption_budgets.clone())),
            ("pods", Arc::new(self.pods.clone())),
            ("replicasets.apps", Arc::new(self.replica_sets.clone())),
        ];
        all.into_iter().collect_btree()
    }
}

fn watch_all<K: Object<DynamicType = ()>>(context: &Context) -> Informer<K> {
    watch(context, Api::all(context.client.clone()), Selection::default())
}

fn watch_packed<K: Pack<DynamicType = ()>>(context: &Context) -> Informer<K> {
    let all = Api::all(context.client.clone());
    Informer::start_packed(&context.tasks, context.shutdown.clone(), all, Selection::default())
}

fn watch<K: Object>(context: &Context, api: Api<K>, selection: Selection) -> Informer<K> {
    Informer::start(&context.tasks, context.shutdown.clone(), api, selection)
}
