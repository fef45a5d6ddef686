//! Brings one HelmChart a step closer to its spec, and reports on it. All state is in the API, so any server can continue.

use std::time::Duration;

use anyhow::Result;
use api_client::controller::Next;
use api_client::events::{EventType, Recorder};
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey, path};
use api_machinery::clock::Clock;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use pod_rules::helm::SYSTEM_NAMESPACE;
use serde_json::{Value, json};

use super::adoption::{self, Owner};
use super::attempt::Attempt;
use super::chart::{self, CHARTS, CONFIGS, InvalidChart, condition};
use super::dependencies::DependencyWatcher;
use super::inputs::Inputs;
use super::observed::ObservedJob;
use super::placement::TrustedNodes;
use super::plan::{self, JobState, Operation, State, Step};
use super::release::{Location, Release};
use super::report::Report;
use super::workspace::Workspace;
use super::{Config, NAME, kinds};
use crate::api::ObjectClient;
use crate::record::checksum;

/// For a chart that is not deployed yet, and may wait for a pod, a node or any object that it names.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// For a chart that another controller owns.
const IDLE_INTERVAL: Duration = Duration::from_mins(1);
/// For a deployed chart, whose dependencies are watched.
const RESYNC_INTERVAL: Duration = Duration::from_hours(1);
const DEFAULT_BACKOFF_LIMIT: u64 = 1000;

pub(super) struct Reconciler {
    client: ObjectClient,
    events: Recorder,
    clock: Clock,
    config: Config,
    dependencies: DependencyWatcher,
}

enum Outcome {
    /// Without a report, the conditions stay as they are.
    Continue {
        report: Option<Report>,
        after: Duration,
    },
    Finished,
}

impl Reconciler {
    pub fn new(context: &Context, config: Config, queue: WorkQueue<ObjectKey>) -> Self {
        Self {
            dependencies: DependencyWatcher::new(context.clone(), queue),
            client: ObjectClient::with_manager(context.client.clone(), NAME),
            events: Recorder::new(context, NAME, None),
            clock: context.clock.clone(),
            config,
        }
    }

    pub async fn reconcile(&self, key: &ObjectKey) -> Result<Next> {
        let client = &self.client;
        let chart = chart::read(client, CHARTS, key).await?;
        let mut config = chart::read(client, CONFIGS, key).await?.unwrap_or_default();
        if !kinds::are_guarded(client).await? {
            return Ok(Next::After(POLL_INTERVAL));
        }
        self.report_on_config(&mut config, chart.is_some()).await?;
        let Some(mut chart) = chart else { return self.clean_up(key).await };

        let outcome = match adoption::find_owner(client, &chart).await? {
            // These two change the chart, which queues it again.
            Owner::Nobody => return adoption::claim(client, &chart).await.map(|()| Next::Done),
            Owner::FormerK3s => adoption::adopt(client, &mut chart)
                .await
                .map(|()| Outcome::Continue { report: None, after: POLL_INTERVAL }),
            Owner::Other => Ok(Outcome::Finished),
            Owner::Skiff => self.sync(key, &mut chart, &config).await,
        };

        match outcome {
            Ok(Outcome::Finished) => {
                self.clean_up(key).await?;
                adoption::remove_finalizer(client, &chart).await?;
                Ok(Next::After(IDLE_INTERVAL))
            }
            Ok(Outcome::Continue { report, after }) => {
                if let Some(report) = report {
                    self.publish(&mut chart, report).await?;
                }
                Ok(Next::After(after))
            }
            Err(error) => {
                let reason = if error.is::<InvalidChart>() { "InvalidChart" } else { "RequestFailed" };
                self.publish(&mut chart, Report { reason, message: format!("{error:#}") }).await?;
                Ok(Next::After(POLL_INTERVAL))
            }
        }
    }

    async fn clean_up(&self, key: &ObjectKey) -> Result<Next> {
        self.dependencies.forget(key);
        for namespace in [SYSTEM_NAMESPACE, &key.namespace] {
            // The Job goes last: after a crash it is what queues the key again.
            let workspace = Workspace::new(&self.client, key, namespace);
            workspace.delete_credentials().await?;
            workspace.delete_job().await?;
        }
        Ok(Next::Done)
    }

    async fn sync(&self, key: &ObjectKey, chart: &mut Value, config: &Value) -> Result<Outcome> {
        let client = &self.client;
        let workspace = Workspace::of(client, chart);
        let is_deleting = meta::is_deleting(chart);
        if is_deleting && self.skips_uninstall(chart, &workspace).await? {
            return Ok(Outcome::Finished);
        }

        // Before anything that can fail because of the spec.
        let job = workspace.observe().await?;
        let job_state = job.state(self.clock.now());
        if matches!(job_state, JobState::Absent | JobState::Finished { .. }) {
            workspace.delete_credentials().await?;
        }
        if !is_deleting && let Some(hash) = job.applied_hash() {
            chart::update_status(client, chart, json!({"appliedHash": hash, "lastFailure": null})).await?;
        }
        let failure = self.record_failure(chart, &workspace, &job).await?;

        let mut inputs =
            if is_deleting { Inputs::default() } else { Inputs::read(client, chart, config).await? };
        let (location, release) = self.find_release(chart).await?;
        let settings_hash = self.settings_hash(chart, config, &inputs);
        let state = State {
            is_deleting,
            is_applied: chart.str_at("/status/appliedHash") == inputs.release_hash,
            has_cluster_admin: chart::service_account(chart).is_none(),
            release: &release,
            job: job_state,
            attempts: job.attempts(&settings_hash),
            max_retries: chart["spec"]["backOffLimit"].as_u64().unwrap_or(DEFAULT_BACKOFF_LIMIT),
            failure_policy: inputs.failure_policy,
        };

        let step = plan::next_step(&state);
        let mut report = Report::of_step(step, &state, failure, &inputs.remarks);
        match step {
            Step::RemoveFinalizer => return Ok(Outcome::Finished),
            Step::CancelJob => workspace.delete_job().await?,
            Step::Run(operation) => {
                self.start_job(chart, &mut inputs, &location, &state, operation, &settings_hash).await?;
            }
            Step::WaitForJob if state.has_cluster_admin && job.waits_for_node() => {
                let nodes = TrustedNodes::read(client).await?;
                if !nodes.are_schedulable {
                    report = Some(Report::waiting_for_node());
                } else if nodes.have_new_taints(job.pod_spec()) {
                    workspace.delete_job().await?;
                }
            }
            Step::Distrust => {
                let author = release.weaker_author.as_deref().unwrap_or_default();
                report = Some(Report::untrusted_release(chart, &location, author));
            }
            _ => {}
        }

        let after = match step {
            Step::BackOff(delay) => delay.min(POLL_INTERVAL),
            Step::Keep if self.dependencies.watch(key, chart, config, &location) => RESYNC_INTERVAL,
            _ => POLL_INTERVAL,
        };
        Ok(Outcome::Continue { report, after })
    }

    /// Says why the last Job failed. Its log is read once, and then kept in the chart's status, since a node may go away.
    async fn record_failure(
        &self,
        chart: &mut Value,
        workspace: &Workspace<'_>,
        job: &ObservedJob,
    ) -> Result<String> {
        let recorded = &chart["status"]["lastFailure"];
        let job_uid = meta::uid(&job.job);
        if recorded.is_object() && (job.job.is_null() || recorded["jobUID"] == job_uid) {
            return Ok(recorded.str_field("message").to_owned());
        }
        if !job.has_failed() {
            return Ok("the release is not in the wanted state; see helm history".to_owned());
        }

        let message = match workspace.read_output(job).await {
            Ok(output) => job.describe_failure(&output),
            Err(error) => return Ok(format!("{}; cannot read its log: {error:#}", job.describe_failure(""))),
        };
        let failure = json!({"jobUID": job_uid, "message": message});
        chart::update_status(&self.client, chart, json!({"lastFailure": failure})).await?;
        Ok(message)
    }

    /// Changes when a failed attempt is worth repeating at once, and when a Job that has not started is outdated.
    fn settings_hash(&self, chart: &Value, config: &Value, inputs: &Inputs) -> String {
        let settings = json!([
            chart["spec"],
            config["spec"],
            chart::service_account(chart),
            inputs.release_hash,
            inputs.credential_versions,
            self.config.job_image
        ]);
        checksum(settings.to_string().as_bytes())
    }

    async fn start_job(
        &self,
        chart: &mut Value,
        inputs: &mut Inputs,
        location: &Location,
        state: &State<'_>,
        operation: Operation,
        settings_hash: &str,
    ) -> Result<()> {
        if operation != Operation::Uninstall {
            inputs.complete_files(&self.config.static_directory)?;
        }
        let mut trusted_nodes = None;
        if state.has_cluster_admin {
            trusted_nodes = Some(TrustedNodes::read(&self.client).await?);
        }

        let revision = self.prepare_attempt(chart, location, state.release, operation).await?;
        let attempt = Attempt {
            chart,
            inputs,
            location,
            operation,
            number: state.attempts.saturating_add(1),
            revision,
            settings_hash,
            trusted_nodes: trusted_nodes.as_ref(),
        };
        Workspace::of(&self.client, chart).start(&attempt, &self.config).await
    }

    /// A chart for which Helm never ran has no release. Deleting the CRD deletes all charts, but is no request to uninstall them.
    /// A terminating namespace takes no Job, and takes the release with it.
    async fn skips_uninstall(&self, chart: &Value, workspace: &Workspace<'_>) -> Result<bool> {
        let namespace =
            self.client.get_metadata(&path::object("v1", None, "namespaces", &workspace.namespace)?).await?;
        Ok(chart["status"]["releaseNamespace"].is_null()
            || namespace.is_none_or(|namespace| namespace.deletion_timestamp.is_some())
            || kinds::is_being_removed(&self.client).await?)
    }

    async fn find_release(&self, chart: &Value) -> Result<(Location, Release)> {
        if let Some(recorded) = Location::recorded(chart)? {
            let release = Release::read(&self.client, &recorded, chart).await?;
            if meta::is_deleting(chart) || recorded == Location::wanted(chart)? {
                return Ok((recorded, release));
            }
            if release.latest().is_some() {
                return Err(
                    InvalidChart::Moved { namespace: recorded.namespace, driver: recorded.driver }.into()
                );
            }
        }

        let wanted = Location::wanted(chart)?;
        let release = Release::read(&self.client, &wanted, chart).await?;
        Ok((wanted, release))
    }

    /// Clears away the last attempt, and records where the next one will put the release. Returns the revision that it will create.
    async fn prepare_attempt(
        &self,
        chart: &mut Value,
        location: &Location,
        release: &Release,
        operation: Operation,
    ) -> Result<u32> {
        let workspace = Workspace::of(&self.client, chart);
        workspace.delete_job().await?;

        let mut status = location.to_status();
        status["appliedHash"] = Value::Null;
        status["jobName"] = workspace.job_name(chart).into();
        status["jobNamespace"] = workspace.namespace.into();
        chart::update_status(&self.client, chart, status).await?;

        if matches!(operation, Operation::Uninstall | Operation::Reinstall) {
            return Ok(1);
        }
        release.discard_attempts(&self.client, location).await?;
        Ok(release.finished_revisions().last().map_or(1, |latest| latest.number.saturating_add(1)))
    }

    async fn publish(&self, chart: &mut Value, report: Report) -> Result<()> {
        let Report { reason, message } = &report;
        let has_failed = report.has_failed();
        let had_failed = chart::true_condition(chart, "Failed").is_some();
        let conditions = vec![
            condition(chart, "Ready", report.is_ready(), reason, message),
            condition(chart, "Failed", has_failed, reason, if has_failed { message } else { "" }),
            condition(chart, "JobCreated", chart["status"]["jobName"].is_string(), reason, ""),
        ];
        if !chart::update_status(&self.client, chart, json!({"conditions": conditions})).await? {
            return Ok(());
        }

        let subject = chart::event_subject(chart);
        if !has_failed {
            let kind = if report.is_waiting_for_node() { EventType::Warning } else { EventType::Normal };
            self.events.event(&subject, kind, reason, message.clone());
            return Ok(());
        }

        // Helm's output may quote values, and more users can read events and logs than charts.
        let note = format!(
            "for the cause, run: skiff why -n {} helmchart/{}",
            meta::namespace(chart),
            meta::name(chart)
        );
        if !had_failed {
            tracing::warn!(reason, detail = note, "a HelmChart has failed");
        }
        self.events.event(&subject, EventType::Warning, reason, note);
        Ok(())
    }

    async fn report_on_config(&self, config: &mut Value, has_chart: bool) -> Result<()> {
        let is_for_traefik = chart::key_of(config) == ObjectKey::new(SYSTEM_NAMESPACE, "traefik");
        let (reason, message) = match (has_chart, is_for_traefik) {
            _ if config.is_null() => return Ok(()),
            (true, _) => ("ChartFound", "the HelmChart of this name reports the outcome"),
            (false, true) if self.config.has_traefik => return Ok(()),
            (false, true) => {
                ("NoChart", "it has no effect, because the server runs without --enable traefik")
            }
            (false, false) => {
                ("NoChart", "it has no effect, because no HelmChart has this name and namespace")
            }
        };

        let ready = condition(config, "Ready", has_chart, reason, message);
        if chart::update_status(&self.client, config, json!({"conditions": [ready]})).await? && !has_chart {
            self.events.event(&chart::event_subject(config), EventType::Warning, reason, message);
        }
        Ok(())
    }
}
