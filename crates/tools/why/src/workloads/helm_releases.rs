//! Helm releases whose latest revision has failed or is not finished. Only the metadata of Helm's records is read.

use api_machinery::meta;
use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use serde_json::Value;

use crate::explanation::cause_kind::CauseKind;
use crate::explanation::hazards::is_helm_record;
use crate::explanation::remedy::Effect;
use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, PROBLEM};
use crate::snapshot::edits::last_edit;
use crate::snapshot::evidence::Request;
use crate::snapshot::requests;
use crate::snapshot::unseen::Unseen;
use crate::snapshot::{ClusterSnapshot, format_seconds};

/// Helm's default `--timeout`. Until then it may well be at work.
const HELM_TIMEOUT_SECONDS: i64 = 300;
const UNSETTLED_SELECTOR: &str =
    "owner=helm,status in (failed,pending-install,pending-upgrade,pending-rollback,uninstalling)";
/// The kinds in which Helm's storage drivers keep records, with their resources.
const STORES: [(&str, &str); 2] = [("Secret", "v1/secrets"), ("ConfigMap", "v1/configmaps")];

fn status(record: &Value) -> &str {
    meta::label(record, "status").unwrap_or_default()
}

fn revision(record: &Value) -> u64 {
    meta::label(record, "version").and_then(|number| number.parse().ok()).unwrap_or(0)
}

pub fn release_name(record: &Value) -> &str {
    meta::label(record, "name").unwrap_or_default()
}

pub fn is_unsettled(record: &Value) -> bool {
    is_helm_record(record)
        && (status(record).starts_with("pending-") || matches!(status(record), "failed" | "uninstalling"))
}

/// The failed and unfinished records of one namespace, or of all if it is empty.
pub async fn read_unsettled(client: &Client, namespace: &str, unseen: &mut Vec<Unseen>) -> Vec<Value> {
    let mut records = Vec::new();
    for (kind, resource) in STORES {
        let request = Request::list(resource, namespace).with("labelSelector", UNSETTLED_SELECTOR);
        match requests::list_metadata(client, request.path()).await {
            Ok(list) => records.extend(list.array_field("items").iter().map(
                |item| serde_json::json!({"apiVersion": "v1", "kind": kind, "metadata": item["metadata"]}),
            )),
            Err(error) if error.is_not_found() => {}
            Err(error) => unseen.push(Unseen::failed("Helm's releases", &error)),
        }
    }

    records.retain(is_unsettled);
    records
}

pub fn diagnose(snapshot: &ClusterSnapshot, record: &Value) -> Diagnosis {
    let causes = Vec::from_iter(unsettled_revision(snapshot, record));
    let state = if causes.iter().any(Cause::is_problem) { PROBLEM } else { NO_PROBLEM };
    (state.into(), causes)
}

fn unsettled_revision(snapshot: &ClusterSnapshot, record: &Value) -> Option<Cause> {
    // Skiff's Helm controller discards the attempts of its own Jobs.
    if meta::label(record, "skiff.dev/revision") == meta::label(record, "version") {
        return None;
    }

    let name = release_name(record);
    let (kind, resource) = STORES.into_iter().find(|(kind, _)| *kind == meta::kind(record))?;
    let request = Request::list(resource, meta::namespace(record)).metadata_only();
    let list = snapshot.evidence.get(request.with("labelSelector", "owner=helm"))?;
    let revisions = list.array_field("items").iter().filter(|other| release_name(other) == name);
    // An interrupted or failed revision keeps its status for good, but only the newest counts.
    if revisions.clone().any(|other| revision(other) > revision(record)) {
        return None;
    }

    if status(record) == "failed" {
        return Some(failure(record));
    }
    if status(record) == "uninstalling" {
        return Some(unfinished_uninstall(snapshot, record));
    }

    // Helm supersedes the deployed revision only after a success. Without one, the pending revision is what runs.
    let deployed = revisions.filter(|other| status(other) == "deployed").map(revision).max();
    let program = if kind == "Secret" { "helm rollback" } else { "env HELM_DRIVER=configmap helm rollback" };
    let rollback = ShellCommand::new(program)
        .operand(name)
        .operand(&deployed.unwrap_or(revision(record)).to_string())
        .in_namespace(meta::namespace(record));

    let age = snapshot.seconds_since(&record["metadata"]["creationTimestamp"]);
    let cause = Cause::new(text!(
        "the Helm release {} is locked until Helm finishes or helm rollback is run: its revision {} of {} ago is {}",
        name,
        revision(record),
        format_seconds(age),
        status(record)
    ));
    let cause = cause
        .of_kind(CauseKind::LockedRelease)
        .fix(
            "If no Helm is still at work on it, unlock it by deploying the last revision that ran once more.",
        )
        .command(Effect::MayFix, rollback);

    let mut managers =
        record.array_at("/metadata/managedFields").iter().map(|entry| entry.str_field("manager"));
    let is_edited = managers.any(|manager| manager.starts_with("kubectl") || manager.starts_with("skiff-"));
    Some(if is_edited || age > HELM_TIMEOUT_SECONDS { cause } else { cause.note() })
}

/// Helm's error is inside the record, beside the release's values, which are not read.
fn failure(record: &Value) -> Cause {
    let name = release_name(record);
    let program = if meta::kind(record) == "Secret" {
        "helm history"
    } else {
        "env HELM_DRIVER=configmap helm history"
    };
    let history = ShellCommand::new(program).operand(name).in_namespace(meta::namespace(record));

    Cause::new(text!(
        "the Helm release {} has failed in its revision {}, which may be applied in part",
        name,
        revision(record)
    ))
    .of_kind(CauseKind::FailedRelease)
    .fix("Correct the cause and upgrade again, or roll it back. For Helm's error")
    .command(Effect::Inspects, history)
}

fn unfinished_uninstall(snapshot: &ClusterSnapshot, record: &Value) -> Cause {
    let cause = Cause::new(text!("the Helm release {} has not finished uninstalling", release_name(record)))
        .of_kind(CauseKind::StuckDeletion)
        .fix("If no Helm is still at work on it, run `helm uninstall` again, which prints the error.");
    if snapshot.seconds_since(last_edit(record)) > HELM_TIMEOUT_SECONDS { cause } else { cause.note() }
}
