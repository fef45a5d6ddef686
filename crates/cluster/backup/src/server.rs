//! The server's part: scheduled snapshots, and the stream of its store for `skiff snapshot save`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use api_client::events::{EventType, Recorder, node_reference};
use api_client::problem::{self, ProblemReporter};
use api_machinery::clock::Clock;
use api_machinery::cron::Schedule;
use api_machinery::entropy::Entropy;
use apiserver::dump::DumpSource;
use bytes::Bytes;
use cloud::environment::Environment;
use datastore::Datastore;
use host::process::Identity;
use instrumentation::{API_SERVER, Counter, Gauge};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use offload::PathExt;
use tokio::sync::{Semaphore, mpsc};

use crate::archive::{Header, Writer};
use crate::directory::{self, Series};
use crate::flags::{CREDENTIALS, ScheduleFlags};
use crate::key_files::KeyFiles;
use crate::record::{self, ServerRecord};
use crate::save::{Installation, SavedSnapshot};
use crate::source::{OpenStore, Source};
use crate::support::{block_on, run_on_blocking_thread};
use crate::{identity, passphrases, unsealed};

/// The longest sleep, since clocks are set and machines are suspended.
const CLOCK_INTERVAL: Duration = Duration::from_mins(5);
/// The delay after a failed snapshot, unless the next one is due earlier.
const RETRY_DELAY: Duration = Duration::from_mins(10);
/// A step of a snapshot that takes longer is reported, since it holds up all later ones.
const STALL_TIMEOUT: Duration = Duration::from_hours(1);
/// The most streams at once, and how long one may stall.
const MAX_DUMPS: usize = 2;
const DUMP_TIMEOUT: Duration = Duration::from_secs(60);

static LAST_SUCCESS: Gauge<0> = Gauge::new(
    &API_SERVER,
    "skiff_snapshot_last_success_timestamp_seconds",
    "When this server saved its newest scheduled snapshot; 0 if it has none.",
    &[],
);
static FAILURES: Counter<1> = Counter::new(
    &API_SERVER,
    "skiff_snapshot_failures_total",
    "Scheduled snapshots that failed, by step: save or upload.",
    &["step"],
);

/// Makes the failures of one step of a snapshot visible in the log, a metric and events.
struct StepReporter {
    step: &'static str,
    problem: ProblemReporter,
}

impl StepReporter {
    fn new(step: &'static str, problem: ProblemReporter) -> Self {
        FAILURES.with([step]).add(0);
        Self { step, problem }
    }

    /// Runs the step. One that hangs, as on a lost share, never gets to report a failure.
    async fn watch<T>(&self, step: impl Future<Output = T>) -> T {
        let stall = || Err(anyhow::anyhow!("it has not finished within an hour"));
        run_and_notice_stall(step, || self.report(stall(), "a scheduled snapshot is stalled")).await
    }

    fn report(&self, outcome: Result<()>, failure: &str) {
        let error = outcome.err().map(|error| format!("{error:#}"));
        if let Some(error) = &error {
            tracing::error!(error, "{failure}");
            FAILURES.with([self.step]).inc();
        }
        self.problem.set(error);
    }
}

async fn run_and_notice_stall<T>(step: impl Future<Output = T>, on_stall: impl FnOnce()) -> T {
    let mut step = Box::pin(step);
    if let Ok(outcome) = tokio::time::timeout(STALL_TIMEOUT, &mut step).await {
        return outcome;
    }
    on_stall();
    step.await
}

async fn save_from_store(
    installation: &Installation,
    name: &str,
    store: &OpenStore,
) -> Result<SavedSnapshot> {
    let installation = installation.clone();
    let path = installation.next_path(name);
    let store = store.clone();
    let saving = move || {
        installation.refresh_record(&store);
        installation.save_from_store(&path, &store)
    };

    let saved = tokio::task::spawn_blocking(saving).await??;
    tracing::info!(path = %saved.path.display(), contents = saved.summary, "saved a snapshot");
    Ok(saved)
}

impl Installation {
    /// Records this server's settings and its cluster's ID for the commands. A full disk or store must not prevent a start, so a
    /// failure is only logged, and each snapshot tries again.
    pub async fn record_start(&self, datastore: &Datastore) -> Result<()> {
        let installation = self.clone();
        let store = OpenStore::new(datastore);
        run_on_blocking_thread(Box::new(move || {
            installation.refresh_record(&store);
            Ok(())
        }))
        .await
    }

    pub(crate) fn refresh_record(&self, store: &OpenStore) {
        let cluster = block_on(identity::cluster_id(store.as_store())).inspect_err(|error| {
            tracing::warn!(error = format!("{error:#}"), "failed to get the cluster's ID for its snapshots");
        });

        if let Err(error) = self.write_record(cluster.ok().or_else(|| self.cluster_id())) {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to record the settings for `skiff snapshot`"
            );
        }
    }

    fn write_record(&self, cluster: Option<String>) -> Result<()> {
        // Credentials that are meant for a cloud provider are not written down.
        let uses_s3 = self.storage.uses_s3();
        let arguments = self.storage.arguments_except(if uses_s3 { &[] } else { &CREDENTIALS });
        let arguments: Option<Vec<String>> =
            arguments.into_iter().map(|word| word.into_string().ok()).collect();
        let mut variables = Environment::of_process(Clock::system(), Entropy::from_os()).variables;
        variables.retain(|name, _| uses_s3 && name.starts_with("AWS_"));

        let process = Identity::of(std::process::id().cast_signed());
        let record = ServerRecord {
            cluster,
            node: Some(self.node.clone()),
            process: process.map(|process| (process.pid, process.started)),
            arguments: arguments.context("a flag of snapshots is not valid UTF-8")?,
            variables,
            unsealed: self.unsealed_destinations()?,
            is_upgraded_without_passphrase: !self.may_leave_machine()
                && record::is_upgraded_without_passphrase(&self.data_dir),
            settings: self.settings.clone(),
        };
        record.write(&self.data_dir)
    }

    /// Takes a snapshot in the running server for `skiff upgrade --cluster`, and returns its path. A failed upload is only logged.
    pub async fn save_on_request(&self, datastore: &Datastore, name: &'static str) -> Result<PathBuf> {
        let saved = save_from_store(self, name, &OpenStore::new(datastore)).await?;
        let path = saved.path.clone();

        let installation = self.clone();
        let uploaded =
            run_on_blocking_thread(Box::new(move || installation.upload_and_prune(name, &saved))).await;
        if let Err(error) = uploaded {
            tracing::warn!("{error:#}");
        }
        Ok(path)
    }
}

/// Takes the scheduled snapshots of one server.
pub struct Scheduler {
    installation: Installation,
    /// `None` if they are disabled.
    schedule: Option<Schedule>,
    name: String,
    /// The destinations that go on without a passphrase.
    unsealed: Vec<String>,
    /// Whether the previous start had any.
    was_unsealed: bool,
}

impl Scheduler {
    /// Validates the settings of a server. Writes and sends nothing.
    pub fn new(installation: Installation, flags: &ScheduleFlags) -> Result<Scheduler> {
        data_dir::checks::refuse_interrupted_restore(&installation.data_dir)?;

        installation.check_destinations()?;
        let schedule = flags.schedule().cloned();
        if schedule.is_some() {
            installation.storage.passphrase()?;
        }

        Ok(Scheduler {
            schedule,
            name: flags.etcd_snapshot_name.clone(),
            unsealed: installation.unsealed_destinations()?,
            was_unsealed: ServerRecord::read(&installation.data_dir)
                .is_some_and(|last| !last.unsealed.is_empty()),
            installation,
        })
    }

    /// Runs until shutdown.
    pub fn run(self, datastore: &Datastore, context: Context) -> impl Future<Output = Result<()>> + use<> {
        let store = OpenStore::new(datastore);
        async move {
            let events = Recorder::new(&context, "skiff-snapshots", Some(self.installation.node.clone()));
            let _unsealed = self.report_unsealed(&context, &events);
            let comparing = async {
                if let OpenStore::Shared(shared) = &store {
                    passphrases::report_differences(&self.installation, shared.clone(), &context, &events)
                        .await;
                }
            };
            let searching = unsealed::report(&self.installation, &context, &events);
            let running = async {
                tokio::join!(self.follow_schedule(store.clone(), &context, &events), comparing, searching)
            };
            context.shutdown.run_until_cancelled(running).await;
            context.shutdown.cancelled().await;
            Ok(())
        }
    }

    /// Reports the destinations without a passphrase until the result is dropped. Only a restart ends that problem.
    fn report_unsealed(&self, context: &Context, events: &Recorder) -> Option<ProblemReporter> {
        let node = &self.installation.node;
        if self.unsealed.is_empty() {
            if self.was_unsealed {
                let reason = problem::BACKUPS_UNSEALED.resolved_reason;
                let note = "No destination of backups lacks a passphrase".to_owned();
                events.event(&node_reference(node), EventType::Normal, reason, note);
            }
            return None;
        }

        let destinations = self.unsealed.join(" and ");
        tracing::warn!(destinations, "backups go on without a passphrase; `skiff why` says how to set one");
        let reporter = ProblemReporter::new(context, events.clone(), node, problem::BACKUPS_UNSEALED);
        reporter.set(Some(destinations));
        Some(reporter)
    }

    async fn follow_schedule(&self, store: OpenStore, context: &Context, events: &Recorder) {
        let Some(schedule) = &self.schedule else { return };

        let node = &self.installation.node;
        let reporter =
            |step, kind| StepReporter::new(step, ProblemReporter::new(context, events.clone(), node, kind));
        let saving = reporter("save", problem::SNAPSHOT_FAILED);
        let uploading = reporter("upload", problem::SNAPSHOT_UPLOAD_FAILED);
        LAST_SUCCESS.with([]).set(self.newest_snapshot_time().map_or(0, Timestamp::as_second) as f64);

        let clock = Clock::system();
        // A snapshot that was due while the server was down is taken at once.
        let mut last_attempt =
            self.newest_snapshot_time().or_else(|| self.store_created()).unwrap_or_else(|| clock.now());
        let mut retry_at = None;
        loop {
            last_attempt = last_attempt.min(clock.now());
            let Some(scheduled) = schedule.next(&last_attempt.to_zoned(TimeZone::UTC)) else { return };
            let due = scheduled.timestamp().min(retry_at.unwrap_or(Timestamp::MAX));
            let remaining = Duration::try_from(clock.now().duration_until(due)).unwrap_or_default();
            if !remaining.is_zero() {
                tokio::time::sleep(remaining.min(CLOCK_INTERVAL)).await;
                continue;
            }

            let saved = saving.watch(save_from_store(&self.installation, &self.name, &store)).await;
            last_attempt = clock.now();
            retry_at = if saved.is_err() { last_attempt.checked_add(RETRY_DELAY).ok() } else { None };

            match saved {
                Err(error) => saving.report(Err(error), "failed to take a scheduled snapshot"),
                Ok(saved) => {
                    saving.problem.set(None);
                    LAST_SUCCESS.with([]).set(last_attempt.as_second() as f64);
                    // Not retried: each retry would push an older snapshot out of the directory.
                    let uploaded = uploading.watch(self.upload(saved)).await;
                    uploading.report(uploaded, "failed to upload a snapshot or to remove old ones");
                }
            }
        }
    }

    async fn upload(&self, saved: SavedSnapshot) -> Result<()> {
        let installation = self.installation.clone();
        let name = self.name.clone();
        run_on_blocking_thread(Box::new(move || installation.upload_and_prune(&name, &saved))).await
    }

    /// When the data directory got its store.
    fn store_created(&self) -> Option<Timestamp> {
        let marker = self.installation.data_dir.join(data_dir::layout::STORE_KIND_MARKER);
        let modified = marker.stat().ok()?.modified().ok()?;
        modified.try_into().ok()
    }

    /// The time of the newest scheduled snapshot that is not another cluster's.
    fn newest_snapshot_time(&self) -> Option<Timestamp> {
        let series = Series::new(&self.name, &self.installation.node);
        let directory = self.installation.directory();
        let cluster = self.installation.cluster_id();
        let is_own = |name: &str| {
            let header = directory::read_header(&directory.join(name));
            header.is_some_and(|header| header.cluster.is_none() || header.cluster == cluster)
        };

        let mut names = directory::list(&directory).ok()?;
        names.retain(|name| series.time(name).is_some() && is_own(name));
        let newest = names.iter().filter_map(|name| series.time(name)).max()?;
        Timestamp::from_second(newest).ok()
    }
}

/// Streams the store's entries as a snapshot without files. The cluster's keys never leave the server this way.
pub struct StoreDump {
    store: OpenStore,
    slots: Arc<Semaphore>,
}

impl StoreDump {
    /// The source of streams of this store.
    pub fn new(datastore: &Datastore) -> StoreDump {
        StoreDump { store: OpenStore::new(datastore), slots: Arc::new(Semaphore::new(MAX_DUMPS)) }
    }
}

impl std::fmt::Debug for StoreDump {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("StoreDump")
    }
}

impl DumpSource for StoreDump {
    fn start(&self) -> Option<mpsc::Receiver<Bytes>> {
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let store = self.store.clone();
        let (sender, receiver) = mpsc::channel(4);

        // The thread ends with the receiver, which the response owns.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = dump(&store, &mut ChannelWriter(sender)) {
                tracing::warn!(error = format!("{error:#}"), "failed to send the store for a snapshot");
            }
            drop(slot);
        });
        Some(receiver)
    }
}

fn dump(store: &OpenStore, out: &mut dyn Write) -> Result<()> {
    let source = Source::from_store(store)?;
    let header = Header::new(source.revision(), "", None, &Clock::system());
    let mut writer = Writer::begin(out, &header, &KeyFiles::new(), None)?;
    source.copy_to(&mut writer)?;
    writer.finish().map(drop)
}

struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = block_on(self.0.send_timeout(Bytes::copy_from_slice(bytes), DUMP_TIMEOUT));
        sent.map(|()| bytes.len()).map_err(|_| io::Error::other("the client has stopped reading"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_step_that_stalls_is_reported_and_still_finishes() {
        for (duration, expected) in [(STALL_TIMEOUT / 2, false), (STALL_TIMEOUT * 2, true)] {
            let step = async {
                tokio::time::sleep(duration).await;
                "saved"
            };
            let mut is_reported = false;

            assert_eq!(run_and_notice_stall(step, || is_reported = true).await, "saved");
            assert_eq!(is_reported, expected);
        }
    }
}
