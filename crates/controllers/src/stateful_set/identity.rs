//! The identity of a StatefulSet pod: its name, labels and PVCs. Pure.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::PartialPod;

use crate::controller_ref;
use crate::revisions::REVISION_LABEL;

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

pub(crate) fn name(set: &StatefulSet) -> &str {
    set.metadata.name.as_deref().unwrap_or_default()
}

/// The number at the end of the name of one of the set's pods; `None` if it is not one of its names.
pub(crate) fn ordinal(set: &StatefulSet, pod: &str) -> Option<i32> {
    let number = pod.strip_prefix(name(set))?.strip_prefix('-')?;
    number.parse().ok().filter(|ordinal: &i32| ordinal.to_string() == number)
}

pub(crate) fn first(set: &StatefulSet) -> i32 {
    set.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0)
}

pub(crate) fn revision(pod: &PartialPod) -> &str {
    let labels = pod.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(REVISION_LABEL)).map_or("", String::as_str)
}

/// The pod with this number, from a revision's template.
pub(crate) fn pod(set: &StatefulSet, template: &PodTemplateSpec, revision: &str, ordinal: i32) -> Pod {
    let from = template.metadata.clone().unwrap_or_default();
    let name = format!("{}-{ordinal}", name(set));
    let mut labels = from.labels.unwrap_or_default();
    labels.insert(POD_NAME.to_owned(), name.clone());
    labels.insert(POD_INDEX.to_owned(), ordinal.to_string());
    labels.insert(REVISION_LABEL.to_owned(), revision.to_owned());
    let mut spec = template.spec.clone().unwrap_or_default();
    spec.hostname = Some(name.clone());
    spec.subdomain = set.spec.service_name.clone().filter(|service| !service.is_empty());
    let volumes = spec.volumes.get_or_insert_default();
    for claim in claims(set, ordinal) {
        let template = claim.template;
        volumes.retain(|volume| volume.name != template);
        let source = PersistentVolumeClaimVolumeSource {
            claim_name: claim.object.metadata.name.unwrap_or_default(),
            ..PersistentVolumeClaimVolumeSource::default()
        };
        volumes.push(Volume { name: template, persistent_volume_claim: Some(source), ..Volume::default() });
    }
    if volumes.is_empty() {
        spec.volumes = None;
    }
    Pod {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: set.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: from.annotations,
            finalizers: from.finalizers,
            owner_references: Some(vec![controller_ref::owner_reference(set)]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    }
}

/// A PVC of one pod.
pub(crate) struct Claim {
    /// The name of its template, which is the name of the pod's volume.
    pub template: String,
    pub object: PersistentVolumeClaim,
}

pub(crate) fn claims(set: &StatefulSet, ordinal: i32) -> Vec<Claim> {
    let templates = set.spec.volume_claim_templates.iter().flatten();
    templates
        .map(|from| {
            let template = from.metadata.name.clone().unwrap_or_default();
            let mut labels = from.metadata.labels.clone().unwrap_or_default();
            labels.extend(set.spec.selector.match_labels.clone().unwrap_or_default());
            let metadata = ObjectMeta {
                name: Some(format!("{template}-{}-{ordinal}", name(set))),
                namespace: set.metadata.namespace.clone(),
                labels: Some(labels),
                annotations: from.metadata.annotations.clone(),
                ..ObjectMeta::default()
            };
            Claim {
                template,
                object: PersistentVolumeClaim { metadata, spec: from.spec.clone(), status: None },
            }
        })
        .collect()
}

/// The names of the sets that a PVC called `TEMPLATE-SET-ORDINAL` may belong to; both names may contain hyphens.
pub(crate) fn possible_sets(pvc: &str) -> impl Iterator<Item = &str> {
    let stem = pvc.rsplit_once('-').map_or("", |(stem, _)| stem);
    stem.match_indices('-').map(move |(at, _)| &stem[at + 1..])
}
