//! What a write costs beyond the fields that its dry run shows.

use api_client::path::escape;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use serde_json::Value;
use why::hazards::{self, Hazard};
use why::{Quoted, Text, text};

use super::outcome::held_rollout;
use crate::api::{self, Unavailable};
use crate::cluster::discovery::ObjectRef;

const KEPT_FILES: &str = "The volume is deleted. Its node keeps the files for up to seven days, during which skiff volume \
                          undelete brings them back. After that, its data is lost.";
const EMPTY_DIR: &str = "The data in the emptyDir volumes of the pods that end is lost.";

/// The sentences whose condition holds.
fn applicable(sentences: &[(bool, &'static str)]) -> Vec<Text> {
    sentences.iter().filter(|(holds, _)| *holds).map(|(_, sentence)| Text::from(*sentence)).collect()
}

/// For a patch that turns `current` into `patched`.
pub fn of_update(current: &Value, patched: &Value) -> Vec<Text> {
    let mut warnings =
        Vec::from_iter(Hazard::of_update(current, patched).map(|hazard| hazard.consequence().into()));

    let (old, new) = (&current["spec"], &patched["spec"]);
    let kind = meta::kind(current);
    let is_workload = meta::api_version(current) == "apps/v1";
    let has_new_template = is_workload && old["template"] != new["template"];
    let held = if has_new_template { held_rollout(patched) } else { None };
    warnings.extend(held.map(Text::from));

    // A partition holds only some of the pods.
    let partition = new["updateStrategy"]["rollingUpdate"]["partition"].as_i64().unwrap_or(0);
    let is_partial = partition > 0 && new["replicas"].as_i64() > Some(partition);
    let replaces_pods = has_new_template && (held.is_none() || is_partial);
    let removes_pods = is_workload && new["replicas"].as_i64() < old["replicas"].as_i64();
    let has_gap = new["strategy"]["type"] == "Recreate" || (kind == "StatefulSet" && new["replicas"] == 1);
    let is_suspended = |spec: &Value| spec["suspend"] == true;

    warnings.extend(applicable(&[
        (removes_pods && new["replicas"] == 0, "All its pods end, and it serves nothing."),
        (
            replaces_pods && has_gap,
            "Its pods end before the new ones start, so it serves nothing in between.",
        ),
        ((replaces_pods || removes_pods) && hazards::has_empty_dir(&old["template"]["spec"]), EMPTY_DIR),
        (
            kind == "Job" && is_suspended(new) && !is_suspended(old),
            "Its running pods are deleted, and start from the beginning when it is resumed.",
        ),
        (
            kind == "CronJob" && is_suspended(old) && !is_suspended(new),
            "A run that it has missed may start at once.",
        ),
        (
            hazards::is_retained(current) && !hazards::is_retained(patched),
            "The volume's data is then lost when its PVC is deleted.",
        ),
        (
            meta::finalizers(current).iter().any(|finalizer| !meta::finalizers(patched).contains(finalizer)),
            "Removing a finalizer skips the cleanup or the protection that it stands for.",
        ),
    ]));
    warnings
}

pub async fn of_scaling(client: &Client, target: &ObjectRef, replicas: u32) -> Vec<Text> {
    // A user may be allowed to scale a workload, but not to read it.
    let current = match api::get(client, &target.path()).await {
        Ok(current) if current["spec"].is_object() => current,
        Ok(_) => return Vec::new(),
        Err(error) => {
            return vec![text!("Cannot tell whether data is lost: {}", Quoted::new(&error.to_string()))];
        }
    };

    let mut scaled = current.clone();
    scaled["spec"]["replicas"] = replicas.into();
    let mut warnings = of_update(&current, &scaled);
    warnings.extend(hazards::overwrite_warning(&current).map(Text::from));
    warnings
}

pub async fn of_deletion(client: &Client, target: &ObjectRef, object: &Value) -> Vec<Text> {
    let spec = &object["spec"];
    let id = target.resource.id.as_str();
    let first = match id {
        "persistentvolumeclaims" => fate_of_volume(client, spec.str_field("volumeName")).await,
        _ => Hazard::of_record(object).map_or(effect_of_deletion(id, object), Hazard::consequence).into(),
    };

    let pod_spec = spec.pointer("/template/spec").unwrap_or(spec);
    let volumes = pod_spec.array_field("volumes");
    let mut warnings = vec![first];
    warnings.extend(applicable(&[
        (hazards::has_empty_dir(pod_spec), EMPTY_DIR),
        (
            spec.str_at("/persistentVolumeClaimRetentionPolicy/whenDeleted") == "Delete"
                || volumes.iter().any(|volume| volume["ephemeral"].is_object()),
            "Its PVCs are deleted too, and their data is lost unless the volumes are retained.",
        ),
        (
            meta::finalizers(object).contains(&"skiff.dev/etcd-member"),
            "This server's member is removed from etcd.",
        ),
    ]));
    warnings
}

/// What keeps a PVC or a PersistentVolume, and so its data, until some later time.
pub async fn obstacle_to_deletion(client: &Client, target: &ObjectRef, object: &Value) -> Option<Text> {
    match target.resource.id.as_str() {
        "persistentvolumes" if object["status"]["phase"] == "Bound" => {
            let pvc = &object["spec"]["claimRef"];
            Some(text!(
                "It is deleted only once its PVC {}/{} is gone.",
                pvc.str_field("namespace"),
                pvc.str_field("name")
            ))
        }
        "persistentvolumeclaims" => match pods_using(client, target).await {
            Ok(pods) if pods.is_empty() => None,
            Ok(pods) => Some(text!(
                "It is deleted only once the pods that use it are gone, such as at their next rollout or drain: {}",
                Text::join(&pods, ", ")
            )),
            Err(error) => Some(text!(
                "It is deleted only once no pod uses it. The pods cannot be read: {}",
                Quoted::new(&error.to_string())
            )),
        },
        _ => None,
    }
}

async fn pods_using(client: &Client, pvc: &ObjectRef) -> Result<Vec<String>, Unavailable> {
    let pods = api::get(client, &format!("/api/v1/namespaces/{}/pods", escape(&pvc.namespace))).await?;
    let uses_pvc = |pod: &&Value| {
        let is_pvc = |volume: &Value| match volume.get("ephemeral") {
            Some(_) => format!("{}-{}", meta::name(pod), volume.str_field("name")) == pvc.name,
            None => volume["persistentVolumeClaim"]["claimName"] == pvc.name,
        };
        // A pod that is not scheduled does not protect it.
        !pod.str_at("/spec/nodeName").is_empty() && pod.array_at("/spec/volumes").iter().any(is_pvc)
    };
    Ok(pods.array_field("items").iter().filter(uses_pvc).map(|pod| meta::name(pod).to_owned()).collect())
}

fn effect_of_deletion(resource: &str, object: &Value) -> &'static str {
    match resource {
        "namespaces" => {
            "Everything in this namespace is deleted with it. That includes its PVCs, whose data is lost unless the \
             volumes are retained. Local-path volumes are kept for up to seven days."
        }
        "customresourcedefinitions.apiextensions.k8s.io" => {
            "All objects of this kind are deleted with it, in every namespace, and so is everything that they own. \
             Data in their PVCs can be lost."
        }
        "persistentvolumes" if hazards::is_retained(object) => {
            "Its storage is retained, but no PVC can use the data until a PersistentVolume names it again."
        }
        "persistentvolumes" if hazards::is_kept_after_deletion(object) => KEPT_FILES,
        "persistentvolumes" => "Its storage is not retained, so its data is lost.",
        "nodes" => {
            "Its pods are deleted without a drain, and lose their emptyDir data. Its local volumes cannot be used \
             until its kubelet is restarted and registers it again."
        }
        "pods" if meta::controller(object).is_none() => "This pod has no controller, and will not come back.",
        "services" => {
            "Its clients lose it, and a new Service of this name may get other addresses and node ports."
        }
        "serviceaccounts" => "Its tokens stop working, also those of running pods.",
        "secrets" | "configmaps" => "Pods that require it cannot start again.",
        "helmcharts.helm.cattle.io" => {
            "Its release is uninstalled. That deletes the chart's objects, and data in their PVCs can be lost."
        }
        "networkpolicies.networking.k8s.io" => {
            "Pods that no other policy selects become open to all traffic, and the others lose what this one allows."
        }
        "poddisruptionbudgets.policy" => "A drain may then evict all of its pods at once.",
        "resourcequotas" | "limitranges" => "Its limits no longer apply to the namespace.",
        _ if resource.ends_with(".admissionregistration.k8s.io") => {
            "Requests are then admitted without its checks or changes."
        }
        _ if resource.ends_with(".rbac.authorization.k8s.io") => {
            "Whoever has these permissions only through it loses them, which may include you."
        }
        _ => "The object and everything that it owns are deleted.",
    }
}

async fn fate_of_volume(client: &Client, name: &str) -> Text {
    if name.is_empty() {
        return "It has no volume yet, so no data is lost.".into();
    }

    match api::get(client, &format!("/api/v1/persistentvolumes/{}", escape(name))).await {
        Ok(volume) if hazards::is_retained(&volume) => {
            text!("Its volume {} is retained with its data, but no new PVC binds to it by itself.", name)
        }
        Ok(volume) if hazards::is_kept_after_deletion(&volume) => KEPT_FILES.into(),
        Ok(volume) => text!(
            "Its data is lost for good: the reclaim policy of its volume {} is {}.",
            name,
            volume.str_at("/spec/persistentVolumeReclaimPolicy")
        ),
        Err(error) => text!(
            "Unless the volume is retained, its data is lost, at once or after seven days. The volume cannot be read: {}",
            Quoted::new(&error.to_string())
        ),
    }
}
