//! The configuration of an API server. The defaults suit a single node.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::range::Range;

use crate::auth::authn::front_proxy::RequestHeader;
use crate::egress::Mode;
use crate::proxy::aggregation::ProxyClient;
use crate::registry::access::AccessConfig;
use crate::request::cluster_upgrade::UpgradeHandler;
use crate::request::computed::Explain;
use crate::request::dump::DumpSource;
use crate::request::join::JoinHandler;
use crate::types::history::{History, HistoryPeers};

/// Settings of the API server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The primary range of cluster IPs. Users may add further ranges as ServiceCIDRs.
    pub service_cidr: Range,
    /// The range of the other family, for dual-stack Services.
    pub secondary_service_cidr: Option<Range>,
    /// The range of node ports.
    pub node_ports: RangeInclusive<u16>,
    /// The address that pods reach this server at.
    pub advertise_address: IpAddr,
    /// The port that it listens on.
    pub port: u16,
    /// The cluster IPs of DNS, at most one per family. They are never assigned dynamically.
    pub dns_addresses: Vec<IpAddr>,
    /// Whether the Service `kube-dns` is maintained for them. If not, the one of an earlier start is deleted.
    pub dns_service: bool,
    /// Whether a program other than Skiff, such as a CNI plugin, may enforce NetworkPolicies.
    pub external_network_policy: bool,
    /// Whether a program other than Skiff, such as a CNI plugin, may implement Services.
    pub external_service_proxy: bool,
    /// Annotations that `kube-system` gets only when it is created. They record the defaults of a new cluster.
    pub new_cluster_annotations: BTreeMap<String, String>,
    /// The limit on a request body, in bytes.
    pub max_body: usize,
    /// The limit on open connections. The limits on memory and on open files may lower it.
    pub max_connections: usize,
    /// The memory limit of the process in bytes, from which all byte budgets are derived.
    pub memory_limit: u64,
    /// The limit on long lists that are being sent to one user.
    pub max_long_lists: usize,
    /// Whether the kubelet of a node may be at a loopback address, as on a machine that has no other.
    pub loopback_kubelets: bool,
    /// The types in `status.addresses` at which to reach a kubelet, in order of preference.
    pub kubelet_address_types: Vec<String>,
    /// The timeout of requests other than watches and streams.
    pub request_timeout: Duration,
    /// A watch without `timeoutSeconds` lasts between this many seconds and twice as long.
    pub min_watch_seconds: u64,
    /// The settings of the listener.
    pub serving: Serving,
    /// The server's version.
    pub git_version: String,
    /// What `/version` says instead.
    pub reported_version: Option<String>,
    /// The beta APIs that are served.
    pub beta_resources: Vec<Arc<api_machinery::resource::Resource>>,
    /// The compaction interval. Revisions that were superseded before the previous compaction are dropped.
    pub compact_every: Duration,
    /// How long Events are kept after their last write.
    pub event_ttl: Duration,
    /// Whether other servers may share the store. Each then announces itself with a Lease.
    pub shared_store: bool,
    /// Whether scheduler and controllers run in this process, which ends when one of them does.
    pub runs_components: bool,
    /// Whether administrators can ask for the last known state while the store has no quorum.
    pub stale_reads_without_quorum: bool,
    /// The value of `--etcd-prefix`, for the code that opens the store.
    pub etcd_prefix: Option<String>,
    /// Which traffic uses the tunnels that nodes open.
    pub egress: Mode,
    /// The front proxy client certificate. Without it, aggregated servers do not trust the forwarded user.
    pub proxy_client: Option<ProxyClient>,
    /// Serves `why.skiff.dev`, which returns 404 without it.
    pub explain: Option<Arc<dyn Explain>>,
    /// Records changes for `skiff history`.
    pub history: Option<Arc<dyn History>>,
    /// Reaches the histories of the other servers.
    pub history_peers: Option<Arc<dyn HistoryPeers>>,
    /// The audit policy and its backends.
    pub audit: Option<audit::AuditConfig>,
    /// The sampling rate and the collector of traces.
    pub tracing: Option<traces::TracingConfig>,
    /// Streams the store for snapshots.
    pub dump: Option<Arc<dyn DumpSource>>,
    /// Lets machines join with the server token.
    pub join: Option<Arc<dyn JoinHandler>>,
    /// Serves `skiff upgrade --cluster`.
    pub cluster_upgrade: Option<Arc<dyn UpgradeHandler>>,
    /// Lets this server end the certificates of users and nodes.
    pub access: Option<AccessConfig>,
    /// The authentication settings that are published for aggregated servers.
    pub authentication: Authentication,
    /// Replaces them while the server runs.
    pub authentication_updates: Option<tokio::sync::watch::Receiver<AuthenticationUpdate>>,
    /// The EncryptionConfiguration, for the caller to apply to the store.
    pub encryption: Option<encryption::ConfigFile>,
}

/// The settings of the listener.
#[derive(Clone, Debug, Default)]
pub struct Serving {
    /// The TLS versions and cipher suites.
    pub tls: transport::tls::TlsOptions,
    /// Whether HTTP/2 is disabled.
    pub only_http1: bool,
    /// Overrides the limit on concurrent requests of an HTTP/2 connection.
    pub max_streams: Option<u32>,
    /// The `Strict-Transport-Security` header of all responses.
    pub strict_transport_security: Option<http::HeaderValue>,
    /// How long the server keeps serving at shutdown, after it has stopped being ready.
    pub shutdown_delay: Duration,
}

/// The client authentication settings that are published for aggregated API servers.
#[derive(Clone, Debug, Default)]
pub struct Authentication {
    /// The client CA bundle, in PEM.
    pub client_ca: String,
    /// The trusted front proxies and their headers.
    pub request_header: Option<RequestHeader>,
}

/// The authentication settings after a stage of a CA rotation.
#[derive(Clone, Debug, Default)]
pub struct AuthenticationUpdate {
    /// What is published.
    pub settings: Authentication,
    /// The CAs that are removed from what was published earlier, in PEM.
    pub retired: String,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            service_cidr: "10.43.0.0/16".parse().expect("a valid CIDR"),
            secondary_service_cidr: None,
            node_ports: 30000..=32767,
            advertise_address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 6443,
            dns_addresses: vec![IpAddr::from([10, 43, 0, 10])],
            dns_service: true,
            external_network_policy: false,
            external_service_proxy: false,
            new_cluster_annotations: BTreeMap::new(),
            max_body: 3 << 20,
            max_connections: 65_536,
            memory_limit: 16 << 30,
            max_long_lists: 400,
            loopback_kubelets: false,
            kubelet_address_types: ["InternalIP", "ExternalIP"].map(str::to_owned).into(),
            request_timeout: Duration::from_secs(60),
            min_watch_seconds: 1800,
            serving: Serving::default(),
            git_version: api_machinery::VERSION.to_owned(),
            reported_version: None,
            beta_resources: Vec::new(),
            compact_every: Duration::from_secs(300),
            event_ttl: Duration::from_secs(3600),
            shared_store: false,
            runs_components: false,
            stale_reads_without_quorum: false,
            etcd_prefix: None,
            egress: Mode::default(),
            proxy_client: None,
            explain: None,
            history: None,
            history_peers: None,
            audit: None,
            tracing: None,
            dump: None,
            join: None,
            cluster_upgrade: None,
            access: None,
            authentication: Authentication::default(),
            authentication_updates: None,
            encryption: None,
        }
    }
}
