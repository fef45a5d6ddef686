//! The keys of objects in the store, which are the same as upstream's keys in etcd.

use api_machinery::resource::Resource;

/// The key prefix of all objects.
pub const REGISTRY: &str = "/registry/";
/// The records of which certificates count.
pub(crate) const ACCESS: &str = "/skiff/access/";

/// The key prefix of a resource, with a trailing slash. Upstream omits its own groups and uses some legacy names.
pub fn prefix_of(group: &str, plural: &str) -> String {
    let name = match (group, plural) {
        ("", "endpoints") => "services/endpoints",
        ("", "nodes") => "minions",
        ("", "replicationcontrollers") => "controllers",
        ("", "services") => "services/specs",
        ("networking.k8s.io", "ingresses") => "ingress",
        _ if group.is_empty() || BUILT_IN_GROUPS.contains(&group) => plural,
        _ => return [REGISTRY, group, "/", plural, "/"].concat(),
    };
    [REGISTRY, name, "/"].concat()
}

/// Whether the keys of a custom resource would enclose those of something else: Services and Endpoints, or an upstream API
/// server's own records. That takes a CRD in a built-in group, since those are left out of keys.
pub fn is_reserved(group: &str, plural: &str) -> bool {
    BUILT_IN_GROUPS.contains(&group)
        && matches!(plural, "services" | "ranges" | "masterleases" | "peerserverleases")
}

/// The possible prefixes of a key, each with the rest of the key.
pub fn prefix_splits(key: &str) -> impl Iterator<Item = (&str, &str)> {
    let below = key.strip_prefix(REGISTRY).unwrap_or_default();
    below.match_indices('/').take(2).map(|(slash, _)| key.split_at(REGISTRY.len() + slash + 1))
}

/// The groups that upstream leaves out of keys.
const BUILT_IN_GROUPS: &[&str] = &[
    "admissionregistration.k8s.io",
    "apps",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "coordination.k8s.io",
    "discovery.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "internal.apiserver.k8s.io",
    "networking.k8s.io",
    "node.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "resource.k8s.io",
    "scheduling.k8s.io",
    "storage.k8s.io",
    "storagemigration.k8s.io",
];

/// The key prefix of `resource`, with a trailing slash.
pub fn prefix(resource: &Resource) -> String {
    prefix_of(&resource.group, &resource.plural)
}

/// The key of an object below its resource's prefix.
pub fn key(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { [namespace, "/", name].concat() }
}
