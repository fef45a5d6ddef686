//! What mutating webhooks add to pods: the difference between a pod and the template from which it was created.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::{Value, json};

use crate::objects::{containers, fields, same_container};

/// The lists of a pod's spec to which webhooks add, each with the field that identifies an item.
const LISTS: [(&str, &str); 6] = [
    ("containers", "name"),
    ("imagePullSecrets", "name"),
    ("initContainers", "name"),
    ("readinessGates", "conditionType"),
    ("tolerations", "key"),
    ("volumes", "name"),
];
/// The ServiceAccount plugin adds this volume to each pod, under another name each time.
const TOKEN_VOLUME: &str = "kube-api-access-";

#[derive(Clone, Debug)]
pub struct Injection {
    template: Value,
    /// A pod that has only what was added.
    added: Value,
    /// The containers of the template whose resources were replaced, as by the Vertical Pod Autoscaler.
    resized: Vec<Value>,
}

impl Injection {
    /// `None` if the pod's template is not known.
    pub fn of(pod: &Value, objects: &Objects) -> Option<Injection> {
        let template = template_of_pod(pod, objects)?;
        let mut added = json!({"metadata": {"labels": {}}, "spec": {"nodeSelector": {}}});

        for (list, key) in LISTS {
            let own = template["spec"].array_field(list);
            let mut items = pod["spec"].array_field(list).to_vec();
            items
                .retain(|item| !is_added_by_kubernetes(item) && !own.iter().any(|own| own[key] == item[key]));
            added["spec"][list] = items.into();
        }

        for (key, value) in fields(&pod["spec"]["nodeSelector"]) {
            if template["spec"]["nodeSelector"][key].is_null() {
                added["spec"]["nodeSelector"][key] = value.clone();
            }
        }

        // Injectors use labels with a domain. Plain ones, such as a database's `role`, are set later and differ by pod.
        for (key, value) in fields(&why::stable_labels(&pod["metadata"]["labels"])) {
            if key.contains('/')
                && !key.contains("kubernetes.io/")
                && template["metadata"]["labels"][key].is_null()
            {
                added["metadata"]["labels"][key] = value.clone();
            }
        }

        let mut resized = Vec::new();
        // A LimitRange leaves this annotation, and is applied in the copy itself.
        if meta::annotation(pod, "kubernetes.io/limit-ranger").is_none() {
            resized = pod.array_at("/spec/containers").to_vec();
            resized.retain(|container| {
                same_container(&template, container)
                    .is_some_and(|own| own["resources"] != container["resources"])
            });
        }
        Some(Injection { template, added, resized })
    }

    pub fn sidecar_names(&self) -> Vec<&str> {
        containers(&self.added).into_iter().map(|container| container.str_field("name")).collect()
    }

    /// The part that the pods of another workload would get as well.
    pub fn sidecars_only(&self) -> Injection {
        let spec = &self.added["spec"];
        let spec = json!({"containers": spec["containers"], "initContainers": spec["initContainers"], "volumes": spec["volumes"]});
        Injection { template: Value::Null, added: json!({"spec": spec}), resized: Vec::new() }
    }

    /// Adds what the pod does not have yet.
    pub fn apply(&self, pod: &mut Value) {
        for container in pod["spec"]["containers"].as_array_mut().into_iter().flatten() {
            let is_as_today = same_container(&self.template, container)
                .is_some_and(|own| own["resources"] == container["resources"]);
            if is_as_today
                && let Some(resized) =
                    self.resized.iter().find(|resized| resized["name"] == container["name"])
            {
                container["resources"] = resized["resources"].clone();
            }
        }

        let volumes = [pod.array_at("/spec/volumes"), self.added.array_at("/spec/volumes")].concat();
        for (list, key) in LISTS {
            let mut items = pod["spec"].array_field(list).to_vec();
            for item in self.added["spec"].array_field(list) {
                if !items.iter().any(|own| own[key] == item[key]) {
                    items.push(without_other_mounts(item.clone(), &volumes));
                    pod["spec"][list] = items.clone().into();
                }
            }
        }

        for (section, map) in [("metadata", "labels"), ("spec", "nodeSelector")] {
            for (key, value) in fields(&self.added[section][map]) {
                if pod[section][map][key].is_null() {
                    pod[section][map][key] = value.clone();
                }
            }
        }
    }
}

fn is_added_by_kubernetes(item: &Value) -> bool {
    item.str_field("name").starts_with(TOKEN_VOLUME)
        || item.str_field("key").starts_with("node.kubernetes.io/")
        || item["persistentVolumeClaim"].is_object()
}

/// A sidecar may mount volumes that exist only in the pod that it was taken from.
fn without_other_mounts(mut container: Value, volumes: &[Value]) -> Value {
    if let Some(Value::Array(mounts)) = container.get_mut("volumeMounts") {
        mounts.retain(|mount| volumes.iter().any(|volume| volume["name"] == mount["name"]));
    }
    container
}

/// A StatefulSet or a DaemonSet may have a newer template than its pod, so that of its revision counts.
fn template_of_pod(pod: &Value, objects: &Objects) -> Option<Value> {
    let owner = meta::controller(pod)?;
    let name = owner.str_field("name");
    let revision = meta::label(pod, "controller-revision-hash").unwrap_or_default();

    let (resource, name, pointer) = match meta::kind(owner) {
        "ReplicaSet" => ("replicasets.apps", name.to_owned(), "/spec/template"),
        "Job" => ("jobs.batch", name.to_owned(), "/spec/template"),
        "StatefulSet" => ("controllerrevisions.apps", revision.to_owned(), "/data/spec/template"),
        "DaemonSet" => ("controllerrevisions.apps", format!("{name}-{revision}"), "/data/spec/template"),
        _ => return None,
    };
    objects.get(resource, meta::namespace(pod), &name)?.pointer_mut(pointer).map(Value::take)
}
