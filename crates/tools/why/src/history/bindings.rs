//! Releases a deleted object from what controllers and the server had bound it to, so that it works when it is recreated.

use anyhow::{Result, ensure};
use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, names};
use kube::Client;
use serde_json::Value;

use super::target::{Target, read_optional};
use crate::explanation::remedy;
use crate::snapshot::MAX_PARTS;
use crate::text::Text;

/// The labels that the server derives from a Job's UID, and rejects on another Job.
const JOB_LABELS: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];
/// The annotation of a recreated Namespace with the UID that it had. It only makes a revert ask for that one's files, which the
/// server leaves to administrators.
pub const RECREATED_FROM: &str = "skiff.dev/recreated-from";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// With these, the volume controller takes a new PVC for one that has lost its volume, or provisions on the old node.
pub const PVC_BINDING_ANNOTATIONS: [&str; 5] = [
    BOUND_BY_CONTROLLER,
    "pv.kubernetes.io/bind-completed",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
];
pub const ANNOTATIONS: &str = "/metadata/annotations";

/// Removes fields of the map at a JSON pointer.
pub fn remove_keys(object: &mut Value, pointer: &str, keys: &[&str]) {
    if let Some(fields) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
        fields.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

/// Edits `object`, which recreates `version`. Returns warnings about what does not come back.
pub async fn release(target: &Target, version: &Value, object: &mut Value) -> Result<Vec<String>> {
    let Target { client, cluster_flags, .. } = target;
    let mut warnings = Vec::new();
    match (version["apiVersion"].str_or_empty(), version["kind"].str_or_empty()) {
        ("v1", "PersistentVolumeClaim") => {
            let volume = read_named(client, "persistentvolumes", None, &version["spec"]["volumeName"]).await;
            warnings.extend(match volume {
                Ok(volume) => release_pvc(object, volume.as_ref(), cluster_flags),
                Err(error) => {
                    release_pvc(object, None, cluster_flags);
                    Some(text!("it may not get its old volume, which cannot be read: {}", error).line())
                }
            });
        }
        ("v1", "PersistentVolume") => {
            let reference = &version["spec"]["claimRef"];
            let pvc = read_named(
                client,
                "persistentvolumeclaims",
                Some(&reference["namespace"]),
                &reference["name"],
            );
            warnings.extend(release_volume(object, pvc.await?.as_ref()));
        }
        ("v1", "Secret") if version["type"] == "kubernetes.io/service-account-token" => {
            release_token_secret(client, version, object).await?;
            warnings.push("it gets a new token; copies of the old one may not work".to_owned());
        }
        ("v1", "Namespace") => meta::set_annotation(object, RECREATED_FROM, meta::uid(version)),
        ("apps/v1", "StatefulSet")
            if version.str_at("/spec/persistentVolumeClaimRetentionPolicy/whenDeleted") == "Delete" =>
        {
            warnings.push(
                "it creates empty volumes in place of PVCs that were deleted with it and not reverted first"
                    .to_owned(),
            );
        }
        ("v1", "Pod") => release_pod(version, object),
        ("batch/v1", "Job") if version["spec"]["manualSelector"] != true => {
            for labels in ["/metadata/labels", "/spec/template/metadata/labels", "/spec/selector/matchLabels"]
            {
                remove_keys(object, labels, &JOB_LABELS);
            }
        }
        _ => {}
    }

    if version["apiVersion"] == "batch/v1" && version["kind"] == "Job" {
        warnings.push("it runs again from the beginning".to_owned());
    }
    if version["webhooks"].array_or_empty().iter().any(|webhook| webhook["failurePolicy"] == "Fail") {
        warnings.push("the requests that it matches fail unless its webhook is running".to_owned());
    }
    for owner in version["metadata"]["ownerReferences"].array_or_empty().iter().take(MAX_PARTS) {
        let kind = owner["kind"].str_or_empty();
        let name = owner["name"].str_or_empty();
        warnings.push(text!("it no longer has the owner {} {}", kind, name).line());
    }
    Ok(warnings)
}

/// The token controller deletes a Secret whose ServiceAccount is missing or has another UID; see upstream's `syncSecret`.
async fn release_token_secret(client: &Client, version: &Value, secret: &mut Value) -> Result<()> {
    let metadata = &version["metadata"];
    let name = &metadata["annotations"]["kubernetes.io/service-account.name"];
    let account = read_named(client, "serviceaccounts", Some(&metadata["namespace"]), name).await?;
    ensure!(
        account.is_some(),
        text!("its ServiceAccount {} does not exist; recreate that first", name).line()
    );

    remove_keys(secret, ANNOTATIONS, &["kubernetes.io/service-account.uid"]);
    remove_keys(secret, "/data", &["ca.crt", "namespace", "token"]);
    let labels = ["kubernetes.io/legacy-token-invalid-since", "kubernetes.io/legacy-token-last-used"];
    remove_keys(secret, "/metadata/labels", &labels);
    Ok(())
}

/// Reads the core object that a reference names. An absent or invalid name refers to nothing.
pub async fn read_named(
    client: &Client,
    plural: &str,
    namespace: Option<&Value>,
    name: &Value,
) -> Result<Option<Value>, crate::snapshot::requests::Error> {
    let is_valid = |part: &Value| names::is_dns1123_subdomain(part.str_or_empty()).is_empty();
    if !is_valid(name) || !namespace.is_none_or(is_valid) {
        return Ok(None);
    }

    let scope =
        namespace.map(|namespace| format!("namespaces/{}/", namespace.str_or_empty())).unwrap_or_default();
    read_optional(client, &format!("/api/v1/{scope}{plural}/{}", name.str_or_empty())).await
}

/// A PVC returns to its volume if that still has its data, and otherwise gets a new one.
fn release_pvc(pvc: &mut Value, volume: Option<&Value>, cluster_flags: &[String]) -> Option<String> {
    let was_bound_by_controller = pvc["metadata"]["annotations"].get(BOUND_BY_CONTROLLER).is_some();
    remove_keys(pvc, ANNOTATIONS, &PVC_BINDING_ANNOTATIONS);

    let name = pvc["spec"]["volumeName"].as_str()?.to_owned();
    if let Some(volume) = volume.filter(|volume| !super::timeline::is_deleting(volume)) {
        let reference = &volume["spec"]["claimRef"];
        let is_ours = ["namespace", "name"].iter().all(|field| reference[field] == pvc["metadata"][field]);
        if reference.is_null() || (is_ours && reference["uid"].str_or_empty().is_empty()) {
            return None;
        }
        // A released volume is never bound again while it names the UID of the deleted PVC.
        if is_ours && volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain" {
            let release = ShellCommand::new("kubectl patch pv")
                .operand(&name)
                .option("-p", r#"{"spec":{"claimRef":{"uid":null}}}"#);
            let release = remedy::select_cluster(release, cluster_flags);
            return Some(format!("it stays Pending until its retained volume is made available: {release}"));
        }
    }

    if !was_bound_by_controller {
        return Some(
            text!("it stays Pending until the PersistentVolume {}, which it names, is available", name)
                .line(),
        );
    }

    remove_keys(pvc, "/spec", &["volumeName"]);
    Some(text!("it gets a new volume, without the data of {}", name).line())
}

/// A volume whose `claimRef` has the UID of a deleted PVC would be reclaimed at once. The name stays, so that no other
/// PVC gets the data.
fn release_volume(volume: &mut Value, pvc: Option<&Value>) -> Option<String> {
    let uid = volume["spec"]["claimRef"].get("uid")?;
    if pvc.is_some_and(|pvc| pvc["metadata"]["uid"] == *uid) {
        return None;
    }

    remove_keys(volume, "/spec/claimRef", &["resourceVersion", "uid"]);
    remove_keys(volume, ANNOTATIONS, &[BOUND_BY_CONTROLLER]);

    if volume["spec"]["persistentVolumeReclaimPolicy"] != "Delete" {
        return None;
    }
    Some("its reclaim policy is Delete, so its storage may be gone, and then pods cannot use it".to_owned())
}

/// A pod is scheduled again, unless its author chose the node.
fn release_pod(version: &Value, pod: &mut Value) {
    // The scheduler's binding has no field manager.
    let mut managers = version["metadata"]["managedFields"].array_or_empty().iter();
    if !managers.any(|manager| manager["fieldsV1"]["f:spec"].get("f:nodeName").is_some()) {
        remove_keys(pod, "/spec", &["nodeName"]);
    }
    // A new pod may not have any.
    remove_keys(pod, "/spec", &["ephemeralContainers"]);
}

/// Clears the cluster IPs or node ports of a Service that the server's `refusal` names as taken, and returns a warning.
/// Free ones are kept, since clients may know them.
pub fn release_taken_address(service: &mut Value, refusal: &str) -> Option<String> {
    let is_unavailable = ["already allocated", "failed to allocate", "valid range"]
        .iter()
        .any(|reason| refusal.contains(reason));
    if service["apiVersion"] != "v1" || service["kind"] != "Service" || !is_unavailable {
        return None;
    }

    let spec = service.get_mut("spec")?.as_object_mut()?;
    let (what, old) = if refusal.contains("spec.clusterIP") {
        spec.remove("clusterIPs");
        ("cluster IP", spec.remove("clusterIP")?)
    } else if refusal.contains("HealthCheck NodePort") {
        ("health check node port", spec.remove("healthCheckNodePort")?)
    } else {
        let (_, rest) = refusal.split_once("spec.ports[")?;
        let (digits, _) = rest.split_once("].nodePort")?;
        let index: usize = digits.parse().ok()?;
        ("node port", spec.get_mut("ports")?.get_mut(index)?.as_object_mut()?.remove("nodePort")?)
    };
    Some(text!("it gets a new {}, since {} is not available", Text::from(what), old).line())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pvc_keeps_only_a_volume_that_it_can_get_back() {
        let volume = |policy: &str, name: &str, uid: &str| {
            let reference = json!({"namespace": "shop", "name": name, "uid": uid});
            Some(json!({"spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": reference}}))
        };
        for (volume, annotation, keeps_volume, expected) in [
            (None, BOUND_BY_CONTROLLER, false, Some("a new volume")),
            (None, "pv.kubernetes.io/bind-completed", true, Some("which it names")),
            (volume("Delete", "data", "old"), BOUND_BY_CONTROLLER, false, Some("a new volume")),
            (volume("Retain", "other", "old"), BOUND_BY_CONTROLLER, false, Some("a new volume")),
            (volume("Retain", "data", "old"), BOUND_BY_CONTROLLER, true, Some("' --context=prod")),
            (volume("Retain", "data", ""), BOUND_BY_CONTROLLER, true, None),
        ] {
            let metadata = json!({"namespace": "shop", "name": "data", "annotations": {annotation: "yes"}});
            let mut pvc = json!({"metadata": metadata, "spec": {"volumeName": "v"}});
            let warning = release_pvc(&mut pvc, volume.as_ref(), &["--context=prod".to_owned()]);
            assert_eq!(warning.is_some(), expected.is_some(), "{volume:?}");
            assert!(warning.unwrap_or_default().contains(expected.unwrap_or_default()), "{volume:?}");
            assert_eq!(pvc["spec"]["volumeName"] == "v", keeps_volume, "{volume:?}");
            assert_eq!(pvc["metadata"]["annotations"], json!({}));
        }
    }

    #[test]
    fn a_volume_stays_bound_only_to_a_pvc_that_still_exists() {
        for (uid, expected) in
            [("old", json!({"name": "data", "uid": "old"})), ("new", json!({"name": "data"}))]
        {
            let mut volume = json!({"spec": {"claimRef": {"name": "data", "uid": "old"}}});
            release_volume(&mut volume, Some(&json!({"metadata": {"uid": uid}})));
            assert_eq!(volume["spec"]["claimRef"], expected);
        }
    }
}
