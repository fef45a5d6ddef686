//! Tells the cluster's own components from its users.

/// Users of the control plane's components and of nodes.
const COMPONENT_USERS: [&str; 4] =
    ["system:apiserver", "system:skiff:volumes", "system:cloud-controller-manager", "skiff:servicelb"];
const COMPONENT_PREFIXES: [&str; 2] = ["system:kube-", "system:node:"];
/// The service accounts of built-in controllers whose names do not end with `-controller`. Others in `kube-system` may be
/// an administrator's.
const CONTROLLER_ACCOUNTS: [&str; 8] = [
    "bootstrap-signer",
    "generic-garbage-collector",
    "horizontal-pod-autoscaler",
    "legacy-service-account-token-cleaner",
    "persistent-volume-binder",
    "pod-garbage-collector",
    "root-ca-cert-publisher",
    "token-cleaner",
];

/// Whether the user is a node or a part of the control plane.
pub fn is_component(user: &str) -> bool {
    let account = user.strip_prefix("system:serviceaccount:kube-system:");
    COMPONENT_USERS.contains(&user)
        || COMPONENT_PREFIXES.iter().any(|prefix| user.starts_with(prefix))
        || account.is_some_and(|name| name.ends_with("-controller") || CONTROLLER_ACCOUNTS.contains(&name))
}
