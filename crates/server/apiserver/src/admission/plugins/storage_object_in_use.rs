//! StorageObjectInUseProtection: adds a finalizer to new PersistentVolumes, PVCs and VolumeAttributesClasses. A
//! controller removes it once the object is unused.

use serde_json::{Value, json};

use super::list_mut;
use crate::types::{AdmissionRequest, Operation};

/// The protected resources, with their groups, and their finalizers.
const PROTECTED: [(&str, &str); 3] = [
    ("persistentvolumes", "kubernetes.io/pv-protection"),
    ("persistentvolumeclaims", "kubernetes.io/pvc-protection"),
    ("volumeattributesclasses.storage.k8s.io", "kubernetes.io/vac-protection"),
];

pub fn admit(request: &mut AdmissionRequest<'_>) {
    if request.operation != Operation::Create || !request.info.subresource.is_empty() {
        return;
    }
    let resource = request.resource.qualified_plural();
    let Some((_, finalizer)) = PROTECTED.into_iter().find(|(protected, _)| *protected == resource) else {
        return;
    };
    let Some(object) = request.object.as_deref_mut() else { return };

    if !object["metadata"].is_object() {
        object["metadata"] = json!({});
    }
    if let Some(finalizers) = list_mut(&mut object["metadata"], "finalizers")
        && !finalizers.iter().any(|existing| existing == finalizer)
    {
        finalizers.push(Value::from(finalizer));
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Write, resource};
    use super::*;
    use api_machinery::resource::Scope;

    #[test]
    fn pvs_and_pvcs_are_created_with_a_finalizer() {
        let volume = PROTECTED[0].1;
        let claim = PROTECTED[1].1;
        let table = [
            (Operation::Create, "persistentvolumes", json!({}), json!([volume])),
            (Operation::Create, "persistentvolumeclaims", json!({"metadata": {}}), json!([claim])),
            (
                Operation::Create,
                "persistentvolumeclaims",
                json!({"metadata": {"finalizers": ["a/b"]}}),
                json!(["a/b", claim]),
            ),
            (
                Operation::Create,
                "persistentvolumes",
                json!({"metadata": {"finalizers": [volume, "a/b"]}}),
                json!([volume, "a/b"]),
            ),
            (Operation::Create, "volumeattributesclasses", json!({}), json!([PROTECTED[2].1])),
            (Operation::Update, "persistentvolumes", json!({"metadata": {}}), Value::Null),
            (Operation::Create, "configmaps", json!({"metadata": {}}), Value::Null),
        ];
        for (operation, plural, object, want) in table {
            let group = if plural == "volumeattributesclasses" { "storage.k8s.io" } else { "" };
            let kind = resource(group, "Kind", plural, Scope::Namespaced);
            let mut write = Write::new(operation, kind, "a", Some(object), None);
            admit(&mut write.request());
            let found = write.object.expect("still there")["metadata"]["finalizers"].take();
            assert_eq!(found, want, "{operation:?} {plural}");
        }
        let claims = resource("", "PersistentVolumeClaim", "persistentvolumeclaims", Scope::Namespaced);
        let mut write = Write::new(Operation::Create, claims, "a", Some(json!({})), None).to("status", "c");
        admit(&mut write.request());
        assert_eq!(write.object, Some(json!({})));
    }
}
