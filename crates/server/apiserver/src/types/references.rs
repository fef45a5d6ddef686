//! The Secrets, ConfigMaps and PVCs that a pod references. The Node authorizer and admission share this, so that they
//! agree.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// The fields of a pod spec that hold containers.
pub const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

pub fn spec(pod: &Value) -> &Value {
    pod.get("spec").unwrap_or(&Value::Null)
}

pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    CONTAINERS.into_iter().flat_map(|field| spec(pod).array_field(field))
}

/// Where a pod names objects of one kind, as JSON pointers into the items of its lists.
struct NamePointers {
    env: &'static str,
    env_from: &'static str,
    volumes: &'static [&'static str],
    projected_source: &'static str,
}

const SECRET_NAMES: NamePointers = NamePointers {
    env: "/valueFrom/secretKeyRef/name",
    env_from: "/secretRef/name",
    volumes: &SECRET_VOLUMES,
    projected_source: "/secret/name",
};
const CONFIG_MAP_NAMES: NamePointers = NamePointers {
    env: "/valueFrom/configMapKeyRef/name",
    env_from: "/configMapRef/name",
    volumes: &["/configMap/name"],
    projected_source: "/configMap/name",
};

fn referenced_names<'a>(pod: &'a Value, pointers: &NamePointers) -> Vec<&'a str> {
    let mut found = Vec::new();
    for container in containers(pod) {
        found.extend(container.array_field("env").iter().map(|variable| variable.str_at(pointers.env)));
        found.extend(container.array_field("envFrom").iter().map(|source| source.str_at(pointers.env_from)));
    }
    for volume in pod.array_at("/spec/volumes") {
        found.extend(pointers.volumes.iter().map(|pointer| volume.str_at(pointer)));
        let sources = volume.array_at("/projected/sources").iter();
        found.extend(sources.map(|source| source.str_at(pointers.projected_source)));
    }

    found.retain(|name| !name.is_empty());
    found
}

const SECRET_VOLUMES: [&str; 10] = [
    "/secret/secretName",
    "/azureFile/secretName",
    "/cephfs/secretRef/name",
    "/cinder/secretRef/name",
    "/csi/nodePublishSecretRef/name",
    "/flexVolume/secretRef/name",
    "/iscsi/secretRef/name",
    "/rbd/secretRef/name",
    "/scaleIO/secretRef/name",
    "/storageos/secretRef/name",
];

pub fn secrets(pod: &Value) -> Vec<&str> {
    let mut found = referenced_names(pod, &SECRET_NAMES);
    found.extend(pod.array_at("/spec/imagePullSecrets").iter().map(|secret| secret.str_field("name")));
    found.retain(|name| !name.is_empty());
    found
}

pub fn config_maps(pod: &Value) -> Vec<&str> {
    referenced_names(pod, &CONFIG_MAP_NAMES)
}

/// The PVCs that a pod uses, including those of its ephemeral volumes.
pub fn pvcs(pod: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for volume in pod.array_at("/spec/volumes") {
        let named = volume.str_at("/persistentVolumeClaim/claimName");
        if !named.is_empty() {
            found.push(named.to_owned());
        }
        if volume.get("ephemeral").is_some_and(|source| !source.is_null()) {
            found.push(format!("{}-{}", meta::name(pod), volume.str_field("name")));
        }
    }
    found
}

/// The ResourceClaims that a pod uses, including generated ones.
pub fn resource_claims(pod: &Value) -> Vec<&str> {
    let status = &pod["status"];
    let named =
        pod.array_at("/spec/resourceClaims").iter().chain(status.array_field("resourceClaimStatuses"));
    let extended = status.get("extendedResourceClaimStatus");
    let all = named.chain(extended).map(|claim| claim.str_field("resourceClaimName"));
    all.filter(|name| !name.is_empty()).collect()
}

/// The node that a pod is bound to, or that something else is about; or empty.
pub fn node_name(object: &Value) -> &str {
    object.str_at("/spec/nodeName")
}

/// Whether the pod is a copy of one that the kubelet runs from a file.
pub fn is_mirror(pod: &Value) -> bool {
    meta::annotation(pod, MIRROR_ANNOTATION).is_some()
}

/// The annotation of mirror pods.
pub const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn all_references_are_found() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {
            "imagePullSecrets": [{"name": "pull"}],
            "initContainers": [{"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "init", "key": "k"}}}]}],
            "containers": [{"envFrom": [{"secretRef": {"name": "from"}}, {"configMapRef": {"name": "map-from"}}]}],
            "ephemeralContainers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "late", "key": "k"}}}]}],
            "volumes": [
                {"name": "a", "secret": {"secretName": "volume"}},
                {"name": "b", "projected": {"sources": [{"secret": {"name": "projected"}}, {"configMap": {"name": "map"}}]}},
                {"name": "c", "csi": {"nodePublishSecretRef": {"name": "csi"}}},
                {"name": "d", "configMap": {"name": "map-volume"}},
                {"name": "e", "persistentVolumeClaim": {"claimName": "claim"}},
                {"name": "f", "ephemeral": {"volumeClaimTemplate": {}}},
            ],
        }});
        assert_eq!(secrets(&pod), ["init", "from", "late", "volume", "projected", "csi", "pull"]);
        assert_eq!(config_maps(&pod), ["map-from", "map", "map-volume"]);
        assert_eq!(pvcs(&pod), ["claim", "p-f"]);
        assert!(secrets(&json!({})).is_empty());
    }
}
