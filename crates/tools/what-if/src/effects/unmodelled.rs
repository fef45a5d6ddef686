//! Edits whose effect lies outside the copy. A kind counts as such unless it is listed here, so it is never called safe unseen.

use std::collections::BTreeSet;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use why::{Text, text};

use super::comparison::{Comparison, Edit};
use crate::change::{Change, count};
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::objects::{
    custom_resources_with, fields, group_of, has_any, is_custom_resource, is_monitor, resource_name,
};
use crate::prepare::isolation::BACKEND;

/// The kinds whose whole effect the copy's components or the other checks show.
const MODELLED: [&str; 27] = [
    "ClusterRole",
    "ClusterRoleBinding",
    "ControllerRevision",
    "CronJob",
    "DaemonSet",
    "Deployment",
    "Event",
    "HorizontalPodAutoscaler",
    "IngressClass",
    "Job",
    "LimitRange",
    "Namespace",
    "NetworkPolicy",
    "Node",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Pod",
    "PodDisruptionBudget",
    "PodTemplate",
    "PriorityClass",
    "ReplicaSet",
    "ReplicationController",
    "ResourceQuota",
    "Role",
    "RoleBinding",
    "RuntimeClass",
    "StatefulSet",
];
/// The kinds of which a new object does nothing until another refers to it, or nothing that the copy does not show.
const HARMLESS_WHEN_NEW: [&str; 19] = [
    "APIService",
    "CSIDriver",
    "CertificateSigningRequest",
    "ConfigMap",
    "CustomResourceDefinition",
    "DeviceClass",
    "Endpoints",
    "Ingress",
    "Lease",
    "MutatingAdmissionPolicy",
    "ResourceClaim",
    "ResourceClaimTemplate",
    "Secret",
    "Service",
    "ServiceAccount",
    "ServiceCIDR",
    "StorageClass",
    "ValidatingAdmissionPolicy",
    "VolumeAttributesClass",
];

pub fn describe(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    for edit in &comparison.edits {
        outcome.unknowns.extend(other_writer(edit));
        let unknown = if is_custom_resource(edit.object()) {
            custom_resource_doubt(comparison, edit, outcome)
        } else {
            built_in_doubt(comparison, edit, outcome)
        };
        outcome.unknowns.extend(unknown);
    }
    outcome.unknowns.extend(secrets_that_helm_may_delete(comparison));
}

fn other_writer(edit: &Edit) -> Option<Text> {
    if let Some(owner) = meta::owner_references(edit.object()).iter().find(|owner| is_custom_resource(owner))
    {
        return Some(text!(
            "The operator of {} {} may undo the change to {}.",
            meta::kind(owner),
            owner.str_field("name"),
            edit.subject
        ));
    }

    let addon = meta::annotation(edit.object(), "skiff.dev/addon")?;
    Some(text!("The manifest {} on the servers may undo the change to {}.", addon, edit.subject))
}

fn custom_resource_doubt(comparison: &Comparison<'_>, edit: &Edit, outcome: &mut Outcome) -> Option<Text> {
    if is_monitor(&edit.resource) {
        outcome
            .assumptions
            .push("Prometheus's monitors and rules only observe; their queries are not checked.".into());
        return None;
    }
    if edit.changes_contents() || !edit.changed_annotations().is_empty() {
        return Some(text!("What the operator of {} does is not simulated.", edit.subject));
    }

    for (key, value) in fields(&edit.old["metadata"]["labels"]) {
        if edit.new["metadata"]["labels"][key] == *value {
            continue;
        }

        let referrers = custom_resources_with(&comparison.after.objects, &format!("\"{key}\":{value}"));
        if let Some(other) = referrers.first() {
            return Some(text!("{} may select {} by its label {}.", Subject::of(other), edit.subject, key));
        }
    }

    outcome.assumptions.push("Operators do not act on the changed labels of custom resources.".into());
    None
}

fn built_in_doubt(comparison: &Comparison<'_>, edit: &Edit, outcome: &mut Outcome) -> Option<Text> {
    let kind = edit.subject.kind.as_str();
    if MODELLED.contains(&kind) || (edit.old.is_null() && HARMLESS_WHEN_NEW.contains(&kind)) {
        return None;
    }

    match kind {
        "ConfigMap" | "Secret" => settings_doubt(comparison, edit),
        "Service" => changed_annotation(
            edit,
            &["balancer", "metallb", "external-dns", "cloud.google.com/", "ingress."],
        ),
        "Ingress" => changed_annotation(
            edit,
            &["ingress.", "nginx.org/", "haproxy", "cert-manager.io/", "external-dns"],
        ),
        "ServiceAccount" => {
            changed_annotation(edit, &["eks.amazonaws.com/", "iam.gke.io/", "azure.workload.identity/"])
        }
        "StorageClass" => storage_class_doubt(comparison, edit),
        "CustomResourceDefinition" => crd_doubt(comparison, edit, outcome),
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => webhook_doubt(comparison, edit),
        // Each workload is tried under the new policies.
        _ if group_of(edit.object()) == "admissionregistration.k8s.io"
            && (kind.starts_with("Validating") || edit.old.is_null()) =>
        {
            None
        }
        _ if edit.changes_contents() || edit.changed_annotations().contains(&BACKEND) => {
            Some(text!("The effect of this change to {} is not simulated.", edit.subject))
        }
        _ => None,
    }
}

/// Load balancers, ingress controllers and cloud identities take their settings from annotations with these parts.
fn changed_annotation(edit: &Edit, parts: &[&str]) -> Option<Text> {
    if !edit.is_update() {
        return None;
    }

    let key =
        edit.changed_annotations().into_iter().find(|key| parts.iter().any(|part| key.contains(part)))?;
    Some(text!("What the annotation {} of {} does is not simulated.", key, edit.subject))
}

fn settings_doubt(comparison: &Comparison<'_>, edit: &Edit) -> Option<Text> {
    let Subject { namespace, name, .. } = &edit.subject;
    if namespace == "kube-system" && edit.changes_contents() {
        return Some(text!("{} may configure the cluster itself, which is not simulated.", edit.subject));
    }
    if !edit.new.is_null() {
        return None;
    }

    if edit.old["type"] == "kubernetes.io/service-account-token" || edit.old["type"] == "helm.sh/release.v1" {
        return Some(text!("Programs outside the cluster may use {}.", edit.subject));
    }
    let referrers = custom_resources_with(&comparison.after.objects, &format!("\"{name}\""));
    let referrer = referrers.iter().find(|object| ["", namespace].contains(&meta::namespace(object)))?;
    Some(text!("{} names {}, and may need it.", Subject::of(referrer), edit.subject))
}

fn storage_class_doubt(comparison: &Comparison<'_>, edit: &Edit) -> Option<Text> {
    let objects = &comparison.after.objects;
    let is_default = |class: &Value| {
        meta::annotation(class, "storageclass.kubernetes.io/is-default-class") == Some("true")
    };
    if is_default(&edit.old) && !objects.list(&edit.resource).any(|class| is_default(&class)) {
        return Some(
            "No StorageClass would be the default, so new PVCs without a class would get no volume.".into(),
        );
    }
    if !edit.new.is_null() {
        return None;
    }

    let pvc = objects
        .list("persistentvolumeclaims")
        .find(|pvc| pvc["spec"]["storageClassName"] == edit.subject.name)?;
    Some(text!("{} uses {}, and could not be expanded or created again.", Subject::of(&pvc), edit.subject))
}

fn crd_doubt(comparison: &Comparison<'_>, edit: &Edit, outcome: &mut Outcome) -> Option<Text> {
    let named = comparison
        .edits
        .iter()
        .filter(|other| other.resource == edit.subject.name && other.new.is_null())
        .count();
    let objects = comparison.before.objects.entries(&edit.subject.name).count().saturating_sub(named);
    if objects == 0 {
        return None;
    }

    if edit.new.is_null() {
        let effect = text!("be deleted with its {}", count(objects, "object"));
        outcome.findings.retain(|finding| finding.subject != edit.subject);
        outcome.add(Finding::harm(Category::Deleted, edit.subject.clone(), effect));
        return None;
    }
    if edit.changed_annotations().contains(&BACKEND) {
        return Some(text!("The conversion webhook of {} changes, and is not simulated.", edit.subject));
    }

    for old in edit.old.array_at("/spec/versions").iter().filter(|version| version["served"] == true) {
        let mut served =
            edit.new.array_at("/spec/versions").iter().filter(|version| version["served"] == true);
        let Some(new) = served.find(|version| version["name"] == old["name"]) else {
            return Some(text!(
                "Clients may still use the version {} of {}.",
                old.str_field("name"),
                edit.subject
            ));
        };
        if let Some(field) =
            stricter_field(&old["schema"]["openAPIV3Schema"], &new["schema"]["openAPIV3Schema"])
        {
            return Some(text!(
                "The schema of {} changes at .{}, so its objects may lose data or become invalid.",
                edit.subject,
                field
            ));
        }
    }
    None
}

/// The path of the first part of a schema that changes other than by a new optional field or a description.
fn stricter_field(old: &Value, new: &Value) -> Option<String> {
    let mut keywords = fields(old).chain(fields(new)).map(|(keyword, _)| keyword.as_str());
    if let Some(keyword) = keywords.find(|keyword| {
        !["description", "properties", "items", "additionalProperties"].contains(keyword)
            && old[keyword] != new[keyword]
    }) {
        return Some(keyword.to_owned());
    }

    for nested in ["items", "additionalProperties"].into_iter().filter(|nested| old[nested] != new[nested]) {
        if let Some(path) = stricter_field(&old[nested], &new[nested]) {
            return Some(path);
        }
    }
    fields(&old["properties"]).find_map(|(name, schema)| {
        Some(format!("{name}.{}", stricter_field(schema, &new["properties"][name])?))
    })
}

fn webhook_doubt(comparison: &Comparison<'_>, edit: &Edit) -> Option<Text> {
    // A chart that generates a new CA also writes the certificate.
    let has_new_certificate = comparison.writes("Secret");
    let webhook = edit.new.array_field("webhooks").iter().find(|webhook| {
        !comparison.cluster.options.trusts(&edit.subject.name, webhook.str_field("name"))
            && !is_webhook_unchanged(&edit.old, webhook, has_new_certificate)
            && covers_existing_objects(comparison, webhook)
    })?;
    Some(text!(
        "The webhook {} of {} may change or refuse later requests.",
        webhook.str_field("name"),
        edit.subject
    ))
}

fn is_webhook_unchanged(old_configuration: &Value, webhook: &Value, has_new_certificate: bool) -> bool {
    let Some(old) =
        old_configuration.array_field("webhooks").iter().find(|old| old["name"] == webhook["name"])
    else {
        return false;
    };
    let old_client = &old["clientConfig"];
    let client = &webhook["clientConfig"];

    let matches_same_requests = ["rules", "namespaceSelector", "objectSelector", "matchConditions"]
        .iter()
        .all(|field| old[field] == webhook[field]);
    let has_same_backend = ["url", "service"].iter().all(|field| old_client[field] == client[field]);
    let is_still_trusted = old_client["caBundle"] == client["caBundle"] || has_new_certificate;
    // A webhook that fails open may be failing today.
    let is_no_stricter =
        old["failurePolicy"] == webhook["failurePolicy"] || webhook["failurePolicy"] == "Ignore";
    matches_same_requests && has_same_backend && is_still_trusted && is_no_stricter
}

fn covers_existing_objects(comparison: &Comparison<'_>, webhook: &Value) -> bool {
    for rule in webhook.array_field("rules") {
        for group in rule.array_field("apiGroups") {
            for entry in rule.array_field("resources") {
                let plural = entry.str_or_empty().split('/').next().unwrap_or_default();
                let resource = resource_name(group.str_or_empty(), plural);
                if resource.contains('*') || has_any(&comparison.after.objects, &resource) {
                    return true;
                }
            }
        }
    }
    false
}

/// The Secrets with Helm's label that the release's pods need and its chart does not have. They may be another release's.
fn secrets_that_helm_may_delete(comparison: &Comparison<'_>) -> BTreeSet<Text> {
    let mut unknowns = BTreeSet::new();
    let Change::Release(release) = comparison.change else { return unknowns };

    for (workload, pod) in
        comparison.new_pods.iter().filter(|(workload, _)| release.owns(&comparison.before.workload(workload)))
    {
        for source in why::pod_sources(&pod["spec"]) {
            let secret = Subject::new(source.kind, &workload.namespace, &source.name);
            let mut rendered = release.objects.iter().chain(&release.hooks);
            let is_in_chart =
                rendered.any(|object| meta::kind(object) == source.kind && meta::name(object) == source.name);
            // Without the list of Secrets, only its name tells that a chart has created it.
            let may_be_of_helm = if comparison.cluster.has_read("secrets", &secret.namespace) {
                comparison.cluster.secret_labels.of_helm.contains(&secret)
            } else {
                source.kind == "Secret" && source.name.contains(&release.name)
            };
            if !is_in_chart && may_be_of_helm {
                unknowns.insert(text!(
                    "Helm deletes {} if it is of this release, and {} needs it.",
                    secret,
                    workload
                ));
            }
        }
    }
    unknowns
}
