//! What the console knows of the cluster. Reading never waits: it starts what is missing in the background.

mod background;
pub mod certificates;
pub mod diagnosis;
pub mod discovery;
pub mod entry;
pub mod history;
pub mod lookups;
pub mod usage;
pub mod watches;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api_machinery::clock::Clock;
use tokio_util::sync::CancellationToken;
use why::Session;

use self::background::Background;
use self::discovery::{Catalog, Resource};
use self::lookups::{Freshness, Loaded, Lookups};
use self::usage::UsageHistory;
use self::watches::{Listing, Watches};
use crate::api::Unavailable;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);

/// One cluster, as one user sees it.
pub struct Cluster {
    pub session: Session,
    /// The arguments that select this cluster in kubectl.
    pub kubeconfig_arguments: Vec<String>,
    pub is_read_only: bool,
    pub clock: Clock,
    pub background: Background,
    pub lookups: Lookups,
    pub usage: UsageHistory,
    pub watches: Watches,
}

impl Cluster {
    pub fn start(
        session: Session,
        kubeconfig_arguments: Vec<String>,
        is_read_only: bool,
        shutdown: CancellationToken,
    ) -> Arc<Cluster> {
        let background = Background::new(shutdown);
        let cluster = Arc::new(Cluster {
            lookups: Lookups::new(background.clone()),
            watches: Watches::new(session.client.clone(), background.clone()),
            usage: UsageHistory::new(&session.namespace),
            clock: Clock::system(),
            session,
            kubeconfig_arguments,
            is_read_only,
            background,
        });
        cluster.background.spawn(Box::pin(cluster.clone().maintain()));
        cluster
    }

    async fn maintain(self: Arc<Self>) {
        loop {
            // Pods take longest to list, so they are loaded while the browser starts, and stay.
            if self.list("pods", "").problem == Some(Unavailable::Loading) {
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
            self.watches.evict_idle();
            self.lookups.evict_idle();
            self.usage.sample(&self.session.client, self.clock.now().as_second()).await;
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    pub fn catalog(&self) -> Loaded<Catalog> {
        let client = self.session.client.clone();
        self.lookups.get("catalog", Freshness::seconds(30), async move { Catalog::read(&client).await })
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
        if listing.is_forbidden() || listing.is_truncated {
            return self.watches.list(&resource, namespace);
        }
        listing.entries.retain(|entry| entry.namespace == namespace);
        listing
    }
}

/// A panic in one page must not break all others, and leaves a cache at worst stale.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
