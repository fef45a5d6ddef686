//! NodeRestriction: a kubelet may write only its own objects, and may not change the taints, owners or protected labels
//! of its Node.

use std::collections::BTreeSet;
use std::fmt::Display;

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use small_code::CollectBTree;
use x509_parser::prelude::{FromDer, X509CertificationRequest};

use super::{forbidden, token_audience};
use crate::auth::authz::Authorizer;
use crate::auth::authz::node::{NODE_LEASE_NAMESPACE, node_name_of};
use crate::types::references;
use crate::types::{AdmissionRequest, Lookup, Operation, RequestInfo};

/// The labels in Kubernetes' domains that a kubelet may set.
const KUBELET_LABELS: [&str; 10] = [
    "kubernetes.io/hostname",
    "kubernetes.io/arch",
    "kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/instance-type",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];
/// The label prefixes that a kubelet may use.
const KUBELET_LABEL_PREFIXES: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
/// The prefix of labels that no kubelet may set.
const RESTRICTED_LABEL_PREFIX: &str = "node-restriction.kubernetes.io";

pub async fn admit(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let Some(node) = node_name_of(request.user) else { return Ok(()) };
    if request.operation == Operation::Connect {
        return Ok(());
    }
    if node.is_empty() {
        return deny(request, format_args!("could not determine node from user {:?}", request.user.name));
    }

    match (&*request.resource.group, &*request.resource.plural, request.info.subresource.as_str()) {
        // Upstream decides these by the name in the request, and a request for a collection has none.
        ("", "pods" | "nodes", _)
        | ("coordination.k8s.io", "leases", _)
        | ("storage.k8s.io", "csinodes", _)
            if request.info.verb == "deletecollection" =>
        {
            deny(request, format_args!("node {node:?} can only delete its own objects, by name"))
        }
        ("", "pods", "") => admit_pod(lookup, node, request).await,
        ("", "pods", "status") => admit_pod_status(node, request),
        ("", "pods", "eviction") => admit_eviction(lookup, node, request).await,
        ("", "pods", other) => deny(
            request,
            format_args!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"),
        ),
        ("", "nodes", _) => admit_node(node, request),
        ("", "persistentvolumeclaims", "status") => admit_pvc_status(node, request),
        ("", "persistentvolumeclaims", _) => deny(request, "may only update PVC status"),
        ("", "serviceaccounts", "token") => admit_token_request(lookup, authorizer, node, request).await,
        ("coordination.k8s.io", "leases", _) => admit_lease(node, request),
        ("storage.k8s.io", "csinodes", _) => require_node_name(
            node,
            request,
            "can only access CSINode with the same name as the requesting node",
        ),
        ("resource.k8s.io", "resourceslices", _) => admit_resource_slice(node, request),
        ("certificates.k8s.io", "certificatesigningrequests", "") => admit_csr(node, request),
        ("certificates.k8s.io", "podcertificaterequests", _) => {
            admit_pod_certificate_request(lookup, authorizer, node, request).await
        }
        _ => Ok(()),
    }
}

fn deny(request: &AdmissionRequest<'_>, why: impl Display) -> Result<(), ApiError> {
    Err(forbidden(request, why))
}

/// A node requests kubelet certificates in its own name only.
fn admit_csr(node: &str, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(object) = request.object.as_deref() else { return Ok(()) };
    let signers = ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];
    if request.operation != Operation::Create || !signers.contains(&object.str_at("/spec/signerName")) {
        return Ok(());
    }

    let block = STANDARD
        .decode(object.str_at("/spec/request"))
        .ok()
        .and_then(|bytes| trust::pem::blocks(&bytes).next());
    let parsed = block.as_ref().and_then(|block| X509CertificationRequest::from_der(block.contents()).ok());
    let Some((_, parsed)) = parsed else {
        return deny(request, "unable to parse csr: PEM block type must be CERTIFICATE REQUEST");
    };

    let expected_name = format!("system:node:{node}");
    let names = parsed.certification_request_info.subject.iter_common_name();
    if !names.map(|name| name.as_str().ok()).eq([Some(expected_name.as_str())]) {
        return deny(request, format_args!("can only create a node CSR with CN={expected_name}"));
    }
    Ok(())
}

async fn admit_pod(lookup: &dyn Lookup, node: &str, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    match request.operation {
        Operation::Create => {
            if let Some(pod) = request.object.as_deref()
                && let Some(why) = mirror_pod_denial(lookup, node, pod).await?
            {
                return deny(request, why);
            }
            Ok(())
        }
        Operation::Delete if request.old.is_some_and(|pod| references::node_name(pod) == node) => Ok(()),
        Operation::Delete => {
            deny(request, format_args!("node {node:?} can only delete pods with spec.nodeName set to itself"))
        }
        other => deny(
            request,
            format_args!(
                "unexpected operation {:?}, node {node:?} can only create and delete mirror pods",
                other.as_str()
            ),
        ),
    }
}

/// Why a node may not create a pod. The rules are those of upstream's `admitPodCreate`.
async fn mirror_pod_denial(lookup: &dyn Lookup, node: &str, pod: &Value) -> Result<Option<String>, ApiError> {
    if !references::is_mirror(pod) {
        let mirror = references::MIRROR_ANNOTATION;
        return Ok(Some(format!(
            "pod does not have {mirror:?} annotation, node {node:?} can only create mirror pods"
        )));
    }
    if references::node_name(pod) != node {
        return Ok(Some(format!("node {node:?} can only create pods with spec.nodeName set to itself")));
    }

    let owner = match meta::owner_references(pod) {
        [owner] => owner,
        [] => {
            return Ok(Some(format!(
                "node {node:?} can only create pods with an owner reference set to itself"
            )));
        }
        _ => {
            return Ok(Some(format!(
                "node {node:?} can only create pods with a single owner reference set to itself"
            )));
        }
    };
    if owner["apiVersion"] != "v1" || owner["kind"] != "Node" || owner["name"] != node {
        return Ok(Some(format!("node {node:?} can only create pods with an owner reference set to itself")));
    }
    if owner["controller"] != true {
        return Ok(Some(format!(
            "node {node:?} can only create pods with a controller owner reference set to itself"
        )));
    }
    if owner["blockOwnerDeletion"] == true {
        return Ok(Some(format!("node {node:?} must not set blockOwnerDeletion on an owner reference")));
    }

    let Some(found) = lookup.get("", "nodes", "", node).await? else {
        return Err(ApiError::not_found("", "nodes", node));
    };
    if owner["uid"] != meta::uid(&found) {
        let want = owner.str_field("uid");
        let got = meta::uid(&found);
        return Ok(Some(format!("node {node} UID mismatch: expected {want} got {got}")));
    }

    Ok(referenced_objects(pod)
        .map(|resource| format!("node {node:?} can not create pods that reference {resource}")))
}

/// A kind of API object that a pod refers to. A node could read it, or have it used, by means of a mirror pod.
fn referenced_objects(pod: &Value) -> Option<&'static str> {
    const VOLUME_SOURCES: [(&str, &str); 4] = [
        ("csi", "csidrivers (via CSI volumes)"),
        ("glusterfs", "endpoints (via glusterFS volumes)"),
        ("persistentVolumeClaim", "persistentvolumeclaims"),
        ("ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
    ];
    const PROJECTED_SOURCES: [(&str, &str); 3] = [
        ("serviceAccountToken", "serviceaccounts (via projected volumes)"),
        ("clusterTrustBundle", "clustertrustbundles"),
        ("podCertificate", "podcertificates"),
    ];

    let spec = references::spec(pod);
    if !spec.str_field("serviceAccountName").is_empty() {
        return Some("serviceaccounts");
    }
    if !references::secrets(pod).is_empty() {
        return Some("secrets");
    }
    if !references::config_maps(pod).is_empty() {
        return Some("configmaps");
    }
    if !spec.array_field("resourceClaims").is_empty() {
        return Some("resourceclaims");
    }

    for volume in spec.array_field("volumes") {
        if let Some(resource) = resource_of_source(volume, &VOLUME_SOURCES) {
            return Some(resource);
        }
        for source in volume.array_at("/projected/sources") {
            if let Some(resource) = resource_of_source(source, &PROJECTED_SOURCES) {
                return Some(resource);
            }
        }
    }
    None
}

fn resource_of_source(source: &Value, resources_by_field: &[(&str, &'static str)]) -> Option<&'static str> {
    let (_, resource) = resources_by_field.iter().find(|(field, _)| !source[*field].is_null())?;
    Some(resource)
}

fn admit_pod_status(node: &str, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let (Operation::Update, Some(new), Some(old)) =
        (request.operation, request.object.as_deref(), request.old)
    else {
        return deny(request, format_args!("unexpected operation {:?}", request.operation.as_str()));
    };
    if references::node_name(old) != node {
        let why =
            format!("node {node:?} can only update pod status for pods with spec.nodeName set to itself");
        return deny(request, why);
    }

    if !changed_keys(meta::labels(new), meta::labels(old)).is_empty() {
        return deny(request, format_args!("node {node:?} cannot update labels through pod status"));
    }
    if meta::owner_references(new) != meta::owner_references(old) {
        return deny(
            request,
            format_args!("node {node:?} cannot update owner references through pod status"),
        );
    }

    if new.array_at("/status/resourceClaimStatuses") != old.array_at("/status/resourceClaimStatuses") {
        return deny(request, format_args!("node {node:?} cannot update resource claim statuses"));
    }
    // The Node authorizer would let the node read the ResourceClaim that it names there.
    if new["status"]["extendedResourceClaimStatus"] != old["status"]["extendedResourceClaimStatus"] {
        return deny(request, format_args!("node {node:?} cannot update extended resource claim status"));
    }
    Ok(())
}

async fn admit_eviction(
    lookup: &dyn Lookup,
    node: &str,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let name = super::object_name(request);
    let Some(pod) = lookup.get("", "pods", &request.info.namespace, name).await? else {
        return Err(ApiError::not_found("", "pods", name));
    };
    if references::node_name(&pod) != node {
        let why = format!("node {node} can only evict pods with spec.nodeName set to itself");
        return deny(request, why);
    }
    Ok(())
}

/// Follows upstream's `admitNode`. With labels or taints of its choice, a compromised node could attract sensitive pods.
fn admit_node(node: &str, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let requested = super::object_name(request);
    if requested != node {
        return deny(request, format_args!("node {node:?} is not allowed to modify node {requested:?}"));
    }

    let Some(new) = request.object.as_deref() else { return Ok(()) };
    let old = request.old.unwrap_or(&Value::Null);
    let restricted: Vec<String> = changed_keys(meta::labels(new), meta::labels(old))
        .into_iter()
        .filter(|key| is_restricted(key))
        .collect();
    let config_source = &new["spec"]["configSource"];
    let sets_config_source = !config_source.is_null() && *config_source != old["spec"]["configSource"];

    match request.operation {
        // Upstream's message does say "pods".
        Operation::Create if sets_config_source => deny(
            request,
            format_args!("node {node:?} is not allowed to create pods with a non-nil configSource"),
        ),
        Operation::Update if sets_config_source => deny(
            request,
            format_args!("node {node:?} is not allowed to update configSource to a new non-nil configSource"),
        ),
        Operation::Create if !restricted.is_empty() => deny(
            request,
            format_args!(
                "node {node:?} is not allowed to set the following labels: {}",
                restricted.join(", ")
            ),
        ),
        Operation::Update if new.array_at("/spec/taints") != old.array_at("/spec/taints") => {
            deny(request, format_args!("node {node:?} is not allowed to modify taints"))
        }
        Operation::Update if !restricted.is_empty() => {
            deny(request, format_args!("is not allowed to modify labels: {}", restricted.join(", ")))
        }
        _ if meta::owner_references(new) != meta::owner_references(old) => {
            deny(request, format_args!("node {node:?} is not allowed to modify ownerReferences"))
        }
        _ => Ok(()),
    }
}

type Map = serde_json::Map<String, Value>;

/// Keys that were added, removed or changed, in order.
fn changed_keys(new: Option<&Map>, old: Option<&Map>) -> BTreeSet<String> {
    let get = |map: Option<&'_ Map>, key: &str| map.and_then(|map| map.get(key)).cloned();
    let keys = new.into_iter().chain(old).flat_map(|map| map.keys());
    keys.filter(|key| get(new, key) != get(old, key)).cloned().collect_btree()
}

/// Whether a node may not change a label.
fn is_restricted(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    if is_within_domain(domain, RESTRICTED_LABEL_PREFIX) {
        return true;
    }

    let is_reserved = is_within_domain(domain, "kubernetes.io") || is_within_domain(domain, "k8s.io");
    is_reserved
        && !KUBELET_LABELS.contains(&key)
        && !KUBELET_LABEL_PREFIXES.iter().any(|prefix| is_within_domain(domain, prefix))
}

fn is_within_domain(domain: &str, parent: &str) -> bool {
    domain == parent || domain.strip_suffix(parent).is_some_and(|rest| rest.ends_with('.'))
}

fn admit_pvc_status(node: &str, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let (Operation::Update, Some(new), Some(old)) =
        (request.operation, request.object.as_deref(), request.old)
    else {
        return deny(request, format_args!("unexpected operation {:?}", request.operation.as_str()));
    };

    if without_node_writable_fields(new) != without_node_writable_fields(old) {
        let why = format!(
            "node {node:?} is not allowed to update fields other than status.quantity and status.conditions"
        );
        return deny(request, why);
    }
    Ok(())
}

/// Drops the fields of a PVC that upstream's `admitPVCStatus` does not compare.
fn without_node_writable_fields(pvc: &Value) -> Value {
    const EXPANSION_FIELDS: [&str; 4] =
        ["capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"];

    let mut pvc = pvc.clone();
    meta::metadata_mut(&mut pvc).remove("managedFields");
    // An unconditional update has none.
    meta::metadata_mut(&mut pvc).remove("resourceVersion");
    if let Some(Value::Object(status)) = pvc.get_mut("status") {
        status.retain(|key, _| !EXPANSION_FIELDS.contains(&key.as_str()));
    }
    pvc
}

/// Whether the node is explicitly granted `verb` on a synthetic resource, for a service account.
async fn is_granted(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    verb: &str,
    resource: &str,
    account: &str,
) -> Result<bool, ApiError> {
    let info = RequestInfo {
        verb: verb.to_owned(),
        api_group: request.resource.group.to_string(),
        api_version: request.resource.version.to_string(),
        resource: resource.to_owned(),
        namespace: request.info.namespace.clone(),
        name: account.to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    };
    authorizer.allows(request.user, &info).await
}

/// A node gets tokens for its own pods, bound to them.
async fn admit_token_request(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    node: &str,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let reference = &request.object.as_deref().unwrap_or(&Value::Null)["spec"]["boundObjectRef"];
    let pod_name = reference.str_field("name");
    if reference["apiVersion"] != "v1" || reference["kind"] != "Pod" || pod_name.is_empty() {
        return deny(request, "node requested token not bound to a pod");
    }
    let uid = reference.str_field("uid");
    if uid.is_empty() {
        return deny(request, "node requested token with a pod binding without a uid");
    }

    let Some(pod) = lookup.get("", "pods", &request.info.namespace, pod_name).await? else {
        return Err(ApiError::not_found("", "pods", pod_name));
    };
    if meta::uid(&pod) != uid {
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return deny(request, why);
    }

    if references::node_name(&pod) != node {
        return deny(request, "node requested token bound to a pod scheduled on a different node");
    }
    validate_token_audience(lookup, authorizer, &pod, request).await
}

/// An audience must be one that the pod needs or that the node is granted, as for image registries.
async fn validate_token_audience(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    pod: &Value,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let spec = request.object.as_deref().map_or(&Value::Null, references::spec);
    let requested: Vec<&str> = spec.array_field("audiences").iter().filter_map(Value::as_str).collect();
    let audience = match requested[..] {
        [] => "",
        [audience] => audience,
        _ => return deny(request, "node may only request 0 or 1 audiences"),
    };

    let verb = "request-serviceaccounts-token-audience";
    let account = &request.info.name;
    if token_audience::is_needed_by_pod(lookup, pod, audience).await?
        || is_granted(authorizer, request, verb, audience, account).await?
    {
        return Ok(());
    }

    let user = &request.user.name;
    let why = format!(
        "audience {audience:?} not found in pod spec volume, {user} is not authorized to request tokens for this audience"
    );
    deny(request, why)
}

fn admit_lease(node: &str, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if request.info.namespace != NODE_LEASE_NAMESPACE {
        return deny(
            request,
            format_args!("can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"),
        );
    }
    require_node_name(node, request, "can only access node lease with the same name as the requesting node")
}

/// The authorizer has checked the slice of an update; creates and collection deletes can only be checked here.
fn admit_resource_slice(node: &str, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let (slice, verb) = match request.operation {
        Operation::Create => (request.object.as_deref(), "create"),
        Operation::Delete => (request.old, "delete"),
        _ => return Ok(()),
    };
    if slice.is_some_and(|slice| references::node_name(slice) == node) {
        return Ok(());
    }
    deny(request, format_args!("can only {verb} ResourceSlice with the same NodeName as the requesting node"))
}

/// A node may request certificates for its own pods, from signers that these pods mount or that it is granted.
async fn admit_pod_certificate_request(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    node: &str,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let Some(spec) = request.object.as_deref().map(references::spec) else { return Ok(()) };
    let namespace = request.info.namespace.as_str();
    if request.operation != Operation::Create {
        return deny(request, format_args!("unexpected operation {}", request.operation.as_str()));
    }
    if spec.str_field("nodeName") != node {
        let named = spec.str_field("nodeName");
        let why = format!(
            "PodCertificateRequest.Spec.NodeName={named:?}, which is not the requesting node {node:?}"
        );
        return deny(request, why);
    }

    let name = spec.str_field("podName");
    let account = spec.str_field("serviceAccountName");
    let pod = lookup.get("", "pods", namespace, name).await?;
    let pod = pod.ok_or_else(|| ApiError::not_found("", "pods", name))?;
    let pod_key = format!("{namespace}/{name}");
    if references::node_name(&pod) != node {
        let why =
            format!("pod {pod_key:?} is not running on node {node:?} named in the PodCertificateRequest");
        return deny(request, why);
    }
    if references::is_mirror(&pod) {
        return deny(request, format_args!("pod {pod_key:?} is a mirror pod"));
    }
    let runs_as = pod.str_at("/spec/serviceAccountName");
    if account != runs_as {
        let why = format!(
            "PodCertificateRequest for pod {pod_key:?} contains serviceAccountName ({account:?}) that differs from running pod ({runs_as:?})"
        );
        return deny(request, why);
    }

    for (plural, in_namespace, name, field) in [
        ("nodes", "", node, "/nodeUID"),
        ("pods", namespace, name, "/podUID"),
        ("serviceaccounts", namespace, account, "/serviceAccountUID"),
    ] {
        let found = lookup.get("", plural, in_namespace, name).await?;
        let found = found.ok_or_else(|| ApiError::not_found("", plural, name))?;
        if meta::uid(&found) != spec.str_at(field) {
            let why = format!(
                "the uid of {plural} {name:?} is {:?} and not {:?}",
                meta::uid(&found),
                spec.str_at(field)
            );
            return deny(request, why);
        }
    }

    validate_signer(authorizer, request, &pod, &pod_key, spec.str_field("signerName")).await
}

/// A signer must be one that the pod mounts, or that the node is granted for the pod's service account.
async fn validate_signer(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    pod: &Value,
    pod_key: &str,
    signer: &str,
) -> Result<(), ApiError> {
    let is_mounted = pod
        .array_at("/spec/volumes")
        .iter()
        .flat_map(|volume| volume.array_at("/projected/sources"))
        .any(|source| source.str_at("/podCertificate/signerName") == signer);

    let account = pod.str_at("/spec/serviceAccountName");
    let verb = "request-serviceaccounts-podcertificate-signer";
    // As in the names of trust bundles, which have no slashes either.
    let resource = signer.replace('/', ":");
    if is_mounted || is_granted(authorizer, request, verb, &resource, account).await? {
        return Ok(());
    }

    let why =
        format!("pod {pod_key:?} does not mount a podCertificate projected volume for signer {signer:?}");
    deny(request, why)
}

fn require_node_name(node: &str, request: &AdmissionRequest<'_>, why: &str) -> Result<(), ApiError> {
    if super::object_name(request) == node { Ok(()) } else { deny(request, why) }
}

#[cfg(test)]
#[path = "node_restriction_tests.rs"]
mod tests;
