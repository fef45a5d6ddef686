//! Each server's watch over its own store. It needs neither a quorum nor a leader, and runs while the server waits for one.

use std::path::PathBuf;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use futures::future::BoxFuture;
use kube::Client;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use why::{Explanation, ObjectName, RootCause};

use crate::Config;
use crate::incidents::{Incident, Observation, Severity};
use crate::journal::Journal;
use crate::outbox::Outbox;

const HEALTH_TIMEOUT: Duration = Duration::from_secs(15);

/// A server's watchdog.
pub struct Watchdog {
    /// Its settings.
    pub config: Config,
    /// Where it records what it has sent.
    pub file: PathBuf,
    /// The server's own API, once that has started.
    pub client: watch::Receiver<Option<Client>>,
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
        let Some(client) = self.client.borrow().clone() else {
            return why::silent_store("has had no quorum since this server started");
        };
        match timeout(HEALTH_TIMEOUT, why::read_health(&client)).await {
            Ok(Ok(report)) => why::store_failure(&report),
            Ok(Err(error)) => why::silent_store(&format!("cannot be checked: {error}")),
            Err(_) => why::silent_store("does not respond"),
        }
    }

    async fn report_failures(&self) {
        let Config { receiver: Some(receiver), cluster, server, .. } = &self.config else { return };
        let cause = RootCause { object: ObjectName::new("Server", "", server), topic: "store".to_owned() };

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

        loop {
            let failure = self.store_failure().await;
            let at = Instant::now();
            let observation = match failure {
                Some(_) => Observation::Present { severity: Severity::Outage, at },
                None => Observation::Absent { at },
            };
            if let (Some(due), Some(failure)) =
                (outbox.incidents.observe(&cause, observation, self.clock.now()), failure)
            {
                let text = format!("Server {server} cannot store anything. Running pods go on.\n{failure}");
                outbox.incidents.report(Incident::new(
                    self.entropy.uuid(),
                    cluster,
                    cause.clone(),
                    due,
                    text,
                ));
            }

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
