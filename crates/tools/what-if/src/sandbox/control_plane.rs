//! Starts the components. They end with the runtime, which belongs to one trial.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use api_client::Context;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::catalog::Catalog;
use apiserver::gate::{self, AdmissionSettings, GateConfig, Methods};
use apiserver::limits::Limits;
use apiserver::proxy::NoKubelets;
use apiserver::tokens::Tokens;
use apiserver::types::{Body, UserInfo};
use apiserver::{ApiServer, Dependencies};
use http::{Method, Request, Response};
use import::copy::Objects;
use small_code::SpawnBoxed;
use store::{EmbeddedStore, Store, Txn, Watch, Writer};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::kubelets::Kubelets;
use super::no_disk::NoDisk;
use super::webhooks::{SANDBOX_USER, Webhooks};
use crate::objects::mentions;
use crate::prepare::PreparedCluster;
use crate::state::State;

/// Each write takes up to this long, so that another seed gives another order of events.
const MAX_LATENCY_MILLIS: u64 = 20;
/// From this seed on, which only small clusters reach, some writes take many times as long. That finds the rare orders.
const FIRST_ERRATIC_SEED: u64 = 3;

/// The controllers that act because time passes and not because of a change, or that need a CA or a CSI driver.
const DISABLED_CONTROLLERS: [&str; 13] = [
    "bootstrap-signer",
    "certificatesigningrequest-approving",
    "certificatesigningrequest-cleaner",
    "cronjob",
    // It would repeat the work for EndpointSlices.
    "endpoints",
    "legacy-serviceaccount-token-cleaner",
    "persistentvolume-attach-detach",
    "podcertificaterequest-cleaner",
    "root-ca-certificate-publisher",
    "serviceaccount-token",
    "storage-version-migrator",
    "token-cleaner",
    "ttl-after-finished",
];

/// An API server with a copy's objects.
pub struct ControlPlane {
    pub server: Arc<ApiServer>,
    entropy: Entropy,
    seed: u64,
    tasks: TaskTracker,
    pub webhooks: Arc<Webhooks>,
}

impl ControlPlane {
    /// Also returns the changes to the objects of the state.
    pub async fn start(
        cluster: &Arc<PreparedCluster>,
        state: &State,
        seed: u64,
    ) -> Result<(ControlPlane, Watch)> {
        let store = load_store(&state.objects).await?;
        let changes = store.watch(apiserver::storage_keys::REGISTRY, store.current_revision()).await?;

        let clock = Clock::simulated(cluster.time);
        let entropy = Entropy::seeded(seed);
        let unlimited = Limits::UNLIMITED;
        let gate_config = GateConfig {
            clock: clock.clone(),
            entropy: entropy.clone(),
            tokens: Arc::new(Tokens::ephemeral("https://kubernetes.default.svc", entropy.clone())?),
            limits: Limits {
                priority_and_fairness: false,
                readonly: unlimited,
                mutating: unlimited,
                system: unlimited,
                ..Limits::default()
            },
        };

        let webhooks = Arc::new(Webhooks::new(cluster.clone()));
        webhooks.outages.lock().refresh(state);
        let mut admission = AdmissionSettings::default();
        admission.webhook_stand_in = Some(webhooks.clone());
        let gate = gate::gate_with(gate_config, Methods::default(), Arc::new(admission));

        let kubelets = Arc::new(NoKubelets);
        let dependencies =
            Dependencies { store, catalog: Catalog::built_in(), clock, entropy: entropy.clone(), kubelets };
        let server = ApiServer::start(cluster.server_config.clone(), dependencies, gate).await?;
        Ok((ControlPlane { server, entropy, seed, tasks: TaskTracker::new(), webhooks }, changes))
    }

    /// Starts the scheduler and the controllers with their default settings.
    pub fn start_components(&self) -> Result<()> {
        let mut selection = Vec::from(DISABLED_CONTROLLERS.map(|name| format!("-{name}-controller")));
        selection.push("*".to_owned());
        let config = controllers::Config {
            controllers: controllers::Selection::new(&selection)?,
            local_path: true,
            ..controllers::Config::default()
        };

        let manager = self.context(self.client("system:kube-controller-manager"));
        self.tasks.spawn_boxed(controllers::run(manager, config));
        let scheduler = self.context(self.client("system:kube-scheduler"));
        self.tasks.spawn_boxed(scheduler::run(scheduler, scheduler::Settings::default()));
        Ok(())
    }

    pub fn start_kubelets(&self, cluster: &Arc<PreparedCluster>) -> Kubelets {
        Kubelets::start(cluster, self.context(self.direct_client()))
    }

    /// A client whose requests take no time, for the parts of the sandbox itself.
    pub fn direct_client(&self) -> kube::Client {
        self.server.client(administrator(SANDBOX_USER))
    }

    /// A client whose writes take a random time.
    pub fn client(&self, user: &str) -> kube::Client {
        let server = self.server.clone();
        let user = administrator(user);
        let entropy = self.entropy.clone();
        let is_erratic = self.seed >= FIRST_ERRATIC_SEED;

        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let server = server.clone();
            let user = user.clone();
            let slowdown = if is_erratic && entropy.below(4) == 0 { 15 } else { 1 };
            let latency = Duration::from_millis(entropy.below(MAX_LATENCY_MILLIS * slowdown));
            async move {
                if request.method() != Method::GET && !is_event(request.uri().path()) {
                    tokio::time::sleep(latency).await;
                } else if request.method() == Method::POST {
                    return create_event(&server, user, request).await;
                }
                Ok(server.call(user, request).await)
            }
        });
        kube::Client::new(service, "default")
    }

    fn context(&self, client: kube::Client) -> Context {
        Context {
            client,
            clock: self.server.clock().clone(),
            entropy: self.entropy.clone(),
            tasks: self.tasks.clone(),
            shutdown: CancellationToken::new(),
        }
    }
}

/// Everyone may do everything, since the copied roles are those of another distribution, or are missing.
fn administrator(name: &str) -> UserInfo {
    UserInfo::new(name, &["system:masters", "system:authenticated"])
}

fn is_event(path: &str) -> bool {
    let is_core_event = path.starts_with("/api/v1/namespaces/") && path.split('/').nth(5) == Some("events");
    is_core_event || path.starts_with("/apis/events.k8s.io/")
}

/// Stores only warnings. Nothing reads the other Events, which are a sixth of all requests when many pods move.
async fn create_event(
    server: &ApiServer,
    user: UserInfo,
    request: Request<kube::client::Body>,
) -> kube::Result<Response<Body>> {
    let (parts, body) = request.into_parts();
    let event = body.collect_bytes().await?;
    if mentions(&event, r#""type":"Normal""#) {
        return Ok(Response::new(Body::default()));
    }
    Ok(server.call(user, Request::from_parts(parts, event.into())).await)
}

async fn load_store(objects: &Objects) -> Result<Arc<dyn Store>> {
    // Virtual time would run on while a writer thread works.
    let options =
        store::Options { mode: Writer::Inline, snapshot_after_bytes: u64::MAX, ..store::Options::default() };
    let store = EmbeddedStore::open(Arc::new(NoDisk), options)?;
    for (key, value) in &objects.0 {
        store.commit(Txn::new().put(key.clone(), value.clone())).await?;
    }
    Ok(Arc::new(store))
}
