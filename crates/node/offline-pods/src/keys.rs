//! Tells the requests of the agent's components apart, and names what is recorded of each.
//!
//! The key of a list is `PATH?FIELD-SELECTOR`, that of a single object its path, and that of a token `token/POD-UID/REQUEST`.

use api_client::selector;
use http::Method;
use http::request::Parts;

/// The pods of this node.
pub(crate) const OWN_PODS: &str = "pods";
/// The pods of all nodes, for NetworkPolicy. They are derived, and never saved.
pub(crate) const ALL_PODS: &str = "/api/v1/pods?";
pub(crate) const SERVICES: &str = "/api/v1/services?";
pub(crate) const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices?";
pub(crate) const NODES: &str = "/api/v1/nodes?";
const NAMESPACES: &str = "/api/v1/namespaces?";
const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies?";
/// The lists that are saved whichever pods the node has.
const CLUSTER_LISTS: [&str; 7] = [
    SERVICES,
    SLICES,
    NODES,
    NAMESPACES,
    POLICIES,
    "/apis/networking.k8s.io/v1/servicecidrs?",
    "/apis/certificates.k8s.io/v1/clustertrustbundles?",
];
const TOKENS: &str = "token/";

/// Whose client sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Kubelet,
    /// kube-proxy, DNS and the pod network.
    Network,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Call {
    /// A page of an informer's list.
    List {
        key: String,
        continue_token: String,
    },
    /// An informer's watch. With `is_list`, it begins with all objects.
    Watch {
        key: String,
        from: String,
        is_list: bool,
    },
    /// Any other read.
    Get,
    Token,
    /// A patch of the status of the pod `NAMESPACE/NAME`.
    PodStatus(String),
    PodDeletion,
    /// Any other request for objects.
    Other,
    /// Such as `/version` and `/readyz`, which only a server can answer.
    NoResource,
}

pub(crate) fn classify(request: &Parts, role: Role, node: &str) -> Call {
    let path = request.uri.path();
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    match (&request.method, segments.as_slice()) {
        (&Method::POST, ["api", "v1", "namespaces", _, "serviceaccounts", _, "token"]) => Call::Token,
        (&Method::PATCH, ["api", "v1", "namespaces", namespace, "pods", name, "status"]) => {
            Call::PodStatus(format!("{namespace}/{name}"))
        }
        (&Method::DELETE, ["api", "v1", "namespaces", _, "pods", _]) => Call::PodDeletion,
        // Only informers send this header.
        (&Method::GET, _) if request.headers.contains_key(api_machinery::unreadable::HEADER) => {
            let is_pod_input =
                matches!(segments[..], ["api", "v1", "namespaces", _, "secrets" | "configmaps"]);
            classify_informer(request, is_pod_input && role == Role::Kubelet, node)
        }
        (&Method::GET, ["api" | "apis", ..]) => Call::Get,
        (_, ["api" | "apis", ..]) => Call::Other,
        _ => Call::NoResource,
    }
}

fn classify_informer(request: &Parts, is_pod_input: bool, node: &str) -> Call {
    let query = request.uri.query().unwrap_or_default();
    let parameter =
        |name: &str| api_machinery::query::parameter(query, name).unwrap_or_default().into_owned();

    let mut key = format!("{}?{}", request.uri.path(), parameter("fieldSelector"));
    if key == format!("{ALL_PODS}{}", selector::on_node(node)) {
        OWN_PODS.clone_into(&mut key);
    }
    let is_known = is_pod_input || key == ALL_PODS || is_always_saved(&key);
    if !is_known || !parameter("labelSelector").is_empty() {
        return Call::Other;
    }

    if parameter("watch").is_empty() {
        return Call::List { key, continue_token: parameter("continue") };
    }
    Call::Watch { key, from: parameter("resourceVersion"), is_list: parameter("sendInitialEvents") == "true" }
}

pub(crate) fn is_always_saved(key: &str) -> bool {
    key == OWN_PODS || CLUSTER_LISTS.iter().any(|list| key.starts_with(list))
}

/// Whether an outdated copy could grant what has been taken away.
pub(crate) fn guards_access(key: &str) -> bool {
    let path = key.split('?').next().unwrap_or_default();
    matches!(key, POLICIES | NAMESPACES) || (key.contains('?') && path.ends_with("/secrets"))
}

/// The key of the list that has one ConfigMap or Secret.
pub(crate) fn named(namespace: &str, plural: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/{plural}?{}", selector::named(name))
}

/// The key of the list that has the Node at this path.
pub(crate) fn node_at(path: &str) -> Option<String> {
    Some(format!("{NODES}{}", selector::named(path.strip_prefix("/api/v1/nodes/")?)))
}

pub(crate) fn token(pod_uid: &str, path: &str, spec: &serde_json::Value) -> String {
    format!("{TOKENS}{pod_uid}{path} {spec}")
}

pub(crate) fn pod_of_token(key: &str) -> Option<&str> {
    key.strip_prefix(TOKENS)?.split('/').next()
}
