//! What the resources of common add-ons say beyond the usual conditions, and what they depend on: Flux, external-secrets,
//! Longhorn, volume snapshots and system-upgrade-controller.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::{Cause, Reference};
use crate::general::conditions::{condition, failing_condition};
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, event_text};
use crate::text::Quoted;

const EXTERNAL_SECRETS: &str = "external-secrets.io";
const FLUX_HELM: &str = "helm.toolkit.fluxcd.io";
const FLUX_KUSTOMIZE: &str = "kustomize.toolkit.fluxcd.io";
const FLUX_SOURCE: &str = "source.toolkit.fluxcd.io";
const LONGHORN: &str = "longhorn.io";
const SNAPSHOTS: &str = "snapshot.storage.k8s.io";
const UPGRADE: &str = "upgrade.cattle.io";

/// The object's own further causes, and placeholders for what it depends on.
pub fn causes(snapshot: &ClusterSnapshot, group: &str, object: &Value) -> Vec<Cause> {
    match (group, object.str_field("kind")) {
        (FLUX_HELM | FLUX_KUSTOMIZE | FLUX_SOURCE, _) => flux(snapshot, group, object),
        (EXTERNAL_SECRETS, "ExternalSecret") => external_secret(snapshot, object),
        (EXTERNAL_SECRETS, "SecretStore" | "ClusterSecretStore") => {
            Vec::from_iter(provider_error(snapshot, object))
        }
        (LONGHORN, "Volume") => Vec::from_iter(longhorn_volume(object)),
        (LONGHORN, "Node") => longhorn_disks(object),
        (SNAPSHOTS, "VolumeSnapshot") => volume_snapshot(snapshot, object),
        (SNAPSHOTS, "VolumeSnapshotContent") => {
            Vec::from_iter(snapshot_error(object).or_else(|| untaken_snapshot(snapshot, object)))
        }
        (UPGRADE, "Plan") => upgrade_plan(snapshot, object),
        _ => Vec::new(),
    }
}

fn is_ready(object: &Value) -> bool {
    condition(object, "Ready", "True").is_some()
}

/// Whether no controller has reported on an object that has had time for that. None runs in a copy.
fn is_neglected(snapshot: &ClusterSnapshot, object: &Value, is_reported: bool) -> bool {
    !is_reported && !snapshot.is_copy && !snapshot.is_new(object)
}

fn no_controller() -> Cause {
    Cause::new("no controller has reported on it")
        .fix("Check that its controller is installed and runs: `skiff why -A` shows one that fails.")
}

/// Follows a reference with a name, and perhaps a namespace and a kind.
fn follow(object: &Value, reference: &Value, default_kind: &str, group: &str) -> Option<Cause> {
    let kind = reference["kind"].as_str().unwrap_or(default_kind);
    let namespace = reference["namespace"].as_str().unwrap_or(meta::namespace(object));
    Some(Reference::object(&format!("{kind}.{group}"), namespace, reference["name"].as_str()?))
}

fn flux(snapshot: &ClusterSnapshot, group: &str, object: &Value) -> Vec<Cause> {
    let spec = &object["spec"];
    if spec["suspend"] == true {
        // What depends on it waits only if it has never been ready.
        let cause = Cause::new("it is suspended, so Flux applies no changes")
            .fix("If that is not intended, run `flux resume`.");
        return vec![if is_ready(object) { cause.note() } else { cause.dormant() }];
    }
    // A repository of this type has no status.
    if is_ready(object) || spec["type"] == "oci" {
        return Vec::new();
    }
    if is_neglected(snapshot, object, object["status"]["conditions"].is_array()) {
        return vec![no_controller()];
    }

    if depends_on_itself(snapshot, object) {
        return vec![
            Cause::new("its dependsOn leads back to itself, so it never starts")
                .fix("Remove one entry of that cycle."),
        ];
    }

    // A release's chart is an object of its own, which leads to the source.
    let mut causes = Vec::new();
    match object.str_at("/status/helmChart").split_once('/') {
        Some((namespace, name)) => {
            causes.push(Reference::object(&format!("helmcharts.{FLUX_SOURCE}"), namespace, name))
        }
        None => {
            let sources = [&spec["sourceRef"], &spec["chartRef"], &spec["chart"]["spec"]["sourceRef"]];
            causes.extend(
                sources
                    .into_iter()
                    .filter_map(|source| follow(object, source, "HelmRepository", FLUX_SOURCE)),
            );
        }
    }

    let dependencies = spec.array_field("dependsOn").iter().take(MAX_PARTS);
    causes.extend(dependencies.filter_map(|other| follow(object, other, object.str_field("kind"), group)));
    causes.extend(applied_workloads(snapshot, object));

    // Flux says Unknown for as long as it waits, which may be many minutes at each attempt.
    match condition(object, "Ready", "Unknown") {
        Some(message) => vec![Cause::step(text!("Flux is reconciling it: {}", Quoted::new(message)), causes)],
        None => causes,
    }
}

fn depends_on_itself(snapshot: &ClusterSnapshot, object: &Value) -> bool {
    let resource = format!("{}/{}s", meta::api_version(object), meta::kind(object).to_lowercase());
    let dependencies = |one: &Value| {
        let key = |other: &Value| {
            (
                other["namespace"].as_str().unwrap_or(meta::namespace(one)).to_owned(),
                other.str_field("name").to_owned(),
            )
        };
        Vec::from_iter(one.array_at("/spec/dependsOn").iter().take(MAX_PARTS).map(key))
    };

    let mut reached = dependencies(object);
    for index in 0..MAX_PARTS {
        let Some((namespace, name)) = reached.get(index) else { break };
        if namespace == meta::namespace(object) && name == meta::name(object) {
            return true;
        }
        let next =
            Request::get(&resource, namespace, name).and_then(|request| snapshot.evidence.get(request));
        for further in dependencies(&next.unwrap_or_default()) {
            if !reached.contains(&further) {
                reached.push(further);
            }
        }
    }
    false
}

/// The workloads and releases for whose health Flux may be waiting.
fn applied_workloads(snapshot: &ClusterSnapshot, object: &Value) -> Vec<Cause> {
    let mut causes = Vec::new();
    for entry in object.array_at("/status/inventory/entries") {
        // Names of these kinds cannot contain the separator.
        let parts: Vec<&str> = entry.str_field("id").split('_').collect();
        if let [namespace, name, group @ ("apps" | FLUX_HELM), kind] = parts[..] {
            causes.push(Reference::object(&format!("{kind}.{group}"), namespace, name));
        }
    }

    // Older versions of Flux keep no inventory of a release.
    if causes.is_empty() && object["kind"] == "HelmRelease" {
        for workload in &snapshot.workloads {
            if workload["metadata"]["labels"]["helm.toolkit.fluxcd.io/name"] == meta::name(object) {
                let resource = format!("{}.apps", workload.str_field("kind"));
                causes.push(Reference::object(&resource, meta::namespace(workload), meta::name(workload)));
            }
        }
    }
    causes.truncate(MAX_PARTS);
    causes
}

fn external_secret(snapshot: &ClusterSnapshot, secret: &Value) -> Vec<Cause> {
    if is_ready(secret) {
        return Vec::new();
    }
    if is_neglected(snapshot, secret, secret["status"]["conditions"].is_array()) {
        return vec![no_controller()];
    }

    provider_error(snapshot, secret)
        .into_iter()
        .chain(follow(secret, &secret["spec"]["secretStoreRef"], "SecretStore", EXTERNAL_SECRETS))
        .collect()
}

/// The condition only says that it failed. The provider's error is in an event.
fn provider_error(snapshot: &ClusterSnapshot, object: &Value) -> Option<Cause> {
    let event = snapshot.latest_warning(meta::uid(object), |_| true).filter(|_| !is_ready(object))?;
    Some(Cause::new(event_text(event)))
}

fn longhorn_volume(volume: &Value) -> Option<Cause> {
    match volume.str_at("/status/robustness") {
        "degraded" => Some(Cause::new("it has fewer healthy replicas than it should").fix(
            "Bring back the node that is down, or add a node with space. Longhorn then rebuilds the replica by itself.",
        )),
        "faulted" => Some(Cause::new("it has no healthy replica").fix(
            "Bring back a node that has one of its replicas. Do not delete them: they may hold the only copy of its data.",
        )),
        // Its engine is on a node that is down. A volume that is detached or being attached is unknown too.
        "unknown" if volume["status"]["state"] == "attached" => {
            let node = volume.str_at("/status/currentNodeID");
            let cause = Cause::new(text!("it is attached to node {}, which does not report its health", node));
            Some(cause.because(vec![Reference::object("nodes", "", node)]))
        }
        _ => None,
    }
}

fn longhorn_disks(node: &Value) -> Vec<Cause> {
    let disks = node["status"]["diskStatus"].as_object().into_iter().flatten().take(MAX_PARTS);
    let mut causes = Vec::new();
    for (name, disk) in disks {
        let failures = disk.array_field("conditions").iter().filter_map(failing_condition);
        causes.extend(failures.map(|cause| cause.about(text!("disk {}", name.as_str()))));
    }
    causes
}

fn snapshot_error(object: &Value) -> Option<Cause> {
    let message = object["status"]["error"]["message"].as_str()?;
    Some(Cause::new(text!("it has failed: {}", Quoted::new(message))))
}

fn untaken_snapshot(snapshot: &ClusterSnapshot, content: &Value) -> Option<Cause> {
    if !is_neglected(snapshot, content, content["status"]["readyToUse"].is_boolean()) {
        return None;
    }
    let cause = Cause::new(text!("the driver {} has not begun to take it", content.str_at("/spec/driver")));
    Some(cause.fix("Check that its VolumeSnapshotClass names the volume's driver, and that this runs with the csi-snapshotter sidecar."))
}

/// Only CSI drivers take snapshots.
fn volume_without_driver(snapshot: &ClusterSnapshot, pvc: &str) -> Option<Cause> {
    let claim = snapshot.claims.iter().find(|claim| claim.metadata.name.as_deref() == Some(pvc))?;
    let volume = snapshot.evidence.get(Request::get(
        "v1/persistentvolumes",
        "",
        pod_rules::volumes::volume_name(claim)?,
    )?)?;
    if volume.is_null() || volume["spec"]["csi"].is_object() {
        return None;
    }
    let cause =
        Cause::new(text!("the volume of PVC {} is not of a CSI driver, so it can have no snapshot", pvc));
    Some(cause.fix("Back a local-path volume up with `skiff volume backup`, or use a StorageClass whose driver has snapshots."))
}

fn volume_snapshot(snapshot: &ClusterSnapshot, object: &Value) -> Vec<Cause> {
    let status = &object["status"];
    if status["readyToUse"] == true {
        return Vec::new();
    }

    let claim = object.str_at("/spec/source/persistentVolumeClaimName");
    if let Some(cause) = volume_without_driver(snapshot, claim) {
        return vec![cause];
    }

    let class = object.str_at("/spec/volumeSnapshotClassName");
    let mut causes = Vec::from_iter(snapshot_error(object));
    // The controller writes the default class into the spec.
    if class.is_empty() && !claim.is_empty() {
        let fix = "Set its volumeSnapshotClassName, or mark one class of the volume's driver as the default.";
        causes = causes.into_iter().map(|cause| cause.fix(fix)).collect();
    }
    if is_neglected(snapshot, object, status.is_object()) {
        causes.push(Cause::new("no snapshot controller has reported on it").fix(
            "Install snapshot-controller, and use a CSI driver that has snapshots. For a local-path volume, use `skiff volume backup`.",
        ));
    }

    let namespace = meta::namespace(object);
    let content = status.str_field("boundVolumeSnapshotContentName");
    causes.push(Reference::object(&format!("volumesnapshotcontents.{SNAPSHOTS}"), namespace, content));
    causes.push(Reference::existing(&format!("volumesnapshotclasses.{SNAPSHOTS}"), namespace, class));
    causes.push(Reference::object("persistentvolumeclaims", namespace, claim));
    causes
}

fn upgrade_plan(snapshot: &ClusterSnapshot, plan: &Value) -> Vec<Cause> {
    // It is also incomplete while it works, or waits for its window.
    if condition(plan, "Complete", "False").is_none() {
        return Vec::new();
    }

    let mut causes = Vec::new();
    for job in snapshot.jobs.iter().map(|job| &job.metadata) {
        let label = job.labels.as_ref().and_then(|labels| labels.get("upgrade.cattle.io/plan"));
        if label.is_some_and(|name| name == meta::name(plan)) {
            causes.push(Reference::object(
                "jobs",
                meta::namespace(plan),
                job.name.as_deref().unwrap_or_default(),
            ));
        }
    }
    causes.truncate(MAX_PARTS);
    causes
}
