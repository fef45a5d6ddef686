//! The loop of the leading server: examine a namespace, decide, and send.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use api_client::events::{EventType, Recorder, node_reference};
use api_client::problem::ProblemReporter;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use futures::future::BoxFuture;
use offload::Mutex;
use small_code::CollectBTree;
use store::Store;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use why::{Examination, ObjectName, RootCause};

use crate::findings::{ExaminationError, Findings};
use crate::incidents::{Due, Incident, MAX_OPEN_IN_NAMESPACE, Observation, Severity};
use crate::journal::Journal;
use crate::outbox::Outbox;
use crate::schedule::{Schedule, Urgency};
use crate::{Config, changes, redaction};

/// The name of its Lease.
pub const NAME: &str = "skiff-notifier";

/// With its title and times, this fits into a message of ntfy or Slack.
const MAX_TEXT_BYTES: usize = 3000;
const MAX_AFFECTED: usize = 10;
const EXAMINATION_TIMEOUT: Duration = Duration::from_mins(2);
const REDACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// At shutdown, a message on its way gets so long to be recorded, or the next leader would repeat it.
const DELIVERY_GRACE: Duration = Duration::from_secs(2);

/// What the notifier needs of its server.
#[derive(Clone)]
pub struct Settings {
    /// The flags.
    pub config: Config,
    /// Where it records what it has sent.
    pub store: Arc<dyn Store>,
    /// The memory that the objects of one namespace may take while they are examined.
    pub max_bytes: u64,
}

impl Config {
    /// Whether this server can lead.
    pub fn has_receiver(&self) -> bool {
        self.receiver.is_some()
    }
}

/// Runs until shutdown.
pub fn run(context: Context, settings: Settings) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Some(Some(outbox)) = context.shutdown.run_until_cancelled(open_outbox(&context, &settings)).await
        else {
            return;
        };

        let changed = Mutex::new(BTreeSet::new());
        let schedule = Schedule::new(settings.config.interval(), Instant::now());
        let mut notifier = Notifier {
            context: context.clone(),
            settings,
            outbox,
            schedule,
            findings: Findings::default(),
            overflow: 0,
        };
        tokio::select! {
            () = changes::watch(&context.client, &changed) => {}
            () = notifier.run(&changed) => {}
            () = async { context.shutdown.cancelled().await; sleep(DELIVERY_GRACE).await } => {}
        }
    })
}

async fn open_outbox(context: &Context, settings: &Settings) -> Option<Outbox> {
    let Settings { config, store, .. } = settings;
    loop {
        match Outbox::open(
            config,
            config.receiver.clone()?,
            Journal::Store(store.clone()),
            context.clock.clone(),
        )
        .await
        {
            Ok(outbox) => return Some(outbox),
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "failed to read the record of notifications")
            }
        }
        sleep(config.interval()).await;
    }
}

/// The cause that stands for all problems beyond the limits.
fn overflow() -> RootCause {
    RootCause { object: ObjectName::new("Cluster", "", "problems"), topic: "too many".to_owned() }
}

struct Notifier {
    context: Context,
    settings: Settings,
    outbox: Outbox,
    schedule: Schedule,
    findings: Findings,
    /// How many problems have lasted, and are beyond the limits.
    overflow: usize,
}

impl Notifier {
    async fn run(&mut self, changed: &Mutex<BTreeSet<String>>) {
        let Context { shutdown, .. } = self.context.clone();
        let server = self.settings.config.server.clone();
        let events = Recorder::new(&self.context, NAME, Some(server.clone()));
        let failures =
            ProblemReporter::new(&self.context, events.clone(), &server, why::NOTIFICATIONS_FAILED);

        let mut has_backlog = self.outbox.next_attempt().is_some();
        while shutdown.run_until_cancelled(self.wait_and_examine(changed)).await.is_some() {
            self.outbox.advance().await;
            failures.set(self.outbox.lasting_failure());

            // The URL is corrected with a restart, so the warning is that of an earlier process.
            if has_backlog && self.outbox.next_attempt().is_none() {
                has_backlog = false;
                let reason = why::NOTIFICATIONS_FAILED.resolved_reason;
                events.event(
                    &node_reference(&server),
                    EventType::Normal,
                    reason,
                    "The messages that waited were sent",
                );
            }
        }
    }

    /// Returns after an examination, when a message is due, or after an interval.
    async fn wait_and_examine(&mut self, changed: &Mutex<BTreeSet<String>>) {
        let changed = std::mem::take(&mut *changed.lock());
        for namespace in changed {
            self.schedule.note_change(&namespace);
        }

        let next_look = Instant::now() + self.settings.config.interval() / 2;
        let next_look = self.outbox.next_attempt().unwrap_or(next_look).min(next_look);
        match self.schedule.next(&self.urgencies()) {
            Some((due, namespace)) if due <= next_look.max(Instant::now()) => {
                let namespace = namespace.to_owned();
                sleep_until(due).await;
                self.examine(namespace).await;
                self.decide().await;
            }
            _ => sleep_until(next_look).await,
        }
    }

    fn urgencies(&self) -> BTreeMap<String, Urgency> {
        let incidents = &self.outbox.incidents;
        let watched = incidents.watched().map(|cause| (cause, cause.object.namespace.as_str()));
        let affected = incidents
            .open()
            .flat_map(|open| open.affected.iter().map(|object| (&open.cause, &*object.namespace)));

        let mut urgencies = BTreeMap::new();
        for (cause, namespace) in self.findings.causes().chain(watched).chain(affected) {
            let urgency = if incidents.is_undecided(cause) { Urgency::Changing } else { Urgency::Troubled };
            let known = urgencies.entry(namespace.to_owned()).or_insert(urgency);
            *known = urgency.min(*known);
        }
        urgencies
    }

    async fn examine(&mut self, namespace: String) {
        let (mut outcome, busy_time) = self.examine_off_workers(namespace.clone()).await;
        if namespace.is_empty()
            && let Err(error) = self.list_namespaces().await
        {
            outcome = Err(error.into());
        }

        let error = outcome.as_ref().err().map(ToString::to_string);
        tracing::debug!(namespace, ?busy_time, error, "examined for notifications");
        self.schedule.note_examined(&namespace, busy_time, Instant::now());
        self.findings.record(&namespace, outcome, Instant::now());
    }

    /// Decoding a large namespace would hold up the requests that share a worker with it.
    async fn examine_off_workers(
        &self,
        namespace: String,
    ) -> (Result<Examination, ExaminationError>, Duration) {
        let Context { client, shutdown, .. } = self.context.clone();
        let max_bytes = self.settings.max_bytes;
        let runtime = tokio::runtime::Handle::current();

        let examining = small_code::spawn_blocking(move || {
            runtime.block_on(why::with_busy_time(async {
                let limited = timeout(EXAMINATION_TIMEOUT, why::examine(&client, &namespace, max_bytes));
                match shutdown.run_until_cancelled(limited).await {
                    Some(Ok(outcome)) => outcome.map_err(ExaminationError::Failed),
                    Some(Err(_)) | None => Err(ExaminationError::TimedOut),
                }
            }))
        });
        examining.await.unwrap_or((Err(ExaminationError::Panicked), Duration::ZERO))
    }

    async fn list_namespaces(&mut self) -> Result<(), why::Error> {
        let list = why::list_metadata(&self.context.client, "/api/v1/namespaces").await?;
        let mut silences = BTreeMap::new();
        for item in list.array_field("items") {
            let silence = meta::annotation(item, why::SILENCE_ANNOTATION).map(str::to_owned);
            silences.insert(meta::name(item).to_owned(), silence);
        }

        let names: BTreeSet<String> = silences.keys().cloned().collect_btree();
        self.schedule.set_namespaces(&names, Instant::now());
        self.findings.set_namespaces(silences, Instant::now());
        Ok(())
    }

    async fn decide(&mut self) {
        let now = self.context.clock.now();
        let found = self.findings.causes().map(|(cause, _)| cause);
        let mut causes: BTreeSet<RootCause> =
            found.chain(self.outbox.incidents.watched()).cloned().collect_btree();
        causes.remove(&overflow());

        self.overflow = 0;
        for cause in causes {
            let observation = self.findings.observe(&cause, self.outbox.incidents.find_open(&cause), now);
            match self.outbox.incidents.observe(&cause, observation, now) {
                Some(due) if self.outbox.incidents.has_capacity_for(&cause, due.severity) => {
                    self.report(cause, due).await
                }
                Some(_) => self.overflow += 1,
                None => {}
            }
        }

        // After a restart, the problems beyond the limits take a while to be counted again.
        let at = Instant::now();
        let is_counting = self.outbox.incidents.open().count() > MAX_OPEN_IN_NAMESPACE
            && self.findings.causes().any(|(cause, _)| self.outbox.incidents.is_undecided(cause));
        let observation = match self.overflow {
            0 if is_counting || !self.findings.is_complete() => Observation::Unknown,
            0 => Observation::Absent { at },
            _ => Observation::Present { severity: Severity::Problem, at },
        };
        if let Some(due) = self.outbox.incidents.observe(&overflow(), observation, now) {
            let text = format!(
                "{} further problems wait until some of those that were sent are over.\n-> To see all of them: skiff why -A",
                self.overflow
            );
            self.outbox.incidents.report(self.new_incident(overflow(), due, text));
        }
    }

    fn new_incident(&self, cause: RootCause, due: Due, text: String) -> Incident {
        Incident::new(self.context.entropy.uuid(), &self.settings.config.cluster, cause, due, text)
    }

    async fn report(&mut self, cause: RootCause, due: Due) {
        let now = self.context.clock.now();
        let mut affected = self.findings.affected(&cause, now);
        let mut explanations = self.findings.explanations(&cause, now);
        if timeout(REDACTION_TIMEOUT, redaction::redact(&self.context.client, &mut explanations))
            .await
            .is_err()
        {
            tracing::warn!(cause = %cause.object, "reading Secrets timed out, so a notification only names its objects");
            explanations.clear();
        }

        // The explanations of a Service and an Ingress would repeat that of their workload.
        explanations.truncate(if cause.is_unready_node() { usize::MAX } else { 1 });
        let mut text = match self.findings.failure(&cause) {
            Some(error) => format!(
                "Its problems cannot be examined: {error}\n-> To examine them yourself: skiff why -A\n"
            ),
            None => explanations.iter().map(ToString::to_string).collect(),
        };
        shorten(&mut text, MAX_TEXT_BYTES * 2 / 3);

        let is_explained =
            |object: &&ObjectName| explanations.iter().any(|one| one.object_name() == **object);
        let others =
            Vec::from_iter(affected.iter().filter(|object| !is_explained(object)).map(ToString::to_string));
        if !others.is_empty() && self.findings.failure(&cause).is_none() {
            text += &format!("It also affects {}", others[..others.len().min(MAX_AFFECTED)].join(", "));
            text += &if others.len() > MAX_AFFECTED {
                format!(" and {} more.\n", others.len() - MAX_AFFECTED)
            } else {
                ".\n".to_owned()
            };
        }
        if self.findings.has_invalid_silence(&cause, now) {
            text += &format!(
                "It is not silenced: {} must be true, a date, or a time with its zone.\n",
                why::SILENCE_ANNOTATION
            );
        }
        shorten(&mut text, MAX_TEXT_BYTES);

        affected.truncate(MAX_AFFECTED);
        self.outbox.incidents.report(Incident { affected, ..self.new_incident(cause, due, text) });
    }
}

/// Cuts after a whole line, since a part of a command may do something else.
fn shorten(text: &mut String, max_bytes: usize) {
    if text.len() > max_bytes {
        let end = text[..text.floor_char_boundary(max_bytes)].rfind('\n').map_or(0, |index| index + 1);
        text.replace_range(end.., "-> For the rest: skiff why -A\n");
    }
}
