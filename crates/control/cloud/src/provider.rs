//! The cloud provider interface: four optional services behind one trait.
//!
//! # Requirements for implementations
//!
//! - **Calls are idempotent.** A controller may crash around any call and repeat it, with the same or newer arguments.
//!   Creations use a token derived from the object's UID, or look for the result of an earlier attempt.
//! - **Deletion finds resources by name or tag**, not from memory, so that it also cleans up after an interrupted
//!   creation. Deleting a missing resource succeeds.
//! - **Errors are classified**: see [`ProviderError`]. "Not found" is a normal result where a method can return it. An
//!   unreachable cloud must never be reported as "not found", or nodes would be deleted.
//! - **Responses are limited in size, and lists are read to their last page.**
//! - **Internal retries are few and jittered.** Throttling is reported to the controller, which waits.
//! - **Every request has a timeout.**
//! - **Only the cluster's own resources are deleted**: those with its tag, or with a name derived from its name and an
//!   object's UID. A user's own volume may be attached and expanded.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use api_client::ObjectKey;
use async_trait::async_trait;

/// A failed provider call, classified by how to retry it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProviderError {
    /// A resource that the call needs does not exist.
    #[error("not found: {0}")]
    NotFound(String),
    /// The cloud throttled the request.
    #[error("throttled, retrying in {}s: {message}", retry_after.as_secs())]
    Throttled {
        /// How long to wait.
        retry_after: Duration,
        /// The cloud's message.
        message: String,
    },
    /// A retry may succeed: a network or server error, or an operation in progress.
    #[error("{0}")]
    Transient(String),
    /// There are no credentials, or the cloud rejected them.
    #[error("invalid or expired credentials: {0}")]
    Unauthenticated(String),
    /// The identity lacks a permission.
    #[error("permission denied: {0}")]
    Forbidden(String),
    /// A quota of the account is exhausted.
    #[error("quota exceeded: {0}")]
    QuotaExceeded(String),
    /// It will fail until the object or the configuration changes.
    #[error("{0}")]
    Permanent(String),
}

/// The result of a provider call.
pub type ProviderResult<T> = Result<T, ProviderError>;

/// A cloud provider. For a service that it lacks it returns `None`, and those controllers do not run.
pub trait Provider: Send + Sync + 'static {
    /// Its name, as in `--cloud-provider`.
    fn name(&self) -> &'static str;
    /// Instance lookups.
    fn instances(&self) -> Option<&dyn Instances>;
    /// Load balancers for Services.
    fn load_balancers(&self) -> Option<&dyn LoadBalancers>;
    /// Routes to pod CIDRs.
    fn routes(&self) -> Option<&dyn Routes>;
    /// Volumes for PVCs.
    fn volumes(&self) -> Option<&dyn Volumes>;
}

/// The fields of a Node that identify its instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeRef {
    /// Its name.
    pub name: String,
    /// `spec.providerID`, once it has one.
    pub provider_id: Option<String>,
    /// The addresses in its status: type and address.
    pub addresses: Vec<(String, String)>,
    /// When the Node was created; `None` if it is deleted.
    pub created: Option<jiff::Timestamp>,
}

/// Whether an instance exists and runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceState {
    /// It exists and is not stopped.
    On,
    /// It is stopped.
    Off,
    /// It does not exist.
    Gone,
}

/// The cloud's description of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceMetadata {
    /// Becomes `spec.providerID`.
    pub provider_id: String,
    /// Type (`InternalIP`, `Hostname`, ...) and address, the preferred one of a type first.
    pub addresses: Vec<(String, String)>,
    /// Empty if there are no types.
    pub instance_type: String,
    /// Empty if there are no zones.
    pub zone: String,
    /// Empty if there are no regions.
    pub region: String,
}

/// Looks up the instances of nodes.
#[async_trait]
pub trait Instances: Send + Sync {
    /// The instance's state, with one read. It is `Gone` only if that is certain.
    async fn state(&self, node: &NodeRef) -> ProviderResult<InstanceState>;
    /// The shortest interval at which a controller may poll one instance, if the cloud limits the reads of each.
    fn min_poll_interval(&self) -> Duration {
        Duration::ZERO
    }
    /// The instance's metadata; `NotFound` if it does not exist (yet).
    async fn metadata(&self, node: &NodeRef) -> ProviderResult<InstanceMetadata>;
}

/// The Service that a load balancer belongs to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceId {
    /// Namespace and name, for messages and tags.
    pub key: ObjectKey,
    /// The UID, from which resource names derive, so that a recreated Service gets a new load balancer.
    pub uid: String,
}

/// One port of a load balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LoadBalancerPort {
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// The port that clients use.
    pub port: u16,
    /// The port on every node; 0 if none is allocated.
    pub node_port: u16,
    /// Its name in the Service, which annotations may refer to.
    pub name: String,
}

/// The desired state of a load balancer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadBalancerSpec {
    /// The Service.
    pub service: ServiceId,
    /// Its listeners.
    pub ports: Vec<LoadBalancerPort>,
    /// Its target nodes.
    pub nodes: Vec<NodeRef>,
    /// The node port where nodes with endpoints respond with 200, for `externalTrafficPolicy: Local`.
    pub health_check_port: Option<u16>,
    /// `spec.loadBalancerIP`.
    pub requested_address: Option<String>,
    /// The client ranges to admit; empty for all clients. An invalid entry admits no client.
    pub source_ranges: Vec<String>,
    /// Whether `spec.sessionAffinity` is `ClientIP`.
    pub client_affinity: bool,
    /// The Service's annotations: a provider documents its own.
    pub annotations: BTreeMap<String, String>,
}

/// An address of a load balancer. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ingress {
    /// An address.
    pub ip: Option<IpAddr>,
    /// A name.
    pub hostname: Option<String>,
}

/// Load balancers for Services of type LoadBalancer.
#[async_trait]
pub trait LoadBalancers: Send + Sync {
    /// Reports the addresses in the Services' statuses, once and before any other call, to providers that keep no other
    /// state.
    fn restore(&self, held: &[(ServiceId, Vec<Ingress>)]);
    /// One message for each setting that the provider does not apply as written. They become events on the Service.
    fn warnings(&self, _spec: &LoadBalancerSpec) -> Vec<String> {
        Vec::new()
    }
    /// Creates or updates the load balancer, and returns its addresses.
    async fn ensure(&self, spec: &LoadBalancerSpec) -> ProviderResult<Vec<Ingress>>;
    /// Updates only the target nodes.
    async fn update(&self, spec: &LoadBalancerSpec) -> ProviderResult<()>;
    /// Deletes all cloud resources of the Service.
    async fn delete(&self, service: &ServiceId) -> ProviderResult<()>;
}

/// A cloud route to a node's pod CIDR.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The instance's provider ID.
    pub provider_id: String,
    /// The range, as `10.42.1.0/24`.
    pub cidr: String,
    /// Whether the route's instance no longer exists.
    pub blackhole: bool,
}

/// Manages routes to pod CIDRs.
#[async_trait]
pub trait Routes: Send + Sync {
    /// All routes to instances, including those that others created.
    async fn list(&self) -> ProviderResult<Vec<Route>>;
    /// Creates the route. Fails if the range has a route that may be someone else's.
    async fn create(&self, route: &Route) -> ProviderResult<()>;
    /// Points a listed route at this instance.
    async fn replace(&self, route: &Route) -> ProviderResult<()> {
        self.create(route).await
    }
    /// Removes the route of a range.
    async fn delete(&self, route: &Route) -> ProviderResult<()>;
    /// Whether routes carry their cluster's name, so that `replace` and `delete` leave those of other clusters alone.
    fn has_owners(&self) -> bool {
        true
    }
}

/// A volume to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeSpec {
    /// The PersistentVolume's name, unique in the cluster and derived from the claim's UID.
    pub name: String,
    /// The PVC, for messages and tags.
    pub claim: ObjectKey,
    /// The minimum size in GiB.
    pub gibibytes: i64,
    /// The zone of its pod, or another that the StorageClass allows. `None` if no zone is known.
    pub zone: Option<String>,
    /// Parameters of the StorageClass, except the file system type.
    pub parameters: BTreeMap<String, String>,
}

/// An existing volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The cloud's volume ID.
    pub handle: String,
    /// Its size.
    pub gibibytes: i64,
    /// The zone label of the nodes that can attach it; empty if all can.
    pub zone: String,
}

/// The state of an asynchronous operation. A pending one is polled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress<T> {
    /// Done.
    Done(T),
    /// In progress.
    Pending,
}

/// Provisions and attaches volumes for PVCs.
#[async_trait]
pub trait Volumes: Send + Sync {
    /// The provisioner that StorageClasses name.
    fn provisioner(&self) -> &'static str;
    /// The configured zone of volumes for which neither pod nor StorageClass gives one.
    fn default_zone(&self) -> Option<&str> {
        None
    }
    /// Whether the volume was created empty, but its unwritten blocks read as random bytes rather than zeros.
    async fn blank_reads_as_noise(&self, _handle: &str) -> ProviderResult<bool> {
        Ok(false)
    }
    /// Creates a volume, or returns the existing one of this name.
    async fn create(&self, spec: &VolumeSpec) -> ProviderResult<Progress<Volume>>;
    /// Removes a volume; `Transient` while it is in use.
    async fn delete(&self, handle: &str) -> ProviderResult<()>;
    /// Deletes whatever an interrupted creation of this name left.
    async fn delete_by_name(&self, name: &str) -> ProviderResult<()>;
    /// Attaches a volume, and returns the path from which the node identifies its device.
    async fn attach(&self, handle: &str, node: &NodeRef) -> ProviderResult<Progress<String>>;
    /// Detaches a volume. A missing volume or instance counts as detached.
    async fn detach(&self, handle: &str, node: &NodeRef) -> ProviderResult<Progress<()>>;
    /// Expands a volume, and returns its size.
    async fn resize(&self, handle: &str, gibibytes: i64) -> ProviderResult<Progress<i64>>;
}
