//! The server assembly: builds every layer from the configuration, starts the controllers, and stops them.
//!
//! No socket is opened here; `serve` does that and calls [`ApiServer::handle`].
//!
//! This part also owns the listener, the bootstrap objects and the server's own controllers. Only `options` and the crate's
//! users know it.

pub mod bootstrap;
pub mod config;
pub(crate) mod controllers;
pub(crate) mod dns_service;
pub mod serve;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use futures::future::BoxFuture;
use http::{Request, Response};
use small_code::SpawnBoxed;
use store::Store;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::bootstrap::Bootstrap;
use self::config::Config;
use self::controllers::endpoint_reconciler::EndpointReconciler;
use self::controllers::{
    cluster_authentication, crd, dns_proxy_label, event_ttl, legacy_token_tracking, priority_and_fairness,
};
use crate::admission::chain::AdmissionChain;
use crate::admission::dns_egress::DnsEgressCheck;
use crate::admission::webhooks::DynamicAdmission;
use crate::conversion::Converter;
use crate::egress::Routes;
use crate::egress::connect::TunnelAcceptor;
use crate::limits::memory::{ConnectionAccount, MemoryBudgets};
use crate::limits::turns::FairTurns;
use crate::proxy::aggregation::{self, ApiServiceIndex, BackendClient};
use crate::proxy::{KubeletClient, Kubelets, Proxy};
use crate::registry::Registry;
use crate::registry::access::Access;
use crate::registry::allocation::{self, ServiceAllocator};
use crate::request::computed::{ComponentStatuses, ComputedResources, Explanations, ResourceMetrics};
use crate::request::non_resource::{HealthChecks, NonResourceHandler, OpenApi};
use crate::request::{FlowStage, RequestHandler};
use crate::response::{LongListLimiter, Responder};
use crate::storage::StorageBackend;
use crate::storage::catalog::Catalog;
use crate::storage::loopback::{self, ControllerContext};
use crate::storage::watch::Cache;
use crate::types::error::StartError;
use crate::types::lifecycle::Lifecycle;
use crate::types::telemetry::Telemetry;
use crate::types::{Body, Gate, Lookup, RequestBody, UserInfo};

/// The external dependencies of a server.
pub struct Dependencies {
    /// The datastore.
    pub store: Arc<dyn Store>,
    /// The built-in resources.
    pub catalog: Catalog,
    /// The time.
    pub clock: Clock,
    /// Randomness.
    pub entropy: Entropy,
    /// The transport to kubelets.
    pub kubelets: Arc<dyn Kubelets>,
}

/// A running API server.
pub struct ApiServer {
    config: Config,
    handler: Arc<RequestHandler>,
}

impl ApiServer {
    /// Loads the store, creates the bootstrap objects and starts the controllers. `gate` receives the watch cache.
    pub async fn start(
        config: Config,
        dependencies: Dependencies,
        gate: impl FnOnce(Arc<dyn Lookup>) -> Arc<dyn Gate>,
    ) -> Result<Arc<ApiServer>, StartError> {
        let Dependencies { store, catalog, clock, entropy, kubelets } = dependencies;
        let instance = SocketAddr::new(config.advertise_address, config.port).to_string();
        let telemetry =
            Telemetry::start(config.audit.as_ref(), config.tracing.as_ref(), &instance, &clock, &entropy);
        let telemetry = telemetry.map_err(|error| StartError::Audit(format!("{error:#}")))?;

        let catalog = Catalog::new(catalog.all().chain(&config.beta_resources).cloned());
        let cache = Cache::load(store.clone(), catalog).await?;
        let routes = Arc::new(Routes::new(
            config.egress,
            Some(config.service_cidr),
            cache.clone(),
            config.memory_limit,
        ));
        let kubelets = KubeletClient {
            transport: kubelets,
            routes: routes.clone(),
            cache: cache.clone(),
            address_types: config.kubelet_address_types.clone(),
            // A server that pods reach at a loopback address only has its node there too.
            allow_loopback: config.loopback_kubelets || config.advertise_address.is_loopback(),
        };

        let gate = gate(cache.clone());
        let registry = build_registry(&config, store, cache, gate, routes, clock, entropy);
        Box::pin(registry.access.load()).await.map_err(StartError::Access)?;
        let handler = Arc::new(build_handler(&config, telemetry, Arc::new(registry), Arc::new(kubelets)));
        handler.enable_aggregated_webhooks();

        let server = Arc::new(ApiServer { config, handler });
        server.start_controllers().await?;
        server.handler.lifecycle.set_ready(true);
        Ok(server)
    }

    async fn start_controllers(&self) -> Result<(), StartError> {
        let config = &self.config;
        let RequestHandler { registry, lifecycle, aggregation, backends, gate, .. } = &*self.handler;
        let Registry { backend, cache, clock, allocator, .. } = &**registry;

        // Bootstrapping writes through the whole server, so the watch cache must follow the store first.
        lifecycle.tasks.spawn_boxed(cache.clone().follow(lifecycle.shutdown.clone()));
        lifecycle.spawn_until_shutdown(registry.access.clone().follow(cache.access_changes()));
        lifecycle.spawn_until_shutdown(registry.memory.outbox.clone().evict_stalled());
        if let Some(history) = registry.history.clone() {
            lifecycle.spawn_until_shutdown(history.run(backend.store.clone()));
        }
        if let Some(peers) = registry.history_peers.clone() {
            lifecycle.spawn_until_shutdown(peers.run());
        }

        let client = self.client(loopback::identity());
        let context = ControllerContext {
            client,
            cache: cache.clone(),
            clock: clock.clone(),
            lifecycle: lifecycle.clone(),
        };
        let bootstrap = Bootstrap { context: context.clone(), gate: gate.clone() };
        bootstrap::run(&bootstrap, config, allocation::default_service_cidr(allocator)).await?;
        if let Some(dispatcher) = self.handler.flow.dispatcher.clone() {
            priority_and_fairness::start(context.clone(), dispatcher).await;
        }
        if config.shared_store && bootstrap::is_reachable_from_pods(config.advertise_address) {
            lifecycle.tasks.spawn_boxed(
                EndpointReconciler::new(bootstrap, config.advertise_address, config.port)?.run(),
            );
        }

        lifecycle.tasks.spawn_boxed(compact_periodically(
            backend.store.clone(),
            config.compact_every,
            lifecycle.shutdown.clone(),
        ));
        lifecycle.tasks.spawn_boxed(event_ttl::run(context.clone(), backend.clone(), config.event_ttl));
        lifecycle.spawn_until_shutdown(allocation::run_repair(allocator.clone(), context.client.clone()));
        lifecycle.spawn_until_shutdown(crd::run(context.clone(), registry.clone(), config.request_timeout));
        lifecycle.spawn_until_shutdown(aggregation::run_controller(
            context.clone(),
            aggregation.clone(),
            backends.clone(),
        ));
        lifecycle.spawn_until_shutdown(cluster_authentication::run(
            context.clone(),
            config.authentication.clone(),
            config.authentication_updates.clone(),
        ));
        if !config.dns_addresses.is_empty() {
            let has_other_proxy = config.dns_service && config.external_service_proxy;
            lifecycle.spawn_until_shutdown(dns_proxy_label::run(context.clone(), has_other_proxy));
        }
        lifecycle.spawn_until_shutdown(legacy_token_tracking::run(context, gate.clone()));

        Ok(())
    }

    /// Serves one request from any transport.
    pub fn handle(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<Body>> {
        self.handler.handle(request)
    }

    /// An in-process client that acts as `user`. Flow control, authorization and admission apply to it.
    pub fn client(&self, user: UserInfo) -> kube::Client {
        self.handler.client(user)
    }

    /// Serves one request of an in-process client that acts as `user`.
    pub async fn call(&self, user: UserInfo, request: Request<kube::client::Body>) -> Response<Body> {
        self.handler.call(user, request).await
    }

    /// Fails `/readyz` from now on, and keeps serving.
    pub(crate) fn stop_being_ready(&self) {
        self.handler.lifecycle.set_ready(false);
    }

    /// Stops being ready and closes all watches, so that clients move to another server. Other requests continue.
    pub fn end_watches(&self) {
        self.handler.lifecycle.set_ready(false);
        self.shutdown().cancel();
    }

    /// Closes all watches and waits for writes in progress. The store stays open.
    pub async fn stop(&self) {
        self.end_watches();
        self.tasks().close();
        self.tasks().wait().await;
        if let Some(telemetry) = &self.handler.telemetry {
            telemetry.flush().await;
        }
        if let Some(history) = &self.config.history {
            history.close().await;
        }
    }

    /// Opens the account of a new connection's unsent responses.
    pub(crate) fn connection_account(&self) -> Arc<ConnectionAccount> {
        self.handler.registry.memory.outbox.connect()
    }

    /// Which certificates count.
    pub(crate) fn access(&self) -> &Arc<Access> {
        &self.handler.registry.access
    }

    /// Whether the server has started and is not stopping.
    pub fn is_ready(&self) -> bool {
        self.handler.lifecycle.is_ready()
    }

    /// The configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The resources that are currently served.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.handler.registry.cache.catalog()
    }

    /// How many Node objects there are.
    pub(crate) fn node_count(&self) -> usize {
        self.handler.registry.cache.by_name("", "nodes").map_or(0, |nodes| nodes.object_count())
    }

    /// Reads objects from the watch cache.
    pub fn lookup(&self) -> Arc<dyn Lookup> {
        self.handler.registry.cache.clone()
    }

    /// The server's clock.
    pub fn clock(&self) -> &Clock {
        &self.handler.registry.clock
    }

    /// The egress routes to kubelets, pods and Services.
    pub fn routes(&self) -> &Routes {
        &self.handler.tunnels.routes
    }

    /// Cancelled when the server stops.
    pub fn shutdown(&self) -> &CancellationToken {
        &self.handler.lifecycle.shutdown
    }

    /// The tasks that the server waits for when it stops.
    pub fn tasks(&self) -> &TaskTracker {
        &self.handler.lifecycle.tasks
    }
}

/// Builds the registry and the layers below it.
fn build_registry(
    config: &Config,
    store: Arc<dyn Store>,
    cache: Arc<Cache>,
    gate: Arc<dyn Gate>,
    routes: Arc<Routes>,
    clock: Clock,
    entropy: Entropy,
) -> Registry {
    let shared_as = config.shared_store.then(|| SocketAddr::new(config.advertise_address, config.port));
    let access = Arc::new(Access::new(store.clone(), clock.clone(), config.access.clone(), shared_as));
    let backend = Arc::new(StorageBackend::new(store));
    let converter = Arc::new(Converter::new(routes.clone(), entropy.clone()));
    let dynamic =
        DynamicAdmission::new(cache.clone(), converter.clone(), gate.clone(), routes, entropy.clone());
    let dns_egress = (config.dns_service && config.external_network_policy)
        .then(|| DnsEgressCheck { addresses: config.dns_addresses.clone(), lookup: cache.clone() });
    let admission = Arc::new(AdmissionChain { plugins: gate.clone(), dynamic, dns_egress });

    let allocator = Arc::new(ServiceAllocator {
        service_cidr: config.service_cidr,
        secondary_service_cidr: config.secondary_service_cidr,
        dns_addresses: config.dns_addresses.clone(),
        node_ports: config.node_ports.clone(),
        backend: backend.clone(),
        cache: cache.clone(),
        clock: clock.clone(),
        entropy: entropy.clone(),
        reserving: Default::default(),
    });

    let memory = Arc::new(MemoryBudgets::new(config.memory_limit));
    cache.retention().set_limit(memory.share(8));
    Registry {
        backend,
        cache,
        converter,
        admission,
        access,
        allocator,
        gate,
        quota_locks: Default::default(),
        sections: Default::default(),
        memory,
        history: config.history.clone(),
        history_turns: FairTurns::new("queries of the history", crate::types::history::QUEUE_CAPACITY),
        history_peers: config.history_peers.clone(),
        peer_history_turns: FairTurns::new("queries of the history", crate::types::history::QUEUE_CAPACITY),
        min_watch_seconds: config.min_watch_seconds,
        allows_stale_reads: config.stale_reads_without_quorum,
        last_failure: Default::default(),
        clock,
        entropy,
    }
}

fn build_handler(
    config: &Config,
    telemetry: Option<Telemetry>,
    registry: Arc<Registry>,
    kubelets: Arc<KubeletClient>,
) -> RequestHandler {
    let Registry { backend, cache, admission, gate, clock, .. } = &*registry;
    let routes = kubelets.routes.clone();
    let lifecycle = Arc::new(Lifecycle::default());
    let aggregation = Arc::new(ApiServiceIndex::new(cache));
    let backends = Arc::new(BackendClient {
        routes: routes.clone(),
        insecure_tls: kubelets.transport.tls_with_pods(),
        proxy_client: config.proxy_client.clone(),
        entropy: registry.entropy.clone(),
        request_timeout: config.request_timeout,
        lifecycle: lifecycle.clone(),
    });

    let non_resource = NonResourceHandler {
        reported_version: config.reported_version.clone(),
        dump: config.dump.clone(),
        cache: cache.clone(),
        aggregation: aggregation.clone(),
        gate: gate.clone(),
        health: HealthChecks { backend: backend.clone(), cache: cache.clone(), lifecycle: lifecycle.clone() },
        openapi: OpenApi {
            cache: cache.clone(),
            aggregation: aggregation.clone(),
            backends: backends.clone(),
            git_version: config.git_version.clone(),
            last: Default::default(),
        },
        advertised: SocketAddr::new(config.advertise_address, config.port),
    };

    RequestHandler {
        gate: gate.clone(),
        request_header: config.authentication.request_header.clone(),
        flow: FlowStage::new(gate.limits(), cache.clone(), lifecycle.tasks.clone(), config.request_timeout),
        tunnels: TunnelAcceptor {
            routes,
            cache: cache.clone(),
            clock: clock.clone(),
            lifecycle: lifecycle.clone(),
        },
        computed: computed_resources(config, &registry, kubelets.clone()),
        proxy: Proxy {
            kubelets,
            cache: cache.clone(),
            gate: gate.clone(),
            admission: admission.clone(),
            lifecycle: lifecycle.clone(),
        },
        responder: build_responder(config, &registry, &lifecycle),
        join: config.join.clone(),
        cluster_upgrade: config.cluster_upgrade.clone(),
        max_body: config.max_body,
        request_timeout: config.request_timeout,
        aggregation,
        backends,
        non_resource,
        telemetry,
        registry,
        lifecycle,
    }
}

fn build_responder(config: &Config, registry: &Registry, lifecycle: &Arc<Lifecycle>) -> Responder {
    Responder {
        converter: registry.converter.clone(),
        cache: registry.cache.clone(),
        long_lists: LongListLimiter::new(config.max_long_lists, lifecycle.clone()),
        encodings: Arc::default(),
        memory: registry.memory.clone(),
        clock: registry.clock.clone(),
        lifecycle: lifecycle.clone(),
    }
}

fn computed_resources(
    config: &Config,
    registry: &Registry,
    kubelets: Arc<KubeletClient>,
) -> ComputedResources {
    let backend = registry.backend.clone();
    let cache = registry.cache.clone();
    let clock = registry.clock.clone();
    ComputedResources {
        metrics: ResourceMetrics {
            cache: cache.clone(),
            kubelets,
            summaries: Default::default(),
            clock: clock.clone(),
        },
        components: ComponentStatuses { backend, cache, clock, runs_components: config.runs_components },
        explain: config.explain.clone().map(|hook| Explanations::new(hook, registry.memory.share(4))),
        memory: registry.memory.clone(),
    }
}

/// Compacts revisions that were superseded more than one interval ago, as upstream does. Older continue tokens and
/// watches expire.
async fn compact_periodically(store: Arc<dyn Store>, interval: Duration, shutdown: CancellationToken) {
    let mut horizon = store.current_revision();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(interval) => {}
        }
        if let Err(error) = store.compact(horizon).await {
            tracing::warn!(%error, revision = horizon, "failed to compact the store");
        }
        horizon = store.current_revision();
    }
}
