//! The Node authorizer: a kubelet may read what the pods on its node reference, and write its own objects.
//!
//! There is no graph: the node's pods are examined on each request, and only long lists of references are remembered.
//! NodeRestriction admission checks writes whose owner only the body reveals.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use api_machinery::selector::FieldSelector;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use offload::Mutex;
use pod_rules::volume_record::{RECORD, Record};
use serde_json::Value;
use small_code::CollectBTree;

use super::rules::Rule;
use super::{Verdict, bootstrap_policy};
use crate::types::references;
use crate::types::{Lookup, RequestInfo, UserInfo};

pub const NODES_GROUP: &str = "system:nodes";
const PREFIX: &str = "system:node:";

/// The user name of a node's kubelet.
pub fn user_of_node(node: &str) -> String {
    format!("{PREFIX}{node}")
}
/// The Secrets of a CSI PersistentVolume that the kubelet reads.
const NODE_SECRET_FIELDS: [&str; 3] = ["nodeStageSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"];
pub const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";
/// A pod with fewer references to one resource is cheap to examine again.
const MIN_REMEMBERED_NAMES: usize = 16;
/// Beyond this many names in all, the oldest pods' are dropped.
const MAX_REMEMBERED_NAMES: usize = 8192;

/// The node name of a user: `None` if it is not a node, empty if the name is missing.
pub fn node_name_of(user: &UserInfo) -> Option<&str> {
    let name = user.name.strip_prefix(PREFIX)?;
    user.in_group(NODES_GROUP).then_some(name)
}

/// Authorizes the requests of kubelets.
pub struct NodeAuthorizer {
    lookup: Arc<dyn Lookup>,
    rules: Vec<Rule>,
    /// Newest first.
    remembered: Mutex<VecDeque<PodReferences>>,
}

/// The objects of one resource that one revision of a pod names. The kubelet requests each of them, so decoding the pod every
/// time would cost the square of their number.
struct PodReferences {
    node: String,
    namespace: String,
    pod: String,
    revision: u64,
    resource: String,
    names: BTreeSet<String>,
}

fn no_opinion(reason: &str) -> Result<Verdict, ApiError> {
    Ok(Verdict::NoOpinion(reason.to_owned()))
}

fn allow() -> Result<Verdict, ApiError> {
    Ok(Verdict::Allow(String::new()))
}

impl NodeAuthorizer {
    pub fn new(lookup: Arc<dyn Lookup>) -> NodeAuthorizer {
        NodeAuthorizer { lookup, rules: bootstrap_policy::node_rules(), remembered: Mutex::default() }
    }

    pub async fn decide(&self, user: &UserInfo, info: &RequestInfo) -> Result<Verdict, ApiError> {
        let Some(node) = node_name_of(user) else { return no_opinion("") };
        if node.is_empty() {
            return no_opinion(&format!("unknown node for user {:?}", user.name));
        }

        if info.is_resource {
            match (info.api_group.as_str(), info.resource.as_str()) {
                ("", "secrets" | "configmaps") => return self.authorize_read(node, info).await,
                ("", "persistentvolumeclaims") if info.subresource == "status" => {
                    return self.authorize_pvc_status(node, info).await;
                }
                ("", "persistentvolumeclaims" | "persistentvolumes")
                | ("storage.k8s.io", "volumeattachments") => {
                    return self.authorize_get(node, info).await;
                }
                ("", "serviceaccounts") => return self.authorize_service_account(node, info).await,
                ("", "nodes") => return authorize_node(node, info),
                ("", "pods") => return self.authorize_pod(node, info).await,
                ("coordination.k8s.io", "leases") => return authorize_lease(node, info),
                ("storage.k8s.io", "csinodes") => return authorize_csi_node(node, info),
                ("resource.k8s.io", "resourceclaims") => return self.authorize_get(node, info).await,
                ("resource.k8s.io", "resourceslices") => {
                    return self.authorize_resource_slice(node, info).await;
                }
                ("certificates.k8s.io", "podcertificaterequests") => {
                    return self.authorize_pod_certificate_request(node, info).await;
                }
                _ => {}
            }
        }

        if let Some(other) = info.tunnel_node() {
            if other != node {
                return no_opinion(&format!("node '{node}' can only open its own tunnel"));
            }
            return allow();
        }

        if self.rules.iter().any(|rule| rule.allows(info)) { allow() } else { no_opinion("") }
    }

    async fn authorize_read(&self, node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
        if !matches!(info.verb.as_str(), "get" | "list" | "watch") {
            return no_opinion("can only read resources of this type");
        }
        if !info.subresource.is_empty() {
            return no_opinion("cannot read subresource");
        }
        if info.namespace.is_empty() {
            return no_opinion("can only read namespaced object of this type");
        }
        self.allow_if_related(node, info).await
    }

    async fn authorize_get(&self, node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
        if info.verb != "get" {
            return no_opinion("can only get individual resources of this type");
        }
        if !info.subresource.is_empty() {
            return no_opinion("cannot get subresource");
        }
        self.allow_if_related(node, info).await
    }

    async fn authorize_pvc_status(&self, node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
        if !matches!(info.verb.as_str(), "update" | "patch") {
            return no_opinion("can only get/update/patch this type");
        }
        self.allow_if_related(node, info).await
    }

    async fn authorize_service_account(&self, node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
        if (info.verb.as_str(), info.subresource.as_str()) == ("get", "") {
            return self.allow_if_related(node, info).await;
        }

        if info.verb != "create" || info.name.is_empty() {
            return no_opinion("can only create tokens for individual service accounts");
        }
        if info.subresource != "token" {
            return no_opinion("can only create token subresource of serviceaccount");
        }
        self.allow_if_related(node, info).await
    }

    async fn authorize_pod(&self, node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
        match (info.subresource.as_str(), info.verb.as_str()) {
            ("", "get") => self.allow_if_related(node, info).await,
            ("", "list" | "watch") => {
                if selects_only_node(node, info) {
                    return allow();
                }
                if !info.name.is_empty() {
                    return self.allow_if_related(node, info).await;
                }
                no_opinion("can only list/watch pods with spec.nodeName field selector")
            }
            // Admission checks that they are the node's own.
            ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => allow(),
            _ => no_opinion(""),
        }
    }

    async fn authorize_resource_slice(&self, node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
        if !info.subresource.is_empty() {
            return no_opinion("cannot authorize ResourceSlice subresources");
        }
        match info.verb.as_str() {
            // Admission checks that it is the node's own.
            "create" => allow(),
            "get" | "update" | "patch" | "delete" => self.allow_if_related(node, info).await,
            "list" | "watch" | "deletecollection" => {
                if selects_only_node(node, info) {
                    return allow();
                }
                no_opinion("can only list/watch/deletecollection resourceslices with nodeName field selector")
            }
            _ => no_opinion(
                "only the following verbs are allowed for a ResourceSlice: get, watch, list, create, update, patch, delete, deletecollection",
            ),
        }
    }

    async fn authorize_pod_certificate_request(
        &self,
        node: &str,
        info: &RequestInfo,
    ) -> Result<Verdict, ApiError> {
        match (info.subresource.as_str(), info.verb.as_str()) {
            // Admission checks that it is for one of the node's pods.
            ("", "create") => allow(),
            ("", "get") => self.allow_if_related(node, info).await,
            ("", "list" | "watch") => {
                if selects_only_node(node, info) {
                    return allow();
                }
                no_opinion("can only list/watch podcertificaterequests with nodeName field selector")
            }
            _ => no_opinion("can only create, get, list and watch podcertificaterequests"),
        }
    }

    async fn allow_if_related(&self, node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
        if info.name.is_empty() {
            return no_opinion("No Object name found");
        }
        if self.is_related(node, info).await? {
            return allow();
        }

        // The pod may have been bound a moment ago.
        self.lookup.wait_until_fresh().await?;
        if self.is_related(node, info).await? {
            return allow();
        }
        no_opinion(&format!("no relationship found between node '{node}' and this object"))
    }

    async fn is_related(&self, node: &str, info: &RequestInfo) -> Result<bool, ApiError> {
        let name = info.name.as_str();
        let namespace = info.namespace.as_str();

        match info.resource.as_str() {
            "pods" => {
                let pod = self.lookup.get("", "pods", namespace, name).await?;
                Ok(pod.is_some_and(|pod| references::node_name(&pod) == node))
            }
            "secrets" => Ok(self.is_named_by_pod(node, info, references::secrets).await?
                || self.used_by_csi_volume(node, namespace, name).await?),
            "configmaps" => self.is_named_by_pod(node, info, references::config_maps).await,
            "serviceaccounts" => {
                let runs_as_account = |pod: &Value| pod.str_at("/spec/serviceAccountName") == name;
                self.any_pod_matches(node, namespace, name, runs_as_account).await
            }
            "persistentvolumeclaims" => self.uses_pvc(node, namespace, name).await,
            "persistentvolumes" => {
                let volume = self.lookup.get("", "persistentvolumes", "", name).await?;
                let Some(volume) = volume else { return Ok(false) };
                // The kubelet reads a local-path PV before it removes the directory, when no pod uses it any more.
                if volume["metadata"]["annotations"][pod_rules::local_path::NODE] == node {
                    return Ok(true);
                }

                // It also reads one of which it receives a copy, or still has one.
                let record = volume["metadata"]["annotations"][RECORD].as_str().map(Record::decode);
                if matches!(record, Some(Ok(record)) if record.nodes().any(|named| named == node)) {
                    return Ok(true);
                }

                let pvc_name = volume.str_at("/spec/claimRef/name");
                self.uses_pvc(node, volume.str_at("/spec/claimRef/namespace"), pvc_name).await
            }
            "resourceclaims" => self.is_named_by_pod(node, info, references::resource_claims).await,
            plural @ ("volumeattachments" | "resourceslices" | "podcertificaterequests") => {
                let found = self.lookup.get(&info.api_group, plural, namespace, name).await?;
                Ok(found.is_some_and(|found| references::node_name(&found) == node))
            }
            _ => Ok(false),
        }
    }

    async fn is_named_by_pod(
        &self,
        node: &str,
        info: &RequestInfo,
        names_in: fn(&Value) -> Vec<&str>,
    ) -> Result<bool, ApiError> {
        let name = info.name.as_str();
        if self.is_remembered(node, info) {
            return Ok(true);
        }

        let names_it = |pod: &Value| {
            let names = names_in(pod);
            let is_named = names.contains(&name);
            if is_named && names.len() >= MIN_REMEMBERED_NAMES {
                self.remember(pod, &info.resource, &names);
            }
            is_named
        };
        self.any_pod_matches(node, &info.namespace, name, names_it).await
    }

    /// Whether a remembered pod of the node names the object, and has not changed since.
    fn is_remembered(&self, node: &str, info: &RequestInfo) -> bool {
        self.remembered.lock().iter().any(|known| {
            known.node == node
                && known.namespace == info.namespace
                && known.resource == info.resource
                && known.names.contains(&info.name)
                && self.lookup.revision_of("", "pods", &known.namespace, &known.pod) == Some(known.revision)
        })
    }

    fn remember(&self, pod: &Value, resource: &str, names: &[&str]) {
        let Ok(revision) = pod.str_at("/metadata/resourceVersion").parse() else { return };
        let new = PodReferences {
            node: references::node_name(pod).to_owned(),
            namespace: pod.str_at("/metadata/namespace").to_owned(),
            pod: pod.str_at("/metadata/name").to_owned(),
            revision,
            resource: resource.to_owned(),
            names: names.iter().map(|name| (*name).to_owned()).collect_btree(),
        };

        let mut remembered = self.remembered.lock();
        let mut total = new.names.len();
        remembered.retain(|old| {
            if old.pod == new.pod && old.namespace == new.namespace && old.resource == new.resource {
                return false;
            }
            total += old.names.len();
            total <= MAX_REMEMBERED_NAMES
        });
        remembered.push_front(new);
    }

    /// Whether the kubelet must pass this Secret to the CSI driver of a PV that one of its pods uses. The Secrets of a
    /// driver's controller do not count.
    async fn used_by_csi_volume(&self, node: &str, namespace: &str, name: &str) -> Result<bool, ApiError> {
        for pod in self.granting_pods(node, "", "").await? {
            let pod_namespace = pod.str_at("/metadata/namespace");
            for pvc_name in references::pvcs(&pod) {
                let pvc = self.lookup.get("", "persistentvolumeclaims", pod_namespace, &pvc_name).await?;
                let volume = pvc.as_deref().map_or("", |pvc| pvc.str_at("/spec/volumeName"));
                if volume.is_empty() {
                    continue;
                }
                let Some(volume) = self.lookup.get("", "persistentvolumes", "", volume).await? else {
                    continue;
                };

                // A PVC can name any PV: only the PV's `claimRef` shows that they are bound.
                let is_bound = refers_to(&volume["spec"]["claimRef"], pod_namespace, &pvc_name);
                let csi = &volume["spec"]["csi"];
                if is_bound && NODE_SECRET_FIELDS.iter().any(|field| refers_to(&csi[*field], namespace, name))
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    async fn uses_pvc(&self, node: &str, namespace: &str, pvc_name: &str) -> Result<bool, ApiError> {
        let uses = |pod: &Value| references::pvcs(pod).iter().any(|name| name == pvc_name);
        // The PVC of an ephemeral volume is not named in its pod.
        Ok(self.any_pod_matches(node, namespace, pvc_name, uses).await?
            || self.any_pod_matches(node, namespace, "\"ephemeral\":", uses).await?)
    }

    /// Whether a pod of the node in this namespace does `predicate`. Only pods whose JSON contains `text` are decoded.
    async fn any_pod_matches(
        &self,
        node: &str,
        namespace: &str,
        text: &str,
        predicate: impl Fn(&Value) -> bool + Send,
    ) -> Result<bool, ApiError> {
        // To the lookup, an empty namespace means all. Here it comes from a reference that lacks one.
        if namespace.is_empty() {
            return Ok(false);
        }
        Ok(self.granting_pods(node, namespace, text).await?.any(|pod| predicate(&pod)))
    }

    /// The pods whose references the node may read. As in upstream's `Graph.AddPod`, mirror pods do not count: a node
    /// writes them itself.
    async fn granting_pods<'a>(
        &'a self,
        node: &'a str,
        namespace: &str,
        text: &'a str,
    ) -> Result<impl Iterator<Item = Arc<Value>> + Send + use<'a>, ApiError> {
        let pods = self.lookup.pods_on(node, namespace, text).await?;
        Ok(pods.flatten().filter(|pod| !references::is_mirror(pod)))
    }
}

fn refers_to(reference: &Value, namespace: &str, name: &str) -> bool {
    reference["namespace"] == namespace && reference["name"] == name
}

/// Whether a field selector restricts the request to the objects of this node.
fn selects_only_node(node: &str, info: &RequestInfo) -> bool {
    FieldSelector::parse(&info.field_selector)
        .is_ok_and(|selector| selector.exact("spec.nodeName") == Some(node))
}

fn authorize_node(node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
    match (info.subresource.as_str(), info.verb.as_str()) {
        // Admission checks that it is the node's own.
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => allow(),
        ("", "get" | "list" | "watch") => match info.name.as_str() {
            own if own == node => allow(),
            "" => no_opinion(&format!("node '{node}' cannot read all nodes, only its own Node object")),
            other => no_opinion(&format!("node '{node}' cannot read '{other}', only its own Node object")),
        },
        _ => no_opinion(""),
    }
}

fn authorize_lease(node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
    if !matches!(info.verb.as_str(), "get" | "create" | "update" | "patch" | "delete") {
        return no_opinion("can only get, create, update, patch, or delete a node lease");
    }
    if info.namespace != NODE_LEASE_NAMESPACE {
        return no_opinion(&format!(
            "can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"
        ));
    }

    // The name of a new object is only in the body. Like upstream's `authorizeLease`, this leaves it to
    // NodeRestriction.
    if info.verb != "create" && info.name != node {
        return no_opinion("can only access node lease with the same name as the requesting node");
    }
    allow()
}

fn authorize_csi_node(node: &str, info: &RequestInfo) -> Result<Verdict, ApiError> {
    if !matches!(info.verb.as_str(), "get" | "create" | "update" | "patch" | "delete") {
        return no_opinion("can only get, create, update, patch, or delete a CSINode");
    }
    if !info.subresource.is_empty() {
        return no_opinion("cannot authorize CSINode subresources");
    }

    // NodeRestriction checks the name of a new object.
    if info.verb != "create" && info.name != node {
        return no_opinion("can only access CSINode with the same name as the requesting node");
    }
    allow()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::plugins::testing::Objects;
    use serde_json::json;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn info(text: &str) -> RequestInfo {
        let [verb, group, namespace, resource, name] = text.split(' ').collect::<Vec<_>>()[..] else {
            panic!("five words: {text}")
        };
        let word = |word: &str| if word == "-" { String::new() } else { word.to_owned() };
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        RequestInfo {
            verb: word(verb),
            api_group: word(group),
            namespace: word(namespace),
            resource: word(resource),
            subresource: word(subresource),
            name: word(name),
            is_resource: true,
            ..RequestInfo::default()
        }
    }

    fn authorizer_with_related_objects() -> NodeAuthorizer {
        let pod = json!({"metadata": {"name": "p", "namespace": "x"}, "spec": {
            "nodeName": "a", "serviceAccountName": "sa",
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "claim"}}],
            "resourceClaims": [{"name": "gpu", "resourceClaimName": "card"}, {"name": "net", "resourceClaimTemplateName": "t"}],
        }, "status": {"resourceClaimStatuses": [{"name": "net", "resourceClaimName": "p-net-x"}]}});
        let slice = |node: &str| {
            let slice = json!({"metadata": {"name": format!("of-{node}")}, "spec": {"nodeName": node}});
            ("resource.k8s.io", "resourceslices", slice)
        };
        let volume = |name: &str, claim: &str| {
            let reference = json!({"namespace": "x", "name": claim});
            ("", "persistentvolumes", json!({"metadata": {"name": name}, "spec": {"claimRef": reference}}))
        };
        let attachment = json!({"metadata": {"name": "va"}, "spec": {"nodeName": "a"}});
        let objects = [
            ("", "pods", pod),
            volume("pv", "claim"),
            volume("other", "unused"),
            ("storage.k8s.io", "volumeattachments", attachment),
            slice("a"),
            slice("b"),
        ];
        NodeAuthorizer::new(Objects::of(&objects))
    }

    #[tokio::test]
    async fn objects_related_to_a_node() {
        let authorizer = authorizer_with_related_objects();
        let table = [
            ("get - x persistentvolumeclaims claim", true),
            ("get - y persistentvolumeclaims claim", false),
            ("list - x persistentvolumeclaims claim", false),
            ("patch - x persistentvolumeclaims/status claim", true),
            ("get - x persistentvolumeclaims/status claim", false),
            ("get - - persistentvolumes pv", true),
            ("get - - persistentvolumes other", false),
            ("get storage.k8s.io - volumeattachments va", true),
            ("create - x serviceaccounts/token sa", true),
            ("create - x serviceaccounts/token default", false),
            ("get - x serviceaccounts sa", true),
            ("get - x serviceaccounts default", false),
            ("list - x serviceaccounts -", false),
            ("get storage.k8s.io - csinodes a", true),
            ("get storage.k8s.io - csinodes b", false),
            ("get resource.k8s.io x resourceclaims card", true),
            ("get resource.k8s.io x resourceclaims p-net-x", true),
            ("get resource.k8s.io x resourceclaims other", false),
            ("list resource.k8s.io x resourceclaims -", false),
            ("patch resource.k8s.io x resourceclaims/status card", false),
            ("create resource.k8s.io - resourceslices -", true),
            ("update resource.k8s.io - resourceslices of-a", true),
            ("delete resource.k8s.io - resourceslices of-b", false),
            ("list resource.k8s.io - resourceslices -", false),
            ("deletecollection resource.k8s.io - resourceslices -", false),
            ("list - - services -", true),
            ("create events.k8s.io x events -", true),
            ("list node.k8s.io - runtimeclasses -", true),
            ("list apps - deployments -", false),
            ("create - x pods/binding p", false),
        ];
        let node = UserInfo::new("system:node:a", &[NODES_GROUP]);
        let stranger = UserInfo::new("system:node:b", &[NODES_GROUP]);
        let no_node = UserInfo::new("system:node:a", &["system:authenticated"]);
        for (text, want) in table {
            let verdict = authorizer.decide(&node, &info(text)).await.expect("decided");
            assert_eq!(matches!(verdict, Verdict::Allow(_)), want, "{text}: {verdict:?}");
            let verdict = authorizer.decide(&no_node, &info(text)).await.expect("decided");
            assert_eq!(verdict, Verdict::NoOpinion(String::new()), "{text}");
        }
        let verdict = authorizer.decide(&stranger, &info("get - x persistentvolumeclaims claim")).await;
        assert!(
            matches!(verdict, Ok(Verdict::NoOpinion(reason)) if reason.contains("no relationship found"))
        );
    }

    #[tokio::test]
    async fn a_node_reads_the_node_secrets_of_the_csi_volumes_of_its_pods() {
        let uses = |claim: &str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
        let spec = json!({"nodeName": "a", "volumes": [uses("bound"), uses("unbound")]});
        let mut objects =
            vec![("", "pods", json!({"metadata": {"name": "p", "namespace": "x"}, "spec": spec}))];
        for (name, bound_to) in [("bound", "bound"), ("unbound", "another")] {
            let secret = |call: &str| json!({"namespace": "driver", "name": format!("{name}-{call}")});
            let csi = json!({
                "nodeStageSecretRef": secret("stage"), "nodePublishSecretRef": secret("publish"),
                "nodeExpandSecretRef": secret("expand"), "controllerPublishSecretRef": secret("attach"),
            });
            let spec = json!({"claimRef": {"namespace": "x", "name": bound_to}, "csi": csi});
            objects.push(("", "persistentvolumes", json!({"metadata": {"name": name}, "spec": spec})));
            let claim = json!({"metadata": {"name": name, "namespace": "x"}, "spec": {"volumeName": name}});
            objects.push(("", "persistentvolumeclaims", claim));
        }
        let authorizer = NodeAuthorizer::new(Objects::of(&objects));
        for (node, text, want) in [
            ("system:node:a", "get - driver secrets bound-stage", true),
            ("system:node:a", "get - driver secrets bound-publish", true),
            ("system:node:a", "get - driver secrets bound-expand", true),
            ("system:node:a", "get - driver secrets bound-attach", false),
            ("system:node:a", "get - x secrets bound-stage", false),
            ("system:node:a", "get - driver secrets unbound-stage", false),
            ("system:node:b", "get - driver secrets bound-stage", false),
        ] {
            let verdict =
                authorizer.decide(&UserInfo::new(node, &[NODES_GROUP]), &info(text)).await.expect("decided");
            assert_eq!(matches!(verdict, Verdict::Allow(_)), want, "{node} {text}");
        }
    }

    /// Counts how often pods are decoded.
    struct CountedPods {
        objects: Arc<Objects>,
        scans: AtomicUsize,
    }

    #[async_trait::async_trait]
    impl Lookup for CountedPods {
        async fn get(
            &self,
            group: &str,
            plural: &str,
            namespace: &str,
            name: &str,
        ) -> Result<Option<Arc<Value>>, ApiError> {
            self.objects.get(group, plural, namespace, name).await
        }

        async fn list(
            &self,
            group: &str,
            plural: &str,
            namespace: Option<&str>,
        ) -> Result<Vec<Arc<Value>>, ApiError> {
            self.scans.fetch_add(1, Ordering::Relaxed);
            self.objects.list(group, plural, namespace).await
        }

        fn revision_of(&self, _: &str, _: &str, _: &str, _: &str) -> Option<u64> {
            let objects = self.objects.0.lock().expect("no test panicked");
            objects.first()?.2.str_at("/metadata/resourceVersion").parse().ok()
        }

        fn changed_at(&self, _: &str, _: &str) -> u64 {
            0
        }

        async fn wait_until_fresh(&self) -> Result<(), ApiError> {
            Ok(())
        }
    }

    /// A pod `x/p` on node `a` with the Secrets `s0` to `s99`.
    fn pod_with_many_secrets() -> Arc<CountedPods> {
        let volumes: Vec<_> =
            (0..100).map(|number| json!({"secret": {"secretName": format!("s{number}")}})).collect();
        let metadata = json!({"name": "p", "namespace": "x", "resourceVersion": "7"});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "a", "volumes": volumes}});
        Arc::new(CountedPods { objects: Objects::of(&[("", "pods", pod)]), scans: AtomicUsize::new(0) })
    }

    async fn allows(authorizer: &NodeAuthorizer, node: &str, request: &str) -> bool {
        let user = UserInfo::new(&format!("{PREFIX}{node}"), &[NODES_GROUP]);
        matches!(authorizer.decide(&user, &info(request)).await, Ok(Verdict::Allow(_)))
    }

    #[tokio::test]
    async fn a_pod_with_many_secrets_is_decoded_once() {
        let pods = pod_with_many_secrets();
        let authorizer = NodeAuthorizer::new(pods.clone());

        for number in 0..100 {
            assert!(allows(&authorizer, "a", &format!("watch - x secrets s{number}")).await);
        }

        assert_eq!(pods.scans.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn remembered_references_grant_no_more_than_the_pod_does() {
        let pods = pod_with_many_secrets();
        let authorizer = NodeAuthorizer::new(pods.clone());
        assert!(allows(&authorizer, "a", "get - x secrets s0").await);

        assert!(!allows(&authorizer, "b", "get - x secrets s0").await);
        for request in ["get - y secrets s0", "get - x configmaps s0", "get - x secrets s100"] {
            assert!(!allows(&authorizer, "a", request).await, "{request}");
        }

        // Another pod takes its name.
        let metadata = json!({"name": "p", "namespace": "x", "resourceVersion": "9"});
        let successor = json!({"metadata": metadata, "spec": {"nodeName": "a"}});
        pods.objects.0.lock().expect("no test panicked")[0].2 = Arc::new(successor);
        assert!(!allows(&authorizer, "a", "get - x secrets s0").await);
    }

    #[tokio::test]
    async fn nodes_request_pod_certificates() {
        let requested = json!({"metadata": {"name": "pcr", "namespace": "x"}, "spec": {"nodeName": "a"}});
        let objects = [("certificates.k8s.io", "podcertificaterequests", requested)];
        let authorizer = NodeAuthorizer::new(Objects::of(&objects));
        let node = UserInfo::new("system:node:a", &[NODES_GROUP]);
        for (text, want) in [
            ("create certificates.k8s.io x podcertificaterequests -", true),
            ("get certificates.k8s.io x podcertificaterequests pcr", true),
            ("get certificates.k8s.io y podcertificaterequests pcr", false),
            ("list certificates.k8s.io - podcertificaterequests -", false),
            ("update certificates.k8s.io x podcertificaterequests/status pcr", false),
        ] {
            let verdict = authorizer.decide(&node, &info(text)).await.expect("decided");
            assert_eq!(matches!(verdict, Verdict::Allow(_)), want, "{text}: {verdict:?}");
        }
    }
}
