//! Interprets the admission errors with which the API server rejects a controller's pods.

use crate::explanation::{Cause, Reference};

/// Known errors: a phrase of the message, its meaning, and a fix.
const KNOWN_ERRORS: [(&str, &str, &str); 8] = [
    (
        "exceeded quota",
        "a ResourceQuota of the namespace is exhausted",
        "Request less, delete other objects, or raise the ResourceQuota.",
    ),
    (
        "failed quota",
        "a ResourceQuota requires requests or limits that its containers do not set",
        "Set them on every container, or default them with a LimitRange.",
    ),
    (
        "violates PodSecurity",
        "the pod violates the namespace's PodSecurity level",
        "Set the named fields of securityContext, or label the namespace with a less strict pod-security.kubernetes.io/enforce.",
    ),
    (
        "failed calling webhook",
        "an admission webhook does not respond",
        "Check that the webhook's Service has ready pods. If it was uninstalled, delete its webhook configuration.",
    ),
    (
        "denied the request",
        "an admission webhook or policy denies it",
        "Change the pod template as the message says.",
    ),
    (
        "error looking up service account",
        "its ServiceAccount does not exist",
        "Create the ServiceAccount, or use another one.",
    ),
    (
        "no PriorityClass with name",
        "its PriorityClass does not exist",
        "Create the PriorityClass, or use another one.",
    ),
    (
        "minimum cpu usage per",
        "its requests are below the minimum of a LimitRange",
        "Raise the requests, or change the LimitRange.",
    ),
];

/// Why the API server rejected an object that a controller tried to create.
pub fn explained(message: &str) -> Cause {
    let known = KNOWN_ERRORS.iter().find(|(phrase, ..)| message.contains(phrase));
    let api_error = Cause::new(format!("API error: {}", message.trim()));
    let webhook =
        message.split_once("failed calling webhook \"").and_then(|(_, rest)| rest.split('"').next());
    let webhook = webhook.map(|name| Cause::from(Reference::Webhook(name.to_owned())));
    match known {
        Some((_, what, fix)) => {
            Cause::new(*what).fix(*fix).because([api_error].into_iter().chain(webhook).collect())
        }
        None => api_error,
    }
}
