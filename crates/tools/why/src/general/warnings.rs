//! Warning events about an object of any kind. One counts unless something shows that its cause is over.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Event;
use pod_rules::host_ports;
use serde_json::Value;
use small_code::CollectBTree;

use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit;
use crate::explanation::{Cause, quotes};
use crate::general::conditions::group_of;
use crate::general::lasting_problems;
use crate::snapshot::edits::last_edit;
use crate::snapshot::event_log::subject_uid;
use crate::snapshot::node_state::DISK_PRESSURE;
use crate::snapshot::polarity::{Polarity, polarity};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, event_text, event_time};

/// For so long a warning is a problem, and then a note. Recorders repeat one at least every five minutes, and one repetition
/// may be lost.
const CURRENT_SECONDS: i64 = 330;
const CURRENT_SECONDS_IF_REPEATED: i64 = 750;
/// The controller of the manifests directory repeats its warnings every half hour.
const CURRENT_SECONDS_OF_MANIFESTS: i64 = 2100;
/// A failure that is retried has lasted once it has been repeated for so long.
const LASTING_SECONDS: i64 = 120;
/// A kubelet sets up its node, and warns of what fails, before it has registered and records `Starting`.
const KUBELET_START_SECONDS: i64 = 30;
/// The most reasons that are reported for one object.
const MAX_REASONS: usize = 8;

/// The message of a write that has lost against another, and is simply tried again.
const WRITE_CONFLICT: &str = "the object has been modified";

/// Failures that happen in a healthy cluster, and are retried.
const RETRIED: &str = "FailedCreatePodSandBox FailedDelete FailedKillPod FailedMount FailedToCreateEndpoint \
    FailedToUpdateEndpoint FailedToUpdateEndpointSlices FailedUpdateStatus SyncNodeFailed";
/// These say how something works, and not that it fails.
const ADVISORY: &str = "AlreadyMountedVolume BandwidthNotLimited CNIDirectory DNSConfigForming \
    FailedToRetrieveImagePullSecret IgnoredParameters ImageKept ImageOutdated InvalidDiskCapacity LifecycleHTTPFallback \
    MissingClusterDNS ProbeWarning SELinuxNotEnabled StopSignalNotSupported TopologyAwareHintsDisabled UnmanagedPods \
    UnsupportedMountOption VolumeNotExposed VolumePermissionChangeFailed VolumeSizeNotEnforced";
/// These tell of something that is over, or whose outcome the status has: a pod that is ready has passed its probes.
const PAST: &str = "EvictionThresholdMet FailedPreStopHook Rebooted Unhealthy";
/// A kubelet warns of these as its disk fills, before it evicts pods.
const DISK_SPACE: &str = "FreeDiskSpaceFailed ImageGCFailed";
const DISK_REMEDY: &str =
    "The disk with its images is nearly full. Free space on it, before the node evicts pods.";

const ACME_CONTROLLER: &str = "skiff-acme";
const ACME_REMEDY: &str = "Check that the host's name leads to this cluster, and that the internet reaches its port 80. If it needs \
    no certificate, annotate the Ingress with skiff.dev/acme=false. To try again at once: \
    kubectl delete pod -n kube-system -l app.kubernetes.io/name=traefik";

/// How a warning bears on the present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Current,
    /// Nothing says that it is over, or that it goes on.
    Background,
    Over,
}

fn has_reason(event: &Event, list: &str) -> bool {
    list.split(' ').any(|listed| listed == reason(event))
}

fn reason(event: &Event) -> &str {
    event.reason.as_deref().unwrap_or_default()
}

fn message(event: &Event) -> &str {
    event.message.as_deref().unwrap_or_default().trim()
}

fn component(event: &Event) -> &str {
    let source = event.source.as_ref().and_then(|source| source.component.as_deref());
    source.or(event.reporting_component.as_deref()).unwrap_or_default()
}

pub fn is_warning(event: &Event) -> bool {
    event.type_.as_deref() == Some("Warning")
}

/// How often it has happened.
pub fn count(event: &Event) -> i32 {
    event.series.as_ref().and_then(|series| series.count).or(event.count).unwrap_or(1).max(1)
}

/// The reasons of a pod's warnings, without those that most pods get as they start.
pub fn reasons_of_pod<'a>(snapshot: &'a ClusterSnapshot, uid: &str) -> BTreeSet<&'a str> {
    let warnings = snapshot.events.about(uid).filter(|event| is_warning(event));
    warnings.filter(|event| !has_reason(event, "FailedScheduling Unhealthy")).map(reason).collect_btree()
}

/// The events about an object, oldest first.
fn events_about<'a>(snapshot: &'a ClusterSnapshot, object: &Value) -> Vec<&'a Event> {
    let (kind, name, uid) = (meta::kind(object), meta::name(object), meta::uid(object));
    let mut ordered = BTreeMap::new();
    for event in snapshot.events.about(uid).chain(snapshot.events.about(name)) {
        let subject = &event.involved_object;
        let is_about = match subject_uid(event) {
            Some(own) => own == uid,
            None => subject.name.as_deref() == Some(name) && subject.kind.as_deref() == Some(kind),
        };
        if is_about {
            // An event's time has whole seconds, and a problem can begin or end within one.
            let revision = event.metadata.resource_version.as_ref().and_then(|text| text.parse::<u64>().ok());
            ordered.insert((event_time(event), revision, &event.metadata.name), event);
        }
    }
    ordered.into_values().collect()
}

/// The warnings that are not over, unless `stated` has them already.
pub fn causes(snapshot: &ClusterSnapshot, object: &Value, stated: &[Cause]) -> Vec<Cause> {
    let events = events_about(snapshot, object);
    let mut reasons = Vec::new();
    let mut causes = Vec::new();

    for (index, event) in events.iter().enumerate().rev() {
        if !is_warning(event) || reasons.contains(&reason(event)) || is_accounted_for(object, event) {
            continue;
        }
        if reasons.len() == MAX_PARTS {
            break;
        }
        reasons.push(reason(event));

        let mut cause = Cause::new(event_text(event)).of_kind(CauseKind::WarningEvent);
        if meta::kind(object) == "Node" && has_reason(event, DISK_SPACE) {
            cause = cause.topic(DISK_PRESSURE).fix(DISK_REMEDY);
        } else if meta::kind(object) == "Node" {
            cause = cause.topic(reason(event));
        } else if component(event) == ACME_CONTROLLER {
            cause = cause.of_kind(CauseKind::MissedRenewal).topic(culprit::CERTIFICATE).fix(ACME_REMEDY);
        }
        match standing(snapshot, object, event, &events[index + 1..]) {
            _ if quotes(stated, message(event)) => {}
            Standing::Current => causes.push(cause),
            Standing::Background => causes.push(cause.note()),
            Standing::Over => {}
        }
    }

    let (mut problems, notes): (Vec<_>, Vec<_>) = causes.into_iter().partition(Cause::is_problem);
    problems.extend(notes);
    if problems.len() > MAX_REASONS {
        let rest = Cause::new(text!("it has {} more warnings", problems.len() - MAX_REASONS)).note();
        problems.splice(MAX_REASONS.., [rest]);
    }
    problems
}

/// Whether the rules of the object's kind know from its status, which is current, what this warning said at its time.
fn is_accounted_for(object: &Value, event: &Event) -> bool {
    let reasons = match (group_of(object), meta::kind(object)) {
        ("autoscaling", "HorizontalPodAutoscaler") | ("batch", "CronJob") => return true,
        ("helm.cattle.io", _) if !object.array_at("/status/conditions").is_empty() => return true,
        ("", "Node") => return lasting_problems::find(reason(event)).is_some(),
        ("", "Pod") => {
            "BackOff CDIDevicesIgnored DeviceMissing ErrImageNeverPull Failed FailedAttachVolume FailedBinding \
             FailedPostStartHook FailedScheduling NetworkNotReady NodeNotReady OOMKilled ResizeDeferred ResizeInfeasible"
        }
        ("", "PersistentVolumeClaim") => {
            "FailedBinding ProvisioningFailed VolumeBackupFailed VolumeCheckFailed VolumeMismatch"
        }
        // The condition tells only of the host's programs, and not of the ports that Skiff protects.
        ("", "Service")
            if component(event) != "kube-proxy"
                || object
                    .array_at("/status/conditions")
                    .iter()
                    .any(|one| one["type"] == host_ports::CONDITION) =>
        {
            "PortConflict"
        }
        ("policy", "PodDisruptionBudget") => "NoPods",
        ("apps" | "batch", _) | ("", "ReplicationController") => {
            "BackoffLimitExceeded DeadlineExceeded FailedCreate FailedDaemonPod PodFailurePolicy RecreatingFailedPod"
        }
        _ => return false,
    };
    has_reason(event, reasons)
}

/// `later` has the object's events after this one.
fn standing(snapshot: &ClusterSnapshot, object: &Value, event: &Event, later: &[&Event]) -> Standing {
    // A pod gets most of these as it starts, and they hold for as long as it runs.
    if has_reason(event, ADVISORY) {
        return Standing::Background;
    }
    if has_succeeded_since(snapshot, object, event, later) || was_edited_since(snapshot, object, event) {
        return Standing::Over;
    }

    let age = snapshot.event_age(event);
    let is_retried = has_reason(event, RETRIED) || message(event).contains(WRITE_CONFLICT);
    let has_lasted = snapshot.first_event_age(event).saturating_sub(age) >= LASTING_SECONDS;
    if is_retried && !has_lasted {
        return Standing::Over;
    }
    if has_reason(event, PAST) || message(event).contains(WRITE_CONFLICT) {
        return Standing::Background;
    }

    // It still has the content that was complained of.
    let version = event.involved_object.resource_version.as_deref();
    let is_about_content = has_only_content(object) && version == Some(meta::resource_version(object));
    let current_seconds = match count(event) {
        _ if component(event) == "addon-controller" => CURRENT_SECONDS_OF_MANIFESTS,
        1 => CURRENT_SECONDS,
        _ => CURRENT_SECONDS_IF_REPEATED,
    };
    if is_about_content || age <= current_seconds { Standing::Current } else { Standing::Background }
}

/// Whether the object has become healthy after the warning, or the same component has since reported something normal.
fn has_succeeded_since(snapshot: &ClusterSnapshot, object: &Value, event: &Event, later: &[&Event]) -> bool {
    let mut normal = later.iter().filter(|other| !is_warning(other) && component(other) == component(event));
    let age = snapshot.event_age(event);
    // A kubelet reports on unrelated things, and its Node is ready in spite of most.
    if meta::kind(object) == "Node" {
        return normal.any(|other| match reason(other) {
            "Starting" => age.saturating_sub(snapshot.event_age(other)) > KUBELET_START_SECONDS,
            _ => message(other).contains(reason(event)),
        });
    }

    // Within one second, only the order of events is known.
    let has_become_healthy = object.array_at("/status/conditions").iter().any(|condition| {
        condition["status"] == "True"
            && polarity(condition.str_field("type")) == Polarity::Healthy
            && snapshot.seconds_since(&condition["lastTransitionTime"]) < age
    });
    has_become_healthy || normal.next().is_some()
}

/// A component that still objects after an edit says so again.
fn was_edited_since(snapshot: &ClusterSnapshot, object: &Value, event: &Event) -> bool {
    if meta::kind(object) == "Node" {
        return false;
    }

    // Managed fields have no time for an edit that only removes something. Without a status, every new version is an edit.
    // A repeated event keeps the version of its first time, though.
    let version = event.involved_object.resource_version.as_deref().unwrap_or_default();
    let is_of_other_version =
        !version.is_empty() && version != meta::resource_version(object) && count(event) == 1;
    (is_of_other_version && has_only_content(object))
        || snapshot.seconds_since(last_edit(object)) < snapshot.event_age(event)
}

fn has_only_content(object: &Value) -> bool {
    matches!((group_of(object), meta::kind(object)), ("", "ConfigMap" | "Secret"))
}
