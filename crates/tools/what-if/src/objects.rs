//! Finds and reads objects of any kind in a copy.

use std::sync::LazyLock;

use api_machinery::image_name::ImageName;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use apiserver::catalog::Catalog;
use import::copy::{Objects, resource_key};
use serde_json::{Value, json};

pub const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";
pub const INGRESSES: &str = "ingresses.networking.k8s.io";
pub const MUTATING_WEBHOOKS: &str = "mutatingwebhookconfigurations.admissionregistration.k8s.io";
pub const VALIDATING_WEBHOOKS: &str = "validatingwebhookconfigurations.admissionregistration.k8s.io";
pub const HOSTNAME: &str = "kubernetes.io/hostname";

static BUILT_IN: LazyLock<Catalog> = LazyLock::new(Catalog::built_in);

/// Where an object is stored, or would be.
pub struct Location {
    /// As kubectl names it: `deployments.apps`.
    pub resource: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub key: String,
}

/// `None` if the object's kind is not known.
pub fn locate(objects: &Objects, object: &Value, default_namespace: &str) -> Option<Location> {
    let group = group_of(object);
    let (plural, is_namespaced) = match BUILT_IN.of_kind(meta::api_version(object), meta::kind(object)) {
        Some(resource) => (resource.plural.to_string(), resource.namespaced()),
        None => {
            // CRDs are large, so only those of the group are decoded.
            let of_group = objects.entries(CRDS).filter(|(key, _)| key.ends_with(group));
            let crd = of_group.map(|(_, stored)| Objects::decode(stored)).find(|crd| defines(crd, object))?;
            (crd.str_at("/spec/names/plural").to_owned(), crd["spec"]["scope"] == "Namespaced")
        }
    };

    let resource = resource_name(group, &plural);
    let namespace = match meta::namespace(object) {
        _ if !is_namespaced => "",
        "" => default_namespace,
        own => own,
    };
    let key = resource_key(&resource, namespace, meta::name(object));
    Some(Location { resource, namespace: namespace.to_owned(), key })
}

/// The stored version of a manifest's object.
pub fn find(objects: &Objects, manifest: &Value, default_namespace: &str) -> Option<Value> {
    objects.at(&locate(objects, manifest, default_namespace)?.key)
}

pub fn resource_name(group: &str, plural: &str) -> String {
    if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") }
}

pub fn has_any(objects: &Objects, resource: &str) -> bool {
    objects.entries(resource).next().is_some()
}

pub fn defines(crd: &Value, object: &Value) -> bool {
    crd["spec"]["group"] == group_of(object) && crd["spec"]["names"]["kind"] == object["kind"]
}

pub fn group_of(object: &Value) -> &str {
    meta::api_version(object).split_once('/').map_or("", |(group, _)| group)
}

/// Whether an object or an owner reference is of a kind that Kubernetes does not have itself.
pub fn is_custom_resource(object: &Value) -> bool {
    BUILT_IN.group(group_of(object)).is_none()
}

/// Whether it is one of the Prometheus operator's resources that only observe. Most charts have some.
pub fn is_monitor(resource: &str) -> bool {
    let plural = resource.strip_suffix(".monitoring.coreos.com");
    matches!(plural, Some("podmonitors" | "prometheusrules" | "servicemonitors"))
}

/// Whether stored JSON has this text anywhere, which is much quicker than decoding it.
pub fn mentions(stored: &[u8], text: &str) -> bool {
    str::from_utf8(stored).is_ok_and(|json| json.contains(text))
}

/// The custom resources whose spec has this text.
pub fn custom_resources_with(objects: &Objects, text: &str) -> Vec<Value> {
    let mut found = Vec::new();
    for (key, _) in objects.entries(CRDS) {
        let resource = key.rsplit('/').next().unwrap_or_default();
        let candidates = objects.entries(resource).filter(|(_, stored)| mentions(stored, text));
        found.extend(candidates.map(|(_, stored)| Objects::decode(stored)));
    }
    found.retain(|object| object["spec"].to_string().contains(text));
    found
}

/// The fields of a map; none of any other value.
pub fn fields(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

/// The pod template of a workload, or a pod itself.
pub fn template_of(object: &Value) -> Option<&Value> {
    let template = match meta::kind(object) {
        "Pod" => object,
        "CronJob" => &object["spec"]["jobTemplate"]["spec"]["template"],
        _ => &object["spec"]["template"],
    };
    template["spec"]["containers"].is_array().then_some(template)
}

/// A pod as the workload's controller would create it.
pub fn next_pod(workload: &Value) -> Option<Value> {
    let template = template_of(workload)?;
    let owner = json!({
        "apiVersion": workload["apiVersion"], "kind": workload["kind"],
        "name": meta::name(workload), "uid": meta::uid(workload), "controller": true,
    });
    let metadata = json!({
        "name": "next-pod.what-if.skiff.dev", "namespace": meta::namespace(workload), "ownerReferences": [owner],
        "labels": template["metadata"]["labels"], "annotations": template["metadata"]["annotations"],
    });
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]});

    // A StatefulSet adds a volume for each of its PVC templates.
    let mut volumes = pod.array_at("/spec/volumes").to_vec();
    let ordinal = workload["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
    for name in workload.array_at("/spec/volumeClaimTemplates").iter().map(meta::name) {
        let pvc = format!("{name}-{}-{ordinal}", meta::name(workload));
        volumes.retain(|volume| volume["name"] != name);
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": pvc}}));
    }
    pod["spec"]["volumes"] = volumes.into();
    Some(pod)
}

/// The init containers and containers of a pod or a template.
pub fn containers(pod: &Value) -> Vec<&Value> {
    pod.array_at("/spec/initContainers").iter().chain(pod.array_at("/spec/containers")).collect()
}

/// The container of a pod or a template that has the name of another's.
pub fn same_container<'a>(pod: &'a Value, container: &Value) -> Option<&'a Value> {
    containers(pod).into_iter().find(|own| own["name"] == container["name"])
}

/// A field of a container's security context, or else of its pod's.
pub fn security_setting<'a>(pod: &'a Value, container: &'a Value, field: &str) -> &'a Value {
    container["securityContext"].get(field).unwrap_or(&pod["spec"]["securityContext"][field])
}

/// The names of the PVCs that a pod or a template refers to.
pub fn pvc_names(pod: &Value) -> Vec<&str> {
    let volumes = pod.array_at("/spec/volumes").iter();
    volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str()).collect()
}

/// The PersistentVolume to which a PVC is bound.
pub fn volume_of(objects: &Objects, namespace: &str, pvc: &str) -> Option<Value> {
    let pvc = objects.get("persistentvolumeclaims", namespace, pvc)?;
    objects.get("persistentvolumes", "", pvc["spec"]["volumeName"].as_str()?)
}

/// What a PersistentVolume requires of a node.
pub fn node_requirements(volume: &Value) -> &[Value] {
    volume.array_at("/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions")
}

/// Whether a Service selects a pod.
pub fn selects(service: &Value, pod: &Value) -> bool {
    let selector = &service["spec"]["selector"];
    meta::namespace(service) == meta::namespace(pod)
        && fields(selector).next().is_some()
        && fields(selector).all(|(key, value)| pod["metadata"]["labels"][key] == *value)
}

/// The number of a port that is given by its number, or by the name of a port of these containers.
pub fn port_number(port: &Value, containers: &[&Value]) -> Option<u64> {
    if !port.is_string() {
        return port.as_u64();
    }
    let mut declared = containers.iter().flat_map(|container| container.array_field("ports"));
    declared.find(|own| own["name"] == *port)?["containerPort"].as_u64()
}

pub fn registry_of(image: &str) -> &str {
    ImageName::split(image).full_registry()
}
