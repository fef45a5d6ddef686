//! Explains HelmCharts, from the conditions that the Helm controller sets and from their Jobs.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use pod_rules::helm;
use serde_json::Value;

use crate::explanation::advice::{Name, advice};
use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, Reference};
use crate::snapshot::ClusterSnapshot;
use crate::text::Quoted;

pub const FINALIZER: &str = "skiff.dev/helm-uninstall";

pub fn diagnose(snapshot: &ClusterSnapshot, chart: &Value) -> Diagnosis {
    if meta::annotation(chart, helm::UNMANAGED).is_some() {
        return ("is unmanaged".into(), Vec::new());
    }
    let conditions = chart.array_at("/status/conditions");
    let Some(ready) = conditions.iter().find(|condition| condition["type"] == "Ready") else {
        return diagnose_foreign(snapshot, chart);
    };

    let message = Quoted::new(ready.str_field("message"));
    let fix = match ready.str_field("reason") {
        "Deployed" => return (text!("is installed: {}", message), Vec::new()),
        "JobRunning" => return ("waits for Helm".into(), job_reference(chart)),
        "WaitingForNode" => return ("waits for a node".into(), vec![no_trusted_node()]),
        "UntrustedRelease" => {
            "Read each revision with helm get all. Then remove the annotation skiff.dev/written-by from the records. If you delete them instead, Helm forgets those revisions."
        }
        _ if ready.str_field("message").contains("from current release manifest") => {
            "The installed revision has an API version that Kubernetes has removed. Update its record with Helm's plugin mapkubeapis."
        }
        "Retrying" => {
            "Correct the chart or its values. Helm is run again with a growing delay, and at once after a change."
        }
        "BackOffLimitReached" => {
            "Its backOffLimit is used up. Correct the chart or its values, or delete its Job to try again."
        }
        "Aborted" => {
            "Its failurePolicy is abort. Correct the cause, then run helm rollback or set failurePolicy: retry."
        }
        "ChangedByOthers" => "If that helm no longer runs, return to a deployed revision with helm rollback.",
        _ => "Correct this; the Helm controller checks again every 10 s.",
    };
    ("has failed".into(), vec![Cause::new(message).fix(fix)])
}

fn no_trusted_node() -> Cause {
    Cause::new("its Job has cluster-admin, and no server has a schedulable node to run it").fix(advice!(
        "Uncordon a server, or give a node that you trust like a server the label {}=true.",
        Name::new(helm::NODE_LABEL)
    ))
}

/// A chart on which Skiff's controller has not reported.
fn diagnose_foreign(snapshot: &ClusterSnapshot, chart: &Value) -> Diagnosis {
    if chart["status"]["jobName"].is_string() || snapshot.is_new(chart) {
        return (NO_PROBLEM.into(), job_reference(chart));
    }

    let cause = Cause::new("no Helm controller has acted on it").fix(
        "Skiff's does not with --disable-helm-controller, if the annotation helmcharts.cattle.io/managed-by names another, \
         or if the CRDs of helm.cattle.io lack the label skiff.dev/helm-controller=true.",
    );
    ("is not installed".into(), vec![cause])
}

/// What the finalizer of a deleted chart waits for.
pub fn pending_uninstall(snapshot: &ClusterSnapshot, chart: &Value) -> Cause {
    let (_, because) = diagnose(snapshot, chart);
    Cause::step("the Helm controller first uninstalls its release", because).fix(advice!(
        "To keep the release, or if the controller is disabled, remove the finalizer {}.",
        Name::new(FINALIZER)
    ))
}

fn job_reference(chart: &Value) -> Vec<Cause> {
    let status = &chart["status"];
    let namespace = status["jobNamespace"].as_str().unwrap_or(meta::namespace(chart));
    Vec::from_iter(status["jobName"].as_str().map(|name| Reference::object("jobs", namespace, name)))
}
