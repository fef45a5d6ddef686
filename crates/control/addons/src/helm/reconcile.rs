//! Brings one HelmChart a step closer to its spec, and reports on it. All state is in the API, so any server can continue.

use std::time::Duration;

use anyhow::Result;
use api_client::controller::Next;
use api_client::events::{EventType, Recorder};
use api_client::{Context, ObjectKey, path};
use api_machinery::clock::Clock;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::adoption::{self, Owner};
use super::chart::{self, CHARTS, CONFIGS, InvalidChart, condition};
use super::inputs::Inputs;
use super::job::{Attempt, ObservedJob, SYSTEM_NAMESPACE, Workspace};
use super::plan::{self, JobState, Operation, State, Step};
use super::release::{Location, Release};
use super::{Config, NAME, kinds};
use crate::api::ObjectClient;
use crate::record::checksum;

/// Secrets, pods and releases are polled, which needs no cache of them all.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// For a deployed chart that reads no values from Secrets.
const IDLE_INTERVAL: Duration = Duration::from_mins(1);
const DEFAULT_BACKOFF_LIMIT: u64 = 1000;
const DEPLOYED: &str = "Deployed";
const RUNNING: &str = "JobRunning";

pub(super) struct Reconciler {
    client: ObjectClient,
    events: Recorder,
    clock: Clock,
    config: Config,
}

/// The content of a chart's conditions. Any reason but `DEPLOYED` and `RUNNING` is a failure.
struct Report {
    reason: &'static str,
    message: String,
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
    pub fn new(context: &Context, config: Config) -> Self {
        Self {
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
            Owner::Skiff => self.sync(&mut chart, &config).await,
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
        for namespace in [SYSTEM_NAMESPACE, &key.namespace] {
            // The Job goes last: after a crash it is what queues the key again.
            let workspace = Workspace::new(&self.client, key, namespace);
            workspace.delete_credentials().await?;
            workspace.delete_job().await?;
        }
        Ok(Next::Done)
    }

    async fn sync(&self, chart: &mut Value, config: &Value) -> Result<Outcome> {
        let client = &self.client;
        let workspace = Workspace::of(client, chart);
        let is_deleting = meta::is_deleting(chart);
        if is_deleting && self.skips_uninstall(chart, &workspace).await? {
            return Ok(Outcome::Finished);
        }

        // Before anything that can fail because of the spec.
        let job = workspace.observe().await?;
        let job_state = job.state(self.clock.now());
        let is_idle = matches!(job_state, JobState::Absent | JobState::Finished { .. });
        if is_idle {
            workspace.delete_credentials().await?;
        }
        if !is_deleting && let Some(hash) = job.applied_hash() {
            chart::update_status(client, chart, json!({"appliedHash": hash})).await?;
        }

        let mut inputs =
            if is_deleting { Inputs::default() } else { Inputs::read(client, chart, config).await? };
        let (location, release) = self.find_release(chart).await?;
        let settings = json!([
            chart["spec"],
            config["spec"],
            chart::service_account(chart),
            inputs.release_hash,
            inputs.credential_versions,
            self.config.job_image
        ]);
        let settings_hash = checksum(settings.to_string().as_bytes());
        let state = State {
            is_deleting,
            is_applied: chart.str_at("/status/appliedHash") == inputs.release_hash,
            release: &release,
            job: job_state,
            attempts: job.attempts(&settings_hash),
            max_retries: chart["spec"]["backOffLimit"].as_u64().unwrap_or(DEFAULT_BACKOFF_LIMIT),
            failure_policy: inputs.failure_policy,
        };

        let step = plan::next_step(&state);
        let has_secrets =
            [&*chart, config].iter().any(|object| !object.array_at("/spec/valuesSecrets").is_empty());
        let mut after = POLL_INTERVAL;
        match step {
            Step::RemoveFinalizer => return Ok(Outcome::Finished),
            Step::CancelJob => workspace.delete_job().await?,
            Step::Run(operation) => {
                inputs.complete_files(&self.config.static_directory)?;
                let revision = self.prepare_attempt(chart, &location, &release, operation).await?;
                let number = state.attempts.saturating_add(1);
                let attempt = Attempt {
                    chart,
                    inputs: &inputs,
                    location: &location,
                    operation,
                    number,
                    revision,
                    settings_hash: &settings_hash,
                };
                workspace.start(&attempt, &self.config).await?;
            }
            Step::BackOff(delay) => after = after.min(delay),
            Step::Keep if !has_secrets => after = IDLE_INTERVAL,
            _ => {}
        }
        Ok(Outcome::Continue { report: describe(step, &state, &job, &inputs.remarks), after })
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
            let release = Release::read(&self.client, &recorded, meta::name(chart)).await?;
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
        let release = Release::read(&self.client, &wanted, meta::name(chart)).await?;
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

    async fn publish(&self, chart: &mut Value, Report { reason, message }: Report) -> Result<()> {
        let has_failed = ![DEPLOYED, RUNNING].contains(&reason);
        let conditions = vec![
            condition(chart, "Ready", reason == DEPLOYED, reason, &message),
            condition(chart, "Failed", has_failed, reason, if has_failed { &message } else { "" }),
            condition(chart, "JobCreated", chart["status"]["jobName"].is_string(), reason, ""),
        ];
        if !chart::update_status(&self.client, chart, json!({"conditions": conditions})).await? {
            return Ok(());
        }

        let subject = chart::event_subject(chart);
        if has_failed {
            // Helm's output may quote values, and more users can read events and logs than charts.
            let note = format!(
                "for the cause, run: skiff why -n {} helmchart/{}",
                meta::namespace(chart),
                meta::name(chart)
            );
            tracing::warn!(reason, detail = note, "a HelmChart has failed");
            self.events.event(&subject, EventType::Warning, reason, note);
        } else {
            self.events.event(&subject, EventType::Normal, reason, message);
        }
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

fn describe(step: Step, state: &State<'_>, job: &ObservedJob, remarks: &[&str]) -> Option<Report> {
    let latest = state.release.latest().cloned().unwrap_or_default();
    let revision = format!("revision {} is {}", latest.number, latest.status);
    let (reason, mut message) = match step {
        Step::Keep if latest.status == "deployed" => (DEPLOYED, revision),
        Step::Keep | Step::WaitForOtherHelm => {
            ("ChangedByOthers", format!("{revision}, by another run of helm"))
        }
        Step::Abort => ("Aborted", job.failure()),
        Step::GiveUp => ("BackOffLimitReached", job.failure()),
        Step::BackOff(_) => ("Retrying", job.failure()),
        Step::Run(_) if state.attempts > 0 => ("Retrying", job.failure()),
        // The last failure stays visible during a retry.
        Step::WaitForJob if state.attempts > 1 => return None,
        _ => (RUNNING, "waiting for its Job".to_owned()),
    };

    for remark in remarks {
        message = format!("{message}; {remark}");
    }
    Some(Report { reason, message })
}
