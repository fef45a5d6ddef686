//! Keeps the files equal to what the node's pods need, with few writes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use api_client::events::{EventType, Recorder, node_reference};
use api_client::problem::{Problem, ProblemReporter};
use api_machinery::entropy::Entropy;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::files::{Directory, Record};
use crate::keys::OWN_PODS;
use crate::state::{Change, Flush, Shared, State};

const NOT_SAVED: Problem = Problem { reason: "OfflinePodsNotSaved", resolved_reason: "OfflinePodsSaved" };
/// Changes within this time are saved together.
const BATCH_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The average rate at which minor changes rewrite one file.
const BYTES_PER_SECOND: f64 = 1024.0;
/// How far a file may be ahead of that rate.
const BURST: Duration = Duration::from_mins(10);

pub(crate) struct Saver {
    directory: Directory,
    /// The keys that have a file, each with the time until which its writes have used up the rate.
    files: BTreeMap<String, Instant>,
}

/// What one pass does.
#[derive(Default)]
struct Plan {
    /// The pods come last, so that none is saved without its NetworkPolicies.
    writes: Vec<(Record, Change)>,
    removals: Vec<String>,
    /// When a change that has to wait is due.
    due: Option<Instant>,
}

impl Saver {
    /// Also returns what the files hold. Without them, the node waits for a server as any other does.
    pub fn load(data_dir: &Path, node: &str, entropy: Entropy) -> (Self, Vec<Record>) {
        let mut directory = Directory::new(data_dir, node, entropy);
        let records = directory.load().unwrap_or_else(|error| {
            tracing::error!(%error, path = %directory.path().display(), "failed to read the saved pods");
            Vec::new()
        });

        let files = records.iter().map(|record| (record.key.clone(), Instant::now())).collect();
        (Self { directory, files }, records)
    }

    /// Runs until shutdown, which saves all changes.
    pub async fn run(
        mut self,
        context: Context,
        shared: Arc<Shared>,
        mut flushes: mpsc::UnboundedReceiver<Flush>,
        events: Recorder,
    ) {
        let problem = ProblemReporter::new(&context, events.clone(), &shared.node, NOT_SAVED);
        let mut changes = shared.changes.subscribe();
        let mut due: Option<Instant> = None;
        let mut is_announced = false;
        loop {
            let changed = async {
                tokio::select! {
                    Ok(()) = changes.changed() => sleep(BATCH_INTERVAL).await,
                    () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                    else => std::future::pending().await,
                }
            };
            let mut waiting = Vec::new();
            tokio::select! {
                () = changed => {}
                1.. = flushes.recv_many(&mut waiting, usize::MAX) => {}
                () = context.shutdown.cancelled() => {}
            }

            changes.mark_unchanged();
            let is_last = context.shutdown.is_cancelled();
            let plan = self.plan(&mut shared.state.lock(), is_last);
            due = plan.due;
            let outcome = self.apply(plan, &shared);
            // Dropping a flush completes it.
            drop(waiting);

            let path = self.directory.path().display();
            let failure = outcome.err().map(|error| {
                format!("failed to save the pods for a start without a server in {path}: {error}")
            });
            if let Some(failure) = &failure {
                tracing::warn!("{failure}");
                due = Some(Instant::now() + RETRY_INTERVAL);
            } else if !is_announced && shared.state.lock().has_current_pods() {
                is_announced = true;
                let note = "The node saves its pods, and runs them after a start without a server";
                events.event(
                    &node_reference(&shared.node),
                    EventType::Normal,
                    NOT_SAVED.resolved_reason,
                    note,
                );
            }
            problem.set(failure);

            if is_last {
                return;
            }
        }
    }

    fn plan(&self, state: &mut State, is_last: bool) -> Plan {
        state.prune();
        let pods = state.resumed_pods();
        let needs = state.needs_of(&pods);
        let is_saved = |key: &str| needs.contains(key) && state.entries.contains_key(key);
        let removals = self.files.keys().filter(|key| !is_saved(key)).cloned().collect();

        let mut plan = Plan { removals, ..Plan::default() };
        let mut pods_write = None;
        for (key, entry) in state.entries.iter_mut().filter(|(key, _)| needs.contains(key)) {
            let change = match (self.files.get(key), entry.change) {
                (None, _) => Change::Vital,
                (_, Change::None) => continue,
                (Some(&used_until), Change::Minor) if !is_last && used_until > Instant::now() + BURST => {
                    plan.due = plan.due.into_iter().chain([used_until - BURST]).min();
                    continue;
                }
                (_, change) => change,
            };

            entry.change = Change::None;
            let key = key.clone();
            if key == OWN_PODS {
                pods_write =
                    Some((Record { key, boot: state.listed_in_boot.clone(), objects: pods.clone() }, change));
            } else {
                plan.writes
                    .push((Record { key, boot: String::new(), objects: entry.objects.clone() }, change));
            }
        }
        plan.writes.extend(pods_write);
        plan
    }

    /// Returns the first error. If a vital change cannot be written, the node has no saved pods until it can.
    fn apply(&mut self, plan: Plan, shared: &Shared) -> io::Result<()> {
        let mut outcome = Ok(());
        // Removals free space, and a pod whose Secret is gone does not start.
        for key in &plan.removals {
            outcome = outcome.and(self.remove(key));
        }

        let mut is_outdated = false;
        for (record, change) in plan.writes {
            if is_outdated && record.key == OWN_PODS {
                continue;
            }
            let Err(error) = self.write(&record) else { continue };

            outcome = outcome.and(Err(error));
            if let Some(entry) = shared.state.lock().entries.get_mut(&record.key) {
                entry.change = entry.change.max(change);
            }
            if change == Change::Vital {
                is_outdated = true;
                outcome = outcome.and(self.remove(OWN_PODS)).and(self.remove(&record.key));
            }
        }
        outcome
    }

    fn write(&mut self, record: &Record) -> io::Result<()> {
        let size = self.directory.write(record)?;

        // Vital changes are not limited, and must not put off the minor ones for long.
        let now = Instant::now();
        let used_until = self.files.entry(record.key.clone()).or_insert(now);
        *used_until =
            (*used_until).clamp(now, now + BURST) + Duration::from_secs_f64(size as f64 / BYTES_PER_SECOND);
        Ok(())
    }

    fn remove(&mut self, key: &str) -> io::Result<()> {
        self.directory.remove(key)?;
        self.files.remove(key);
        Ok(())
    }
}
