//! Finds the workloads that depend on something of the old nodes: a runtime, an image or a directory.

use api_machinery::cron::Schedule;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::Concern;
use crate::copy::{Objects, describe};
use crate::machine::Settings;

/// The resources that have or will have pods, each with the path of its pod spec.
const POD_SPECS: [(&str, &str); 5] = [
    ("cronjobs.batch", "/spec/jobTemplate/spec/template/spec"),
    ("daemonsets.apps", "/spec/template/spec"),
    ("deployments.apps", "/spec/template/spec"),
    ("statefulsets.apps", "/spec/template/spec"),
    ("pods", "/spec"),
];

/// What only a running k3s keeps current.
const K3S_PATHS: [&str; 8] = [
    "/etc/rancher/k3s",
    "/run/flannel",
    "/run/k3s",
    "/var/lib/rancher/k3s/agent",
    "/var/lib/rancher/k3s/data",
    "/var/lib/rancher/k3s/server",
    "/var/run/flannel",
    "/var/run/k3s",
];

/// How long it may take from the import until the old cluster is stopped.
const SWITCHOVER: SignedDuration = SignedDuration::from_mins(15);

/// The affected workloads, each with what it depends on.
#[derive(Default)]
struct Dependents {
    on_runtimes: Vec<String>,
    on_images: Vec<String>,
    on_paths: Vec<String>,
}

/// `settings` are Skiff's on this machine.
pub fn check(objects: &Objects, settings: &Settings) -> Vec<Concern> {
    let mut dependents = Dependents::default();
    for (resource, pointer) in POD_SPECS {
        for object in objects.list(resource) {
            let is_finished = matches!(object.str_at("/status/phase"), "Succeeded" | "Failed");
            if let Some(spec) = object.pointer(pointer)
                && !is_finished
            {
                dependents.add(&describe_workload(&object, objects), spec, objects, settings);
            }
        }
    }

    let concerns = [
        Concern::about(
            &dependents.on_runtimes,
            "These would not start on a node that lacks the handler of their RuntimeClass",
            "Skiff finds NVIDIA's runtime by itself, but that needs runc, which k3s had bundled: install it on those nodes. For \
             another program, set `runtime-handler: NAME=PROGRAM`. A containerd shim needs container-runtime: containerd and a drop-in.",
        ),
        Concern::about(
            &dependents.on_images,
            "These would not start, since Skiff does not have the old runtime's images and cannot pull theirs",
            "On their nodes, save each with `k3s ctr images export` into agent/images of Skiff's data directory.",
        ),
        Concern::about(
            &dependents.on_paths,
            "These mount files or sockets of k3s",
            "After the move, point them at Skiff's. Its CNI directories are /etc/cni/net.d and /opt/cni/bin.",
        ),
    ];
    concerns.into_iter().flatten().collect()
}

/// A pod is named by its workload, so that all replicas count once.
fn describe_workload(object: &Value, objects: &Objects) -> String {
    let namespace = meta::namespace(object);
    let Some(owner) = meta::controller(object) else { return describe(object) };
    if !matches!(meta::kind(object), "Pod" | "ReplicaSet") {
        return describe(object);
    }

    match objects.get("replicasets.apps", namespace, owner.str_field("name")) {
        Some(set) if meta::kind(object) == "Pod" && owner["kind"] == "ReplicaSet" => {
            describe_workload(&set, objects)
        }
        _ => format!("{} {namespace}/{}", owner.str_field("kind"), owner.str_field("name")),
    }
}

impl Dependents {
    fn add(&mut self, workload: &str, spec: &Value, objects: &Objects, settings: &Settings) {
        if let Some(class) = objects.get("runtimeclasses.node.k8s.io", "", spec.str_field("runtimeClassName"))
        {
            let handler = class.str_field("handler");
            if !has_handler(settings, handler) {
                self.on_runtimes.push(format!("{workload} ({handler})"));
            }
        }

        for container in spec.array_field("initContainers").iter().chain(spec.array_field("containers")) {
            let image = container.str_field("image");
            // Podman and Buildah give this prefix to an image that is in no registry.
            let is_local = container["imagePullPolicy"] == "Never" || image.starts_with("localhost/");
            if is_local && !settings.contains_key("container-runtime-endpoint") {
                self.on_images.push(format!("{workload} ({image})"));
            }
        }

        for volume in spec.array_field("volumes") {
            let path = volume.str_at("/hostPath/path");
            if K3S_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
                self.on_paths.push(format!("{workload} ({path})"));
            }
        }
    }
}

/// An external runtime keeps its handlers, as it keeps its images.
fn has_handler(settings: &Settings, handler: &str) -> bool {
    let configured = settings.get("runtime-handler").map(Vec::as_slice).unwrap_or_default();
    handler == "runc"
        || settings.contains_key("container-runtime-endpoint")
        || configured.iter().any(|entry| entry.split('=').next() == Some(handler))
}

/// The new cluster does not learn of a Job that the old one starts after the import.
pub fn check_cron_jobs(objects: &Objects, now: Timestamp) -> Option<Concern> {
    let mut due = Vec::new();
    for cron_job in objects.list("cronjobs.batch") {
        if next_run(&cron_job["spec"], now).is_some_and(|time| now.duration_until(time) < SWITCHOVER) {
            due.push(describe(&cron_job));
        }
    }
    Concern::about(
        &due,
        "These are due within 15 minutes, and run twice if that is between the import and stopping the old cluster",
        "If that does harm, suspend them before the import, and resume them after the move.",
    )
}

fn next_run(spec: &Value, now: Timestamp) -> Option<Timestamp> {
    if spec["suspend"] == true {
        return None;
    }
    let zone = TimeZone::get(spec.str_field("timeZone")).unwrap_or(TimeZone::UTC);
    Some(Schedule::parse(spec.str_field("schedule")).ok()?.next(&now.to_zoned(zone))?.timestamp())
}
