//! A scheduler whose writes all succeed at once, for tests that follow pods through several attempts.

use std::time::Duration;

use scheduler::scheduler::{Action, ReportOutcome, Scheduler};
use serde_json::{Value, json};
use tokio::time::{Instant, advance};

use crate::{key, merge, node, pod};

/// A pod with this CPU request and priority. Nodes have four CPUs.
pub fn sized(cpu: &str, priority: i32) -> Value {
    json!({"spec": {"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}})
}

/// The second value laid over the first.
pub fn with(mut base: Value, over: &Value) -> Value {
    merge(&mut base, over);
    base
}

#[derive(Default)]
pub struct World(pub Scheduler);

impl World {
    pub fn set_node(&mut self, name: &str, over: &Value) {
        self.0.node_changed(name, Some(node(name, over)));
    }

    pub fn set_pod(&mut self, name: &str, over: &Value) {
        self.0.pod_changed(&key(name), Some(pod(name, over)), Instant::now());
    }

    pub fn set_bound_pod(&mut self, name: &str, node: &str, over: Value) {
        self.set_pod(name, &with(over, &json!({"spec": {"nodeName": node}})));
    }

    pub fn delete_pod(&mut self, name: &str) {
        self.0.pod_changed(&key(name), None, Instant::now());
    }

    /// Lets any backoff expire, and describes the attempts that are due.
    pub async fn attempts(&mut self) -> Vec<String> {
        advance(Duration::from_secs(10)).await;
        let now = Instant::now();
        self.0.requeue_pods(now);
        let mut attempts = Vec::new();
        while let Some(action) = self.0.next(now, |_| 0) {
            let report = match action {
                Action::Bind { key, node, .. } => {
                    attempts.push(format!("{} binds to {node}", key.name));
                    continue;
                }
                Action::Preempt { report, victims, .. } => {
                    let victims: Vec<&str> = victims.iter().map(|victim| victim.key.name.as_str()).collect();
                    attempts.push(format!("{} preempts {}", report.key.name, victims.join(" ")));
                    report
                }
                Action::Report(report) => {
                    let is_cleared =
                        report.write.as_ref().is_some_and(|write| write.nominated.as_deref() == Some(""));
                    let outcome = if is_cleared { "loses its nomination" } else { "waits" };
                    attempts.push(format!("{} {outcome}", report.key.name));
                    report
                }
            };
            self.0.report_finished(&report, ReportOutcome::Unchanged, now);
        }
        attempts
    }
}
