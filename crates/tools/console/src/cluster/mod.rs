//! What the console knows of the cluster. Reading never waits: it starts what is missing in the background.

pub mod activity;
mod background;
pub mod certificates;
pub mod debug_container;
pub mod diagnosis;
pub mod discovery;
pub mod entry;
pub mod forward;
pub mod health;
pub mod history;
pub mod lookups;
mod responses;
pub mod sessions;
pub mod shell;
pub mod usage;
pub mod volume;
pub mod watches;

use std::sync::Arc;
use std::time::Duration;

use api_client::session::Session;
use api_machinery::clock::Clock;
use api_machinery::shell::ShellCommand;
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::activity::Activity;
use self::background::Background;
use self::discovery::{Catalog, ObjectRef, Resource};
use self::forward::{Forward, Ports};
use self::lookups::{Freshness, Loaded, Lookups};
use self::responses::Responses;
use self::sessions::Sessions;
use self::shell::ContainerState;
use self::usage::UsageHistory;
use self::watches::{Listing, Watches};
use crate::api::{self, Unavailable};
use crate::containment;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
const UNVIEWED_TIMEOUT: Duration = Duration::from_mins(5);

/// When pods are watched and their usage is sampled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sampling {
    Always,
    /// A context that was only visited does not keep its memory and its load on the server.
    WhileViewed,
}

/// One cluster, as one user sees it.
pub struct Cluster {
    pub session: Session,
    /// For shells and port forwards.
    upgrade_client: kube::Client,
    pub is_read_only: bool,
    pub clock: Clock,
    pub background: Background,
    pub lookups: Lookups,
    pub usage: UsageHistory,
    pub watches: Watches,
    pub sessions: Sessions,
    responses: Responses,
    last_viewed: Mutex<Instant>,
}

impl Cluster {
    pub fn start(
        mut session: Session,
        sampling: Sampling,
        is_read_only: bool,
        shutdown: CancellationToken,
    ) -> anyhow::Result<Arc<Cluster>> {
        // Every page says so while the store is down.
        session.client = why::LastKnownReader::new(&session.client).client;

        let background = Background::new(shutdown);
        let cluster = Arc::new(Cluster {
            lookups: Lookups::new(background.clone()),
            watches: Watches::new(session.client.clone(), background.clone()),
            usage: UsageHistory::new(&session.namespace),
            clock: Clock::system(),
            upgrade_client: api_client::connect::for_upgrades(&session.config)?,
            sessions: Sessions::default(),
            responses: Responses::default(),
            last_viewed: Mutex::new(Instant::now()),
            session,
            is_read_only,
            background,
        });

        cluster.background.spawn(Box::pin(cluster.clone().maintain(sampling)));
        Ok(cluster)
    }

    async fn maintain(self: Arc<Self>, sampling: Sampling) {
        loop {
            let is_active =
                sampling == Sampling::Always || self.last_viewed.lock().elapsed() < UNVIEWED_TIMEOUT;

            // Pods take longest to list, so they are loaded while the browser starts, and stay.
            if is_active && self.list("pods", "").problem == Some(Unavailable::Loading) {
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }

            self.watches.evict_idle();
            self.lookups.evict_idle();
            self.responses.evict_expired();

            if is_active {
                let sampling = self.usage.sample(&self.session.client, self.clock.now().as_second());
                if let Err(failure) = containment::run_async(Box::pin(sampling)).await {
                    self.usage.record_problem(failure.into());
                }
            }
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    /// Returns the ID of the session.
    pub fn start_shell(
        &self,
        pod: &ObjectRef,
        container: &str,
        state: ContainerState,
    ) -> anyhow::Result<String> {
        let (shell, task) = shell::create(self.upgrade_client.clone(), pod, container, state);
        self.sessions.start(&self.background, pod, Activity::Shell(shell), task)
    }

    pub async fn start_forward(&self, target: &ObjectRef, ports: Ports) -> anyhow::Result<()> {
        let listener = forward::listen(ports.local).await?;
        let ports = Ports { local: listener.local_addr()?.port(), ..ports };
        let forward =
            Forward::new(self.session.client.clone(), self.upgrade_client.clone(), target.clone(), ports);

        let activity = Activity::Forward(forward.clone());
        self.sessions.start(&self.background, target, activity, Box::pin(forward.serve(listener)))?;
        Ok(())
    }

    pub fn note_viewed(&self) {
        *self.last_viewed.lock() = Instant::now();
    }

    /// The context's name, or the server's address in a pod, which has no contexts.
    pub fn name(&self) -> &str {
        if self.session.context.is_empty() { &self.session.address } else { &self.session.context }
    }

    /// A command with the flags that keep it on this cluster, whichever context is current when it runs.
    pub fn select_in(&self, command: ShellCommand) -> String {
        self.session.cluster_flags.iter().fold(command, |command, flag| command.flag(flag)).to_string()
    }

    pub fn catalog(&self) -> Loaded<Catalog> {
        let client = self.session.client.clone();
        self.lookups.get("catalog", Freshness::seconds(30), async move { Catalog::read(&client).await })
    }

    /// The API server's report of its health checks.
    pub fn health(&self) -> Loaded<String> {
        let client = self.session.client.clone();
        self.lookups.get("health", Freshness::seconds(5), async move { Ok(why::read_health(&client).await?) })
    }

    /// Creates a review, which stores nothing.
    pub fn review(&self, group: &str, kind: &str, spec: Option<Value>) -> Loaded<Value> {
        let client = self.session.client.clone();
        let path = format!("/apis/{group}/v1/{}s", kind.to_lowercase());
        let mut review = json!({"apiVersion": format!("{group}/v1"), "kind": kind});
        if let Some(spec) = spec {
            review["spec"] = spec;
        }

        self.lookups.get(&review.to_string(), Freshness::seconds(30), async move {
            api::write(&client, Method::POST, &path, &review).await
        })
    }

    pub fn is_allowed(&self, verb: &str, target: &ObjectRef, subresource: &str) -> Result<bool, Unavailable> {
        let Resource { group, plural, id, .. } = &*target.resource;
        // Requests for a Namespace are authorized as requests in it.
        let namespace = if id == "namespaces" { &target.name } else { &target.namespace };
        let spec = json!({"resourceAttributes": {
            "verb": verb, "group": group, "resource": plural, "subresource": subresource,
            "namespace": namespace, "name": target.name,
        }});

        let review = self.review("authorization.k8s.io", "SelfSubjectAccessReview", Some(spec))?;
        Ok(review["status"]["allowed"] == true)
    }

    /// A resource by its [`Resource::id`].
    pub fn resource(&self, id: &str) -> Loaded<Resource> {
        let unknown =
            || Unavailable::Refused { code: 404, message: format!("the cluster has no resource {id:?}") };
        self.catalog()?.resources.iter().find(|resource| resource.id == id).cloned().ok_or_else(unknown)
    }

    /// The objects in one namespace, or in all if it is empty. One watch serves all namespaces where it can.
    pub fn list(&self, id: &str, namespace: &str) -> Listing {
        let resource = match self.resource(id) {
            Ok(resource) => resource,
            Err(problem) => return Listing { problem: Some(problem), ..Listing::default() },
        };

        let mut listing = self.watches.list(&resource, "");
        if !resource.is_namespaced || namespace.is_empty() {
            return listing;
        }
        if listing.is_forbidden() || listing.is_truncated || listing.problem == Some(Unavailable::TooLarge) {
            return self.watches.list(&resource, namespace);
        }

        listing.entries.retain(|entry| entry.namespace == namespace);
        listing
    }
}
