//! When a write does damage, or does not last. `skiff why`, `skiff history --revert` and the console all decide by this.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use pod_rules::local_path;
use pod_rules::volume_record::{RECORD, Record};
use pod_rules::volumes::PROVISIONED_BY;
use serde_json::Value;

use crate::explanation::diff;
use crate::explanation::users::is_component;

/// The ConfigMaps that the control plane writes, beside the records of add-ons.
const CLUSTER_CONFIG_MAPS: [(&str, &str); 3] = [
    ("kube-public", "cluster-info"),
    ("kube-system", "extension-apiserver-authentication"),
    ("kube-system", "skiff-cluster-settings"),
];
/// The annotations with which issuers mark the Secrets that they renew.
const ISSUER_ANNOTATIONS: [&str; 2] = ["cert-manager.io/certificate-name", "listener.cattle.io/fingerprint"];
const ADDON: &str = "skiff.dev/addon";
/// The annotation that names the Helm release of an object.
pub const RELEASE_NAME: &str = "meta.helm.sh/release-name";

/// A reason not to make a write. A revert with one needs `--force`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hazard {
    /// The object is a revision of a Helm release.
    HelmRecord,
    /// The object is a Lease, or a record of the control plane.
    ProgramRecord,
    /// The write replaces a token or certificate that a controller has issued.
    IssuedCredential,
    /// The write changes which PVC has a volume.
    VolumeBinding,
    /// The write has a released volume reclaimed.
    ReclaimedVolume,
    /// The write has a StatefulSet delete PVCs.
    ScaledAwayVolumes,
    /// The write undoes the work of a controller.
    ControllersWork,
}

impl Hazard {
    /// What would happen, and what to do instead.
    pub fn consequence(self) -> &'static str {
        match self {
            Hazard::HelmRecord => {
                "This is Helm's own record of a release. Changing or deleting it undoes nothing that was deployed, and \
                 can block later upgrades. Use helm rollback or helm uninstall instead."
            }
            Hazard::ProgramRecord => {
                "A program keeps this record for itself, and can malfunction if others change or delete it."
            }
            Hazard::IssuedCredential => {
                "A controller issues this token or certificate. Another value may be expired or revoked, and its \
                 clients then fail."
            }
            Hazard::VolumeBinding => {
                "This changes the binding of a PVC and its volume, whose data can then be deleted or go to another PVC."
            }
            Hazard::ReclaimedVolume => {
                "This volume has no PVC, so that reclaim policy deletes it at once. Only a local-path volume's files are \
                 then kept, for up to seven days."
            }
            Hazard::ScaledAwayVolumes => {
                "This StatefulSet deletes the PVCs of the replicas that it loses, and their data is lost unless the \
                 volumes are retained. Local-path volumes are kept for up to seven days."
            }
            Hazard::ControllersWork => {
                "A controller maintains this, and would undo it or repeat work. Change its owner, or what the \
                 controller acted on."
            }
        }
    }

    /// The hazard of changing or deleting an object at all.
    pub fn of_record(object: &Value) -> Option<Hazard> {
        let is_cluster_record = || {
            CLUSTER_CONFIG_MAPS.contains(&(meta::namespace(object), meta::name(object)))
                || meta::name(object) == "kube-root-ca.crt"
                || meta::label(object, ADDON) == Some("record")
        };
        let is_lock = meta::annotation(object, "control-plane.alpha.kubernetes.io/leader").is_some();

        match type_of(object) {
            _ if is_helm_record(object) => Some(Hazard::HelmRecord),
            ("v1", "ConfigMap") if is_lock || is_cluster_record() => Some(Hazard::ProgramRecord),
            ("v1", "Endpoints") if is_lock => Some(Hazard::ProgramRecord),
            ("v1", "Endpoints") if meta::label(object, "endpoints.kubernetes.io/managed-by").is_some() => {
                Some(Hazard::ControllersWork)
            }
            ("coordination.k8s.io/v1", "Lease")
            | ("apps/v1", "ControllerRevision")
            | ("storage.k8s.io/v1", "VolumeAttachment" | "CSINode") => Some(Hazard::ProgramRecord),
            _ => None,
        }
    }

    /// The hazard of replacing `current` with `wanted`.
    pub fn of_update(current: &Value, wanted: &Value) -> Option<Hazard> {
        let changes = |pointer: &str| current.pointer(pointer) != wanted.pointer(pointer);
        let is_issued = current["type"] == "kubernetes.io/service-account-token"
            || ISSUER_ANNOTATIONS.iter().any(|key| meta::annotation(current, key).is_some());
        let is_bound = |pvc: &Value| meta::annotation(pvc, "pv.kubernetes.io/bind-completed").is_some();
        let has_lost_pvc = matches!(current.str_at("/status/phase"), "Released" | "Failed");
        let deletes_pvcs = wanted.str_at("/spec/persistentVolumeClaimRetentionPolicy/whenScaled") == "Delete";

        let of_change = match type_of(current) {
            ("v1", "Secret") if is_issued && changes("/data") => Some(Hazard::IssuedCredential),
            ("v1", "PersistentVolume")
                if changes("/spec/claimRef") && current["status"]["phase"] != "Available" =>
            {
                Some(Hazard::VolumeBinding)
            }
            ("v1", "PersistentVolume") if !is_retained(wanted) => {
                if changes("/spec/claimRef") {
                    Some(Hazard::VolumeBinding)
                } else {
                    (has_lost_pvc && is_retained(current)).then_some(Hazard::ReclaimedVolume)
                }
            }
            ("v1", "PersistentVolumeClaim") if is_bound(current) && !is_bound(wanted) => {
                Some(Hazard::VolumeBinding)
            }
            ("apps/v1", "StatefulSet")
                if deletes_pvcs
                    && wanted["spec"]["replicas"].as_i64() < current["spec"]["replicas"].as_i64() =>
            {
                Some(Hazard::ScaledAwayVolumes)
            }
            _ => None,
        };
        Hazard::of_record(current).or(of_change)
    }

    /// Like [`Hazard::of_update`], for undoing what `author` wrote. That is `None` if a whole version is put back.
    pub fn of_revert(current: &Value, wanted: &Value, author: Option<&str>) -> Option<Hazard> {
        if let Some(hazard) = Hazard::of_update(current, wanted) {
            return Some(hazard);
        }

        // Operators write as service accounts. What a person did to their objects may be undone.
        let is_by_operator = author.is_some_and(|user| user.starts_with("system:serviceaccount:"));
        let fields = diff::changes(current, wanted, true);
        let changes_contents = fields.iter().any(|field| !field.path.starts_with("metadata."));
        let changes_certificate = (current["type"] == "kubernetes.io/tls" && changes_contents)
            || fields.iter().any(|field| field.path.ends_with(".caBundle"));
        if is_by_operator && changes_certificate {
            return Some(Hazard::IssuedCredential);
        }

        let is_owners_work =
            meta::controller(current).is_some() && changes_contents && (is_by_operator || author.is_none());
        (is_owners_work || author.is_some_and(is_component)).then_some(Hazard::ControllersWork)
    }

    /// The hazard of creating a deleted object again, from its last state.
    pub fn of_recreation(version: &Value) -> Option<Hazard> {
        match type_of(version) {
            // Helm changes the status of the current revision before it deletes it, so this one was deleted by mistake.
            _ if is_helm_record(version) && meta::label(version, "status") == Some("deployed") => None,
            _ if is_helm_record(version) => Some(Hazard::HelmRecord),
            // Its controller has replaced it, or is done with it.
            ("v1", "Pod") | ("apps/v1", "ReplicaSet") | ("batch/v1", "Job") | (_, "EndpointSlice")
                if meta::controller(version).is_some() =>
            {
                Some(Hazard::ControllersWork)
            }
            ("storage.k8s.io/v1", "VolumeAttachment") => Some(Hazard::ProgramRecord),
            _ => None,
        }
    }
}

fn type_of(object: &Value) -> (&str, &str) {
    (meta::api_version(object), meta::kind(object))
}

/// Whether a PersistentVolume keeps its data when its PVC is deleted.
pub fn is_retained(volume: &Value) -> bool {
    !matches!(volume.str_at("/spec/persistentVolumeReclaimPolicy"), "Delete" | "Recycle")
}

/// Whether a PersistentVolume's node keeps its files for a while after its deletion.
pub fn is_kept_after_deletion(volume: &Value) -> bool {
    let record = meta::annotation(volume, RECORD).and_then(|text| Record::decode(text).ok());
    let is_ephemeral = record.and_then(|record| record.owner).is_some_and(|owner| owner.is_ephemeral);
    meta::annotation(volume, PROVISIONED_BY) == Some(local_path::PROVISIONER) && !is_ephemeral
}

/// Whether Helm keeps a revision of a release in this Secret or ConfigMap.
pub fn is_helm_record(object: &Value) -> bool {
    let has_labels = meta::label(object, "owner") == Some("helm") && meta::label(object, "version").is_some();
    matches!(type_of(object), ("v1", "Secret" | "ConfigMap"))
        && (has_labels || object["type"] == "helm.sh/release.v1")
}

/// Says who else writes this object, and may undo a change of it.
pub fn overwrite_warning(object: &Value) -> Option<&'static str> {
    let has = |key: &str| meta::annotation(object, key).or(meta::label(object, key)).is_some();

    // Owners pass their annotations on, and Flux installs with Helm, so the order matters.
    Some(if meta::controller(object).is_some() {
        "A controller owns this object, and may undo the change unless its owner is changed too."
    } else if has("argocd.argoproj.io/tracking-id") || has("argocd.argoproj.io/instance") {
        "Argo CD manages this object, and its next sync undoes the change unless the source has it too."
    } else if has("kustomize.toolkit.fluxcd.io/name") || has("helm.toolkit.fluxcd.io/name") {
        "Flux manages this object, and undoes the change unless the source has it too."
    } else if has(RELEASE_NAME) {
        "Helm manages this object, and its next upgrade undoes the change or conflicts with it unless the chart or \
         its values have it too. helm rollback undoes a whole upgrade."
    } else if meta::annotation(object, ADDON).is_some() {
        "A manifest on the servers manages this object, and undoes the change within seconds unless it has it too."
    } else {
        return None;
    })
}

/// Whether the pods of this spec keep files that end with them.
pub fn has_empty_dir(pod_spec: &Value) -> bool {
    pod_spec.array_field("volumes").iter().any(|volume| volume["emptyDir"].is_object())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OPERATOR: Option<&str> = Some("system:serviceaccount:operators:manager");
    const PERSON: Option<&str> = Some("ann");

    fn object(api_version: &str, kind: &str, mut fields: Value) -> Value {
        fields["apiVersion"] = api_version.into();
        fields["kind"] = kind.into();
        fields
    }

    /// The hazard of a revert that sets one field.
    fn revert(current: &Value, pointer: &str, value: Value, author: Option<&str>) -> Option<Hazard> {
        let mut wanted = current.clone();
        *wanted.pointer_mut(pointer).expect("the field exists") = value;
        Hazard::of_revert(current, &wanted, author)
    }

    #[test]
    fn helms_records_are_never_reverted_and_recreated_only_if_deployed() {
        for kind in ["Secret", "ConfigMap"] {
            let record = |status: &str| {
                let labels = json!({"owner": "helm", "version": "2", "status": status});
                object("v1", kind, json!({"metadata": {"labels": labels}}))
            };

            let hazard = Hazard::of_revert(&record("deployed"), &record("pending-upgrade"), PERSON);
            assert_eq!(hazard, Some(Hazard::HelmRecord));
            assert_eq!(Hazard::of_recreation(&record("uninstalling")), Some(Hazard::HelmRecord));
            assert_eq!(Hazard::of_recreation(&record("deployed")), None);
        }
    }

    #[test]
    fn a_persons_change_of_an_operators_object_may_be_undone() {
        let metadata = json!({"ownerReferences": [{"controller": true}]});
        let owned = object("v1", "Secret", json!({"metadata": metadata, "data": {"key": "new"}}));
        let certificate =
            object("v1", "Secret", json!({"type": "kubernetes.io/tls", "data": {"key": "new"}}));
        let plain = object("v1", "Secret", json!({"data": {"key": "new"}}));

        for (secret, author, expected) in [
            (&owned, OPERATOR, Some(Hazard::ControllersWork)),
            (&owned, None, Some(Hazard::ControllersWork)),
            (&owned, PERSON, None),
            (&certificate, OPERATOR, Some(Hazard::IssuedCredential)),
            (&certificate, PERSON, None),
            (&plain, OPERATOR, None),
            (&plain, Some("system:kube-controller-manager"), Some(Hazard::ControllersWork)),
        ] {
            assert_eq!(revert(secret, "/data/key", json!("old"), author), expected, "{secret} {author:?}");
        }
    }

    #[test]
    fn a_revert_that_would_cost_a_volumes_data_is_a_hazard() {
        let volume = |phase: &str| {
            let spec = json!({"claimRef": {"uid": "a"}, "persistentVolumeReclaimPolicy": "Retain"});
            object("v1", "PersistentVolume", json!({"spec": spec, "status": {"phase": phase}}))
        };
        let policy = "/spec/persistentVolumeReclaimPolicy";
        assert_eq!(
            revert(&volume("Released"), policy, json!("Delete"), PERSON),
            Some(Hazard::ReclaimedVolume)
        );
        assert_eq!(revert(&volume("Bound"), policy, json!("Delete"), PERSON), None);
        assert_eq!(
            revert(&volume("Bound"), "/spec/claimRef", json!({}), PERSON),
            Some(Hazard::VolumeBinding)
        );

        let spec = json!({"replicas": 3, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}});
        let set = object("apps/v1", "StatefulSet", json!({"spec": spec}));
        assert_eq!(revert(&set, "/spec/replicas", json!(1), PERSON), Some(Hazard::ScaledAwayVolumes));
        assert_eq!(revert(&set, "/spec/replicas", json!(5), PERSON), None);
    }
}
