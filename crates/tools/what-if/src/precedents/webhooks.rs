//! What each admission webhook has let through, and whether a new pod is like that.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::image_name::ImageName;
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::Value;
use why::{Text, text};

use super::injection::Injection;
use crate::finding::Subject;
use crate::objects::{
    MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS, containers, fields, registry_of, security_setting,
};
use crate::state::Samples;

#[derive(Clone, Debug)]
pub struct WebhookPrecedent {
    pub configuration: String,
    pub name: String,
    pub is_mutating: bool,
    /// The namespace of its Service; empty if it has a URL.
    pub namespace: String,
    /// The sidecars that it adds to every pod that opts in by a label.
    pub sidecars: Option<Injection>,
    /// All traits of the pods that it has admitted.
    traits: BTreeSet<Text>,
    /// The keys of the labels that all of them have.
    common_labels: Vec<String>,
}

impl WebhookPrecedent {
    /// Something about a pod or a template that no admitted pod has.
    pub fn novelty(&self, pod: &Value) -> Option<Text> {
        if let Some(new) = traits(pod).into_iter().find(|own| !self.traits.contains(own)) {
            return Some(new);
        }
        let missing = self.common_labels.iter().find(|key| meta::label(pod, key).is_none())?;
        Some(text!("no label {}", missing))
    }
}

pub fn learn(
    objects: &Objects,
    pods: &Samples,
    injections: &BTreeMap<Subject, Injection>,
) -> Vec<WebhookPrecedent> {
    let mut precedents = Vec::new();
    for configuration in objects.list(MUTATING_WEBHOOKS).chain(objects.list(VALIDATING_WEBHOOKS)) {
        for webhook in configuration.array_field("webhooks") {
            let admitted = admitted_workloads(objects, pods, &configuration, webhook);
            let mut precedent = WebhookPrecedent {
                configuration: meta::name(&configuration).to_owned(),
                name: webhook.str_field("name").to_owned(),
                is_mutating: meta::kind(&configuration) == "MutatingWebhookConfiguration",
                namespace: webhook.str_at("/clientConfig/service/namespace").to_owned(),
                sidecars: None,
                traits: BTreeSet::new(),
                common_labels: common_labels(&admitted, pods),
            };

            if !precedent.is_mutating {
                precedent.traits.extend(admitted.iter().flat_map(|workload| traits(&pods[workload])));
            } else if selectors(webhook).iter().any(|selector| !selector.matches(None)) {
                precedent.sidecars = common_sidecars(&admitted, injections);
            }
            precedents.push(precedent);
        }
    }
    precedents
}

/// Its `namespaceSelector` and its `objectSelector`.
fn selectors(webhook: &Value) -> [LabelSelector; 2] {
    ["namespaceSelector", "objectSelector"].map(|field| match webhook.get(field) {
        None => LabelSelector::everything(),
        // An invalid selector fails every request, so that webhook has admitted nothing.
        selector => LabelSelector::from_object(selector).unwrap_or_else(|_| LabelSelector::nothing()),
    })
}

fn admitted_workloads<'a>(
    objects: &Objects,
    pods: &'a Samples,
    configuration: &Value,
    webhook: &Value,
) -> Vec<&'a Subject> {
    let [of_namespace, of_object] = selectors(webhook);
    let mut namespaces = BTreeSet::new();
    for namespace in
        objects.list("namespaces").filter(|namespace| of_namespace.matches(meta::labels(namespace)))
    {
        namespaces.insert(meta::name(&namespace).to_owned());
    }

    let mut selected = Vec::new();
    let mut younger = Vec::new();
    for (workload, pod) in pods {
        if namespaces.contains(&workload.namespace) && of_object.matches(meta::labels(pod)) {
            selected.push(workload);
            if meta::creation_timestamp(pod) > meta::creation_timestamp(configuration) {
                younger.push(workload);
            }
        }
    }

    // Only younger pods have certainly passed it. But many webhooks create their configuration again at each start.
    if younger.is_empty() { selected } else { younger }
}

fn common_labels(workloads: &[&Subject], pods: &Samples) -> Vec<String> {
    let Some(first) = workloads.first() else { return Vec::new() };
    let labels = why::stable_labels(&pods[first]["metadata"]["labels"]);

    let mut keys = Vec::from_iter(fields(&labels).map(|(key, _)| key.clone()));
    // A pod gets its node's topology labels only when it is bound.
    keys.retain(|key| {
        !key.starts_with("topology.")
            && workloads.iter().all(|workload| meta::label(&pods[workload], key).is_some())
    });
    keys
}

fn common_sidecars(workloads: &[&Subject], injections: &BTreeMap<Subject, Injection>) -> Option<Injection> {
    let all = workloads.iter().filter_map(|workload| injections.get(workload));
    let smallest = all.min_by_key(|injection| injection.sidecar_names().len())?;
    if smallest.sidecar_names().is_empty() { None } else { Some(smallest.sidecars_only()) }
}

/// What the usual admission policies look for in a pod.
fn traits(pod: &Value) -> Vec<Text> {
    let spec = &pod["spec"];
    let mut traits = Vec::new();
    let mut possible = vec![
        (spec["hostNetwork"] == true, "hostNetwork"),
        (spec["hostPID"] == true, "hostPID"),
        (spec["hostIPC"] == true, "hostIPC"),
        (
            spec.array_field("volumes").iter().any(|volume| volume["hostPath"].is_object()),
            "a hostPath volume",
        ),
    ];

    for container in containers(pod) {
        let image = container.str_field("image");
        let name = ImageName::split(image);
        traits.push(text!("an image from {}", registry_of(image)));
        let capabilities = container.array_at("/securityContext/capabilities/add").iter();
        traits.extend(capabilities.map(|name| text!("the capability {}", name.str_or_empty())));

        let security = |field| security_setting(pod, container, field);
        let resources = &container["resources"];
        possible.extend([
            (
                name.lacks_version() || (name.tag == Some("latest") && name.digest.is_none()),
                "the image tag latest",
            ),
            (!image.contains('@'), "an image without a digest"),
            (*security("privileged") == true, "a privileged container"),
            (*security("runAsUser") == 0, "runAsUser 0"),
            (*security("runAsNonRoot") != true, "no runAsNonRoot"),
            (*security("readOnlyRootFilesystem") != true, "a writable root file system"),
            (*security("allowPrivilegeEscalation") != false, "allowPrivilegeEscalation"),
            (resources["limits"]["memory"].is_null(), "no memory limit"),
            (resources["limits"]["cpu"].is_null(), "no CPU limit"),
            (resources["requests"].is_null() && resources["limits"].is_null(), "no requests"),
            (container.array_field("ports").iter().any(|port| port["hostPort"].is_u64()), "a hostPort"),
        ]);
    }

    traits.extend(possible.into_iter().filter(|(applies, _)| *applies).map(|(_, name)| Text::from(name)));
    traits
}
