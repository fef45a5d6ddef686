//! Objects that are deleted, or whose deletion does not finish.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::{Objects, resource_key};
use serde_json::Value;
use why::{Text, text};

use super::comparison::Comparison;
use crate::change::Change;
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::objects::{HOSTNAME, is_custom_resource, node_requirements};
use crate::pods::condition;
use crate::prepare::isolation::OPERATOR_FINALIZERS;
use crate::prepare::runaway;

/// Records that the control plane keeps about other objects.
const BOOKKEEPING: [&str; 4] =
    ["endpoints", "endpointslices.discovery.k8s.io", "events", "ipaddresses.networking.k8s.io"];

pub fn describe(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    let Comparison { before, after, .. } = comparison;
    let mut bookkeeping = Vec::from(BOOKKEEPING.map(|resource| resource_key(resource, "", "")));
    bookkeeping.push(resource_key("leases.coordination.k8s.io", "kube-node-lease", ""));
    let changed = before.objects.0.iter().filter(|(key, stored)| after.objects.0.get(*key) != Some(stored));

    for (key, stored) in changed.filter(|(key, _)| !bookkeeping.iter().any(|prefix| key.starts_with(prefix)))
    {
        let old = Objects::decode(stored);
        let subject = Subject::of(&old);
        if subject.kind == "ResourceQuota" && subject.name == runaway::QUOTA {
            continue;
        }

        let current = after.objects.at(key).filter(|current| meta::uid(current) == meta::uid(&old));
        let pod = before.pods.get(key);

        if let Some(current) = current.filter(|current| !is_left_to_its_driver(&old, current)) {
            let is_named =
                || comparison.log.written.iter().any(|object| meta::uid(object) == meta::uid(&old));
            if meta::is_deleting(&current) && !meta::is_deleting(&old) && (pod.is_none() || is_named()) {
                let mut finding = Finding::harm(Category::Blocked, subject, "stay Terminating");
                finding.reasons.extend(
                    meta::finalizers(&current).iter().map(|name| text!("it has the finalizer {}", name)),
                );
                outcome.findings.push(finding);
            }
            continue;
        }

        if let Some(finalizers) = meta::annotation(&old, OPERATOR_FINALIZERS) {
            outcome.unknowns.push(text!(
                "An operator may hold {} or delete more, for the finalizer {}.",
                subject,
                finalizers
            ));
        }
        // Running pods are reported with their workload.
        if !pod.is_some_and(|pod| before.is_running(pod) || pod.workload.kind != "Pod") {
            outcome.findings.push(describe_deleted(&old, &before.objects));
        }
    }
}

/// A namespace goes only once every API has confirmed that it is empty. The copy serves no aggregated API, so none fails there.
pub fn describe_stuck_namespaces(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    const API_SERVICES: &str = "apiservices.apiregistration.k8s.io";

    let broken = comparison.cluster.state.objects.list(API_SERVICES).find(|api| {
        condition(api, "Available")["status"] == "False"
            && comparison.after.objects.contains(API_SERVICES, "", meta::name(api))
    });
    let Some(broken) = broken else { return };

    for edit in comparison.edits.iter().filter(|edit| edit.resource == "namespaces" && edit.new.is_null()) {
        let finding =
            Finding::harm(Category::Blocked, edit.subject.clone(), "be emptied, but stay Terminating");
        outcome.add(finding.because(text!("{} is not available", Subject::of(&broken))));
    }
}

/// The disks of a replaced machine go with it, whether or not a pod uses them at the moment.
pub fn describe_local_volumes(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    let Change::UpgradeNodes { nodes, .. } = comparison.change else { return };
    let objects = &comparison.before.objects;
    let hostname =
        |node: &String| Some(objects.get("nodes", "", node)?["metadata"]["labels"][HOSTNAME].take());
    let hosts = Vec::from_iter(nodes.iter().filter_map(hostname));

    let volumes = comparison.after.objects.list("persistentvolumes");
    for volume in volumes.filter(|volume| volume["status"]["phase"] == "Bound") {
        let on_host = node_requirements(&volume).iter().find(|requirement| requirement["key"] == HOSTNAME);
        if let Some([host]) = on_host.map(|requirement| requirement.array_field("values"))
            && hosts.contains(host)
        {
            let finding = Finding::harm(Category::DeletedVolume, Subject::of(&volume), "lose its data");
            outcome.add(finding.because(text!("it is on a disk of {}", host.str_or_empty())));
        }
    }
}

/// Whether a volume has lost its PVC, after which its CSI driver deletes it.
fn is_left_to_its_driver(old: &Value, current: &Value) -> bool {
    meta::kind(old) == "PersistentVolume"
        && current["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && matches!(current.str_at("/status/phase"), "Released" | "Failed")
        && (old["status"]["phase"] == "Bound" || old["spec"]["persistentVolumeReclaimPolicy"] != "Delete")
}

fn describe_deleted(object: &Value, before: &Objects) -> Finding {
    let subject = Subject::of(object);
    let spec = &object["spec"];
    match meta::kind(object) {
        _ if is_custom_resource(object) => Finding::note(Category::Deleted, subject, "be deleted"),
        "PersistentVolume" => {
            let claim =
                Subject::new("PVC", spec.str_at("/claimRef/namespace"), spec.str_at("/claimRef/name"));
            let pvc = before.get("persistentvolumeclaims", &claim.namespace, &claim.name).unwrap_or_default();
            let is_ephemeral = meta::controller(&pvc).is_some_and(|owner| owner["kind"] == "Pod");

            let size = spec.str_at("/capacity/storage");
            let policy = spec.str_field("persistentVolumeReclaimPolicy");
            let effect = if policy == "Retain" { "be deleted" } else { "be deleted with its data" };
            let holder = if claim.name.is_empty() { Text::default() } else { text!(" of {}", claim) };
            let finding = Finding::harm(Category::DeletedVolume, subject, effect);
            let is_kept = policy == "Delete" && !is_ephemeral && why::hazards::is_kept_after_deletion(object);
            let kept =
                Text::from(if is_kept { ", and its node keeps the files for up to seven days" } else { "" });
            Finding {
                is_harmful: !is_ephemeral,
                ..finding.because(text!("{}{}; its reclaim policy is {}{}", size, holder, policy, kept))
            }
        }
        "PersistentVolumeClaim" => {
            let volume =
                before.get("persistentvolumes", "", spec.str_field("volumeName")).unwrap_or_default();
            let finding = Finding::note(Category::DeletedVolume, subject, "be deleted");
            match volume.str_at("/spec/persistentVolumeReclaimPolicy") {
                "Retain" => finding.because(text!("its volume {} keeps the data", meta::name(&volume))),
                "Recycle" => Finding { is_harmful: true, ..finding.because("its volume is erased") },
                _ => finding,
            }
        }
        _ => Finding::note(Category::Deleted, subject, "be deleted"),
    }
}
