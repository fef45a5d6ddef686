//! The node's records of the last day: the exits and last log lines of containers, and the CPU and memory of its pods and itself.
//!
//! They stay on the node, so that they cost the store nothing and are also made while no server can be reached. A pod worker only
//! opens a log and queues it. Samples are collected in memory, and written every ten minutes. See ADR 54.

mod erasures;
mod log_tail;
mod record;
mod report;
mod sampler;
mod segments;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_machinery::clock::Clock;
use jiff::Timestamp;
use offload::{IoMutex, Mutex};
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use self::erasures::Erasures;
use self::log_tail::OpenLog;
use self::record::Usage;
pub(crate) use self::record::{Exit, Selector, Subject};
use self::report::Report;
pub(crate) use self::sampler::Sampler;
use self::segments::{Kind, Segments};
use crate::config::Config;

const ROUNDS_PER_WRITE: u64 = 10;
/// Each holds a log open. Further exits are dropped while the disk does not respond.
const MAX_QUEUED_EXITS: usize = 512;
/// A failure repeats one that is alike and at most so much older.
const REPEAT_SECONDS: i64 = 3600;

/// A renewal of the node's Lease.
#[derive(Clone, Default)]
pub(crate) struct Renewal {
    /// Empty before the first one.
    pub node_uid: String,
    pub revision: u64,
}

pub(crate) struct LastDay {
    directory: PathBuf,
    max_bytes: u64,
    /// Logs are not kept where they may not be served.
    keeps_logs: bool,
    clock: Clock,
    /// It is a few seconds old.
    pub last_renewal: Arc<Mutex<Renewal>>,
    queue: Mutex<Vec<(Exit, Option<OpenLog>)>>,
    queued: Notify,
    /// `None` until it is first used.
    journal: IoMutex<Option<Journal>>,
}

struct Journal {
    segments: Segments,
    /// By the pod's UID.
    unwritten: BTreeMap<String, Usage>,
    /// The Node to which the files are known to belong.
    node_uid: String,
    /// When a failure of each namespace and group was last written.
    last_failures: BTreeMap<String, i64>,
    erasures: Erasures,
}

impl LastDay {
    pub fn new(config: &Config, clock: Clock) -> Arc<LastDay> {
        Arc::new(LastDay {
            directory: config.paths().agent_dir().join("last-day"),
            max_bytes: config.logs.last_day_max_size,
            keeps_logs: config.endpoints.debugging,
            clock,
            last_renewal: Arc::default(),
            queue: Mutex::default(),
            queued: Notify::new(),
            journal: IoMutex::new(None),
        })
    }

    pub fn is_enabled(&self) -> bool {
        self.max_bytes > 0
    }

    fn now(&self) -> i64 {
        self.clock.now().as_second()
    }

    /// Queues an exit. The log may be removed as soon as this returns.
    pub fn record_exit(&self, mut exit: Exit, log: &Path) {
        exit.recorded = self.now();
        exit.revision = self.last_renewal.lock().revision.max(exit.pod.revision);

        let mut file = None;
        if self.keeps_logs {
            match OpenLog::open(log) {
                Ok(opened) => file = Some(opened),
                Err(error) => tracing::debug!(%error, log = %log.display(), "failed to open a container log"),
            }
        }

        let mut queue = self.queue.lock();
        if queue.len() >= MAX_QUEUED_EXITS {
            drop(queue);
            return tracing::warn!(
                pod = exit.pod.name,
                "an exit is not recorded, because the disk is too slow"
            );
        }
        queue.push((exit, file));
        self.queued.notify_one();
    }

    /// Samples and writes until `shutdown`, and then writes the rest.
    pub async fn run(self: Arc<Self>, sampler: Sampler, shutdown: CancellationToken) {
        if !self.is_enabled() {
            return self.write(Box::new(|journal, now| journal.segments.prune(now))).await;
        }

        let sampler = Arc::new(IoMutex::new(sampler));
        let mut ticks = tokio::time::interval(sampler::INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut round = 0_u64;
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return self.write(Box::new(Journal::write_samples)).await,
                () = self.queued.notified() => self.write(Box::new(|_, _| Ok(()))).await,
                _ = ticks.tick() => {
                    self.sample(sampler.clone(), round.is_multiple_of(ROUNDS_PER_WRITE)).await;
                    round += 1;
                }
            }
        }
    }

    async fn sample(self: &Arc<Self>, sampler: Arc<IoMutex<Sampler>>, writes: bool) {
        let (time, revision) = (self.clock.now(), self.last_renewal.lock().revision);
        let work = move |journal: &mut Journal, now| {
            let sampled = sampler.lock().sample(time, revision).map(|found| journal.add_samples(found));
            if writes { sampled.and(journal.write_samples(now)) } else { sampled }
        };
        self.write(Box::new(work)).await;
    }

    async fn write(self: &Arc<Self>, work: Work<()>) {
        if let Err(error) = self.with_journal(work).await {
            tracing::warn!(%error, directory = %self.directory.display(), "failed to keep the records of the last day");
        }
    }

    pub async fn read(self: &Arc<Self>, selector: Selector) -> io::Result<Report> {
        let keeps_logs = self.keeps_logs;
        let work = move |journal: &mut Journal, now| {
            let unwritten =
                journal.unwritten.values().filter(|usage| usage.pod.namespace == selector.namespace);
            let mut report = Report::read(&journal.segments, unwritten.cloned().collect(), &selector, now)?;
            if !keeps_logs {
                report.exits.iter_mut().for_each(|exit| exit.log = None);
            }
            Ok(report)
        };
        self.with_journal(Box::new(work)).await
    }

    /// Durably erases an object's records, and returns their number. What its pods have logged until now is not recorded later.
    pub async fn forget(self: &Arc<Self>, selector: Selector) -> io::Result<usize> {
        let time = self.clock.now();
        self.with_journal(Box::new(move |journal, _| journal.erase(&selector, time))).await
    }

    /// Runs `work` on a thread, after the queued exits are written.
    async fn with_journal<T: Send + 'static>(self: &Arc<Self>, work: Work<T>) -> io::Result<T> {
        let records = self.clone();
        let blocking = move || {
            let mut guard = records.journal.lock();
            let queued = std::mem::take(&mut *records.queue.lock());
            let journal = match &mut *guard {
                Some(journal) => journal,
                unopened => {
                    let segments = Segments::open(records.directory.clone(), records.max_bytes)?;
                    let erasures = Erasures::open(&records.directory, records.clock.now())?;
                    unopened.insert(Journal::new(segments, erasures))
                }
            };

            let node_uid = records.last_renewal.lock().node_uid.clone();
            if records.is_enabled() && !node_uid.is_empty() && node_uid != journal.node_uid {
                journal.assign_to(node_uid)?;
            }

            let now = records.now();
            for (exit, log) in queued {
                // A full disk must not keep anybody from reading or erasing.
                if let Err(error) = journal.write_exit(exit, log, now) {
                    tracing::warn!(%error, directory = %records.directory.display(), "failed to record the exit of a container");
                }
            }
            work(journal, now)
        };
        small_code::spawn_blocking(blocking).await?
    }
}

/// It is given the time.
type Work<T> = Box<dyn FnOnce(&mut Journal, i64) -> io::Result<T> + Send>;

impl Journal {
    fn new(segments: Segments, erasures: Erasures) -> Journal {
        Journal {
            segments,
            unwritten: BTreeMap::new(),
            node_uid: String::new(),
            last_failures: BTreeMap::new(),
            erasures,
        }
    }

    fn assign_to(&mut self, node_uid: String) -> io::Result<()> {
        match self.segments.assign_to(&node_uid) {
            Ok(()) => self.node_uid = node_uid,
            // Only writing the UID needs space, and a full disk must not keep anybody from reading or erasing.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                tracing::warn!(%error, "failed to note the Node to which the records of the last day belong");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// A crash loop writes megabytes a day, which must not push out the failure that has started it.
    fn choose_kind(&mut self, exit: &Exit, now: i64) -> Kind {
        if !exit.failed {
            return Kind::OtherExits;
        }
        match self.last_failures.insert(format!("{} {}", exit.pod.namespace, exit.derive_group()), now) {
            Some(earlier) if now - earlier <= REPEAT_SECONDS => Kind::OtherExits,
            _ => Kind::Failures,
        }
    }

    fn write_exit(&mut self, mut exit: Exit, log: Option<OpenLog>, now: i64) -> io::Result<()> {
        let erased = self.erasures.last_of(&exit.pod);
        match erased.map(Timestamp::as_second) {
            Some(erased) if exit.finished < erased => return Ok(()),
            // A termination message can be the end of the log.
            Some(erased) if exit.started <= erased => exit.message.clear(),
            _ => {}
        }

        match log.map(|log| log.tail(erased)).transpose() {
            Ok(lines) => exit.log = lines,
            Err(error) => tracing::warn!(%error, pod = exit.pod.name, "failed to read a container log"),
        }
        let kind = self.choose_kind(&exit, now);
        self.segments.append(&exit.pod.namespace, kind, &exit, now)?;

        // What has led to an exit must be as safe as the exit.
        match self.unwritten.remove(&exit.pod.uid) {
            Some(usage) => self.segments.append(&usage.pod.namespace, Kind::Usage, &usage, now),
            None => Ok(()),
        }
    }

    fn add_samples(&mut self, found: Vec<Usage>) {
        for mut usage in found {
            if let Some(earlier) = self.unwritten.remove(&usage.pod.uid) {
                usage.samples = [earlier.samples, usage.samples].concat();
            }
            self.unwritten.insert(usage.pod.uid.clone(), usage);
        }
    }

    /// Samples that cannot be written are dropped, so that they take no more memory.
    fn write_samples(&mut self, now: i64) -> io::Result<()> {
        self.last_failures.retain(|_, written| now - *written <= REPEAT_SECONDS);
        let mut outcome = self.segments.prune(now);
        for usage in std::mem::take(&mut self.unwritten).into_values() {
            outcome = outcome.and(self.segments.append(&usage.pod.namespace, Kind::Usage, &usage, now));
        }
        outcome
    }

    fn erase(&mut self, selector: &Selector, time: Timestamp) -> io::Result<usize> {
        // On a full disk, the records are still erased.
        let noted = self.erasures.add(selector, time);

        let namespace = &selector.namespace;
        let is_selected = |usage: &Usage| usage.pod.namespace == *namespace && selector.may_match(&usage.pod);
        let mut count = self.unwritten.extract_if(.., |_, usage| is_selected(usage)).count();

        count += self.segments.erase(namespace, Kind::Usage, &is_selected)?;
        for kind in [Kind::Failures, Kind::OtherExits] {
            count += self.segments.erase(namespace, kind, &|exit: &Exit| selector.may_match(&exit.pod))?;
        }
        noted.map(|()| count)
    }
}
