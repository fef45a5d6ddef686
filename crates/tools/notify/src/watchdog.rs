//! Each server's watch over its own store, and over the election of the notifier. It needs neither a quorum nor a leader, and runs while the server waits for one.

use std::path::PathBuf;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::meta;
use bytes::Bytes;
use futures::future::BoxFuture;
use kube::Client;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use why::{Explanation, ObjectName, RootCause};

use crate::incidents::{Incident, Observation, Severity};
use crate::journal::Journal;
use crate::outbox::Outbox;
use crate::{Config, notifier};

const HEALTH_TIMEOUT: Duration = Duration::from_secs(15);
/// Twice the time after which another server takes the Lease over.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);
const NO_LEADER: &str = "No server can renew its Lease, so no other problem is sent, and the controllers may have stopped. \
    The usual cause is an admission webhook that is down.\n-> To see the problems: skiff why -A\n";

/// The API of a server that has started.
#[derive(Clone)]
pub struct Api {
    /// Its client.
    pub client: Client,
    /// Whether the notifier needs a Lease.
    pub has_election: bool,
}

/// The version of a Lease, and when it was first seen. The clocks of servers need not agree.
#[derive(Default)]
struct Renewal(Option<(String, Instant)>);

impl Renewal {
    fn is_overdue(&mut self, version: String, now: Instant) -> bool {
        match &self.0 {
            Some((known, since)) if *known == version => now.duration_since(*since) > RENEWAL_TIMEOUT,
            _ => {
                self.0 = Some((version, now));
                false
            }
        }
    }
}

/// A server's watchdog.
pub struct Watchdog {
    /// Its settings.
    pub config: Config,
    /// Where it records what it has sent.
    pub file: PathBuf,
    /// The server's own API, once that has started.
    pub api: watch::Receiver<Option<Api>>,
    /// The time.
    pub clock: Clock,
    /// For the IDs of messages.
    pub entropy: Entropy,
}

impl Watchdog {
    /// Runs until it is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.report_failures(), self.call_heartbeat());
            std::future::pending().await
        })
    }

    /// `None` if the store works.
    async fn store_failure(&self) -> Option<Explanation> {
        let Some(Api { client, .. }) = self.api.borrow().clone() else {
            return why::silent_store("has had no quorum since this server started");
        };
        match timeout(HEALTH_TIMEOUT, why::read_health(&client)).await {
            Ok(Ok(report)) => why::store_failure(&report),
            Ok(Err(error)) => why::silent_store(&format!("cannot be checked: {error}")),
            Err(_) => why::silent_store("does not respond"),
        }
    }

    /// That of the notifier's Lease, which is empty if it does not exist. `None` if it is not needed, or unknown.
    async fn lease_version(&self) -> Option<String> {
        let Api { client, .. } = self.api.borrow().clone().filter(|api| api.has_election)?;
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{}", notifier::NAME);
        match timeout(HEALTH_TIMEOUT, why::read_json(&client, &path)).await.ok()? {
            Ok(lease) => Some(meta::resource_version(&lease).to_owned()),
            Err(error) if error.is_not_found() => Some(String::new()),
            Err(error) => {
                tracing::debug!(%error, "failed to read the notifier's Lease");
                None
            }
        }
    }

    fn cause(&self, topic: &str) -> RootCause {
        RootCause { object: ObjectName::new("Server", "", &self.config.server), topic: topic.to_owned() }
    }

    /// `failure` is the text of the message, if there is something to tell.
    fn observe(&self, outbox: &mut Outbox, topic: &str, failure: Option<String>, at: Instant) {
        let cause = self.cause(topic);
        let observation = match failure {
            Some(_) => Observation::Present { severity: Severity::Outage, at },
            None => Observation::Absent { at },
        };
        if let (Some(due), Some(text)) =
            (outbox.incidents.observe(&cause, observation, self.clock.now()), failure)
        {
            outbox.incidents.report(Incident::new(
                self.entropy.uuid(),
                &self.config.cluster,
                cause,
                due,
                text,
            ));
        }
    }

    async fn report_failures(&self) {
        let Config { receiver: Some(receiver), server, .. } = &self.config else { return };

        let mut outbox = loop {
            let journal = Journal::File(self.file.clone());
            match Outbox::open(&self.config, receiver.clone(), journal, self.clock.clone()).await {
                Ok(outbox) => break outbox,
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), "failed to read the record of notifications")
                }
            }
            sleep(self.config.delay).await;
        };

        let mut renewal = Renewal::default();
        loop {
            let failure = self.store_failure().await;
            let at = Instant::now();
            if failure.is_none()
                && let Some(version) = self.lease_version().await
            {
                let text = renewal.is_overdue(version, at).then(|| NO_LEADER.to_owned());
                self.observe(&mut outbox, "leader", text, at);
            } else {
                // The store's failure accounts for that.
                renewal = Renewal::default();
                outbox.incidents.observe(&self.cause("leader"), Observation::Unknown, self.clock.now());
            }
            let text = failure.map(|failure| format!("Server {server} cannot store new data.\n{failure}"));
            self.observe(&mut outbox, "store", text, at);

            outbox.advance().await;
            let next_check = at + self.config.interval();
            sleep_until(outbox.next_attempt().unwrap_or(next_check).min(next_check)).await;
        }
    }

    async fn call_heartbeat(&self) {
        let Some(heartbeat) = &self.config.heartbeat else { return };
        let mut failures = 0_u64;
        loop {
            sleep(self.config.interval()).await;
            if self.store_failure().await.is_some() {
                continue;
            }

            match heartbeat.call(http::Request::new(Bytes::new())).await {
                Ok(()) => {
                    failures = 0;
                    sleep(self.config.interval()).await;
                }
                Err(error) => {
                    failures += 1;
                    if failures.is_power_of_two() {
                        tracing::warn!(%error, attempts = failures, "failed to call --heartbeat-url");
                    }
                }
            }
        }
    }
}
