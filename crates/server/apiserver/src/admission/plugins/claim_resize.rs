//! PersistentVolumeClaimResize: a PVC may grow only if it is bound and its StorageClass allows expansion.

use api_machinery::meta;
use api_machinery::quantity::Quantity;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::{forbidden, is_core_resource};
use crate::types::{AdmissionRequest, Lookup, Operation};

/// Rejects an expansion that the volume does not support.
pub async fn validate(lookup: &dyn Lookup, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if request.operation != Operation::Update || !is_core_resource(request, "persistentvolumeclaims", "") {
        return Ok(());
    }
    let (Some(new), Some(old)) = (request.object.as_deref(), request.old) else { return Ok(()) };
    let size = |pvc: &Value| pvc.pointer("/spec/resources/requests/storage").and_then(Quantity::from_json);
    if size(new) <= size(old) {
        return Ok(());
    }

    if old.str_at("/status/phase") != "Bound" {
        return Err(forbidden(request, "Only bound persistent volume claims can be expanded"));
    }
    if class_allows_expansion(lookup, new, old).await? {
        return Ok(());
    }
    let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize";
    Err(forbidden(request, why))
}

/// As in upstream's `allowResize`, the StorageClass must opt in.
async fn class_allows_expansion(lookup: &dyn Lookup, new: &Value, old: &Value) -> Result<bool, ApiError> {
    let name = storage_class(new);
    if name.is_empty() || name != storage_class(old) {
        return Ok(false);
    }

    let class = lookup.get("storage.k8s.io", "storageclasses", "", name).await?;
    Ok(class.is_some_and(|class| class["allowVolumeExpansion"] == true))
}

/// The beta annotation takes precedence over the field.
fn storage_class(pvc: &Value) -> &str {
    meta::annotation(pvc, "volume.beta.kubernetes.io/storage-class")
        .unwrap_or_else(|| pvc.str_at("/spec/storageClassName"))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;
    use serde_json::json;

    #[tokio::test]
    async fn growth() {
        let class = |name: &str, grows: bool| {
            (
                "storage.k8s.io",
                "storageclasses",
                json!({"metadata": {"name": name}, "allowVolumeExpansion": grows}),
            )
        };
        let lookup = Objects::of(&[class("rubber", true), class("stone", false)]);
        let claim = |class: &str, size: &str, phase: &str| {
            json!({"metadata": {"name": "c", "namespace": "a"}, "status": {"phase": phase},
                "spec": {"storageClassName": class, "resources": {"requests": {"storage": size}}}})
        };
        let table = [
            ("rubber", "2Gi", "Bound", ""),
            ("rubber", "1Gi", "Pending", ""),
            ("rubber", "2Gi", "Pending", "Only bound"),
            ("stone", "2Gi", "Bound", "must support resize"),
            ("stone", "500Mi", "Bound", ""),
            ("", "2Gi", "Bound", "must support resize"),
            ("none", "2Gi", "Bound", "must support resize"),
        ];
        for (class, size, phase, want) in table {
            let new = claim(class, size, phase);
            let old = claim(class, "1Gi", phase);
            let kind = resource("", "PersistentVolumeClaim", "persistentvolumeclaims", Scope::Namespaced);
            let mut write = Write::new(Operation::Update, kind, "a", Some(new), Some(old));
            let found = validate(&*lookup, &write.request()).await.err();
            let message = found.as_ref().map_or("", |error| error.message());
            assert_eq!(message.is_empty(), want.is_empty(), "{class} {size} {phase}: {message}");
            assert!(message.contains(want), "{class} {size} {phase}: {message}");
        }
        let annotated = |size| {
            let mut claim = claim("", size, "Bound");
            meta::set_annotation(&mut claim, "volume.beta.kubernetes.io/storage-class", "rubber");
            Some(claim)
        };
        let kind = resource("", "PersistentVolumeClaim", "persistentvolumeclaims", Scope::Namespaced);
        let mut write = Write::new(Operation::Update, kind, "a", annotated("2Gi"), annotated("1Gi"));
        validate(&*lookup, &write.request()).await.expect("the annotation names the class");
    }
}
