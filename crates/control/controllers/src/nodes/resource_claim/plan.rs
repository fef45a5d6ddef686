//! What the resource claim controller writes, as pure functions of pods, claims and templates.

use k8s_openapi::api::resource::v1::{
    ResourceClaim, ResourceClaimConsumerReference, ResourceClaimStatus, ResourceClaimTemplate,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::PartialPod;
use pod_rules::{resource_claims, status};

use crate::framework::controller_ref;

/// On a generated claim: the name of its entry in the pod's `spec.resourceClaims`.
const POD_CLAIM_NAME: &str = "resource.kubernetes.io/pod-claim-name";
/// The longest prefix of a generated name, without its last hyphen. Five more characters make 63.
const MAX_PREFIX: usize = 57;
/// The characters of generated suffixes, as in the API server's `generateName`.
const SUFFIX_CHARACTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Whether the pod will never use its devices again.
pub(super) fn is_done(pod: &PartialPod) -> bool {
    status::is_terminal(pod) || (status::is_deleting(pod) && status::node_name(pod).is_empty())
}

/// Whether the consumer is a pod. Other kinds of consumer are released by their own controllers.
pub(super) fn is_pod(consumer: &ResourceClaimConsumerReference) -> bool {
    consumer.api_group.as_deref().unwrap_or_default().is_empty() && consumer.resource == "pods"
}

/// Whether the claim was generated for this entry of this pod.
pub(super) fn is_generated_for(claim: &ResourceClaim, pod: &PartialPod, entry: &str) -> bool {
    let annotation = claim.metadata.annotations.as_ref().and_then(|all| all.get(POD_CLAIM_NAME));
    annotation.is_some_and(|name| name == entry)
        && controller_ref::controller_of(&claim.metadata)
            .is_some_and(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
}

/// The claim for an entry of a pod. Its name depends only on the pod, the entry and the number of name collisions so far, so
/// repeating a create whose response was lost cannot produce a second claim.
pub(super) fn generate_claim(
    pod: &PartialPod,
    entry: &str,
    template: &ResourceClaimTemplate,
    collisions: u8,
) -> ResourceClaim {
    let template = template.spec.clone().unwrap_or_default();
    let from = template.metadata.unwrap_or_default();
    let mut annotations = from.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM_NAME.to_owned(), entry.to_owned());

    let prefix = name_prefix(pod.metadata.name.as_deref().unwrap_or_default(), entry);
    let suffix = name_suffix(pod.metadata.uid.as_deref().unwrap_or_default(), entry, collisions);
    let metadata = ObjectMeta {
        name: Some(format!("{prefix}{suffix}")),
        generate_name: Some(prefix),
        namespace: pod.metadata.namespace.clone(),
        labels: from.labels,
        annotations: Some(annotations),
        owner_references: Some(vec![controller_ref::owner_reference(pod)]),
        ..ObjectMeta::default()
    };
    ResourceClaim { metadata, spec: Some(template.spec.unwrap_or_default()), status: None }
}

/// `pod-entry-`, with both names shortened in proportion if that is too long.
fn name_prefix(pod: &str, entry: &str) -> String {
    let length = (pod.len() + entry.len() + 1).max(MAX_PREFIX - 1);
    let shorten =
        |name: &str| name.chars().take((name.len() * (MAX_PREFIX - 1) / length).max(1)).collect::<String>();
    format!("{}-{}-", shorten(pod).trim_end_matches('.'), shorten(entry))
}

/// Five characters from an FNV-1a hash.
fn name_suffix(uid: &str, entry: &str, collisions: u8) -> String {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in uid.bytes().chain(entry.bytes()).chain([collisions]) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    }

    let base = SUFFIX_CHARACTERS.len() as u64;
    let mut suffix = String::new();
    for _ in 0..5 {
        suffix.push(char::from(SUFFIX_CHARACTERS[(hash % base) as usize]));
        hash /= base;
    }
    suffix
}

/// The writes that release a claim, in this order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Release {
    pub status: Option<ResourceClaimStatus>,
    pub remove_finalizer: bool,
}

/// What to write when only `remaining` of the claim's consumers still need it. Only allocations that the scheduler made, which
/// its finalizer shows, are deallocated.
pub(super) fn release(claim: &ResourceClaim, remaining: &[ResourceClaimConsumerReference]) -> Release {
    let lost_consumers = remaining.len() < resource_claims::consumers(claim).len();
    let is_unused = remaining.is_empty() && (lost_consumers || claim.metadata.deletion_timestamp.is_some());
    if is_unused && resource_claims::has_finalizer(claim) {
        let status = resource_claims::allocation(claim).map(|_| ResourceClaimStatus::default());
        return Release { status, remove_finalizer: true };
    }
    if !lost_consumers {
        return Release::default();
    }

    let mut status = claim.status.clone().unwrap_or_default();
    status.reserved_for = Some(remaining.to_vec());
    Release { status: Some(status), remove_finalizer: false }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn generated_names_are_valid_and_repeatable() {
        let long = "p".repeat(63);
        let dotted = "a.".repeat(100) + "a";
        for (name, entry) in
            [("web", "gpu"), (&*long, &*long), (&*dotted, "c"), ("p", &*long), (&dotted[2..], "cc")]
        {
            let pod: PartialPod = from_value(json!({"metadata": {"name": name, "uid": "u"}})).unwrap();
            let named = |collisions| {
                generate_claim(&pod, entry, &ResourceClaimTemplate::default(), collisions).metadata.name
            };
            let generated = named(0).unwrap();
            assert!(
                generated.len() <= 63 && !generated.contains(".-") && !generated.starts_with('-'),
                "{generated}"
            );
            assert_eq!(named(0), Some(generated.clone()));
            assert_ne!(named(1), Some(generated));
        }
        assert_eq!(name_prefix("web", "gpu"), "web-gpu-");
    }

    #[test]
    fn only_the_schedulers_allocations_are_deallocated() {
        let consumer = |uid: &str| json!({"resource": "pods", "name": uid, "uid": uid});
        let ours = json!({"finalizers": [resource_claims::FINALIZER]});
        let deleted =
            json!({"finalizers": [resource_claims::FINALIZER], "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let status = |consumers: &[&str]| -> Value {
            json!({"allocation": {}, "reservedFor": consumers.iter().map(|uid| consumer(uid)).collect::<Vec<_>>()})
        };
        let cases = [
            (&ours, status(&["a", "b"]), vec!["a", "b"], Value::Null, false),
            (&ours, status(&["a", "b"]), vec!["b"], status(&["b"]), false),
            (&ours, status(&["a"]), vec![], json!({}), true),
            (&json!({}), status(&["a"]), vec![], status(&[]), false),
            // The scheduler is between its two writes.
            (&ours, json!({}), vec![], Value::Null, false),
            (&deleted, status(&["a"]), vec!["a"], Value::Null, false),
            (&deleted, status(&[]), vec![], json!({}), true),
            (&deleted, json!({}), vec![], Value::Null, true),
        ];
        for (metadata, before, remaining, after, remove_finalizer) in cases {
            let claim = from_value(json!({"metadata": metadata, "status": before})).unwrap();
            let remaining: Vec<_> =
                remaining.into_iter().map(|uid| from_value(consumer(uid)).unwrap()).collect();
            let expected = Release { status: from_value(after).unwrap(), remove_finalizer };
            assert_eq!(release(&claim, &remaining), expected, "{metadata} {before}");
        }
    }
}
