//! Says which processes keep failing. A single crash is mended, and only logged.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// A process keeps failing once it has failed this often in a row, over at least this time.
const MIN_FAILURES: u32 = 3;
const MIN_FAILING_TIME: Duration = Duration::from_secs(20);
/// A process that works for this long has recovered.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// A sentence about each process that keeps failing, by its name.
pub type FailingProcesses = BTreeMap<&'static str, String>;

/// Collects the failing processes of several supervisors.
#[derive(Clone, Debug, Default)]
pub struct Reports(watch::Sender<FailingProcesses>);

impl Reports {
    /// Follows the failing processes.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<FailingProcesses> {
        self.0.subscribe()
    }
}

/// The failures of one process since it last worked.
pub(crate) struct Streak {
    name: &'static str,
    reports: Reports,
    failures: u32,
    since: Instant,
}

impl Streak {
    pub fn new(name: &'static str, reports: &Reports) -> Self {
        Self { name, reports: reports.clone(), failures: 0, since: Instant::now() }
    }

    pub fn add_failure(&mut self, message: String) {
        if self.failures == 0 {
            self.since = Instant::now();
        }
        self.failures = self.failures.saturating_add(1);

        if self.failures >= MIN_FAILURES && self.since.elapsed() >= MIN_FAILING_TIME {
            self.report(message);
        }
    }

    /// Reports at once.
    pub fn report(&self, message: String) {
        self.reports
            .0
            .send_if_modified(|failing| failing.insert(self.name, message.clone()) != Some(message));
    }

    pub fn end(&mut self) {
        self.failures = 0;
        self.reports.0.send_if_modified(|failing| failing.remove(self.name).is_some());
    }
}
