//! What a chart's Job and its pods say about the last run of Helm. Pure.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::jiff::Timestamp;
use serde_json::Value;

use super::attempt::{ATTEMPT, RELEASE_HASH, SETTINGS_HASH};
use super::chart::true_condition;
use super::plan::JobState;

/// What run.sh and `helm repo update` print when all is well.
const PROGRESS_LINES: [&str; 4] = ["Hang tight", "...Successfully", "Update Complete", "Running helm"];
/// As much as a kubelet would put into a termination message.
const MAX_OUTPUT_BYTES: usize = 2048;

/// A chart's Job, or null, and its pods. A deleted Job may still have pods.
pub(super) struct ObservedJob {
    pub job: Value,
    pub pods: Vec<Value>,
}

impl ObservedJob {
    pub fn state(&self, now: Timestamp) -> JobState {
        let has_phase = |wanted: &str| self.pods.iter().any(|pod| pod["status"]["phase"] == wanted);
        let end = true_condition(&self.job, "Complete").or_else(|| true_condition(&self.job, "Failed"));
        if has_phase("Running") {
            return JobState::Running;
        }
        if has_phase("Pending") {
            return JobState::Starting;
        }

        match end {
            Some(end) => {
                let finished = end.str_field("lastTransitionTime").parse().unwrap_or(Timestamp::UNIX_EPOCH);
                JobState::Finished { ago: finished.duration_until(now).unsigned_abs() }
            }
            None if self.job.is_null() => JobState::Absent,
            None if self.own_pod().is_some() => JobState::Running,
            None => JobState::Starting,
        }
    }

    fn own_pod(&self) -> Option<&Value> {
        self.pods
            .iter()
            .find(|pod| meta::controller(pod).is_some_and(|owner| owner["uid"] == meta::uid(&self.job)))
    }

    /// How many Jobs in a row have had these settings.
    pub fn attempts(&self, settings_hash: &str) -> u32 {
        if meta::annotation(&self.job, SETTINGS_HASH) != Some(settings_hash) {
            return 0;
        }
        meta::annotation(&self.job, ATTEMPT).and_then(|number| number.parse().ok()).unwrap_or(1)
    }

    /// The hash of the chart and values with which it has succeeded.
    pub fn applied_hash(&self) -> Option<&str> {
        true_condition(&self.job, "Complete").and(meta::annotation(&self.job, RELEASE_HASH))
    }

    pub fn pod_spec(&self) -> &Value {
        &self.job["spec"]["template"]["spec"]
    }

    pub fn waits_for_node(&self) -> bool {
        !self.job.is_null() && self.pods.iter().all(|pod| pod.str_at("/spec/nodeName").is_empty())
    }

    pub fn has_failed(&self) -> bool {
        true_condition(&self.job, "Failed").is_some()
    }

    /// The pod whose log tells why Helm failed; `None` if its status does, or if it is gone.
    pub fn pod_with_output(&self) -> Option<&Value> {
        self.own_pod().filter(|pod| status_message(pod).is_none())
    }

    /// Helm's last output, or else why it did not finish.
    pub fn describe_failure(&self, log: &str) -> String {
        let Some(pod) = self.own_pod() else {
            let condition = true_condition(&self.job, "Failed").unwrap_or(&Value::Null);
            return format!("the Job's pod is gone: {}", condition.str_field("message"));
        };

        let output = summarize(status_message(pod).unwrap_or(log));
        if output.is_empty() {
            let exit = termination(pod);
            return format!("helm exited with code {} ({})", exit["exitCode"], exit.str_field("reason"));
        }
        output
    }
}

fn termination(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]["state"]["terminated"]
}

/// Why the container could not start, or the pod was evicted.
fn status_message(pod: &Value) -> Option<&str> {
    let messages = [termination(pod).str_field("message"), pod.str_at("/status/message")];
    messages.into_iter().find(|message| !message.trim().is_empty())
}

/// The end of the output, on one line.
fn summarize(output: &str) -> String {
    let lines = output.lines().filter(|line| !PROGRESS_LINES.iter().any(|start| line.starts_with(start)));
    let text = lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");

    let start = text.ceil_char_boundary(text.len().saturating_sub(MAX_OUTPUT_BYTES));
    text[start..].to_owned()
}
