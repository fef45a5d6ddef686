//! Protects a running Helm Job from users who may write only some kinds of object in its namespace.
//!
//! The Job's ServiceAccount has cluster-admin, and its Secret holds the chart, the values and a part of the command. An add-on
//! that may create Secrets or pods in `kube-system` could otherwise take the token, read the values or replace the chart.

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use pod_rules::helm::{CHART_KEY, CONTROL_PLANE_LABEL, NAME_PREFIX, NODE_LABEL, SYSTEM_NAMESPACE};
use serde_json::Value;

use super::write::{Authority, Write, permission};
use crate::admission::plugins::object_name;
use crate::auth::authz::bootstrap_policy::CONTROLLER_MANAGER;
use crate::auth::authz::node::node_name_of;
use crate::types::references;
use crate::types::{Operation, RequestInfo};

const REASON: &str = "it would reach into a Job of the Helm controller";
/// The annotation by which a Secret gets a token of a ServiceAccount.
const TOKEN_ACCOUNT: &str = "kubernetes.io/service-account.name";
/// The Job controller, with and without `--use-service-account-credentials`.
const JOB_CONTROLLERS: [&str; 2] = ["system:serviceaccount:kube-system:job-controller", CONTROLLER_MANAGER];

/// Checks a write of a Secret, or of a ServiceAccount, Job, pod or Binding in `kube-system`.
pub async fn validate(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let request = write.request;
    let reaches_job = match &*request.resource.plural {
        "secrets" => has_label(write) || requests_token_secret(write).await?,
        "serviceaccounts" if request.info.subresource == "token" => requests_token(write).await?,
        "serviceaccounts" => has_label(write),
        "jobs" => changes_job(write),
        "bindings" => binds_to_untrusted_node(write).await?,
        "pods" if request.info.subresource == "binding" => binds_to_untrusted_node(write).await?,
        "pods" => reaches_through_pod(write).await?,
        _ => false,
    };
    if !reaches_job {
        return Ok(());
    }

    let is_in_system_namespace = request.info.namespace == SYSTEM_NAMESPACE;
    let authority = if is_in_system_namespace { Authority::Administrator } else { Authority::PodCreator };
    write.require(authority, REASON).await
}

/// What it takes to read a pod's log, besides `pods/log`. Helm's errors quote values, which may come from Secrets.
pub fn permission_for_log(pod: &Value) -> Option<RequestInfo> {
    if meta::namespace(pod) != SYSTEM_NAMESPACE || meta::label(pod, CHART_KEY).is_none() {
        return None;
    }
    Some(RequestInfo { namespace: SYSTEM_NAMESPACE.to_owned(), ..permission("get", "", "secrets") })
}

fn has_label(write: &Write<'_, '_>) -> bool {
    write.versions().into_iter().any(|version| meta::label(version, CHART_KEY).is_some())
}

/// The chart that a Secret or ServiceAccount of the request's namespace belongs to.
async fn chart_of(write: &Write<'_, '_>, plural: &str, name: &str) -> Result<Option<String>, ApiError> {
    if !name.starts_with(NAME_PREFIX) {
        return Ok(None);
    }

    let object = write.lookup.get("", plural, &write.request.info.namespace, name).await?;
    Ok(object.and_then(|object| meta::label(&object, CHART_KEY).map(str::to_owned)))
}

async fn requests_token_secret(write: &Write<'_, '_>) -> Result<bool, ApiError> {
    let account = meta::annotation(write.new_object(), TOKEN_ACCOUNT).unwrap_or_default();
    Ok(chart_of(write, "serviceaccounts", account).await?.is_some())
}

async fn requests_token(write: &Write<'_, '_>) -> Result<bool, ApiError> {
    // The Node authorizer gives a kubelet only the tokens of its own pods.
    if node_name_of(write.request.user).is_some() {
        return Ok(false);
    }
    Ok(chart_of(write, "serviceaccounts", &write.request.info.name).await?.is_some())
}

fn is_job_controller(write: &Write<'_, '_>) -> bool {
    JOB_CONTROLLERS.contains(&write.request.user.name.as_str())
}

/// Deleting a Job is left to RBAC: it is the documented way to try again.
fn changes_job(write: &Write<'_, '_>) -> bool {
    if write.request.operation == Operation::Delete || !has_label(write) {
        return false;
    }

    let [old, new] = write.versions();
    write.changes_field("spec")
        || meta::labels(old) != meta::labels(new)
        || meta::annotations(old) != meta::annotations(new)
        || (write.changes_field("status") && !is_job_controller(write))
}

async fn reaches_through_pod(write: &Write<'_, '_>) -> Result<bool, ApiError> {
    let request = write.request;
    match request.operation {
        Operation::Create if request.info.subresource.is_empty() => creates_foreign_pod(write).await,
        Operation::Update => Ok(changes_pod(write)),
        Operation::Connect => {
            let pod = write.lookup.get("", "pods", SYSTEM_NAMESPACE, &request.info.name).await?;
            Ok(pod.is_some_and(|pod| meta::label(&pod, CHART_KEY).is_some()))
        }
        Operation::Create | Operation::Delete => Ok(false),
    }
}

fn changes_pod(write: &Write<'_, '_>) -> bool {
    if !has_label(write) {
        return false;
    }

    // The Helm controller would conclude that the chart is installed.
    let [had_succeeded, has_succeeded] = write.versions().map(|pod| pod["status"]["phase"] == "Succeeded");
    let feigns_success = has_succeeded && !had_succeeded && node_name_of(write.request.user).is_none();

    // Another image or an ephemeral container would get the token.
    feigns_success || write.changes_label(CHART_KEY) || write.changes_field("spec")
}

/// A custom scheduler can ignore the pod's node affinity, and the pod's node can read the token.
async fn binds_to_untrusted_node(write: &Write<'_, '_>) -> Result<bool, ApiError> {
    let pod = write.lookup.get("", "pods", SYSTEM_NAMESPACE, object_name(write.request)).await?;
    let account = pod.as_deref().map_or("", |pod| pod.str_at("/spec/serviceAccountName"));
    if chart_of(write, "serviceaccounts", account).await?.is_none() {
        return Ok(false);
    }

    let node = write.lookup.get("", "nodes", "", write.new_object().str_at("/target/name")).await?;
    let is_trusted = node.is_some_and(|node| match meta::label(&node, NODE_LABEL) {
        Some(value) => value == "true",
        None => meta::label(&node, CONTROL_PLANE_LABEL).is_some(),
    });
    Ok(!is_trusted)
}

/// Whether a new pod has the label, the Secret or the ServiceAccount of a Helm Job without being that Job's pod.
async fn creates_foreign_pod(write: &Write<'_, '_>) -> Result<bool, ApiError> {
    let pod = write.new_object();
    let mut charts = Vec::from_iter(meta::label(pod, CHART_KEY).map(str::to_owned));
    charts.extend(chart_of(write, "serviceaccounts", pod.str_at("/spec/serviceAccountName")).await?);
    for secret in references::secrets(pod) {
        charts.extend(chart_of(write, "secrets", secret).await?);
    }
    if charts.is_empty() {
        return Ok(false);
    }

    // Anyone can write an owner reference, so it counts only if the Job controller has.
    let Some(owner) = meta::controller(pod).filter(|owner| owner["kind"] == "Job") else { return Ok(true) };
    if !is_job_controller(write) {
        return Ok(true);
    }

    let job = write.lookup.get("batch", "jobs", SYSTEM_NAMESPACE, owner.str_field("name")).await?;
    let job = job.filter(|job| owner["uid"] == meta::uid(job));
    let own_chart = job.as_deref().and_then(|job| meta::label(job, CHART_KEY));
    Ok(charts.iter().any(|chart| Some(chart.as_str()) != own_chart))
}
