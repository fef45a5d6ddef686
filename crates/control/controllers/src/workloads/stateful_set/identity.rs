//! The identity of a StatefulSet pod: its name, labels and PVCs. Pure.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::PartialPod;

use crate::framework::controller_ref;
use crate::workloads::revisions::REVISION_LABEL;

pub(crate) const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
pub(crate) const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

pub(crate) fn name(set: &StatefulSet) -> &str {
    set.metadata.name.as_deref().unwrap_or_default()
}

/// The number at the end of the name of one of the set's pods; `None` if it is not one of its names.
pub(crate) fn ordinal(set: &StatefulSet, pod: &str) -> Option<i32> {
    let number = pod.strip_prefix(name(set))?.strip_prefix('-')?;
    number.parse().ok().filter(|ordinal: &i32| *ordinal >= 0 && ordinal.to_string() == number)
}

pub(crate) fn ordinal_of(set: &StatefulSet, pod: &PartialPod) -> Option<i32> {
    ordinal(set, pod.metadata.name.as_deref()?)
}

pub(crate) fn pod_name(set: &StatefulSet, ordinal: i32) -> String {
    format!("{}-{ordinal}", name(set))
}

/// Whether a pod has the label by which a Service selects it alone.
pub(crate) fn has_name_label(pod: &PartialPod) -> bool {
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(POD_NAME));
    label == pod.metadata.name.as_ref()
}

pub(crate) fn first_ordinal(set: &StatefulSet) -> i32 {
    set.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0)
}

pub(crate) fn revision(pod: &PartialPod) -> &str {
    let labels = pod.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(REVISION_LABEL)).map_or("", String::as_str)
}

/// The pod with this number, from a revision's template.
pub(crate) fn new_pod(set: &StatefulSet, template: &PodTemplateSpec, revision: &str, ordinal: i32) -> Pod {
    let from = template.metadata.clone().unwrap_or_default();
    let pod_name = pod_name(set, ordinal);

    let mut labels = from.labels.unwrap_or_default();
    labels.insert(POD_NAME.to_owned(), pod_name.clone());
    labels.insert(POD_INDEX.to_owned(), ordinal.to_string());
    labels.insert(REVISION_LABEL.to_owned(), revision.to_owned());

    let mut spec = template.spec.clone().unwrap_or_default();
    spec.hostname = Some(pod_name.clone());
    spec.subdomain = set.spec.service_name.clone().filter(|service| !service.is_empty());

    // The PVCs come first, and replace the template's volumes of the same names (upstream's `updateStorage`).
    let mut volumes: Vec<Volume> = pvcs_of(set, ordinal).into_iter().map(PodPvc::into_volume).collect();
    let mut other_volumes = spec.volumes.take().unwrap_or_default();
    other_volumes.retain(|other| volumes.iter().all(|volume| volume.name != other.name));
    volumes.extend(other_volumes);
    spec.volumes = (!volumes.is_empty()).then_some(volumes);

    Pod {
        metadata: ObjectMeta {
            name: Some(pod_name),
            // Unused by the API server beside a name, but monitoring tools group pods by it.
            generate_name: Some(format!("{}-", name(set))),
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
pub(crate) struct PodPvc {
    /// The name of its template, which is the name of the pod's volume.
    pub template: String,
    pub object: PersistentVolumeClaim,
}

impl PodPvc {
    fn into_volume(self) -> Volume {
        let claim_name = self.object.metadata.name.unwrap_or_default();
        let source = PersistentVolumeClaimVolumeSource { claim_name, read_only: None };
        Volume { name: self.template, persistent_volume_claim: Some(source), ..Volume::default() }
    }
}

/// The PVCs of one pod, with all the metadata of their templates: operators put owners and finalizers there.
pub(crate) fn pvcs_of(set: &StatefulSet, ordinal: i32) -> Vec<PodPvc> {
    set.spec.volume_claim_templates.iter().flatten().map(|template| new_pvc(set, template, ordinal)).collect()
}

fn new_pvc(set: &StatefulSet, from: &PersistentVolumeClaim, ordinal: i32) -> PodPvc {
    let template = from.metadata.name.clone().unwrap_or_default();
    let mut labels = from.metadata.labels.clone().unwrap_or_default();
    labels.extend(set.spec.selector.match_labels.clone().unwrap_or_default());

    let metadata = ObjectMeta {
        name: Some(format!("{template}-{}-{ordinal}", name(set))),
        namespace: set.metadata.namespace.clone(),
        labels: Some(labels),
        ..from.metadata.clone()
    };
    PodPvc { template, object: PersistentVolumeClaim { metadata, spec: from.spec.clone(), status: None } }
}

/// The names of the sets that a PVC called `TEMPLATE-SET-ORDINAL` may belong to; both names may contain hyphens.
pub(crate) fn possible_sets(pvc: &str) -> impl Iterator<Item = &str> {
    let stem = pvc.rsplit_once('-').map_or("", |(stem, _)| stem);
    stem.match_indices('-').map(move |(at, _)| &stem[at + 1..])
}
